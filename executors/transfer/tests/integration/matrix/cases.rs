//! What is checked in the cells of the matrix.
//!
//! A *route* is a source, a destination and a mode, and a *cell* is the transfer for one route.
//! `cell.attempt(run_id, options, code)` runs it and checks the exit code. An attempt with the same run ID as
//! an earlier one is a retry, and must not add its rows again.

use anyhow::{Context as _, Result, ensure};

use super::Matrix;
use super::cell::Cell;
use super::routes::{Kind, Mode, Route};
use super::rows::{self, BEYOND_DOUBLE, Change, LATER_VERSION, Row};
use super::stores::Store;
use crate::support::exit;

const FIRST_RUN: u32 = 1;
const SECOND_RUN: u32 = 2;
const THIRD_RUN: u32 = 3;
/// More than one batch of a search index, and more than a throttled attempt reads before it reports progress.
const ROWS_OF_KILLED_LOAD: i64 = 2_500;

#[derive(Debug, Clone, Copy)]
pub(super) enum Case {
    Values,
    Kills,
    LateRows,
    Casts,
    Verify,
}

impl Case {
    pub(super) const ALL: [Case; 5] = [Case::Values, Case::Kills, Case::LateRows, Case::Casts, Case::Verify];

    /// Where the source makes no difference, PostgreSQL stands for all that are not streams.
    pub(super) fn applies_to(self, route: Route) -> bool {
        let is_representative = route.is_supported() && route.from == Kind::Postgres;
        match self {
            Case::Values => true,
            Case::Kills => is_representative || (route.is_supported() && route.is_stream()),
            Case::LateRows => is_representative && route.mode == Mode::NewerBy,
            Case::Casts | Case::Verify => is_representative && !route.to.is_file() && route.to != Kind::Kafka,
        }
    }

    /// Runs routes that differ only in their destination, and returns a message for each that fails.
    pub(super) fn run(self, matrix: &Matrix<'_>, routes: &[Route]) -> Result<Vec<String>> {
        let Some(&route) = routes.first() else { return Ok(Vec::new()) };
        let source = &*matrix.stores[&route.from];
        // Azure permits only letters and digits, and Cassandra at most 48 of them.
        let table = format!("{self:?}{:?}{:?}", route.mode, route.from).to_lowercase();
        source.create(&table)?;
        let cells = routes.iter().map(|route| Cell::new(matrix, *route, &table)).collect();
        let mut group = Group { case: self, source, table, cells, failures: Vec::new() };
        match self {
            Case::Values => values_survive_two_loads(&mut group, route)?,
            Case::Kills => killed_loads_neither_lose_nor_duplicate_rows(&mut group, route)?,
            Case::LateRows => row_below_the_watermark_is_found(&mut group)?,
            Case::Casts => rounding_needs_a_cast(&mut group)?,
            Case::Verify => plan_writes_nothing_and_verification_detects_tampering(&mut group)?,
        }
        Ok(group.failures)
    }
}

/// The cells that read one source table.
struct Group<'a> {
    case: Case,
    source: &'a dyn Store,
    table: String,
    /// The cells that have not failed.
    cells: Vec<Cell<'a>>,
    failures: Vec<String>,
}

impl Group<'_> {
    fn change_source(&self, change: &Change) -> Result<()> {
        self.source.apply(&self.table, change)
    }

    /// Runs a step in each cell. A cell that fails takes no part in later steps.
    fn step(&mut self, name: &str, check: impl Fn(&Cell<'_>) -> Result<()>) {
        let Group { case, cells, failures, .. } = self;
        cells.retain(|cell| {
            let Err(error) = check(cell) else { return true };
            let Route { from, to, mode } = cell.route;
            failures.push(format!("{case:?}, {from:?} -> {to:?}, {mode:?}, {name}: {error:#}"));
            false
        });
    }

    /// Seeds the source and loads it into new destinations. Unsupported cells must be rejected, and end here.
    fn load_awkward_rows(&mut self) -> Result<()> {
        self.change_source(&Change::upsert(rows::awkward()))?;
        self.step("first load", |cell| {
            if !cell.route.is_supported() {
                return cell
                    .attempt(FIRST_RUN, "", exit::INVALID)
                    .map(drop)
                    .context("it is listed as unsupported");
            }
            cell.destination.prepare(&cell.table)?;
            cell.attempt(FIRST_RUN, "", exit::OK)?;
            cell.expect_rows(rows::awkward())
        });
        self.cells.retain(|cell| cell.route.is_supported());
        Ok(())
    }

    /// Changes the source in every way that the mode can follow, and returns the rows that the next load must leave.
    fn advance_source(&self, route: Route, new_rows: i64) -> Result<Vec<Row>> {
        let mut change = Change::upsert(rows::numbered(new_rows));
        if !route.only_adds() {
            // This erases a `note`, which other rows still have, and the last `zip` of the source.
            change.upserts.push(Row { big: Some(-BEYOND_DOUBLE), ..Row::new("full", LATER_VERSION) });
            change.deleted_ids.push("deleted".to_owned());
        } else if !route.is_stream() {
            // An append reads the whole source, so remove the rows that it has already loaded.
            change.deleted_ids = rows::awkward().into_iter().map(|row| row.id).collect();
        }
        self.change_source(&change)?;
        let follows_deletions = route.mode == Mode::Replace || route.is_stream();
        if !follows_deletions {
            change.deleted_ids.clear();
        }
        Ok(change.applied_to(rows::awkward()))
    }
}

