//! Puts rows into a table of PostgreSQL, all of them or none.

use std::io::{self, BufReader, Read, Write};

use postgres::{Client, Transaction};

use super::{PIECE, Postgres, fault, of_stream, quoted};
use crate::error::{Error, Kind};
use crate::spec::options::RowsMode;
use crate::table::column::key_of;
use crate::table::rows::{self, Reader, Row};
use crate::table::{ARRIVED, Import, RECEIPTS, Table, rejected};

/// Another table whose rows change when rows of this one are deleted.
const TIED: &str = "SELECT conrelid::regclass::text FROM pg_constraint WHERE confrelid = to_regclass($1) AND contype = 'f' \
                    AND confdeltype IN ('c', 'n', 'd') AND conrelid <> confrelid LIMIT 1";

pub(super) fn import(table: &mut Postgres, from: &mut dyn Read, how: &mut Import) -> Result<u64, Error> {
    let columns = table.columns()?.unwrap_or_default();
    let key: Vec<String> = key_of(&columns).into_iter().map(quoted).collect();
    let Postgres { client, name, shown, .. } = table;
    let (name, shown) = (name.as_str(), shown.as_str());
    let failed = |error: postgres::Error| fault(shown, &error);
    let mut from = Reader::new(BufReader::with_capacity(PIECE, from));
    let names = match how.as_kept {
        true => how.columns.iter().map(|column| column.name.clone()).collect(),
        false => from.names().map_err(Error::of_read)?,
    };
    let list = names.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
    let receipt = how.receipt.as_ref().filter(|_| how.rows == RowsMode::Append);
    if receipt.is_some() {
        make_receipts(client).map_err(failed)?;
    }
    let mut all = client.transaction().map_err(failed)?;
    let mut into = name.to_owned();
    match how.rows {
        // Readers see the old rows until the new ones are there.
        RowsMode::Replace => {
            let tied = all.query_opt(TIED, &[&name]).map_err(failed)?;
            if let Some(other) = tied.map(|row| row.get::<_, String>(0)) {
                let why = format!(
                    "the rows of {shown} cannot be replaced: without them, rows of {other} would be deleted or changed, too"
                );
                return Err(Error::new(Kind::Refused, why));
            }
            // Two copies at the same time would not see the rows of each other. Readers go on.
            all.batch_execute(&format!("LOCK TABLE {name} IN SHARE ROW EXCLUSIVE MODE; DELETE FROM {name}"))
                .map_err(failed)?;
        }
        RowsMode::Append => {
            if let Some(receipt) = receipt
                && !note_receipt(&mut all, receipt).map_err(failed)?
            {
                how.is_repeated = true;
                return Ok(0);
            }
        }
        RowsMode::Merge => {
            if key.is_empty() {
                let why = format!("{shown} has no primary key, by which rows could replace each other");
                return Err(Error::new(Kind::Refused, why));
            }
            let make = format!(
                "CREATE TEMPORARY TABLE {ARRIVED} ON COMMIT DROP AS SELECT {list} FROM {name} WITH NO DATA"
            );
            all.batch_execute(&make).map_err(failed)?;
            ARRIVED.clone_into(&mut into);
        }
    }
    let form = if how.as_kept { "binary" } else { "csv" };
    let query = format!("COPY {into} ({list}) FROM STDIN (FORMAT {form})");
    let mut count = if how.as_kept {
        stream(&mut all, &query, &mut from.into_rest(), shown)?
    } else if how.bad.most == 0 {
        let mut lines = Lines { from: from.into_rest(), line: Vec::new(), is_quoted: false };
        stream(&mut all, &query, &mut lines, shown)?
    } else {
        how.bad.begin(&names);
        let mut put = |rows: &[Row]| try_put(&mut all, &query, rows, shown);
        from.in_batches(|rows, _| rejected::put(rows, &mut how.bad, &mut put))?
    };
    if how.rows == RowsMode::Merge {
        let set = names.iter().map(|name| quoted(name)).filter(|name| !key.contains(name));
        let set = set.map(|name| format!("{name} = EXCLUDED.{name}")).collect::<Vec<_>>().join(", ");
        let then = if set.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {set}") };
        let key = key.join(", ");
        // Of several rows with the same key, the last one stays.
        let merge = format!(
            "INSERT INTO {name} ({list}) SELECT DISTINCT ON ({key}) {list} FROM {ARRIVED} ORDER BY {key}, ctid DESC ON CONFLICT ({key}) DO {then}"
        );
        count = all.execute(&merge, &[]).map_err(failed)?;
    }
    all.commit().map_err(failed)?;
    Ok(count)
}

