//! Writes rows as entities. See the module above for what holds if it breaks off.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::io::{BufReader, Read};
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::Method;

use super::entity::{self, Entity, PARTITION, ROW};
use super::{AzTable, PIECE, code};
use crate::error::{Error, Kind};
use crate::http::{is_passing, refusal};
use crate::spec::options::RowsMode;
use crate::table::column::Column;
use crate::table::rows::{Reader, Row};
use crate::table::{Import, rejected};

/// The most entities and bytes of a request, with room for what stands around the values.
const ENTITIES: usize = 100;
const BYTES: usize = 2 << 20;
/// So many rows, or bytes, are sorted by their partitions at a time.
const TOGETHER: usize = 20_000;
const TOGETHER_BYTES: usize = 32 << 20;
/// How many requests are under way at the same time.
const AT_ONCE: usize = 16;
/// How often a request is repeated whose entities the service has no time for.
const TRIES: u32 = 6;

/// What a request does with each of its entities.
#[derive(Clone, Copy)]
enum Action<'a> {
    Put(&'a [Column]),
    Delete,
}

/// Where the key stands in a row.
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
}

pub(super) fn import(table: &mut AzTable, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
    let mut from = Reader::new(BufReader::with_capacity(PIECE, from));
    let names = from.names().map_err(Error::of_read)?;
    let find = |name: &str| {
        let missing = || {
            let why =
                format!("{} needs a column `{name}`: `rename` or `add` gives the rows one", table.shown);
            Error::invalid(why)
        };
        names.iter().position(|known| known == name).ok_or_else(missing)
    };
    let key = Key { partition: find(PARTITION)?, row: find(ROW)? };
    let known = |name: &String| how.columns.iter().find(|column| column.name == *name).cloned();
    let columns: Vec<Column> =
        names.iter().map(|name| known(name).unwrap_or_else(|| Column::text(name))).collect();
    how.bad.begin(&names);
    how.bad.others_stay = true;
    // Keys that have come, as hashes. If two were the same, an old row would stay.
    let (hasher, mut come) = (RandomState::new(), HashSet::new());
    let mut count = 0;
    loop {
        let rows = from.some(TOGETHER, TOGETHER_BYTES).map_err(Error::of_read)?;
        if rows.is_empty() {
            break;
        }
        if how.rows == RowsMode::Replace {
            come.extend(rows.iter().map(|row| hasher.hash_one(key.of(row))));
        }
        let action = Action::Put(&columns);
        let batches = batches(rows, key);
        count += batches.iter().map(|batch| batch.len() as u64).sum::<u64>();
        for batch in table.send_all(&batches, key, action)? {
            count -= batch.len() as u64;
            let mut put = |rows: &[Row]| {
                let sent = table.send(rows, key, action);
                if let ([row], Err(_)) = (rows, &sent) {
                    come.remove(&hasher.hash_one(key.of(row)));
                }
                sent
            };
            count += rejected::put(batch, &mut how.bad, &mut put)?;
        }
    }
    // Only now, so that readers always find the rows that stay.
    if how.rows == RowsMode::Replace {
        let key = Key { partition: 0, row: 1 };
        table.each(None, &format!("{PARTITION},{ROW}"), |entities| {
            let text =
                |entity: &Entity<'_>, name| serde_json::from_str::<String>(entity.get(name)?.get()).ok();
            let rows = entities.iter().map(|entity| vec![text(entity, PARTITION), text(entity, ROW)]);
            let old = rows.filter(|row| !come.contains(&hasher.hash_one(key.of(row)))).collect();
            match table.send_all(&batches(old, key), key, Action::Delete)?.first() {
                Some(batch) => table.send(batch, key, Action::Delete).map(|_| ()),
                None => Ok(()),
            }
        })?;
    }
    Ok(count)
}

