//! The transfer spec: a directory with the file `order` and one file per connection, written by an agent or by `berth
//! cp`. The submodules parse its locations, options and file filters.
//!
//! ```text
//! from az://lake/raw/orders/          lake:  kind=az
//! to /data/orders/                           account=acme
//! include **/*.json.gz
//!                                            the key
//! ```

pub mod filter;
pub mod location;
pub mod options;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Error;
use crate::spec::options::{Archive, Lookup, Mode, Options, RowsMode, Share, Verify};

/// The name of the order in its directory.
pub const ORDER: &str = "order";

const VERIFY: [(&str, Verify); 3] =
    [("none", Verify::None), ("listed", Verify::Listed), ("read_back", Verify::ReadBack)];
const ONLY: [(&str, Mode); 3] = [("plan", Mode::Plan), ("verify", Mode::Verify), ("list", Mode::List)];
const ROWS: [(&str, RowsMode); 3] =
    [("replace", RowsMode::Replace), ("append", RowsMode::Append), ("merge", RowsMode::Merge)];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferSpec {
    pub from: String,
    pub to: String,
    pub options: Options,
    /// Where the connections are.
    pub dir: PathBuf,
}

/// Two values, with a `=` between them.
fn pair(name: &str, value: &str) -> Result<(String, String), Error> {
    let (one, two) =
        value.split_once('=').ok_or_else(|| Error::invalid(format!("`{name}` needs NAME=VALUE")))?;
    Ok((one.to_owned(), two.to_owned()))
}

impl TransferSpec {
    /// Reads the order in this directory.
    ///
    /// # Errors
    /// It cannot be read, or names something that this release does not know.
    pub fn read(dir: &Path) -> Result<TransferSpec, Error> {
        let path = dir.join(ORDER);
        let text = fs::read_to_string(&path).map_err(|error| Error::of_disk("read the order", &error))?;
        TransferSpec::parse(&text, dir)
    }

    fn parse(text: &str, dir: &Path) -> Result<TransferSpec, Error> {
        let (mut from, mut to, mut options) = (None, None, Options::default());
        for line in Line::all(text) {
            let Line { name, .. } = line;
            match name {
                "from" => from = Some(line.value),
                "to" => to = Some(line.value),
                "include" => options.include.push(line.value),
                "exclude" => options.exclude.push(line.value),
                "min_size" => options.limits.min_size = line.number()?,
                "max_size" => options.limits.max_size = Some(line.number()?),
                "newer_than" => options.limits.newer_than = Some(Duration::from_millis(line.number()?)),
                "older_than" => options.limits.older_than = Some(Duration::from_millis(line.number()?)),
                "overwrite" => options.replace = line.value != "never",
                "verify" => options.verify = line.word(&VERIFY)?,
                "mirror" => options.mirror = Some(line.number()?),
                "only" => options.mode = line.word(&ONLY)?,
                "seal" => options.seal = Some(line.value),
                "generations" => options.generations = Some(line.number()?.max(1)),
                "restore" => options.restore = Some(line.value),
                "id" => options.id = Some(line.value),
                "archive" => {
                    options.archive = Some(if line.value == "pack" { Archive::Pack } else { Archive::Unpack })
                }
                "rows" => options.rows = line.word(&ROWS)?,
                "query" => options.query = Some(line.value),
                "newer_by" => options.newer_by = Some(line.value),
                "bad_rows" => options.bad_rows = line.number()?,
                "mask" => options.changes.mask.push(line.value),
                "drop" => options.changes.drop.push(line.value),
                "rename" => options.changes.rename.push(pair(name, &line.value)?),
                "add" => options.changes.add.push(pair(name, &line.value)?),
                "lookup" => options.changes.lookups.push(Lookup { place: line.value, ..Lookup::default() }),
                "by" | "take" => {
                    let last = options.changes.lookups.last_mut();
                    let last =
                        last.ok_or_else(|| Error::invalid(format!("`{name}` belongs to a `lookup`")))?;
                    if name == "by" { last.by = line.value } else { last.take.push(line.value) }
                }
                "at_once" => options.at_once = usize::try_from(line.number()?).unwrap_or(1).clamp(1, 256),
                "max_rate" => options.rate = line.number()?,
                "share" => {
                    let wrong = || Error::invalid(format!("`share {}` is none: write 0/4", line.value));
                    options.share = Some(Share::parse(&line.value).ok_or_else(wrong)?);
                }
                "memory" => options.memory = line.number()?,
                _ => return Err(line.unknown()),
            }
        }
        let missing = |name| Error::invalid(format!("the order does not say `{name}`"));
        let (from, to) = (from.ok_or_else(|| missing("from"))?, to.ok_or_else(|| missing("to"))?);
        Ok(TransferSpec { from, to, options, dir: dir.to_owned() })
    }
}

/// A line of an order: a name and its value.
#[derive(Debug)]
pub(crate) struct Line<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: String,
}

