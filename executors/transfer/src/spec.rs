//! The transfer spec: a directory with a [`Document`] and one file per connection, written by an agent or by `berth
//! cp`. The submodules parse its connections, locations and file filters.

mod connection;
pub mod filter;
pub mod inherited;
pub mod location;

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_transfer_spec::document::{self, Document};
pub use berth_transfer_spec::options;
pub use connection::Connection;

use crate::error::{Error, Kind};
use crate::report::Report;
use crate::spec::options::{Options, RowsMode};
use crate::store::rows::connector::Batch;
use crate::store::{Entry, Source};
use crate::task;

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

    /// Returns `true` if these files may lack an entry only because a filter has left it out.
    fn may_omit(&self, entry: &Entry) -> bool;
}

impl TransferSpec {
    /// Creates the spec of a transfer whose connections are in `dir`.
    ///
    /// # Errors
    /// Returns an error if an option is invalid, or this release does not support it.
    pub fn new(transfer: document::Transfer, dir: &Path) -> Result<TransferSpec, Error> {
        let options = transfer.to_options()?;
        Ok(TransferSpec {
            from: transfer.from,
            to: transfer.to,
            report: Report::new(options.exact),
            options,
            dir: dir.to_owned(),
            ..TransferSpec::default()
        })
    }

    /// Returns the key under which the destination notes that this run has appended its rows. A stream needs none,
    /// because it has a position.
    pub(crate) fn receipt(&self) -> Option<String> {
        if self.options.rows != RowsMode::Append || self.batch.is_some() {
            return None;
        }

        task::receipt_key(self.options.rerun)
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
}

/// Reads the document in `dir`.
///
/// # Errors
/// Returns an error if the file cannot be read, or has a field that this release does not support.
pub fn read_document(dir: &Path) -> Result<Document, Error> {
    let text = fs::read_to_string(dir.join(Document::FILE));
    let text = text.map_err(|error| Error::from_disk("read the task's spec", &error))?;
    Document::from_json(&text).map_err(unsupported_document)
}

/// Returns the error for a part of a document that does not have the expected fields.
pub(crate) fn unsupported_document(cause: serde_json::Error) -> Error {
    Error::invalid(format!(
        "cannot read the task's spec: {cause}; install the same release of berth-transfer as of berth"
    ))
}
