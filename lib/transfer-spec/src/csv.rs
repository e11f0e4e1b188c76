//! The dialect of CSV files.

use encoding_rs::Encoding;

use crate::Error;

/// The `csv` settings of a transfer. Unset values follow RFC 4180 and the file's extension.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Csv {
    pub delimiter: Option<u8>,
    pub quote: Option<u8>,
    /// The character that escapes a quote inside a quoted field. By default, quotes are doubled.
    pub escape: Option<u8>,
    /// The file has the escapes and literals of Cassandra's `cqlsh COPY TO`.
    pub is_cqlsh: bool,
    /// A label of the WHATWG Encoding Standard, such as `latin1`.
    pub encoding: Option<String>,
    /// Whether the first record holds the column names.
    pub header: Option<bool>,
    /// The unquoted text that stands for NULL.
    pub null: Option<String>,
    /// The names of the file's columns, in order. On import they replace the header, if there is one. On export
    /// they select the columns to write.
    pub columns: Vec<String>,
}

impl Csv {
    /// Applies a string of the option `csv.NAME`.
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
            "escape" if value == "cqlsh" => {
                self.escape = Some(b'\\');
                self.is_cqlsh = true;
            }
            "escape" => self.escape = character()?,
            "encoding" => {
                encoding(value)?;
                self.encoding = Some(value.to_owned());
            }
            "null" => self.null = Some(value.to_owned()),
            "columns" if value.is_empty() || self.columns.iter().any(|name| name == value) => {
                return Err(invalid("a list of distinct names"));
            }
            "columns" => self.columns.push(value.to_owned()),
            _ => return Err(Error::new("csv", format!("`csv` has no setting `{name}`"))),
        }
        Ok(())
    }

    /// Rejects settings with which a file could be read in more than one way.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let quote = self.quote.unwrap_or(b'"');
        // The default delimiter depends on the file's extension.
        let is_delimiter = |byte: u8| self.delimiter.map_or(matches!(byte, b',' | b'\t'), |own| own == byte);
        if is_delimiter(quote) || self.escape.is_some_and(is_delimiter) {
            return Err(Error::new("csv", "`csv.quote` and `csv.escape` must differ from the delimiter"));
        }

        let mut null = self.null.iter().flat_map(|null| null.bytes());
        if null.any(|byte| is_delimiter(byte) || [quote, b'\n', b'\r'].contains(&byte)) {
            return Err(Error::new(
                "csv",
                "`csv.null` must not contain the delimiter, the quote or a line break",
            ));
        }
        Ok(())
    }
}

/// Looks up the value of `csv.encoding`.
pub fn encoding(label: &str) -> Result<&'static Encoding, Error> {
    // The standard knows `latin1` and `utf-16le`, but not Python's `latin-1` and `utf-16-le`.
    let label_of = |text: &str| Encoding::for_label_no_replacement(text.as_bytes());
    let joined = label.rsplit_once('-').map(|(start, end)| format!("{start}{end}"));
    label_of(label).or_else(|| label_of(&joined?)).ok_or_else(|| {
        let examples = "utf-8, utf-16le, latin1, windows-1252 or shift_jis";
        Error::new("csv", format!("unknown `csv.encoding` `{label}`; use a name such as {examples}"))
    })
}
