//! Histories of a PostgreSQL table that is loaded into another table, or into any other [`Destination`].
//!
//! The model is two maps from an ID to a note, which differs in every version of a row. `replace` makes the
//! destination's map equal to the source's, and every other mode extends it with the source's. In particular, an
//! incremental load must have the same result as a full merge.
//!
//! Another [`Writer`] merges rows with other notes into the same destination, under the same keys or under its own.
//!
//! The column `at` counts ticks, each of which is longer than the default lookback. The column `n` is text at the
//! source and an integer at the destination, which rejects a row with other text and keeps its earlier version.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use postgres::{Client, NoTls};

use super::{History, check_histories};
use crate::databases::servers::start_postgres;
use crate::support::{Server, Workspace, exit, wait_for};

const FIRST_ROWS: i32 = 100;
const RUNS: usize = 12;
/// Added to a tick, this gives a time in the future, or a number as if it had the wrong unit.
const BAD_OFFSET: i32 = 1_000_000;
/// The types of `at`, each with the SQL that precedes a tick to make a value of it.
const COLUMN_TYPES: [(&str, &str); 5] = [
    ("timestamptz", "timestamptz '2020-01-01 00:00:00.123456Z' + interval '1 hour' *"),
    ("timestamp", "timestamp '2020-01-01 00:00:00.5' + interval '1 hour' *"),
    ("date", "date '2020-01-01' + 2 *"),
    ("bigint", "1700000000000 + 15000::bigint *"),
    ("numeric", "-500000.25 + 15000.5 *"),
];
pub(super) const OUTCOMES: [&str; 10] = [
    "replaced",
    "merged",
    "appended",
    "killed",
    "read only the changes",
    "found a late change",
    "rejected a row",
    "another load overwrote rows",
    "another load wrote its own keys",
    "stayed incremental beside another load",
];
/// What the other writer loads. The seeds take turns.
const SELECTIONS: [Selection; 4] = [Selection::Separate, Selection::All, Selection::Separate, Selection::One];
/// The other writer's own keys are above this one.
const OTHER_KEYS: i32 = 100_000;

/// A store with the columns `id`, `at` and `note`, and its own client.
pub(super) trait Destination {
    fn url(&self) -> &'static str;

    /// Returns the ID and the note of each row.
    fn rows(&mut self) -> Result<Vec<(i32, String)>>;

    fn insert(&mut self, id: i32, note: &str) -> Result<()>;

    /// Inserts a row so that a merge does not find it by its key. Returns `false` if that is impossible.
    fn insert_misplaced(&mut self, _id: i32, _note: &str) -> Result<bool> {
        Ok(false)
    }

    fn delete(&mut self, id: i32) -> Result<()>;

    /// Deletes the table or index, if it exists.
    fn remove(&mut self) -> Result<()>;
}

/// PostgreSQL, which is the connection `crm` of a workspace.
pub(super) struct Database(Server);

impl Database {
    pub(super) fn start(workspace: &Workspace) -> Result<Option<Database>> {
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(None) };
        let server = start_postgres(&programs, workspace.dir())?;
        let connection =
            format!("kind=pg\nendpoint=127.0.0.1:{}/postgres\naccount=postgres\n\n", server.port);
        workspace.connect("crm", &connection)?;
        Ok(Some(Database(server)))
    }

    pub(super) fn connect(&self) -> Result<Client> {
        let config = format!("host=127.0.0.1 port={} user=postgres", self.0.port);
        wait_for("PostgreSQL", || Client::connect(&config, NoTls).ok())
    }
}

struct Table(Client);

