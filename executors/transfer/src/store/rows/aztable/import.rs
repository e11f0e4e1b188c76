//! Writes rows to Azure Table Storage through `$batch` requests. See the parent module for what happens if a
//! transfer is interrupted.
//!
//! A batch is atomic, and may only contain entities of one partition. Rows arrive in any order, so the import
//! buffers a group of them, validates each, sorts them into batches by partition, and sends the batches
//! concurrently. To replace a table's rows, it finally deletes every entity whose key it has not written.

use std::collections::{BTreeMap, HashSet};
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::Method;

use super::AzTable;
use super::entity::{Entity, EntityWriter, PARTITION, ROW, TIMESTAMP};
use crate::error::{Error, Kind};
use crate::format::edm::EdmType;
use crate::http::is_transient;
use crate::report::Report;
use crate::spec::options::RowsMode;
use crate::table::Import;
use crate::table::column::Column;
use crate::table::rejected::{self, RejectedRows};
use crate::table::rows::{self, Row, Rows};

/// Maximum number of entities per batch request.
const MAX_BATCH_ENTITIES: usize = 100;
/// Maximum total size of the values in a batch request, leaving room for the request's overhead.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// Maximum number of rows that are buffered and grouped by partition at a time.
const GROUP_ROWS: usize = 20_000;
/// Maximum size in bytes of the rows that are buffered and grouped at a time.
const GROUP_BYTES: usize = 32 << 20;
const CONCURRENCY: usize = 16;
/// Maximum number of attempts to send a batch that the service throttles.
const MAX_ATTEMPTS: u32 = 6;
/// The pause before a batch is sent again is this, doubled for each attempt so far.
const BASE_BACKOFF: Duration = Duration::from_millis(250);

/// The operation that a request applies to each entity.
#[derive(Clone, Copy)]
enum Action<'a> {
    Put(&'a EntityWriter),
    Delete,
}

/// The column indexes of the partition key and the row key.
#[derive(Clone, Copy)]
struct Key {
    partition: usize,
    row: usize,
}

impl Key {
    fn of<'a>(&self, row: &'a Row) -> (&'a str, &'a str) {
        let part = |at: usize| row.get(at).and_then(Option::as_deref).unwrap_or_default();
        (part(self.partition), part(self.row))
    }

    fn hash(&self, row: &Row) -> u128 {
        let (partition, name) = self.of(row);
        let mut hash = [0; 16];
        // A key cannot contain a slash.
        blake3::Hasher::new().update(format!("{partition}/{name}").as_bytes()).finalize_xof().fill(&mut hash);
        u128::from_le_bytes(hash)
    }
}

pub(super) fn import(table: &AzTable, next: &mut Rows<'_>, options: &mut Import) -> Result<u64, Error> {
    let mut load = Load::new(table, &table.prepared)?;
    options.rejected.is_non_atomic = true;

    let mut count = 0;
    loop {
        let rows = rows::next_batch(next, GROUP_ROWS, GROUP_BYTES)?;
        if rows.is_empty() {
            break;
        }

        let rows = load.accept(rows, &mut options.rejected)?;
        load.report_conversions(&rows, &options.report);
        options.ensure_exact()?;
        count += load.put(rows, &mut options.rejected)?;
    }

    // Delete old rows last, so that readers never miss a row that is being replaced.
    if options.rows == RowsMode::Replace {
        load.delete_others()?;
    }
    Ok(count)
}

/// The state of one import.
struct Load<'a> {
    table: &'a AzTable,
    columns: &'a [Column],
    writer: EntityWriter,
    key: Key,
    /// Hashes of the keys so far, to find duplicates and the old rows to delete.
    keys: HashSet<u128>,
}