fn values_survive_two_loads(group: &mut Group<'_>, route: Route) -> Result<()> {
    group.load_awkward_rows()?;
    let expected = group.advance_source(route, 2)?;
    group.step("second load", |cell| {
        cell.attempt(SECOND_RUN, "", exit::OK)?;
        cell.expect_rows(expected.clone())
    });
    Ok(())
}

fn killed_loads_neither_lose_nor_duplicate_rows(group: &mut Group<'_>, route: Route) -> Result<()> {
    group.load_awkward_rows()?;
    let expected = group.advance_source(route, ROWS_OF_KILLED_LOAD)?;
    group.step("kill in mid-load", |cell| cell.kill_in_mid_load(SECOND_RUN));
    group.step("kill at the first writes", |cell| cell.kill_at_first_writes(SECOND_RUN));
    for name in ["retry", "attempt after success"] {
        group.step(name, |cell| {
            cell.attempt(SECOND_RUN, "", exit::OK)?;
            cell.expect_rows(expected.clone())
        });
    }
    Ok(())
}

fn row_below_the_watermark_is_found(group: &mut Group<'_>) -> Result<()> {
    group.load_awkward_rows()?;

    // The watermark is the highest `version` loaded so far. Only the row that has it is read again.
    group.step("load from the watermark", |cell| {
        cell.attempt(SECOND_RUN, "", exit::OK)?.expect_output("rows", 1).map(drop)
    });

    // Version 1 is below the watermark, so only the comparison of row counts can reveal that row.
    let change = Change::upsert(vec![Row::new("late", 1), Row::new("punctual", LATER_VERSION)]);
    group.change_source(&change)?;
    group.step("load with a late row", |cell| {
        cell.attempt(THIRD_RUN, "", exit::OK)?;
        cell.expect_rows(change.applied_to(rows::awkward()))
    });
    Ok(())
}

/// Loads the fraction in `ratio` into the integer column `big`.
fn rounding_needs_a_cast(group: &mut Group<'_>) -> Result<()> {
    let options = |cell: &Cell<'_>| {
        let types = if cell.route.to == Kind::MongoDb { "types big=int64\n" } else { "" };
        format!("drop big\nrename ratio=big\n{types}")
    };
    let row_with = |big: i64| Row { big: Some(big), ..Row::new("fraction", 1) };
    group.change_source(&Change::upsert(vec![Row { ratio: Some(1.75), ..row_with(0) }]))?;
    group.step("without a cast", |cell| {
        cell.destination.create(&cell.table)?;
        // In Azure Table Storage, a value keeps its own type unless it is cast to that of the existing entities.
        if cell.route.to == Kind::Azure {
            return cell.destination.apply(&cell.table, &Change::upsert(vec![row_with(0)]));
        }
        cell.attempt(FIRST_RUN, &options(cell), exit::REJECTED)?;
        cell.expect_rows(Vec::new())
    });
    group.step("with a cast", |cell| {
        cell.attempt(SECOND_RUN, &format!("{}cast big=round\n", options(cell)), exit::OK)?
            .expect_output("altered", 1)?;
        cell.expect_rows(vec![row_with(2)])
    });
    Ok(())
}

fn plan_writes_nothing_and_verification_detects_tampering(group: &mut Group<'_>) -> Result<()> {
    group.change_source(&Change::upsert(rows::awkward()))?;
    group.step("plan", |cell| {
        cell.destination.prepare(&cell.table)?;
        cell.attempt(FIRST_RUN, "only plan\n", exit::OK)?.expect(exit::OK, "5 rows would be read")?;
        // Most clients fail to read a table that does not exist.
        ensure!(cell.destination.read(&cell.table).unwrap_or_default().is_empty(), "it wrote rows");
        Ok(())
    });
    group.step("load with read-back", |cell| {
        cell.attempt(FIRST_RUN, "verify read_back\n", exit::OK)?;
        cell.expect_rows(rows::awkward())
    });

    // Tamper with the destination step by step. `code` is the result of verifying it after each change.
    let overwrite = |row: Row| Change::upsert(vec![row]);
    for (name, change, code) in [
        ("intact rows", Change::default(), exit::OK),
        ("rounded integer", overwrite(Row { big: Some(BEYOND_DOUBLE - 1), ..rows::full() }), exit::REJECTED),
        (
            "lost leading zero",
            overwrite(Row { zip: Some("2134".to_owned()), ..rows::full() }),
            exit::REJECTED,
        ),
        ("missing row", Change { deleted_ids: vec![rows::full().id], ..Change::default() }, exit::REJECTED),
        ("restored row", overwrite(rows::full()), exit::OK),
    ] {
        group.step(name, |cell| {
            cell.destination.apply(&cell.table, &change)?;
            cell.attempt(SECOND_RUN, "only verify\n", code).map(drop)
        });
    }
    Ok(())
}