impl Destination for Table {
    fn url(&self) -> &'static str {
        "pg://crm/copy"
    }

    fn rows(&mut self) -> Result<Vec<(i32, String)>> {
        Ok(self
            .0
            .query("SELECT id, note FROM copy", &[])?
            .iter()
            .map(|row| (row.get(0), row.get(1)))
            .collect())
    }

    fn insert(&mut self, id: i32, note: &str) -> Result<()> {
        Ok(self.0.execute("INSERT INTO copy (id, note) VALUES ($1, $2)", &[&id, &note]).map(drop)?)
    }

    fn delete(&mut self, id: i32) -> Result<()> {
        Ok(self.0.execute("DELETE FROM copy WHERE id = $1", &[&id]).map(drop)?)
    }

    fn remove(&mut self) -> Result<()> {
        Ok(self.0.batch_execute("DROP TABLE IF EXISTS copy")?)
    }
}

#[test]
fn table_follows_its_source() -> Result<()> {
    let workspace = Workspace::new()?;
    let Some(database) = Database::start(&workspace)? else { return Ok(()) };
    let mut table = Table(database.connect()?);
    check_histories(10, &OUTCOMES, |history| run(history, &workspace, &database, &mut table))
}

/// Generates and checks one history.
pub(super) fn run(
    history: &mut History,
    workspace: &Workspace,
    database: &Database,
    destination: &mut dyn Destination,
) -> Result<()> {
    let (column_type, from_tick) = history.random.pick(&COLUMN_TYPES);
    history.step(format!("`at` is {column_type}"));

    destination.remove()?;
    let mut client = database.connect()?;
    client.batch_execute(&format!(
        "DROP TABLE IF EXISTS source; CREATE TABLE source (id int PRIMARY KEY, at {column_type}, note text, n text);
         INSERT INTO source SELECT n, {from_tick} n, 'first' FROM generate_series(1, {FIRST_ROWS}) n"
    ))?;

    let selection = SELECTIONS[usize::try_from(history.seed)? % SELECTIONS.len()];
    let writer = Writer { selection, is_incremental: !history.random.one_in(4) };

    let mut world = World {
        history,
        workspace,
        client,
        destination,
        from_tick,
        now: FIRST_ROWS,
        ticks: (1..=FIRST_ROWS).map(|id| (id, id)).collect(),
        source: (1..=FIRST_ROWS).map(|id| (id, "first".to_owned())).collect(),
        copy: BTreeMap::new(),
        was_incremental: false,
        may_read_all: true,
        has_late_change: false,
        has_new_bad_value: false,
        has_had_bad_value: false,
        has_bad_watermark: false,
        has_misplaced_row: false,
        rejected: None,
        is_filtered: false,
        writer,
        has_separate_rows: false,
    };
    for _ in 0..RUNS {
        world.transfer()?;
        // Separate keys show something only if the next load has no other reason to read all rows, which is rare.
        let other_runs_in_three = if selection == Selection::Separate { 2 } else { 1 };
        if world.history.random.below(3) < other_runs_in_three {
            world.write_as_other()?;
        }
        for _ in 0..world.history.random.below(4) {
            world.change_source()?;
        }
        if world.history.random.one_in(3) {
            world.change_destination()?;
        }
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Replace,
    Append,
    Merge,
    Incremental,
}

/// A second load, which writes the source's notes in upper case.
#[derive(Debug, Clone, Copy)]
struct Writer {
    selection: Selection,
    is_incremental: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    All,
    /// All rows under keys of its own, but row 50 under its usual one.
    One,
    /// All rows under keys of its own.
    Separate,
}

struct World<'a> {
    history: &'a mut History,
    workspace: &'a Workspace,
    client: Client,
    destination: &'a mut dyn Destination,
    from_tick: &'static str,
    now: i32,
    /// The last tick that each row has had, apart from bad values.
    ticks: BTreeMap<i32, i32>,
    source: BTreeMap<i32, String>,
    copy: BTreeMap<i32, String>,
    /// The last run was a successful incremental load.
    was_incremental: bool,
    /// Something other than an ordinary insert or update has happened.
    may_read_all: bool,
    has_late_change: bool,
    /// A bad value was written since the last run.
    has_new_bad_value: bool,
    has_had_bad_value: bool,
    /// The watermark may be a bad value, which costs one full read.
    has_bad_watermark: bool,
    has_misplaced_row: bool,
    /// The row whose `n` is not a number.
    rejected: Option<i32>,
    /// Incremental loads leave out every seventh row.
    is_filtered: bool,
    writer: Writer,
    /// The other writer has loaded only its own keys since the last run.
    has_separate_rows: bool,
}

