//! The dialect of CSV files.

use crate::Error;

/// The `csv` settings of a transfer. Unset values follow RFC 4180 and the file's extension.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Csv {
    pub delimiter: Option<u8>,
    pub quote: Option<u8>,
    /// The character that escapes a quote inside a quoted field. By default, quotes are doubled.
    pub escape: Option<u8>,
    /// A label of the WHATWG Encoding Standard, such as `latin1`.
    pub encoding: Option<String>,
    /// Whether the first record holds the column names.
    pub header: Option<bool>,
    /// The unquoted text that stands for NULL.
    pub null: Option<String>,
    /// The column names of a file without a header.
    pub columns: Vec<String>,
}

impl Csv {
    /// Applies the option `csv.NAME`.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let invalid = |expected: &str| Error::new("csv", format!("`csv.{name}` must be {expected}"));
        let character = || match value.as_bytes() {
            b"tab" | b"\\t" => Ok(Some(b'\t')),
            [byte] if !matches!(byte, b'\n' | b'\r') => Ok(Some(*byte)),
            _ => Err(invalid("one ASCII character other than a line break")),
        };
        match name {
            "delimiter" => self.delimiter = character()?,
            "quote" => self.quote = character()?,
            "escape" => self.escape = character()?,
            "encoding" => self.encoding = Some(value.to_owned()),
            "header" => self.header = Some(value.parse().map_err(|_| invalid("true or false"))?),
            "null" => self.null = Some(value.to_owned()),
            "columns" => self.columns.push(value.to_owned()),
            _ => return Err(Error::new("csv", format!("`csv` has no setting `{name}`"))),
        }
        Ok(())
    }
}
