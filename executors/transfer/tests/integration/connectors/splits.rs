//! Split loads from a connector.
//!
//! `splits N` divides the source into about N ranges. The load records that plan in `berth_checkpoints`, and
//! adds a `load/split/` row for each range that it has staged, which a retry does not read again. `max_rate`,
//! in bytes per second, slows a load so that the test can kill it midway.
//!
//! `fixture.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`.

use std::process::Stdio;

use anyhow::{Result, ensure};

use super::Fixture;
use crate::support::{Run, exit, wait_for};

#[test]
fn splits_cover_ids_of_all_types_and_survive_twenty_kills() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "ids = lambda n: [n, str(n), ObjectId(), {'k': Int64(n)}, n + 0.5][n % 5]
        db.a.insert_many([{'_id': ids(n), 'n': n, 'pad': 'x' * 200} for n in range(6400)])
        db.create_collection('words', collation={'locale': 'en', 'strength': 2})
        db.words.insert_many([{'_id': 'aBcD'[n % 4] + str(n), 'n': n} for n in range(400)])
        db.create_collection('view', viewOn='words', pipeline=[], collation={'locale': 'en', 'strength': 2})",
    )?;
    let spec = "from mongodb://docs/a\nto pg://crm/a\nsplits 64\n";
    let staged = "SELECT count(*) FROM berth_checkpoints WHERE name LIKE 'load/split/%'";

    // Attempt number `kill` dies once that many splits are staged in total.
    for kill in 1..=20 {
        let mut command = fixture.workspace.command(&format!("{spec}max_rate 40000\n"))?;
        let mut load = command.env("BERTH_RUN_ID", "run").stderr(Stdio::null()).spawn()?;
        let progress =
            wait_for("a split", || fixture.sql(staged).ok()?.parse::<u32>().ok().filter(|n| *n >= kill));
        load.kill().and_then(|()| load.wait())?;
        progress?;
    }
    // Numbers come first in the index, so these documents are staged. Reading them again would see the change.
    fixture.python("db.a.update_many({'_id': {'$lt': 1000}}, {'$set': {'n': -1}})")?;
    Run::of(fixture.workspace.command(spec)?.env("BERTH_RUN_ID", "run"))?
        .expect(exit::OK, "6400 rows written")?;
    ensure!(
        fixture.sql("SELECT concat_ws(' ', count(*), count(DISTINCT n), min(n)) FROM a")? == "6400 6400 0"
    );

    // The ranges must also cover keys whose collation ignores case, and so differs from byte order.
    for name in ["words", "view"] {
        fixture.sql(&format!("CREATE TABLE {name} (_id text PRIMARY KEY, n int)"))?;
        let from = format!("mongodb://docs/{name}");
        let to = format!("pg://crm/{name}");
        fixture
            .copy(&from, &to, "splits 8\nexact true\nverify read_back")?
            .expect(exit::OK, "400 rows written")?;
    }
    Ok(())
}

#[test]
fn split_load_starts_over_if_a_field_was_added() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python("db.a.insert_many([{'_id': n, 'pad': 'x' * 200} for n in range(4000)])")?;
    let options = "splits 8\nnew_columns add\n";
    let spec = format!("from mongodb://docs/a\nto pg://crm/a\n{options}max_rate 50000\n");
    let mut load = fixture.workspace.command(&spec)?.stderr(Stdio::null()).spawn()?;
    let plan = "SELECT destination FROM berth_checkpoints WHERE name = 'load/plan'";
    let planned = wait_for("the plan", || fixture.sql(plan).ok().filter(|row| row == "a"));
    load.kill().and_then(|()| load.wait())?;
    planned?;
    fixture.python("db.a.insert_one({'_id': 4000, 'late': 1})")?;

    // The attempt that notices the change fails, and the next one starts with a new plan.
    fixture.copy("mongodb://docs/a", "pg://crm/a", options)?.expect(exit::UNAVAILABLE, "`late` was added")?;
    fixture.copy("mongodb://docs/a", "pg://crm/a", options)?.expect(exit::OK, "4001 rows written").map(drop)
}

#[test]
fn split_load_does_not_mix_a_collection_with_its_replacement() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    let fill = |name: &str| format!("db.{name}.insert_many([{{'pad': 'x' * 200}} for _ in range(4000)])");
    fixture.python(&fill("a"))?;

    // Kill a throttled load once it has recorded a checkpoint for a split.
    let spec = "from mongodb://docs/a\nto pg://crm/a\nsplits 8\nmax_rate 100000\n";
    let mut load = fixture.workspace.command(spec)?.stderr(Stdio::null()).spawn()?;
    let staged = "SELECT count(*) > 0 FROM berth_checkpoints WHERE name LIKE 'load/split/%'";
    let progress = wait_for("a split", || fixture.sql(staged).ok().filter(|found| found == "t"));
    load.kill().and_then(|()| load.wait())?;
    progress?;

    // The load cannot resume after the collection has been replaced.
    fixture.python(&format!("{}; db.b.rename('a', dropTarget=True)", fill("b")))?;
    fixture.copy("mongodb://docs/a", "pg://crm/a", "splits 8")?.expect(exit::REJECTED, "was replaced")?;

    // The next attempt starts over.
    fixture
        .copy("mongodb://docs/a", "pg://crm/a", "splits 8")?
        .expect(exit::OK, "4000 rows written")
        .map(drop)
}