/// Sends all rows at once.
fn stream(all: &mut Transaction<'_>, query: &str, from: &mut dyn Read, shown: &str) -> Result<u64, Error> {
    let mut into = all.copy_in(query).map_err(|error| fault(shown, &error))?;
    let mut piece = vec![0; PIECE];
    loop {
        let count = from.read(&mut piece).map_err(Error::of_read)?;
        if count == 0 {
            return into.finish().map_err(|error| fault(shown, &error));
        }
        into.write_all(&piece[..count]).map_err(|error| of_stream(shown, error))?;
    }
}

/// Puts all of these rows or none, and all else stays.
fn try_put(all: &mut Transaction<'_>, query: &str, rows: &[Row], shown: &str) -> Result<u64, Error> {
    let failed = |error: postgres::Error| fault(shown, &error);
    let mut text = Vec::new();
    rows.iter().for_each(|row| rows::write(&mut text, row.iter().map(Option::as_deref)));
    let mut some = all.transaction().map_err(failed)?;
    let count = stream(&mut some, query, &mut &text[..], shown)?;
    some.commit().map_err(failed)?;
    Ok(count)
}

/// Makes the table of receipts. Another copy may do so at the same time.
fn make_receipts(client: &mut Client) -> Result<(), postgres::Error> {
    let made = client.batch_execute(&format!(
        "CREATE TABLE IF NOT EXISTS {RECEIPTS} (receipt text PRIMARY KEY, at timestamptz NOT NULL DEFAULT now())"
    ));
    match made {
        Err(error) if error.code().is_some_and(|code| matches!(code.code(), "23505" | "42P07")) => Ok(()),
        made => made,
    }
}

/// Notes in the same transaction who has added rows. Returns false if it was noted before.
fn note_receipt(all: &mut Transaction<'_>, receipt: &str) -> Result<bool, postgres::Error> {
    let noted = format!("INSERT INTO {RECEIPTS} (receipt) VALUES ($1) ON CONFLICT DO NOTHING");
    Ok(all.execute(&noted, &[&receipt])? == 1)
}

/// Rows as csv. PostgreSQL takes a line `\.` for the end of all rows, and would drop those after it.
struct Lines<R> {
    from: R,
    /// The first bytes of the line.
    line: Vec<u8>,
    is_quoted: bool,
}

impl<R: Read> Read for Lines<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(into)?;
        // The end is the end of a line, too.
        let ended: &[u8] = if count == 0 && !into.is_empty() { b"\n" } else { &into[..count] };
        for byte in ended {
            match byte {
                b'\n' if !self.is_quoted && matches!(self.line[..], [b'\\', b'.'] | [b'\\', b'.', b'\r']) => {
                    let why = r#"a line is `\.`, which PostgreSQL takes for the end of all rows: write it as `"\."`"#;
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why));
                }
                b'\n' => self.line.clear(),
                b'"' => self.is_quoted = !self.is_quoted,
                _ => {}
            }
            if *byte != b'\n' && self.line.len() < 4 {
                self.line.push(*byte);
            }
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_would_end_the_rows_is_refused() {
        let read = |text: &str| {
            let lines = Lines { from: text.as_bytes(), line: Vec::new(), is_quoted: false };
            io::read_to_string(lines).ok().map(|read| assert_eq!(read, text)).is_some()
        };
        for (text, is_good) in [
            ("a\n\\.\nb\n", false),
            ("a\n\\.\r\nb\n", false),
            ("a\n\\.", false),
            ("a\n\\.b\n\"\\.\"\n\"x\n\\.\ny\"\n", true),
        ] {
            assert_eq!(read(text), is_good, "{text}");
        }
    }
}
