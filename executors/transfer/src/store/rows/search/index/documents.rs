//! Checks, writes and verifies the documents of a load into Elasticsearch, OpenSearch or Solr.
//!
//! The documents are in a temporary file, the spool, which is read once per pass. Writes cannot be rolled
//! back, so `check` first fits every document to the destination's field types, and records bad rows and
//! losses such as rounding. The spool is never modified. Later passes therefore fit each document again, and
//! silently skip the ones that `check` has rejected.
//!
//! The spool gives each record an occurrence number: how many earlier records have the same key or, without a
//! key, the same content. A repeated key is rejected, but identical rows without a key are all kept.

use std::collections::{BTreeMap, HashSet};
use std::thread;

use super::json::Json;
use crate::report::Report;
use crate::table::{Difference, Import};

use super::spool::{Header, Record, Spool};
use crate::error::Error;
use crate::spec::options::Options;
use crate::store::rows::search::elastic::{ID_FIELD, Outcome};
use crate::task::RateLimiter;
use crate::task::{progress, shutdown};

pub(super) const MAX_BATCH_DOCUMENTS: usize = 2_000;
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Maximum number of concurrent write requests. More would only fill the server's queues.
const MAX_CONCURRENCY: usize = 4;
/// Maximum number of fields whose losses are counted separately.
const MAX_LOSSES: usize = 1_000;
/// The path under which the losses of all further fields are counted.
const OTHER_FIELDS: &str = "*";
/// Number of hexadecimal digits in the ID of a row without a key.
const DERIVED_ID_DIGITS: usize = 32;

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
            OTHER_FIELDS.clone_into(&mut loss.path);
        }
        *self.0.entry(loss).or_default() += 1;
    }

    pub(super) fn has_field(&self, path: &str) -> bool {
        self.0.keys().any(|loss| loss.path == path)
    }

    pub(super) fn report(&self, report: &Report) {
        for (Loss { path, reason }, count) in &self.0 {
            let values = if *count == 1 { "value" } else { "values" };
            report.altered_many(*count, format!("{count} {values} of `{path}`"), reason);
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

/// The spooled documents of one load.
pub(super) struct Documents {
    spool: Spool,
    /// Becomes part of the ID of each row without a key.
    id_scope: String,
    /// The documents that the server has rejected. `bad_rows` bounds their number.
    refused_ids: HashSet<String>,
}

impl Documents {
    pub(super) fn new(spool: Spool, id_scope: String) -> Documents {
        Documents { spool, id_scope, refused_ids: HashSet::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spool.count == 0
    }

    pub(super) fn spool(&mut self) -> &mut Spool {
        &mut self.spool
    }

    /// Rejects the documents that do not fit, and returns what is lost of the others.
    pub(super) fn check(&mut self, fields: &impl Fit, import: &mut Import) -> Result<Losses, Error> {
        let mut losses = Losses::default();
        self.spool.for_each(|mut record, occurrence| {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }

            let id = id(&self.id_scope, &record, occurrence);
            match check(fields, &id, &mut record, occurrence) {
                Ok(found) => found.into_iter().for_each(|loss| losses.add(loss)),
                Err(reason) => reject(import, &record, &reason)?,
            }
            Ok(())
        })?;
        Ok(losses)
    }

    /// Passes the documents that fit to `write`, several batches at a time. It returns an outcome for each. Returns
    /// the number of documents that were written.
    pub(super) fn write(
        &mut self,
        fields: &impl Fit,
        options: &Options,
        import: &mut Import,
        write: impl Fn(&[Checked]) -> Result<Vec<Outcome>, Error> + Sync,
    ) -> Result<u64, Error> {
        let rate = RateLimiter::new(options.rate);
        let mut refused_ids = HashSet::new();
        let mut written = 0;

        self.in_batches(fields, options.concurrency.min(MAX_CONCURRENCY), |batches| {
            let documents = || batches.iter().flatten();
            rate.acquire(documents().map(|document| document.source.len() as u64).sum())?;

            let outcomes = write_all(batches, &write)?;
            for (Checked { origin, id, source, .. }, outcome) in documents().zip(outcomes) {
                let reason = match outcome {
                    Outcome::Written => {
                        written += 1;
                        continue;
                    }
                    Outcome::Exists => format!("a different document with the ID `{id}` exists"),
                    Outcome::Rejected(reason) => reason,
                };

                let header = Header { origin: origin.clone(), id: Some(id.clone()) };
                let document = Json::parse(source).unwrap_or(Json::Null);
                reject(import, &Record { header, document }, &reason)?;
                refused_ids.insert(id.clone());
            }

            progress::documents(written);
            Ok(())
        })?;

        self.refused_ids = refused_ids;
        Ok(written)
    }

    /// Compares the documents with an index that holds `count` documents in total. For each document of a
    /// batch, `find` returns `None` if the index lacks its ID, and otherwise whether the stored content is
    /// equal.
    pub(super) fn compare(
        &mut self,
        fields: &impl Fit,
        count: u64,
        import: &mut Import,
        find: impl Fn(&[Checked]) -> Result<Vec<Option<bool>>, Error>,
    ) -> Result<Difference, Error> {
        let mut difference = Difference::default();
        self.check(fields, import)?;
        self.for_each_accepted(fields, |batch| {
            for (Checked { id, origin, .. }, is_equal) in batch.iter().zip(find(batch)?) {
                if is_equal == Some(true) {
                    difference.matching += 1;
                    continue;
                }

                let problem = if is_equal.is_some() { "differs from" } else { "is missing for" };
                difference.example.get_or_insert_with(|| format!("the document `{id}` {problem} {origin}"));
                difference.missing += 1;
            }
            Ok(())
        })?;

        Ok(Difference { surplus: count.saturating_sub(difference.matching), ..difference })
    }

    /// Calls `visit` with the documents that have not been rejected, one batch at a time.
    pub(super) fn for_each_accepted(
        &mut self,
        fields: &impl Fit,
        mut visit: impl FnMut(&[Checked]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.in_batches(fields, 1, |batches| batches.iter().try_for_each(|batch| visit(batch)))
    }

    /// Passes on the documents that have not been rejected, in groups of up to `batches` batches.
    fn in_batches(
        &mut self,
        fields: &impl Fit,
        batches: usize,
        mut consume: impl FnMut(&[Vec<Checked>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut group = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;

        self.spool.for_each(|mut record, occurrence| {
            let id = id(&self.id_scope, &record, occurrence);
            if self.refused_ids.contains(&id) || check(fields, &id, &mut record, occurrence).is_err() {
                return Ok(());
            }

            let source = record.document.to_string();
            let has_key = record.header.id.is_some();
            bytes += source.len();
            batch.push(Checked { origin: record.header.origin, id, has_key, source });

            if batch.len() == MAX_BATCH_DOCUMENTS || bytes >= MAX_BATCH_BYTES {
                group.push(std::mem::take(&mut batch));
                // Holding several very large documents at once could exceed the memory limit.
                let is_oversized = bytes > 2 * MAX_BATCH_BYTES;
                bytes = 0;
                if is_oversized || group.len() >= batches {
                    consume(&std::mem::take(&mut group))?;
                }
            }
            Ok(())
        })?;

        if !batch.is_empty() {
            group.push(batch);
        }
        consume(&group)
    }
}

/// Records a document as a bad row.
fn reject(import: &mut Import, Record { header, document }: &Record, reason: &str) -> Result<(), Error> {
    let cell = |name: &str| if name == ID_FIELD { header.id.clone() } else { document.get(name)?.to_cell() };
    let row = import.columns.iter().map(|column| cell(&column.name)).collect();
    import.rejected.skip(&row, &format!("cannot index {}: {reason}", header.origin))
}

/// Returns the ID of a record: its key, or else a hash of its content and `occurrence`. A row number would
/// not do, because a retry may read the rows in another order and must produce the same IDs.
fn id(scope: &str, record: &Record, occurrence: u64) -> String {
    if let Some(id) = &record.header.id {
        return id.clone();
    }

    let content = format!("{scope}\n{occurrence}\n{}", record.document);
    blake3::hash(content.as_bytes()).to_hex()[..DERIVED_ID_DIGITS].to_owned()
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
