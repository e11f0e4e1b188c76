//! What an attempt has delivered.
//!
//! A listing of the destination cannot tell a file that never arrived from one that its receiver has taken away.
//! Each pass therefore records the entries that it has dealt with, and later passes join that record with their
//! listings. Like them, it is sorted on disk. It ends with the process, so a retry knows only the destination.

use std::iter::Peekable;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::error::Error;
use crate::store::sort::{SortedListing, Sorter};
use crate::store::{Entries, Entry};

/// What an earlier pass has done with the present version of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// Nothing yet.
    Pending,
    Written,
    /// The destination had a current copy.
    Found,
    /// The destination had another file, which must not be overwritten.
    Withheld,
}

impl Delivery {
    pub(super) fn has_arrived(self) -> bool {
        matches!(self, Delivery::Written | Delivery::Found)
    }

    /// Returns the text that stands for this delivery in a record.
    fn tag(self) -> &'static str {
        match self {
            Delivery::Pending => "pending",
            Delivery::Written => "written",
            Delivery::Found => "found",
            Delivery::Withheld => "withheld",
        }
    }
}

/// The deliveries of one attempt.
#[derive(Debug, Default)]
pub(super) struct Deliveries(Mutex<Records>);

/// A record is an entry with the source's path and fingerprint, whose version is the tag of its delivery.
#[derive(Debug, Default)]
struct Records {
    /// The records since the last call of [`Deliveries::cursor`].
    recent: Option<Sorter>,
    earlier: Option<SortedListing>,
}

impl Deliveries {
    pub(super) fn record(&self, source: &Entry, delivery: Delivery) -> Result<(), Error> {
        let record = Entry {
            version: delivery.tag().to_owned(),
            copied_from: fingerprint(source),
            ..Entry::at(source.path_bytes().to_vec())
        };
        self.records().recent.get_or_insert_default().push(&record)
    }

    /// Starts to read all records so far. An earlier cursor must not be used afterwards.
    pub(super) fn cursor(&self) -> Result<Cursor, Error> {
        let mut records = self.records();
        if let Some(recent) = records.recent.take() {
            // Sorting is stable, so the latest record of a path comes first.
            let all = match &records.earlier {
                Some(earlier) => SortedListing::new(recent.finish()?.chain(earlier.entries()?))?,
                None => recent.into_listing()?,
            };
            records.earlier = Some(all);
        }

        let entries: Entries<'static> = match &records.earlier {
            Some(earlier) => earlier.entries()?,
            None => Box::new(std::iter::empty()),
        };
        Ok(Cursor(entries.peekable()))
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Looks up the entries of a sorted listing, in its order.
pub(super) struct Cursor(Peekable<Entries<'static>>);

impl Cursor {
    pub(super) fn find(&mut self, source: &Entry) -> Result<Delivery, Error> {
        let path = source.path_bytes();
        let is_later =
            |next: &Result<Entry, Error>| next.as_ref().is_ok_and(|record| record.path_bytes() > path);

        while let Some(record) = self.0.next_if(|next| !is_later(next)) {
            let record = record?;
            if record.path_bytes() != path {
                continue;
            }
            if record.copied_from != fingerprint(source) {
                break;
            }

            let mut recorded = [Delivery::Written, Delivery::Found, Delivery::Withheld].into_iter();
            return Ok(recorded
                .find(|delivery| delivery.tag() == record.version)
                .unwrap_or(Delivery::Pending));
        }
        Ok(Delivery::Pending)
    }
}

/// The version of a directory changes with its contents, which are delivered on their own.
fn fingerprint(source: &Entry) -> String {
    if source.is_dir() { String::new() } else { source.fingerprint() }
}
