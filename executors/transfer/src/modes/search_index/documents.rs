//! The passes over the spool that all kinds of index share: checking documents, and writing them in batches.

use std::collections::{BTreeMap, HashSet};
use std::thread;

use super::json::Json;
use super::rejects::Rejects;
use super::spool::{Record, Spool};
use crate::copy::{RateLimiter, Summary};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;
use crate::spec::options::Verify;
use crate::store::search::Outcome;
use crate::task::{progress, shutdown};

pub(super) const MAX_BATCH_DOCUMENTS: usize = 2_000;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Maximum number of concurrent write requests. More would only fill the server's queues.
const MAX_CONCURRENCY: usize = 4;
/// Maximum number of fields whose losses are counted separately.
const MAX_LOSSES: usize = 1_000;

/// The fields of a destination.
pub(super) trait Fit {
    /// Converts the document of a record to the form in which it is sent, and returns what is lost of it.
    ///
    /// # Errors
    /// Returns the reason if the document must be rejected.
    fn fit(&self, id: &str, record: &mut Record) -> Result<Vec<Loss>, String>;
}

/// A value that is not stored or not indexed as it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Loss {
    pub(super) path: String,
    pub(super) reason: &'static str,
}

/// The number of values that were lost in each way.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<Loss, u64>);

impl Losses {
    pub(super) fn add(&mut self, mut loss: Loss) {
        if self.0.len() >= MAX_LOSSES && !self.0.contains_key(&loss) {
            "*".clone_into(&mut loss.path);
        }
        *self.0.entry(loss).or_default() += 1;
    }

    pub(super) fn has_field(&self, path: &str) -> bool {
        self.0.keys().any(|loss| loss.path == path)
    }

    pub(super) fn report(&self, spec: &TransferSpec) {
        for (Loss { path, reason }, count) in &self.0 {
            let values = if *count == 1 { "value" } else { "values" };
            spec.report.altered_many(*count, format!("{count} {values} of `{path}`"), reason);
        }
    }
}

/// A document that has passed the check.
pub(super) struct Checked {
    pub(super) origin: String,
    pub(super) id: String,
    /// The ID is the row's key. Otherwise it is derived from the content, so equal IDs imply equal documents.
    pub(super) has_key: bool,
    /// The document as JSON.
    pub(super) source: String,
}

impl Checked {
    /// Returns the error for a document that was read back, and either differs or was not found.
    pub(super) fn mismatch(&self, spec: &TransferSpec, was_found: bool) -> Error {
        let problem = if was_found { "differs from" } else { "is missing for" };
        let cause = format!("the document `{}` {problem} {}", self.id, self.origin);
        Error::new(Kind::Rejected, format!("cannot verify {}: {cause}", spec.to))
    }
}

/// The spooled rows, and what has become of them.
pub(super) struct Documents<'a> {
    spec: &'a TransferSpec,
    rows: Rows,
    pub(super) rejects: Rejects<'a>,
    written: u64,
}

impl<'a> Documents<'a> {
    /// `id_scope` becomes part of the ID of each row without a key.
    pub(super) fn new(spec: &'a TransferSpec, spool: Spool, rejects: Rejects<'a>, id_scope: String) -> Self {
        Documents { spec, rows: Rows { spool, id_scope, refused_ids: HashSet::new() }, rejects, written: 0 }
    }