impl<'a> Load<'a> {
    fn new(table: &'a AzTable, columns: &'a [Column]) -> Result<Load<'a>, Error> {
        let invalid = |why: String| Error::invalid(format!("cannot write to {}: {why}", table.display_name));
        let find = |name: &str| {
            let missing =
                || invalid(format!("it requires a column `{name}`; provide it with `rename` or `add`"));
            columns.iter().position(|column| column.name == name).ok_or_else(missing)
        };
        let key = Key { partition: find(PARTITION)?, row: find(ROW)? };
        Ok(Load {
            table,
            columns,
            writer: EntityWriter::new(columns).map_err(invalid)?,
            key,
            keys: HashSet::new(),
        })
    }

    /// Returns the rows that can be stored exactly, and rejects the others.
    fn accept(&mut self, rows: Vec<Row>, rejected: &mut RejectedRows) -> Result<Vec<Row>, Error> {
        let mut accepted = Vec::with_capacity(rows.len());
        for row in rows {
            match self.check(&row) {
                Ok(()) => accepted.push(row),
                Err(reason) => {
                    rejected.skip(&row, &format!("cannot write to {}: {reason}", self.table.display_name))?
                }
            }
        }
        Ok(accepted)
    }

    /// Returns the reason if a row cannot be stored, and otherwise adds its key to `keys`.
    fn check(&mut self, row: &Row) -> Result<(), String> {
        let is_null = |index: usize| row.get(index).is_none_or(Option::is_none);
        if is_null(self.key.partition) || is_null(self.key.row) {
            return Err(format!("`{PARTITION}` or `{ROW}` is NULL"));
        }

        let (partition, name) = self.key.of(row);
        let is_forbidden = |c: char| c.is_control() || "/\\#?".contains(c);
        if partition.contains(is_forbidden) || name.contains(is_forbidden) {
            return Err(format!(
                r"the key `{partition}`, `{name}` contains one of / \ # ? or a control character"
            ));
        }

        self.writer.write(row)?;
        let is_new = self.keys.insert(self.key.hash(row));
        if !is_new {
            return Err(format!("several rows have the key `{partition}`, `{name}`"));
        }
        Ok(())
    }

    /// Reports the columns whose values do not keep their type, or are not stored at all.
    fn report_conversions(&self, rows: &[Row], report: &Report) {
        for (index, column) in self.columns.iter().enumerate() {
            let reason = if column.name == TIMESTAMP {
                "the service sets this property itself; rename the column to keep its values, or drop it"
            } else if EdmType::of_kind(column.kind).is_none() {
                "its values became strings, because Azure Table Storage has no such type"
            } else {
                continue;
            };
            if rows.iter().any(|row| row.get(index).is_some_and(Option::is_some)) {
                report.altered(format_args!("column `{}`", column.name), reason);
            }
        }
    }

    /// Writes rows, and returns the number that the service accepted.
    fn put(&mut self, rows: Vec<Row>, rejected: &mut RejectedRows) -> Result<u64, Error> {
        let key = self.key;
        let action = Action::Put(&self.writer);
        let mut count = rows.len() as u64;

        // A batch is refused as a whole, so bisect it to find the rows that are at fault.
        let grouped = batches(rows, key);
        for batch in self.table.send_all(&grouped, key, action)? {
            let mut put = |rows: &[Row]| {
                let sent = self.table.send(rows, key, action);

                // This row is at fault and was not written. Forget its key, so that `delete_others` does not
                // keep an old entity with that key.
                if let ([row], Err(_)) = (rows, &sent) {
                    self.keys.remove(&key.hash(row));
                }
                sent
            };
            let accepted = rejected::insert_bisecting(batch, rejected, &mut put)?;
            count -= batch.len() as u64 - accepted;
        }
        Ok(count)
    }

    /// Deletes the entities that this import has not written.
    fn delete_others(&self) -> Result<(), Error> {
        let table = self.table;
        let key = Key { partition: 0, row: 1 };
        let text = |entity: &Entity<'_>, name| serde_json::from_str::<String>(entity.get(name)?.get()).ok();
        let delete = |entities: &[Entity<'_>]| {
            let rows = entities.iter().map(|entity| vec![text(entity, PARTITION), text(entity, ROW)]);
            let old = batches(rows.filter(|row| !self.keys.contains(&key.hash(row))).collect(), key);
            let refused = table.send_all(&old, key, Action::Delete)?;

            // `send_all` does not say why a batch was refused, so sending it again yields the error.
            refused.into_iter().try_for_each(|batch| table.send(batch, key, Action::Delete).map(drop))
        };
        table.for_each_page(None, &format!("{PARTITION},{ROW}"), delete).map(drop)
    }
}

/// Groups rows with distinct keys into batches, each of one partition.
fn batches(rows: Vec<Row>, key: Key) -> Vec<Vec<Row>> {
    let mut sorted = BTreeMap::new();
    for row in rows {
        let (partition, name) = key.of(&row);
        sorted.insert((partition.to_owned(), name.to_owned()), row);
    }

    let mut batches: Vec<Vec<Row>> = Vec::new();
    let mut last = None;
    let mut length = 0;
    for ((partition, _), row) in sorted {
        let size = row.iter().flatten().map(String::len).sum::<usize>();
        match batches.last_mut() {
            Some(batch)
                if last.as_ref() == Some(&partition)
                    && batch.len() < MAX_BATCH_ENTITIES
                    && length + size < MAX_BATCH_BYTES =>
            {
                batch.push(row);
                length += size;
            }
            _ => {
                batches.push(vec![row]);
                length = size;
            }
        }
        last = Some(partition);
    }
    batches
}