impl World<'_> {
    fn change_source(&mut self) -> Result<()> {
        self.now += 1;
        let existing = self.history.random.pick(&Vec::from_iter(self.source.keys().copied()));
        let id = if self.history.random.one_in(3) { self.now } else { existing };

        let deleted = self.ticks.keys().copied().find(|id| !self.source.contains_key(id));

        match self.history.random.below(15) {
            0 | 1 => {
                // The value still grows, because an update that keeps it is a documented limit.
                let previous = self.ticks.get(&id).copied().unwrap_or_default();
                let delay = self.history.random.pick(&[3, 6, 80]);
                self.may_read_all = true;
                self.has_late_change = true;
                self.write("commit late", id, Some((self.now - delay).max(previous + 1)))
            }
            2 => {
                self.has_new_bad_value = true;
                self.has_had_bad_value = true;
                self.write("write a bad value to", id, Some(self.now + BAD_OFFSET))
            }
            3 => self.write("write NULL to", id, None),
            4 => {
                self.history.step(format!("delete row {existing}"));
                self.may_read_all = true;
                self.source.remove(&existing);
                self.rejected.take_if(|rejected| *rejected == existing);
                Ok(self.client.execute("DELETE FROM source WHERE id = $1", &[&existing]).map(drop)?)
            }
            5 => match self.rejected {
                Some(rejected) => self.write("correct", rejected, Some(self.now)),
                None => {
                    self.write("write an unfit value to", id, Some(self.now))?;
                    self.rejected = Some(id);
                    Ok(self.client.execute("UPDATE source SET n = 'x' WHERE id = $1", &[&id]).map(drop)?)
                }
            },
            6 => {
                self.may_read_all |= deleted.is_some();
                self.write("write again", deleted.unwrap_or(id), Some(self.now))
            }
            7 => {
                self.history.step("change the selection");
                self.is_filtered = !self.is_filtered;
                self.may_read_all = true;
                Ok(())
            }
            _ => self.write("write", id, Some(self.now)),
        }
    }

    /// Inserts or updates a row of the source.
    fn write(&mut self, verb: &str, id: i32, tick: Option<i32>) -> Result<()> {
        self.history.step(format!("{verb} row {id}: tick {tick:?} at {}", self.now));
        let note = format!("v{}", self.now);
        let at = tick.map_or_else(|| "NULL".to_owned(), |tick| format!("{} {tick}", self.from_tick));
        self.client.batch_execute(&format!(
            "INSERT INTO source VALUES ({id}, {at}, '{note}') \
             ON CONFLICT (id) DO UPDATE SET at = {at}, note = '{note}', n = NULL"
        ))?;

        if let Some(tick) = tick.filter(|tick| *tick < BAD_OFFSET) {
            self.ticks.insert(id, tick);
        }
        self.source.insert(id, note);
        self.rejected.take_if(|rejected| *rejected == id);
        Ok(())
    }

    fn change_destination(&mut self) -> Result<()> {
        self.now += 1;
        match self.history.random.below(6) {
            // An incremental load notices a lost row only if the destination has shrunk since the previous one.
            0 | 1 if self.was_incremental && !self.has_misplaced_row => {
                let id = self.history.random.pick(&Vec::from_iter(self.copy.keys().copied()));
                self.history.step(format!("delete row {id} at the destination"));
                self.destination.delete(id)?;
                self.copy.remove(&id);
                self.may_read_all = true;
            }
            2 => {
                self.history.step("remove the destination");
                self.destination.remove()?;
                self.copy.clear();
                self.may_read_all = true;
                self.has_misplaced_row = false;
            }
            3 | 4 if self.destination.insert_misplaced(self.now, "misplaced")? => {
                self.history.step(format!("misplace row {} at the destination", self.now));
                self.copy.insert(self.now, "misplaced".to_owned());
                self.has_misplaced_row = true;
                self.write("write", self.now, Some(self.now))?;
            }
            _ => {
                self.history.step(format!("insert row {} at the destination", -self.now));
                self.destination.insert(-self.now, "foreign")?;
                self.copy.insert(-self.now, "foreign".to_owned());
            }
        }
        Ok(())
    }

    /// Runs the other writer, and compares the destination with the model.
    fn write_as_other(&mut self) -> Result<()> {
        if self.has_misplaced_row {
            return Ok(());
        }

        let Writer { selection, is_incremental } = self.writer;
        let key = match selection {
            Selection::All => "id".to_owned(),
            Selection::One => format!("CASE id WHEN 50 THEN id ELSE id + {OTHER_KEYS} END"),
            Selection::Separate => format!("id + {OTHER_KEYS}"),
        };
        let spec = format!(
            "from pg://crm/source\nto {}\nrows merge\nid id\n{}\
             query SELECT {key} AS id, at, upper(note) AS note, 0 AS n FROM source\n",
            self.destination.url(),
            if is_incremental { "newer_by at\n" } else { "" }
        );
        self.history.step(spec.replace('\n', ", "));
        if self.history.random.one_in(6) {
            self.kill(&spec)?;
        }
        self.workspace.run(&spec)?.expect(exit::OK, "")?.expect_output("warnings", "")?;

        for (&id, note) in &self.source {
            let is_shared = selection == Selection::All || (selection == Selection::One && id == 50);
            self.copy.insert(if is_shared { id } else { id + OTHER_KEYS }, note.to_uppercase());
        }
        if selection == Selection::Separate {
            self.history.count("another load wrote its own keys");
            self.has_separate_rows = true;
        } else {
            self.history.count("another load overwrote rows");
            self.may_read_all = true;
        }
        self.compare()
    }

    /// Runs a transfer in some mode, and compares the destination with the model.
    fn transfer(&mut self) -> Result<()> {
        let mode = match self.history.random.below(12) {
            0 => Mode::Replace,
            1 => Mode::Append,
            2 => Mode::Merge,
            3..6 if self.has_misplaced_row => Mode::Replace,
            _ => Mode::Incremental,
        };
        let bad_rows =
            if self.rejected.is_some() || self.history.random.one_in(6) { "bad_rows 1\n" } else { "" };
        let options = format!("types n=integer\n{bad_rows}{}", self.options(mode));
        let spec = format!("from pg://crm/source\nto {}\n{options}", self.destination.url());
        self.history.step(spec.replace('\n', ", "));

        // Without a run ID, repeating an append would append again.
        if mode != Mode::Append && self.history.random.one_in(6) {
            self.kill(&spec)?;
        }

        let run = self.workspace.run(&spec)?;
        let is_merge = matches!(mode, Mode::Merge | Mode::Incremental);
        if is_merge && self.has_misplaced_row && run.code != exit::OK {
            run.expect(exit::INVALID, "a second time")?;
            self.history.count("refused to add a duplicate");
            self.was_incremental = false;
            return self.compare();
        }

        let run = run.expect(exit::OK, "")?;
        let warnings = run.output("warnings");
        ensure!(warnings.is_empty() || warnings == "skipped 1 rows: see bad-rows.csv", "{run:?}");
        self.apply(mode);
        self.compare()?;

        if mode == Mode::Incremental {
            self.check_rows_read(run.output("rows").parse().context("no count of rows")?)?;
        }
        self.was_incremental = mode == Mode::Incremental;
        // A rejected row may be below the last good watermark, or there may be none.
        let may_lack_watermark = self.rejected.is_some() && (self.may_read_all || self.has_had_bad_value);
        self.may_read_all = !self.was_incremental || may_lack_watermark;
        self.has_late_change = false;
        self.has_separate_rows = false;
        self.has_bad_watermark |= std::mem::take(&mut self.has_new_bad_value);
        Ok(())
    }

    fn options(&mut self, mode: Mode) -> String {
        match mode {
            Mode::Replace => "rows replace\n".to_owned(),
            Mode::Merge => "rows merge\n".to_owned(),
            Mode::Append => {
                let present = Vec::from_iter(self.copy.keys().map(i32::to_string)).join(",");
                format!(
                    "rows append\nid id\nquery SELECT * FROM source WHERE id <> ALL ('{{{present}}}'); -- new rows\n"
                )
            }
            Mode::Incremental => {
                let lookback = self.history.random.pick(&["", "", "", "lookback 0\n"]);
                let selection = if self.is_filtered {
                    "id id\nquery SELECT * FROM source WHERE id % 7 <> 0\n"
                } else {
                    self.history.random.pick(&["", "", "id id\n"])
                };
                format!("rows merge\nnewer_by at\n{lookback}{selection}")
            }
        }
    }

    /// Starts a transfer, and kills it at some point. The outcome must not depend on where.
    fn kill(&mut self, spec: &str) -> Result<()> {
        let delay = Duration::from_millis(self.history.random.below(150).try_into()?);
        self.history.step(format!("kill its first attempt after {delay:?}"));
        let mut child = self.workspace.command(spec)?.stderr(Stdio::null()).spawn()?;
        thread::sleep(delay);
        child.kill()?;

        let was_running = child.wait()?.code().is_none();
        self.history.count(if was_running { "killed" } else { "finished before the kill" });
        self.may_read_all = true;
        Ok(())
    }

    fn apply(&mut self, mode: Mode) {
        let mut rows = self.source.clone();
        if mode == Mode::Incremental && self.is_filtered {
            rows.retain(|id, _| id % 7 != 0);
        }
        if self.rejected.is_some_and(|id| rows.remove(&id).is_some()) {
            self.history.count("rejected a row");
        }

        match mode {
            Mode::Replace => {
                self.history.count("replaced");
                self.copy = rows;
                self.has_misplaced_row = false;
            }
            Mode::Append => {
                self.history.count("appended");
                for (id, note) in rows {
                    self.copy.entry(id).or_insert(note);
                }
            }
            Mode::Merge | Mode::Incremental => {
                self.history.count("merged");
                self.copy.extend(rows);
            }
        }
    }

    fn compare(&mut self) -> Result<()> {
        let mut found = self.destination.rows()?;
        found.sort();
        let expected = Vec::from_iter(self.copy.clone());

        let surplus = Vec::from_iter(found.iter().filter(|row| !expected.contains(row)));
        let missing = Vec::from_iter(expected.iter().filter(|row| !found.contains(row)));
        ensure!(
            found == expected,
            "the destination has {surplus:?} and lacks {missing:?}, in {} rows",
            found.len()
        );
        Ok(())
    }

    /// Checks that an incremental load reads most of the rows only if it has a reason.
    fn check_rows_read(&mut self, rows: usize) -> Result<()> {
        if rows < self.source.len() / 2 {
            self.history.count("read only the changes");
            if self.has_separate_rows {
                self.history.count("stayed incremental beside another load");
            }
            // A killed attempt may have read all rows.
            self.has_bad_watermark |= self.may_read_all && self.has_had_bad_value;
            return Ok(());
        }

        ensure!(self.may_read_all || self.has_bad_watermark, "ordinary changes caused a read of {rows} rows");
        self.history.count(if self.has_late_change { "found a late change" } else { "read all rows" });

        // A load without another reason has found what a bad value hid, and later ones must not repeat that.
        self.has_bad_watermark = self.may_read_all && self.has_had_bad_value;
        Ok(())
    }
}