    /// Rejects the documents that do not fit, and reports what is lost of the others.
    pub(super) fn check(&mut self, fields: &impl Fit) -> Result<Losses, Error> {
        let mut losses = Losses::default();
        let Rows { spool, id_scope, .. } = &mut self.rows;
        spool.for_each(|mut record, occurrence| {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }
            match check(fields, &id(id_scope, &record, occurrence), &mut record, occurrence) {
                Ok(found) => found.into_iter().for_each(|loss| losses.add(loss)),
                Err(reason) => self.rejects.document(&record.header.origin, &record.document, &reason)?,
            }
            Ok(())
        })?;
        losses.report(self.spec);
        Ok(losses)
    }

    /// Passes the documents that fit to `write`, several batches at a time. It returns an outcome for each.
    ///
    /// # Errors
    /// Returns an error unless each of the `rows` that were read has been written or rejected afterwards.
    pub(super) fn write(
        &mut self,
        fields: &impl Fit,
        rows: u64,
        write: impl Fn(&[Checked]) -> Result<Vec<Outcome>, Error> + Sync,
    ) -> Result<(), Error> {
        let options = &self.spec.options;
        let (rate, mut refused_ids) = (RateLimiter::new(options.rate), HashSet::new());
        self.rows.in_batches(fields, options.concurrency.min(MAX_CONCURRENCY), |batches| {
            let documents = || batches.iter().flatten();
            rate.acquire(documents().map(|document| document.source.len() as u64).sum())?;
            for (Checked { origin, id, source, .. }, outcome) in documents().zip(write_all(batches, &write)?)
            {
                let reason = match outcome {
                    Outcome::Written => {
                        self.written += 1;
                        continue;
                    }
                    Outcome::Exists => format!("a different document with the ID `{id}` exists"),
                    Outcome::Rejected(reason) => reason,
                };
                self.rejects.document(origin, &Json::parse(source).unwrap_or(Json::Null), &reason)?;
                refused_ids.insert(id.clone());
            }
            progress::documents(self.written);
            Ok(())
        })?;
        self.rows.refused_ids = refused_ids;
        let (written, rejected) = (self.written, self.rejects.count());
        if written + rejected != rows {
            let cause = format!("{rows} rows were read, but {written} were written and {rejected} rejected");
            return Err(Error::new(Kind::Failed, format!("cannot write to {}: {cause}", self.spec.to)));
        }
        Ok(())
    }

    /// Calls `visit` with the documents that were written, one batch at a time.
    pub(super) fn for_each_written(
        &mut self,
        fields: &impl Fit,
        mut visit: impl FnMut(&[Checked]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.rows.in_batches(fields, 1, |batches| batches.iter().try_for_each(|batch| visit(batch)))
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            copied: u64::from(self.written > 0),
            rows: Some(self.written),
            rejected_rows: self.rejects.count(),
            is_verified: self.spec.options.verify == Verify::ReadBack,
            ..Summary::default()
        }
    }
}

struct Rows {
    spool: Spool,
    id_scope: String,
    /// The documents that the server has rejected. `bad_rows` bounds their number.
    refused_ids: HashSet<String>,
}

impl Rows {
    /// Passes on the documents that have not been rejected, in groups of up to `batches` batches.
    fn in_batches(
        &mut self,
        fields: &impl Fit,
        batches: usize,
        mut consume: impl FnMut(&[Vec<Checked>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut group, mut batch, mut bytes) = (Vec::new(), Vec::new(), 0);
        self.spool.for_each(|mut record, occurrence| {
            let id = id(&self.id_scope, &record, occurrence);
            if self.refused_ids.contains(&id) || check(fields, &id, &mut record, occurrence).is_err() {
                return Ok(());
            }
            let (source, has_key) = (record.document.to_string(), record.header.id.is_some());
            bytes += source.len();
            batch.push(Checked { origin: record.header.origin, id, has_key, source });
            if batch.len() == MAX_BATCH_DOCUMENTS || bytes >= MAX_BATCH_BYTES {
                group.push(std::mem::take(&mut batch));
                // Holding several very large documents at once could exceed the memory limit.
                if std::mem::take(&mut bytes) > 2 * MAX_BATCH_BYTES || group.len() >= batches {
                    consume(&std::mem::take(&mut group))?;
                }
            }
            Ok(())
        })?;
        group.extend((!batch.is_empty()).then_some(batch));
        consume(&group)
    }
}

/// Returns the ID of a record. Without a key, it does not depend on the order of the rows, which may differ in the
/// next attempt, and identical rows differ in their `occurrence`.
fn id(scope: &str, record: &Record, occurrence: u64) -> String {
    record.header.id.clone().unwrap_or_else(|| {
        blake3::hash(format!("{scope}\n{occurrence}\n{}", record.document).as_bytes()).to_hex()[..32]
            .to_owned()
    })
}

/// Returns what the destination loses of a record, or why the record is rejected.
fn check(fields: &impl Fit, id: &str, record: &mut Record, occurrence: u64) -> Result<Vec<Loss>, String> {
    if record.header.id.is_some() && occurrence > 0 {
        return Err(format!("an earlier row has the same document ID `{id}`"));
    }
    fields.fit(id, record)
}

/// Writes batches concurrently, and returns the outcomes in the order of the documents.
fn write_all(
    batches: &[Vec<Checked>],
    write: &(impl Fn(&[Checked]) -> Result<Vec<Outcome>, Error> + Sync),
) -> Result<Vec<Outcome>, Error> {
    thread::scope(|scope| {
        let requests: Vec<_> = batches.iter().map(|batch| scope.spawn(|| write(batch))).collect();
        let mut outcomes = Vec::new();
        for request in requests {
            outcomes.extend(request.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(outcomes)
    })
}
