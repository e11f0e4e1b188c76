//! The transfer spec: a directory with the file `order` and one file per connection, written by an agent or by `berth
//! cp`. The submodules parse its locations, options and file filters.
//!
//! ```text
//! from az://lake/raw/orders/          lake:  kind=az
//! to /data/orders/                           account=acme
//! include **/*.json.gz
//!                                            the secret
//! ```

mod connection;
pub mod filter;
pub mod location;

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use berth_transfer_spec::options;
pub use connection::Connection;

use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::{Options, RowsMode};
use crate::store::Source;
use crate::store::connector::Batch;
use crate::task;

/// File name of the spec within its directory.
pub const SPEC_FILE: &str = "order";

#[derive(Debug, Clone, Default)]
pub struct TransferSpec {
    pub from: String,
    pub to: String,
    pub options: Options,
    /// Directory of the connection files.
    pub dir: PathBuf,
    /// True if `from` is a temporary file or directory that each attempt creates anew.
    pub is_staged: bool,
    /// The command or search index whose output `from` holds, if any.
    pub staged_from: Option<String>,
    /// The backup generation that `restore` has selected. It is opened in place of its location.
    pub snapshot: Option<Arc<dyn Overlay>>,
    /// The part of a stream that is being loaded. It is opened in place of `from`.
    pub(crate) batch: Option<Batch>,
    /// The spec stands for one table of a schema that is copied.
    pub is_part_of_schema: bool,
    /// Collects what the transfer skips or alters.
    pub report: Report,
}

/// Files that are read in place of those at a location.
pub trait Overlay: Debug + Send + Sync {
    /// Returns `None` for any other location.
    fn source_at(&self, location: &str) -> Option<Box<dyn Source>>;
}

impl TransferSpec {
    /// Reads the spec in `dir`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or uses an option that this release does not support.
    pub fn read(dir: &Path) -> Result<TransferSpec, Error> {
        let path = dir.join(SPEC_FILE);
        let text =
            fs::read_to_string(&path).map_err(|error| Error::from_disk("read the transfer spec", &error))?;
        TransferSpec::parse(&text, dir)
    }

    /// Returns the key under which the destination notes that this run has appended its rows. A stream needs none,
    /// because it has a position.
    pub(crate) fn receipt(&self) -> Option<String> {
        task::receipt_key(self.options.rerun)
            .filter(|_| self.options.rows == RowsMode::Append && self.batch.is_none())
    }

    /// Keeps a truncated export or a wrong filter from emptying a table or an index, which would get this many rows.
    pub(crate) fn refuse_empty(&self, rows: u64) -> Result<(), Error> {
        if rows > 0
            || self.options.rows != RowsMode::Replace
            || self.options.allow_empty
            || self.batch.is_some()
        {
            return Ok(());
        }
        let cause = "the source is empty or has no valid rows; see any bad-rows.csv, or set `allow_empty` to empty it";
        Err(Error::new(Kind::Rejected, format!("cannot replace the rows of {}: {cause}", self.to)))
    }

    fn parse(text: &str, dir: &Path) -> Result<TransferSpec, Error> {
        let mut from = None;
        let mut to = None;
        let mut options = Options::default();
        for line in SpecLine::all(text) {
            match line.name {
                "from" => from = Some(line.value),
                "to" => to = Some(line.value),
                name => options.set(name, &line.value)?,
            }
        }
        let missing = |name| Error::invalid(format!("the transfer spec has no `{name}`"));
        let from = from.ok_or_else(|| missing("from"))?;
        let to = to.ok_or_else(|| missing("to"))?;
        Ok(TransferSpec {
            from,
            to,
            report: Report::new(options.exact),
            options,
            dir: dir.to_owned(),
            ..TransferSpec::default()
        })
    }
}

/// One line of a spec: a name and its value.
#[derive(Debug)]
pub(crate) struct SpecLine<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: String,
}

impl<'a> SpecLine<'a> {
    pub(crate) fn all(text: &'a str) -> impl Iterator<Item = SpecLine<'a>> {
        text.lines().map(|line| {
            let (name, value) = line.split_once(' ').unwrap_or((line, ""));
            SpecLine { name, value: unescape(value) }
        })
    }

    pub(crate) fn number(&self) -> Result<u64, Error> {
        self.value.parse().map_err(|_| Error::invalid(format!("`{}` requires a number", self.name)))
    }

    /// Returns the error for an unknown name.
    pub(crate) fn unknown(&self) -> Error {
        Error::invalid(format!(
            "this release of berth-transfer does not support `{}`; install the same release as the agent",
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
                Some('r') => text.push('\r'),
                Some(other) => text.push(other),
                None => {}
            },
            other => text.push(other),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_spec_and_rejects_unknown_options() {
        let text = "from /a\\nb\\\\c\nto az://lake/x/\ninclude *.gz\ninclude *.zst\nmirror 10\n";
        let spec = TransferSpec::parse(text, Path::new("/d")).unwrap();
        assert_eq!((spec.from.as_str(), spec.to.as_str()), ("/a\nb\\c", "az://lake/x/"));
        assert_eq!((spec.options.include.len(), spec.options.mirror), (2, Some(10)));
        assert!(
            TransferSpec::parse("from /a\nto /b\ncolour red\n", Path::new("/"))
                .unwrap_err()
                .message
                .contains("colour")
        );
        assert!(TransferSpec::parse("from /a\n", Path::new("/")).is_err());
    }
}