/// Rows as they can go together: of one partition, and each key once. Of several rows with the same key, the last one stays.
fn batches(rows: Vec<Row>, key: Key) -> Vec<Vec<Row>> {
    let mut sorted = BTreeMap::new();
    for row in rows {
        let (partition, name) = key.of(&row);
        sorted.insert((partition.to_owned(), name.to_owned()), row);
    }
    let (mut batches, mut last, mut length): (Vec<Vec<Row>>, _, _) = (Vec::new(), None, 0);
    for ((partition, _), row) in sorted {
        let size = row.iter().flatten().map(String::len).sum::<usize>();
        match batches.last_mut() {
            Some(batch)
                if last.as_ref() == Some(&partition) && batch.len() < ENTITIES && length + size < BYTES =>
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
    /// Sends all of these, many at the same time. Returns those that were refused.
    fn send_all<'a>(
        &self,
        batches: &'a [Vec<Row>],
        key: Key,
        action: Action<'_>,
    ) -> Result<Vec<&'a Vec<Row>>, Error> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut refused = Vec::new();
            while let Some(batch) = batches.get(next.fetch_add(1, Relaxed)) {
                match self.send(batch, key, action) {
                    Ok(_) => {}
                    Err(fault) if fault.kind == Kind::Refused => refused.push(batch),
                    Err(fault) => {
                        // The others stop, too.
                        next.store(batches.len(), Relaxed);
                        return Err(fault);
                    }
                }
            }
            Ok(refused)
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..AT_ONCE.min(batches.len())).map(|_| scope.spawn(work)).collect();
            let broken = |_| Err(Error::new(Kind::Away, "a part of the copy broke off"));
            let done = workers.into_iter().map(|worker| worker.join().unwrap_or_else(broken));
            Ok(done.collect::<Result<Vec<_>, Error>>()?.concat())
        })
    }

    /// Sends entities of one partition, which come all or not at all.
    fn send(&self, rows: &[Row], key: Key, action: Action<'_>) -> Result<u64, Error> {
        let refused = |why: &str| Error::new(Kind::Refused, format!("{}: {why}", self.shown));
        let mut body =
            String::from("--batch_berth\r\ncontent-type: multipart/mixed; boundary=changeset_berth\r\n\r\n");
        for row in rows {
            let part =
                |text: &str| utf8_percent_encode(&text.replace('\'', "''"), NON_ALPHANUMERIC).to_string();
            let (partition, name) = key.of(row);
            let is_odd = |letter: char| letter.is_control() || "/\\#?".contains(letter);
            if partition.contains(is_odd) || name.contains(is_odd) {
                return Err(refused(&format!(r"the key `{partition}`, `{name}` has one of / \ # ? in it")));
            }
            let url = format!(
                "{}/{}({PARTITION}='{}',{ROW}='{}')",
                self.api.account.endpoint(),
                self.table,
                part(partition),
                part(name)
            );
            let (method, more, entity) = match action {
                Action::Put(columns) if row.len() != columns.len() => {
                    return Err(refused(&format!(
                        "a row has {} values for {} columns",
                        row.len(),
                        columns.len()
                    )));
                }
                Action::Put(columns) => {
                    let entity = entity::write(columns, row).map_err(|why| refused(&why))?;
                    ("PUT", "content-type: application/json", entity)
                }
                Action::Delete => ("DELETE", "if-match: *", String::new()),
            };
            body.push_str(&format!(
                "--changeset_berth\r\ncontent-type: application/http\r\ncontent-transfer-encoding: binary\r\n\r\n\
                 {method} {url} HTTP/1.1\r\naccept: application/json;odata=minimalmetadata\r\ndataserviceversion: 3.0\r\n{more}\r\n\r\n{entity}\r\n"
            ));
        }
        body.push_str("--changeset_berth--\r\n--batch_berth--\r\n");
        let mut tries = 0;
        loop {
            let headers = super::headers(Some("multipart/mixed; boundary=batch_berth"));
            let mut answer = self.api.ask(&Method::POST, "$batch", &[], &headers, body.as_bytes())?;
            if answer.is_good() {
                // The request was understood. What became of the entities stands within.
                let text = String::from_utf8_lossy(&answer.text);
                let status = text.split("HTTP/1.1 ").nth(1).and_then(|rest| rest.get(..3)?.parse().ok());
                answer.status = status.unwrap_or(answer.status);
            }
            tries += 1;
            match answer.status {
                _ if answer.is_good() => return Ok(rows.len() as u64),
                // Somebody else has deleted one of them.
                404 if matches!(action, Action::Delete) => {
                    let each = rows.iter().filter(|_| rows.len() > 1);
                    return each.map(|row| self.send(slice::from_ref(row), key, action)).sum();
                }
                status if is_passing(status) && tries < TRIES => {
                    thread::sleep(Duration::from_millis(250) * 2u32.pow(tries));
                }
                status if is_passing(status) => {
                    return Err(Error::new(Kind::Away, format!("{} answers {status}", self.shown)));
                }
                400 | 413 => return Err(refused(&message(&answer.text))),
                _ => return Err(refusal(&self.shown, "write entities", &answer, &code(&answer))),
            }
        }
    }
}

/// What the service says is wrong.
fn message(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let told = text.split_once("\"value\":\"").and_then(|(_, rest)| rest.split('"').next());
    told.unwrap_or("it refuses the entities").split("\\n").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_entities_of_one_partition_and_each_once() {
        let row = |partition: &str, row: usize| vec![Some(partition.to_owned()), Some(row.to_string())];
        let rows = (0..250).map(|n| row("a", n % 150)).chain([row("b", 1)]).collect();
        let batches = batches(rows, Key { partition: 0, row: 1 });
        assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [100, 50, 1]);
    }
}
