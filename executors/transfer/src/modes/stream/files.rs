//! Keeps the batches of a stream as numbered files.
//!
//! ```text
//! orders-0000000007.parquet
//! _positions/orders.parquet/0000000007.json
//! ```
//! A file store cannot commit a batch's data together with its position in the stream, so there are two
//! steps:
//!
//! 1. A transfer *claims* the next number by creating its position file, which names the batch's start and
//!    end. An existing file is not overwritten, so concurrent transfers cannot give one number different
//!    records.
//! 2. It uploads the data file.
//!
//! After a crash between the two, the newest batch is *unfinished*. The next transfer reads exactly the
//! claimed range again and writes the missing file, so no record is lost or duplicated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use berth_transfer_spec::parquet;
use serde::{Deserialize, Serialize};

use super::{Batch, continuity};
use crate::copy::{self, Summary};
use crate::error::{Error, Kind};
use crate::format::compression;
use crate::modes::rows;
use crate::report::Report;
use crate::spec::options::Options;
use crate::spec::{TransferSpec, location};
use crate::store::{self, Entry, Prune, Source, empty_if_missing};
use crate::table::checkpoint::{Position, Settings};
use crate::task::progress::Counts;

/// The content of a position file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    #[serde(rename = "source")]
    source: String,
    #[serde(rename = "start")]
    start: Option<String>,
    #[serde(rename = "end")]
    end: String,
    /// A batch without rows has no data file.
    #[serde(rename = "has_rows")]
    has_rows: bool,
    #[serde(rename = "settings")]
    settings: Settings,
    /// See [`Position::source_columns`].
    #[serde(rename = "source_columns", default)]
    source_columns: BTreeSet<String>,
}

pub(super) struct Directory {
    /// The location, with a trailing slash unless it is empty.
    location: String,
    /// The data files' name before and after their number.
    stem: String,
    extension: String,
    /// The number and the claim of the newest batch.
    newest: Option<(u64, Claim)>,
    /// The data file of the newest batch is missing.
    is_unfinished: bool,
}

impl Directory {
    pub(super) fn open(spec: &TransferSpec) -> Result<Directory, Error> {
        let (location, name) = match location::name_of(&spec.to) {
            Some(name) => (spec.to.strip_suffix(&name).unwrap_or_default().to_owned(), name),
            None => {
                let topic = spec.from.rsplit('/').next().unwrap_or_default();
                let extension = if parquet::is_named(&spec.to) { "parquet" } else { "ndjson" };
                (format!("{}/", spec.to.trim_end_matches('/')), format!("{topic}.{extension}"))
            }
        };

        let dot = compression::inner_name(&name).unwrap_or(&name).rfind('.').ok_or_else(|| {
            Error::invalid(format!(
                "cannot tell the format of {}; end it in a slash, or in an extension",
                spec.to
            ))
        })?;
        let stem = name[..dot].to_owned();
        let extension = name[dot..].to_owned();

        let mut directory = Directory { location, stem, extension, newest: None, is_unfinished: false };
        directory.find_newest(spec)?;
        Ok(directory)
    }

    fn find_newest(&mut self, spec: &TransferSpec) -> Result<(), Error> {
        let mut newest = None;
        for entry in empty_if_missing(open(spec, self.positions())?.list(Prune::default())) {
            let number = entry?.path.strip_suffix(".json").and_then(|digits| digits.parse().ok());
            newest = newest.max(number);
        }
        let Some(number) = newest else { return Ok(()) };

        let claim = self.read_claim(spec, number)?;
        if claim.source != spec.from {
            let cause = format!("it has the records of {}; choose another name", claim.source);
            return Err(Error::new(Kind::Conflict, format!("cannot write to {}: {cause}", spec.to)));
        }

        self.is_unfinished = claim.has_rows && find(&*open(spec, self.data_file(number))?)?.is_none();
        self.newest = Some((number, claim));
        Ok(())
    }

    /// Returns the position up to which the data files are complete.
    pub(super) fn position(&self) -> Option<Position> {
        let (_, claim) = self.newest.as_ref()?;
        let value = if self.is_unfinished { claim.start.clone()? } else { claim.end.clone() };
        Some(Position {
            source: claim.source.clone(),
            value,
            settings: claim.settings.clone(),
            source_columns: claim.source_columns.clone(),
            added_key: BTreeMap::new(),
            ignored: BTreeSet::new(),
            rows: None,
            last_key: BTreeMap::new(),
            incarnation: None,
        })
    }

