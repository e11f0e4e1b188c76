//! Handles rows that the destination table rejects. Up to a limit, they are skipped and written to a file
//! along with the reason.

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::rows::{self, Row};
use crate::error::{Error, Kind};
use crate::privacy::{self, Audience};
use crate::report::Report;
use crate::spec::TransferSpec;

/// The file that receives the rejected rows.
const FILE: &str = "bad-rows.csv";

/// Records rejected rows. Each stage of a transfer has a clone, and all clones share the limit and the file.
#[derive(Debug, Clone, Default)]
pub(crate) struct RejectedRows {
    /// Maximum number of rows to skip.
    pub(crate) limit: u64,
    /// Number of rows that were skipped through this clone.
    pub(crate) count: u64,
    /// Set if the destination is not transactional, so that accepted rows remain after a failure.
    pub(crate) is_non_atomic: bool,
    log: Arc<Mutex<Log>>,
}

#[derive(Debug, Default)]
struct Log {
    total: u64,
    names: Vec<String>,
    /// `None` if the rows are only counted.
    path: Option<PathBuf>,
    /// The users who can read the source, if that is known.
    readers: Option<Audience>,
    first_reason: Option<String>,
    file: Option<File>,
}

impl RejectedRows {
    /// Writes the rows that a transfer skips to the working directory, as privately as its source has them.
    pub(crate) fn of(spec: &TransferSpec) -> RejectedRows {
        let limit = spec.options.bad_rows;
        let readers = if limit > 0 { privacy::find_readers(spec).ok() } else { None };
        RejectedRows::new(limit, Path::new(""), readers)
    }

    fn new(limit: u64, dir: &Path, readers: Option<Audience>) -> RejectedRows {
        let log = Log { path: Some(dir.join(FILE)), readers, ..Log::default() };
        RejectedRows { limit, log: Arc::new(Mutex::new(log)), ..RejectedRows::default() }
    }

    /// Counts any number of rows without writing them down, as a comparison needs.
    pub(crate) fn unlimited() -> RejectedRows {
        RejectedRows { limit: u64::MAX, ..RejectedRows::default() }
    }

    pub(crate) fn first_reason(&self) -> Option<String> {
        self.log().first_reason.clone()
    }

    pub(crate) fn report(&self, report: &Report) {
        let count = self.total();
        report.skipped_many(count, format_args!("{count} rows"), format_args!("see {FILE}"));
    }

    /// Sets the column names of the incoming rows.
    pub(crate) fn set_columns(&mut self, names: &[String]) {
        self.log().names = names.to_vec();
    }

    /// Returns the number of rows that all clones have skipped.
    pub(crate) fn total(&self) -> u64 {
        self.log().total
    }

    /// Skips a row and records it with the reason.
    ///
    /// # Errors
    /// Returns an error if the limit is exceeded.
    pub(crate) fn skip(&mut self, row: &Row, reason: &str) -> Result<(), Error> {
        self.count += 1;
        let Log { total, names, path, readers, first_reason, file } = &mut *self.log();
        *total += 1;

        if self.limit == 0 {
            let others = if self.is_non_atomic { " (other rows may have been written)" } else { "" };
            return Err(Error::new(Kind::Rejected, format!("{reason}{others}")));
        }
        if *total > self.limit {
            let others =
                if self.is_non_atomic { "some other rows were written" } else { "nothing was changed" };
            let text = format!("more than {} rows were rejected ({others}): {reason}", self.limit);
            return Err(Error::new(Kind::Rejected, text));
        }

        first_reason.get_or_insert_with(|| reason.to_owned());
        let Some(path) = path else { return Ok(()) };

        let failed = |error| Error::from_disk(format!("write {FILE}"), &error);
        let mut text = Vec::new();
        let file = match file {
            Some(file) => file,
            None => {
                rows::write(&mut text, names.iter().map(|name| Some(name.as_str())).chain([Some("reason")]));
                file.insert(privacy::create_file(path, readers.unwrap_or(Audience::Owner)).map_err(failed)?)
            }
        };

        // A malformed record has fewer values than there are columns.
        let values = (0..names.len()).map(|at| row.get(at).and_then(Option::as_deref));
        rows::write(&mut text, values.chain([Some(reason)]));
        file.write_all(&text).map_err(failed)
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Records the reasons why records of a stream did not become rows. Their values are left out, because no `mask` was
/// applied to them. `has_rows` says that the load of their batch has started the file.
pub(crate) fn add_records(reasons: &[String], has_rows: bool) -> Result<(), Error> {
    let append = || -> io::Result<()> {
        if !has_rows {
            fs::write(FILE, "reason\n")?;
        }

        let mut file = File::options().read(true).append(true).open(FILE)?;
        let width = rows::Reader::new(BufReader::new(&file)).read_header()?.len();

        for reason in reasons {
            let empty_values = (1..width).map(|_| None);
            let mut line = Vec::new();
            rows::write(&mut line, empty_values.chain([Some(reason.as_str())]));
            file.write_all(&line)?;
        }
        Ok(())
    };
    append().map_err(|error| Error::from_disk(format!("write {FILE}"), &error))
}

/// Renames the file of a stream's batch, which the next batch would overwrite.
pub(crate) fn keep_for_batch(batch: u32) -> Result<(), Error> {
    let name = FILE.replace('.', &format!("-{batch}."));
    fs::rename(FILE, &name).map_err(|error| Error::from_disk(format!("write {name}"), &error))
}

/// Inserts rows as one batch, bisecting it on rejection to isolate the bad rows. `put_all` must be atomic.
pub(crate) fn insert_bisecting(
    rows: &[Row],
    rejected: &mut RejectedRows,
    put_all: &mut dyn FnMut(&[Row]) -> Result<u64, Error>,
) -> Result<u64, Error> {
    let rejection = match put_all(rows) {
        Err(error) if error.kind == Kind::Rejected => error,
        result => return result,
    };

    if let [row] = rows {
        rejected.skip(row, &rejection.message)?;
        return Ok(0);
    }

    let (first, second) = rows.split_at(rows.len() / 2);
    Ok(insert_bisecting(first, rejected, put_all)? + insert_bisecting(second, rejected, put_all)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolates_bad_rows_and_inserts_others_once() {
        let home = tempfile::tempdir().unwrap();
        let rows: Vec<Row> = (0..100).map(|n| vec![Some(n.to_string())]).collect();
        let try_with = |limit| {
            let mut rejected = RejectedRows::new(limit, home.path(), None);
            let mut inserted = Vec::new();
            rejected.set_columns(&["id".to_owned()]);
            let result = insert_bisecting(&rows, &mut rejected, &mut |rows| {
                if rows.iter().any(|row| row[0].as_deref().is_some_and(|text| text.ends_with('7'))) {
                    return Err(Error::new(Kind::Rejected, "no sevens"));
                }
                inserted.extend_from_slice(rows);
                Ok(rows.len() as u64)
            });
            inserted.dedup();
            (result, rejected.count, inserted.len())
        };

        // Ten of the 100 rows end in a seven.
        assert!(try_with(9).0.unwrap_err().message.contains("more than 9 rows"));
        assert_eq!(try_with(10), (Ok(90), 10, 90));

        let left = fs::read_to_string(home.path().join(FILE)).unwrap();
        assert!(left.starts_with("id,reason\n7,no sevens\n17,") && left.lines().count() == 11, "{left}");
    }
}
