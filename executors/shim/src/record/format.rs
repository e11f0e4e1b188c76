//! The checksummed text encoding of a record.
//!
//! ```text
//! berth-record 1 exit 123 8d7f2c1a
//! outcome exited 0
//! finished 1700000000000
//! ```
//! The first line holds the version of the format, the kind, and the length and CRC-32C of the rest. A file
//! that a crash has torn fails the check and counts as absent. Unknown keys are ignored, so that an older
//! agent can read the records of a newer shim.

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::record::fsync::sync_parent;

const MAGIC: &str = "berth-record";
const VERSION: &str = "1";

/// Why a record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read or written.
    #[error("cannot access the record")]
    Io(#[from] io::Error),
    /// It is not a record, is cut short, or its checksum does not match.
    #[error("the record is torn or is none")]
    Torn,
    /// It is a record of another kind or version.
    #[error("the record is of kind `{found}`, not `{wanted}`")]
    Kind { wanted: &'static str, found: String },
    /// A field is missing or cannot be read.
    #[error("the record's field `{0}` is missing or wrong")]
    Field(&'static str),
}

/// A value that can be stored as a record.
pub trait Record: Sized {
    /// The word for the kind in the first line.
    const KIND: &'static str;

    /// The fields, in the order in which they are written.
    fn fields(&self) -> Fields;

    /// Makes the value from its fields.
    ///
    /// # Errors
    /// [`Error::Field`] names what is missing or wrong.
    fn from_fields(fields: &Fields) -> Result<Self, Error>;

    /// Returns the content of the file.
    fn encode(&self) -> Vec<u8> {
        let body = self.fields().text();
        let sum = crc32c::crc32c(body.as_bytes());
        format!("{MAGIC} {VERSION} {} {} {sum:08x}\n{body}", Self::KIND, body.len()).into_bytes()
    }

    /// Reads the content of a file.
    ///
    /// # Errors
    /// See [`Error`].
    fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let text = std::str::from_utf8(bytes).map_err(|_| Error::Torn)?;
        let (head, body) = text.split_once('\n').ok_or(Error::Torn)?;
        let head: Vec<&str> = head.split(' ').collect();
        let &[MAGIC, version, kind, length, sum] = head.as_slice() else { return Err(Error::Torn) };
        if version != VERSION || kind != Self::KIND {
            return Err(Error::Kind { wanted: Self::KIND, found: format!("{kind} {version}") });
        }
        let intact = length.parse() == Ok(body.len())
            && u32::from_str_radix(sum, 16) == Ok(crc32c::crc32c(body.as_bytes()));
        if !intact {
            return Err(Error::Torn);
        }
        Self::from_fields(&Fields::parse(body))
    }

    /// Reads a file; `None` when it does not exist or is torn.
    ///
    /// # Errors
    /// The file exists and cannot be read, or it is whole and of another kind.
    fn read(path: &Path) -> Result<Option<Self>, Error> {
        match fs::read(path) {
            Ok(bytes) => match Self::decode(&bytes) {
                Ok(record) => Ok(Some(record)),
                Err(Error::Torn) => Ok(None),
                Err(error) => Err(error),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the file in place and makes it durable. A crash during the write leaves a torn file.
    ///
    /// # Errors
    /// The file cannot be written.
    fn write(&self, path: &Path) -> io::Result<()> {
        let mut file = create(path)?;
        file.write_all(&self.encode())?;
        file.sync_data()
    }

    /// Writes the file so that it appears whole or not at all. Its name and content are durable when the call
    /// returns.
    ///
    /// # Errors
    /// The file cannot be written.
    fn write_atomically(&self, path: &Path) -> io::Result<()> {
        let draft = path.with_extension("tmp");
        self.write(&draft)?;
        fs::rename(&draft, path)?;
        sync_parent(path)
    }
}

/// Makes an empty file, and replaces any file of that name.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// The `key value` lines of a record. A key may come more than once.
#[derive(Debug, Default)]
pub struct Fields {
    /// All keys and values, one after the other. A string for each would cost a hundredth of the start of a task.
    words: String,
    /// Where the key and the value of each line are in `words`.
    lines: Vec<[Range<usize>; 2]>,
}

impl Fields {
    /// Adds a line.
    pub fn put(&mut self, key: &str, value: impl std::fmt::Display) {
        let start = self.words.len();
        self.words.push_str(key);
        write!(self.words, "{value}").expect("a string takes all text");
        self.lines.push([start..start + key.len(), start + key.len()..self.words.len()]);
    }

    /// Adds a line if there is a value.
    pub fn put_some(&mut self, key: &str, value: Option<impl std::fmt::Display>) {
        if let Some(value) = value {
            self.put(key, value);
        }
    }

    /// All values of a key.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        let is_key = move |at: &Range<usize>| at.len() == key.len() && self.word(at) == key;
        self.lines.iter().filter(move |[at, _]| is_key(at)).map(|[_, value]| self.word(value))
    }

    fn word(&self, at: &Range<usize>) -> &str {
        &self.words[at.clone()]
    }

    /// The lines as they are in the file.
    fn text(&self) -> String {
        let mut text = String::with_capacity(self.words.len() + 2 * self.lines.len());
        for [key, value] in &self.lines {
            let value = self.word(value);
            text.push_str(self.word(key));
            text.push(' ');
            // `str::lines` would take a carriage return before the end of a line for a part of that end.
            match memchr::memchr3(b'\\', b'\n', b'\r', value.as_bytes()).is_some() {
                true => text.push_str(&value.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r")),
                false => text.push_str(value),
            }
            text.push('\n');
        }
        text
    }

    /// The first value of a key, read as `T`; `None` when the key is absent.
    ///
    /// # Errors
    /// The value cannot be read as `T`.
    pub fn get<T: std::str::FromStr>(&self, key: &'static str) -> Result<Option<T>, Error> {
        self.all(key).next().map(|value| value.parse().map_err(|_| Error::Field(key))).transpose()
    }

    /// The first value of a key, which must be there.
    ///
    /// # Errors
    /// The key is absent or its value cannot be read as `T`.
    pub fn need<T: std::str::FromStr>(&self, key: &'static str) -> Result<T, Error> {
        self.get(key)?.ok_or(Error::Field(key))
    }

    fn parse(body: &str) -> Fields {
        let mut fields = Fields { words: String::with_capacity(body.len()), lines: Vec::new() };
        for (key, value) in body.lines().filter_map(|line| line.split_once(' ')) {
            match value.contains('\\') {
                true => fields.put(key, unescape(value)),
                false => fields.put(key, value),
            }
        }
        fields
    }
}

fn unescape(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some('n') => text.push('\n'),
                Some('r') => text.push('\r'),
                Some(other) => text.push(other),
                None => {}
            },
            other => text.push(other),
        }
    }
    text
}