    /// Returns the position at which the next batch must end, if it has to repeat an unfinished one.
    pub(super) fn unfinished_end(&self) -> Option<&str> {
        if !self.is_unfinished {
            return None;
        }

        let (_, claim) = self.newest.as_ref()?;
        Some(claim.end.as_str())
    }

    /// Writes the next data file, or the unfinished one. `batch` is the source of `spec`.
    pub(super) fn write(&self, spec: &TransferSpec, batch: &Batch) -> Result<Summary, Error> {
        let newest = self.newest.as_ref().map_or(0, |(number, _)| *number);
        let number = if self.is_unfinished { newest } else { newest + 1 };
        if self.is_unfinished && !batch.is_last() {
            let cause = "its records no longer fit in one batch; run the transfer again";
            return Err(Error::new(
                Kind::Unavailable,
                format!("cannot write {}: {cause}", self.data_file(number)),
            ));
        }

        let claim = || if self.is_unfinished { Ok(()) } else { self.claim(spec, number, batch) };
        if !batch.has_rows() && !self.is_unfinished {
            claim()?;
            return Ok(Summary::default());
        }

        // The rows are exported to a local file first, so the number is claimed only once that has succeeded.
        rows::export(&TransferSpec { to: self.data_file(number), ..spec.clone() }, |local| {
            claim()?;
            // If another transfer was faster, its file has the same records, perhaps in another order.
            let options = Options { replace: false, ..local.options.clone() };
            let upload = TransferSpec { options, report: Report::default(), ..local.clone() };
            copy::files(&upload, &Counts::default())
        })
    }

    /// Creates a position file, unless another transfer has created it for other records.
    fn claim(&self, spec: &TransferSpec, number: u64, batch: &Batch) -> Result<(), Error> {
        let earlier_columns = self.newest.as_ref().map(|(_, newest)| &newest.source_columns);
        let claim = Claim {
            source: spec.from.clone(),
            start: batch.start.clone(),
            end: batch.end().to_owned(),
            has_rows: batch.has_rows(),
            settings: rows::transform::settings(spec)?,
            source_columns: continuity::source_columns(earlier_columns, batch),
        };

        let text = serde_json::to_vec(&claim).map_err(|error| Error::invalid(error.to_string()))?;
        let entry = Entry { size: text.len() as u64, ..Entry::at(position_name(number).into_bytes()) };
        location::directory_sink(spec, &self.positions())?.put(&entry, &text, None)?;
        // The write has no effect if the file exists, so read it back to see whose claim it holds.
        if self.read_claim(spec, number)? == claim {
            return Ok(());
        }

        let cause = "another transfer has written the next file; run them one after the other";
        Err(Error::new(Kind::Conflict, format!("cannot write to {}: {cause}", spec.to)))
    }

    fn read_claim(&self, spec: &TransferSpec, number: u64) -> Result<Claim, Error> {
        let location = self.positions() + &position_name(number);
        let damaged = |cause: &dyn std::fmt::Display| {
            Error::new(
                Kind::Rejected,
                format!("cannot read {location}: {cause}; restore it, or write to a new directory"),
            )
        };

        let file = open(spec, location.clone())?;
        let entry = find(&*file)?.ok_or_else(|| damaged(&"it is missing"))?;
        serde_json::from_reader(store::reader(&*file, entry)).map_err(|error| {
            if error.is_io() { Error::from_read(io::Error::from(error)) } else { damaged(&error) }
        })
    }

    fn positions(&self) -> String {
        format!("{}_positions/{}{}/", self.location, self.stem, self.extension)
    }

    fn data_file(&self, number: u64) -> String {
        format!("{}{}-{number:010}{}", self.location, self.stem, self.extension)
    }
}

fn position_name(number: u64) -> String {
    format!("{number:010}.json")
}

fn open(spec: &TransferSpec, location: String) -> Result<Box<dyn Source>, Error> {
    location::source(&TransferSpec { from: location, ..spec.clone() })
}

/// Returns the entry of a single file, if it exists.
fn find(file: &dyn Source) -> Result<Option<Entry>, Error> {
    empty_if_missing(file.list(Prune::default())).next().transpose()
}
