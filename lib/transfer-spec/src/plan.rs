//! What a transfer does, as it follows from its locations and options.
//!
//! Users give only a source, a destination and options. From those, the `Plan` selects the routine that the
//! transfer program runs (`Work`), and whether the source must first be saved to a temporary file
//! (`Staging`). For example, a table to a CSV file is an `Export`, and a command's output to a table is a
//! staged `Load`. The combination has already been validated, so choosing a plan cannot fail.

use crate::options::{Archive, Mode, Options};
use crate::{Store, parquet, rules};

/// The result of [`rules::resolve`]. Staging replaces the source with a local file, but never changes the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    pub staging: Option<Staging>,
    pub work: Work,
}

/// A source that is saved to a temporary file first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Staging {
    /// The output of a command.
    Command,
    /// The documents of a search index, or pages that are not loaded as rows.
    Documents,
}

/// How the data reaches the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Files,
    Archive(Archive),
    /// A new backup generation, of which this many are retained.
    Backup(u64),
    /// A command receives the data in chunks.
    Command,
    /// Rows are written to a file.
    Export,
    /// Rows are loaded into a table or a search index.
    Load,
    /// A table is loaded in parts.
    Splits,
    /// All tables of a schema are loaded.
    Schema,
    /// The new records of a stream are loaded or exported in batches.
    Stream,
}

impl Plan {
    pub(crate) fn new(from: &str, to: &str, options: &Options) -> Plan {
        let source = Store::of(from).unwrap_or(Store::Disk);
        let work = Work::choose(source, from, to, options);

        let has_documents = source.is_index() || (options.extract.is_some() && !work.has_rows());
        let staging = if source == Store::Pipe {
            Some(Staging::Command)
        } else {
            has_documents.then_some(Staging::Documents)
        };
        Plan { staging, work }
    }

    /// Returns `true` if each task of an array can do a part of the work.
    pub fn is_divisible(self) -> bool {
        self.staging.is_none()
            && matches!(self.work, Work::Files | Work::Archive(Archive::Unpack) | Work::Splits)
    }
}

impl Work {
    /// Returns the first kind of work that applies. `source` is the store of `from`.
    fn choose(source: Store, from: &str, to: &str, options: &Options) -> Work {
        let destination = Store::of(to).unwrap_or(Store::Disk);
        if destination == Store::Pipe {
            return Work::Command;
        }

        // Verifying a stream of changes does not replay it. It compares the destination with the source
        // table, and so is planned like a transfer of that table.
        if rules::is_stream(source, options) && options.mode != Mode::Verify {
            return Work::Stream;
        }
        if rules::is_schema(to) {
            return Work::Schema;
        }

        // `shard` is set if several tasks share this transfer.
        let wants_splits = options.shard.is_some() || options.splits.is_some();
        if wants_splits && rules::can_split(from, to, options) {
            return Work::Splits;
        }
        if destination.is_table() || destination.is_index() {
            return Work::Load;
        }
        if source.is_table() || parquet::converts(from, to, options) {
            return Work::Export;
        }

        if let Some(generations) = options.generations {
            return Work::Backup(generations);
        }
        options.archive.map_or(Work::Files, Work::Archive)
    }

    /// Returns `true` if the data is parsed into rows, rather than copied as bytes.
    pub fn has_rows(self) -> bool {
        matches!(self, Work::Export | Work::Load | Work::Splits | Work::Schema | Work::Stream)
    }
}