impl AzTable {
    /// Sends batches concurrently and returns the rejected ones.
    fn send_all<'a>(
        &self,
        batches: &'a [Vec<Row>],
        key: Key,
        action: Action<'_>,
    ) -> Result<Vec<&'a Vec<Row>>, Error> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut rejected = Vec::new();
            while let Some(batch) = batches.get(next.fetch_add(1, Relaxed)) {
                match self.send(batch, key, action) {
                    Ok(_) => {}
                    Err(error) if error.kind == Kind::Rejected => rejected.push(batch),
                    Err(error) => {
                        // Stop the other workers too.
                        next.store(batches.len(), Relaxed);
                        return Err(error);
                    }
                }
            }
            Ok(rejected)
        };

        thread::scope(|scope| {
            let workers: Vec<_> = (0..CONCURRENCY.min(batches.len())).map(|_| scope.spawn(work)).collect();
            let panicked = |_| Err(Error::new(Kind::Unavailable, "a worker thread panicked"));
            let done = workers.into_iter().map(|worker| worker.join().unwrap_or_else(panicked));
            Ok(done.collect::<Result<Vec<_>, Error>>()?.concat())
        })
    }

    fn rejection(&self, why: &str) -> Error {
        Error::new(Kind::Rejected, format!("{}: {why}", self.display_name))
    }

    /// Formats a `$batch` request: a MIME message with one HTTP request per entity.
    fn batch_body(&self, rows: &[Row], key: Key, action: Action<'_>) -> Result<String, Error> {
        let mut body =
            String::from("--batch_berth\r\ncontent-type: multipart/mixed; boundary=changeset_berth\r\n\r\n");
        for row in rows {
            let part =
                |text: &str| utf8_percent_encode(&text.replace('\'', "''"), NON_ALPHANUMERIC).to_string();
            let (partition, name) = key.of(row);
            let url = format!(
                "{}/{}({PARTITION}='{}',{ROW}='{}')",
                self.api.account.endpoint(),
                self.table,
                part(partition),
                part(name)
            );
            let (method, extra_header, entity) = match action {
                Action::Put(writer) => {
                    let entity = writer.write(row).map_err(|why| self.rejection(&why))?;
                    ("PUT", "content-type: application/json", entity)
                }
                Action::Delete => ("DELETE", "if-match: *", String::new()),
            };
            body.push_str(&format!(
                "--changeset_berth\r\ncontent-type: application/http\r\ncontent-transfer-encoding: binary\r\n\r\n\
                 {method} {url} HTTP/1.1\r\naccept: application/json;odata=minimalmetadata\r\ndataserviceversion: 3.0\r\n{extra_header}\r\n\r\n{entity}\r\n"
            ));
        }
        body.push_str("--changeset_berth--\r\n--batch_berth--\r\n");
        Ok(body)
    }

    /// Sends entities of one partition as an atomic batch.
    fn send(&self, rows: &[Row], key: Key, action: Action<'_>) -> Result<u64, Error> {
        let body = self.batch_body(rows, key, action)?;

        let mut attempts = 0;
        loop {
            let headers = super::headers(Some("multipart/mixed; boundary=batch_berth"));
            let mut response = self.api.request(&Method::POST, "$batch", &[], &headers, body.as_bytes())?;
            if response.is_success() {
                // The request was accepted, but the response body tells whether the batch's operations
                // succeeded.
                let status = first_operation_status(&response.body);
                let invalid = || format!("cannot write to {}: the response has no status", self.display_name);
                response.status = status.ok_or_else(|| Error::new(Kind::Unavailable, invalid()))?;
            }

            attempts += 1;
            match response.status {
                _ if response.is_success() => return Ok(rows.len() as u64),
                // One of the entities was already deleted, which fails the whole batch. Delete them one by one.
                404 if matches!(action, Action::Delete) => {
                    if rows.len() == 1 {
                        return Ok(0);
                    }
                    return rows.iter().map(|row| self.send(slice::from_ref(row), key, action)).sum();
                }
                status if is_transient(status) && attempts < MAX_ATTEMPTS => {
                    thread::sleep(BASE_BACKOFF * 2u32.pow(attempts));
                }
                400 | 413 => return Err(self.rejection(&message(&response.body))),
                _ => return Err(self.api.status_error("write entities to", &response)),
            }
        }
    }
}

/// Returns the status of the first HTTP response that is embedded in the response to a batch.
fn first_operation_status(body: &[u8]) -> Option<u16> {
    const STATUS_DIGITS: usize = 3;

    let text = String::from_utf8_lossy(body);
    let (_, after_version) = text.split_once("HTTP/1.1 ")?;
    after_version.get(..STATUS_DIGITS)?.parse().ok()
}

/// Extracts the service's error message.
fn message(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let message = text.split_once("\"value\":\"").and_then(|(_, rest)| rest.split('"').next());
    message.unwrap_or("the service rejected the entities").split("\\n").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_have_one_partition() {
        let row = |partition: &str, row: usize| vec![Some(partition.to_owned()), Some(row.to_string())];
        let rows = (0..150).map(|n| row("a", n)).chain([row("b", 1)]).collect();
        let batches = batches(rows, Key { partition: 0, row: 1 });
        let sizes: Vec<usize> = batches.iter().map(Vec::len).collect();
        let rest_of_a = 150 - MAX_BATCH_ENTITIES;
        assert_eq!(sizes, [MAX_BATCH_ENTITIES, rest_of_a, 1]);
    }
}