impl<'a> Line<'a> {
    pub(crate) fn all(text: &'a str) -> impl Iterator<Item = Line<'a>> {
        text.lines().map(|line| {
            let (name, value) = line.split_once(' ').unwrap_or((line, ""));
            Line { name, value: unescape(value) }
        })
    }

    pub(crate) fn number(&self) -> Result<u64, Error> {
        self.value.parse().map_err(|_| Error::invalid(format!("`{}` needs a number", self.name)))
    }

    fn word<T: Copy>(&self, words: &[(&str, T); 3]) -> Result<T, Error> {
        let (Line { name, value }, [a, b, c]) = (self, words.map(|(word, _)| word));
        let found = words.iter().find(|(word, _)| word == value).map(|(_, meaning)| *meaning);
        found.ok_or_else(|| Error::invalid(format!("`{name} {value}` is not known: write {a}, {b} or {c}")))
    }

    /// What to say of a name that means nothing here.
    pub(crate) fn unknown(&self) -> Error {
        Error::invalid(format!(
            "this release of berth-transfer does not know `{}`: install that of the agent",
            self.name
        ))
    }
}

fn unescape(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => match characters.next() {
                Some('n') => text.push('\n'),
                Some(other) => text.push(other),
                None => {}
            },
            other => text.push(other),
        }
    }
    text
}

/// How a store is reached: settings, and the key after an empty line.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Connection {
    settings: BTreeMap<String, String>,
    pub key: String,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Connection {
    /// Reads the connection of this name from the directory of an order. `kind` is the word with which addresses of its store begin.
    ///
    /// # Errors
    /// There is none, or it is for another kind of store.
    pub fn read(dir: &Path, name: &str, kind: &str) -> Result<Connection, Error> {
        let connection = Connection::of_any_kind(dir, name)?;
        match connection.get("kind") {
            Some(other) if other != kind => {
                Err(Error::invalid(format!("the connection `{name}` is for {other}://, not for {kind}://")))
            }
            _ => Ok(connection),
        }
    }

    /// As [`Connection::read`], for one who asks which kind it is.
    pub(crate) fn of_any_kind(dir: &Path, name: &str) -> Result<Connection, Error> {
        let text = fs::read_to_string(dir.join(format!("{name}.connection"))).map_err(|_| {
            Error::invalid(format!("there is no connection `{name}`: `berth connection set {name}` adds it"))
        })?;
        Ok(Connection::parse(&text))
    }

    pub fn parse(text: &str) -> Connection {
        let (head, key) = text.split_once("\n\n").unwrap_or((text, ""));
        let settings = head.lines().filter_map(|line| line.split_once('='));
        Connection {
            settings: settings
                .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
                .collect(),
            key: key.trim().to_owned(),
        }
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The host, port and database of an endpoint.
    pub(crate) fn database(endpoint: &str, usual_port: u16) -> Result<(&str, u16, &str), Error> {
        let none = || Error::invalid("the connection's endpoint has no database: write HOST:PORT/DATABASE");
        let (place, name) = endpoint.split_once('/').filter(|(_, name)| !name.is_empty()).ok_or_else(none)?;
        let Some((host, port)) = place.rsplit_once(':') else { return Ok((place, usual_port, name)) };
        Ok((host, port.parse().map_err(|_| Error::invalid(format!("`{port}` is no port")))?, name))
    }

    /// A setting that must be there.
    pub fn need(&self, name: &str) -> Result<&str, Error> {
        self.get(name).ok_or_else(|| Error::invalid(format!("the connection does not say `{name}`")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_reads_back_and_what_is_not_known_is_refused() {
        let text = "from /a\\nb\\\\c\nto az://lake/x/\ninclude *.gz\ninclude *.zst\nmirror 10\n";
        let spec = TransferSpec::parse(text, Path::new("/d")).unwrap();
        assert_eq!((spec.from.as_str(), spec.to.as_str()), ("/a\nb\\c", "az://lake/x/"));
        assert_eq!((spec.options.include.len(), spec.options.mirror), (2, Some(10)));
        assert!(
            TransferSpec::parse("from /a\nto /b\ncolour red\n", Path::new("/"))
                .unwrap_err()
                .text
                .contains("colour")
        );
        assert!(TransferSpec::parse("from /a\n", Path::new("/")).is_err());
    }

    #[test]
    fn a_connection_is_for_one_kind_of_store() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("lake.connection"), "kind=az\naccount=acme\n\nkey\n").unwrap();
        assert_eq!(Connection::read(home.path(), "lake", "az").unwrap().key, "key");
        let fault = Connection::read(home.path(), "lake", "es").unwrap_err();
        assert!(fault.text.contains("is for az://, not for es://"), "{fault}");
    }

    #[test]
    fn a_connection_has_settings_and_a_key_that_nobody_sees() {
        let connection = Connection::parse("kind=az\nendpoint=http://h:1/a=b\n\nk==\n");
        assert_eq!((connection.get("endpoint"), connection.key.as_str()), (Some("http://h:1/a=b"), "k=="));
        assert!(!format!("{connection:?}").contains("k=="));
        assert_eq!(Connection::parse("kind=az\n").key, "");
    }
}
