//! Rows that a table rejects. Up to a limit, they are skipped and written to a file with the reason.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use super::rows::{self, Row};
use crate::error::{Error, Kind};

/// The name of this file.
const FILE: &str = "bad-rows.csv";

#[derive(Debug, Default)]
pub(crate) struct Bad {
    /// So many may be left out.
    pub(crate) most: u64,
    pub(crate) count: u64,
    /// Whether rows before a bad one stay where they have come.
    pub(crate) others_stay: bool,
    names: Vec<String>,
    path: PathBuf,
    file: Option<File>,
}

impl Bad {
    pub(crate) fn new(most: u64, dir: &Path) -> Bad {
        Bad { most, path: dir.join(FILE), ..Bad::default() }
    }

    /// The names of the columns of the rows that come.
    pub(crate) fn begin(&mut self, names: &[String]) {
        self.names = names.to_vec();
    }

    /// Leaves out a row.
    ///
    /// # Errors
    /// There are too many.
    pub(crate) fn leave(&mut self, row: &Row, why: &str) -> Result<(), Error> {
        self.count += 1;
        if self.count > self.most {
            let others = if self.others_stay { "some others have come" } else { "nothing has changed" };
            let text = format!("more than {} rows cannot be used, and {others}: {why}", self.most);
            return Err(Error::new(Kind::Refused, text));
        }
        let failed = |error| Error::of_disk(format!("write {FILE}"), &error);
        let mut text = Vec::new();
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let names = self.names.iter().map(|name| Some(name.as_str()));
                rows::write(&mut text, names.chain([Some("reason")]));
                self.file.insert(File::create(&self.path).map_err(failed)?)
            }
        };
        rows::write(&mut text, row.iter().map(Option::as_deref).chain([Some(why)]));
        file.write_all(&text).map_err(failed)
    }
}

/// Puts rows into a table, together if that goes, and finds the bad ones by halves. `put` takes all rows or none.
pub(crate) fn put(
    rows: &[Row],
    bad: &mut Bad,
    put_all: &mut dyn FnMut(&[Row]) -> Result<u64, Error>,
) -> Result<u64, Error> {
    match (put_all(rows), rows) {
        (Err(fault), [row]) if fault.kind == Kind::Refused => bad.leave(row, &fault.text).map(|()| 0),
        (Err(fault), _) if fault.kind == Kind::Refused => {
            let (first, second) = rows.split_at(rows.len() / 2);
            Ok(put(first, bad, put_all)? + put(second, bad, put_all)?)
        }
        (put, _) => put,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_rows_are_found_and_all_others_are_put_once() {
        let home = tempfile::tempdir().unwrap();
        let rows: Vec<Row> = (0..100).map(|n| vec![Some(n.to_string())]).collect();
        let try_with = |most| {
            let (mut bad, mut kept) = (Bad::new(most, home.path()), Vec::new());
            bad.begin(&["id".to_owned()]);
            let result = put(&rows, &mut bad, &mut |rows| {
                if rows.iter().any(|row| row[0].as_deref().is_some_and(|text| text.ends_with('7'))) {
                    return Err(Error::new(Kind::Refused, "no sevens"));
                }
                kept.extend_from_slice(rows);
                Ok(rows.len() as u64)
            });
            kept.dedup();
            (result, bad.count, kept.len())
        };
        assert!(try_with(9).0.unwrap_err().text.contains("more than 9 rows"));
        assert_eq!(try_with(10), (Ok(90), 10, 90));
        let left = std::fs::read_to_string(home.path().join(FILE)).unwrap();
        assert!(left.starts_with("id,reason\n7,no sevens\n17,") && left.lines().count() == 11, "{left}");
    }
}
