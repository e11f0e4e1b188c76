//! Loads in splits: arrays, kills, sources that change meanwhile, and loads that compete for a table.
//!
//! A *split* is a range of the source's rows. Each is committed to a staging table with a *marker*, so that a
//! retry need not read it again. One transaction then publishes all splits and stores a *receipt*, from which
//! other attempts of the same run learn the result.
//!
//! The first argument of `run`, `spawn` and `interrupt` is the run's ID. `share I/N` makes the process task I
//! of an *array* of N tasks that work on one load. `max_rate`, in bytes per second, slows a task so that the
//! test can intervene. Dropping a task kills it. Query results have `;` between rows and `|` between values.

use std::fs;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Case, Servers, run_cases};
use crate::support::{Run, exit, wait_for};

pub(super) const CASES: &[Case] = &[
    tasks_of_an_array_share_the_splits_and_one_snapshot,
    tasks_that_run_one_after_another_append_once,
    any_indexed_column_divides_the_rows,
    merge_reports_the_casts_of_all_splits,
    count_without_effect_is_reported,
];

#[test]
fn split_load_publishes_every_row_once() -> Result<()> {
    run_cases(CASES)
}

pub(super) const INTERRUPTIONS: &[Case] = &[
    twenty_kills_lose_no_finished_split,
    row_whose_key_moves_between_attempts_is_kept,
    later_load_waits_for_a_running_one_and_discards_an_abandoned_one,
    failed_load_leaves_nothing,
    later_attempt_replaces_a_frozen_one,
];

#[test]
fn interrupted_split_load_continues_or_is_cleaned_up() -> Result<()> {
    run_cases(INTERRUPTIONS)
}

/// One end of a load.
#[derive(Clone, Copy)]
struct Side {
    connection: &'static str,
    scheme: &'static str,
}

const A: Side = Side { connection: "a", scheme: "pg" };
const B: Side = Side { connection: "b", scheme: "pg" };
const SHOP: Side = Side { connection: "shop", scheme: "mysql" };

/// A load from the table `NAME` to the table `NAME_copy`.
struct Load<'a> {
    servers: &'a Servers,
    from: Side,
    to: Side,
    name: String,
}

/// Kills a process that a failed test leaves behind.
struct Task(Child);

impl Drop for Task {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Task {
    fn succeed(&mut self) -> Result<()> {
        let status = wait_for("the task to exit", || self.0.try_wait().ok()?)?;
        ensure!(
            status.success(),
            "{status}: {}",
            std::io::read_to_string(self.0.stderr.take().context("no log")?)?
        );
        Ok(())
    }
}

impl<'a> Load<'a> {
    /// Creates the source with the keys 10, 20, 30 and so on, and about 200 bytes in each row.
    fn new(servers: &'a Servers, from: Side, to: Side, name: &str, rows: u32) -> Result<Load<'a>> {
        let name = format!("{name}_{}_{}", from.scheme, to.scheme);
        let numbers = servers.numbers(from.connection, rows);
        servers.sql(
            from.connection,
            &format!(
                "CREATE TABLE {name} (id int PRIMARY KEY, n int, pad text); \
                 INSERT INTO {name} SELECT seq * 10, seq, repeat('x', 200) FROM {numbers}"
            ),
        )?;
        Ok(Load { servers, from, to, name })
    }

    /// Runs SQL at the source, in which `$T` stands for the table.
    fn source(&self, sql: &str) -> Result<String> {
        self.servers.sql(self.from.connection, &sql.replace("$T", &self.name))
    }

    fn destination(&self, sql: &str) -> Result<String> {
        self.servers.sql(self.to.connection, &sql.replace("$T", &format!("{}_copy", self.name)))
    }

    /// Returns the command for a task with a spec directory of its own. An empty `run` stands for `berth cp`.
    fn command(&self, run: &str, options: &str) -> Result<Command> {
        let Load { servers, from, to, name } = self;
        let spec = format!(
            "from {}://{}/{name}\nto {}://{}/{name}_copy\n{}\n",
            from.scheme,
            from.connection,
            to.scheme,
            to.connection,
            options.replace("; ", "\n")
        );
        let home = servers.0.home.path();
        let mut command = Command::new(servers.0.command(&spec)?.get_program());
        let dir = tempfile::tempdir_in(home)?.keep();
        for file in fs::read_dir(home.join("order"))? {
            let file = file?;
            fs::copy(file.path(), dir.join(file.file_name()))?;
        }
        command.arg(dir).current_dir(home).env_remove("BERTH_RUN_ID");
        command.envs((!run.is_empty()).then_some(("BERTH_RUN_ID", run)));
        Ok(command)
    }

    fn run(&self, run: &str, options: &str) -> Result<Run> {
        Run::of(&mut self.command(run, options)?)
    }

    fn spawn(&self, run: &str, options: &str) -> Result<Task> {
        Ok(Task(self.command(run, options)?.stderr(Stdio::piped()).spawn()?))
    }

    /// Waits until this many splits have a marker.
    fn wait_for_splits(&self, count: u32) -> Result<()> {
        let query =
            "SELECT count(*) FROM berth_checkpoints WHERE destination = '$T' AND name LIKE 'load/split/%'";
        wait_for("finished splits", || self.destination(query).ok()?.parse().ok().filter(|n| count <= *n))
            .map(drop)
    }

    /// Kills a slow load after its first split.
    fn interrupt(&self, run: &str, options: &str) -> Result<()> {
        let _task = self.spawn(run, &format!("{options}; max_rate 100000"))?;
        self.wait_for_splits(1)
    }

    /// Checks that both tables have the same rows, and that the load has left nothing but its receipt.
    fn ensure_copied(&self) -> Result<()> {
        let rows = "SELECT id, n FROM $T ORDER BY id";
        ensure!(self.source(rows)? == self.destination(rows)?, "{} differs from its copy", self.name);
        self.ensure_clean()
    }

    fn ensure_clean(&self) -> Result<()> {
        let left = self.destination(
            "SELECT count(*) FROM information_schema.tables WHERE table_name LIKE 'berth_split\\_%' \
             UNION ALL SELECT count(*) FROM berth_checkpoints WHERE name LIKE 'load/%'",
        )?;
        ensure!(left == "0;0", "{} has left staging tables or records: {left}", self.name);
        Ok(())
    }
}

fn tasks_of_an_array_share_the_splits_and_one_snapshot(servers: &Servers) -> Result<()> {
    for to in [B, SHOP] {
        let load = Load::new(servers, A, to, "array", 6000)?;
        // At this rate, the first task reads little more than a few splits.
        let mut first = load.spawn("run", "share 0/3; max_rate 60000")?;
        load.wait_for_splits(1)?;

        // Tasks that join later use the first one's snapshot, so no negative value may arrive.
        load.source("UPDATE $T SET n = -n")?;
        ensure!(load.destination("SELECT count(*) FROM $T")? == "0");
        let mut others = [load.spawn("run", "share 1/3")?, load.spawn("run", "share 2/3")?];
        others[0].succeed()?;
        ensure!(load.destination("SELECT count(*), min(n) FROM $T")? == "6000|1");
        others[1].succeed()?;
        first.succeed()?;
        load.ensure_clean()?;
    }
    Ok(())
}

fn tasks_that_run_one_after_another_append_once(servers: &Servers) -> Result<()> {
    for (from, to) in [(SHOP, B), (A, SHOP)] {
        let load = Load::new(servers, from, to, "serial", 100)?;
        load.destination("CREATE TABLE $T (id int, n int, pad text)")?;

        // The first task to run loads everything, but only task 0 reports the rows, also when it is retried.
        for (index, rows) in [(2, 0), (0, 100), (1, 0), (0, 100)] {
            load.run("run", &format!("rows append; share {index}/3"))?
                .expect(exit::OK, "")?
                .expect_output("rows", rows)?;
            load.ensure_copied()?;
        }
        load.run("next", "rows append; share 0/3")?.expect(exit::OK, "")?;
        ensure!(load.destination("SELECT count(*) FROM $T")? == "200");
        // A rerun repeats an upstream deletion, so it must append again, but only once.
        for options in ["share 0/3; rerun 1", "rerun 0", "rerun 1"] {
            load.destination("DELETE FROM $T")?;
            for _attempt in 0..2 {
                load.run("run", &format!("rows append; exact true; {options}"))?.expect(exit::OK, "")?;
                load.ensure_copied()?;
            }
        }
    }
    Ok(())
}

fn any_indexed_column_divides_the_rows(servers: &Servers) -> Result<()> {
    let text = "concat(substr('aAbB''é', n % 6 + 1, 1), n % 9)";
    for (from, name, sql_type, value) in [
        (A, "text", "text", text),
        (A, "time", "timestamptz", "now() + n * interval '1 second'"),
        (A, "uuid", "uuid", "gen_random_uuid()"),
        (SHOP, "text", "varchar(9)", text),
        (SHOP, "bytes", "binary(16)", "unhex(md5(n))"),
        (SHOP, "large", "bigint unsigned", "18446744073709551615 - n"),
        (SHOP, "date", "date", "'2026-01-31' + INTERVAL n % 3 DAY"),
    ] {
        let load = Load::new(servers, from, B, name, 300)?;
        let key = if from.scheme == "pg" { "CONSTRAINT $T_pkey" } else { "PRIMARY KEY" };
        load.source(&format!(
            "ALTER TABLE $T DROP {key}, ADD k {sql_type}; UPDATE $T SET k = {value} WHERE n % 7 > 0; CREATE INDEX $T_k ON $T (k)"
        ))?;
        let run =
            load.run("", "splits 7; exact true; verify read_back")?.expect(exit::OK, "300 rows written")?;
        // One for NULL, one above the last bound, and at least one for each of three values.
        ensure!((5..=8).any(|count| run.stderr.contains(&format!(", {count} splits read"))), "{run:?}");
        load.ensure_copied()?;
    }
    Ok(())
}

fn merge_reports_the_casts_of_all_splits(servers: &Servers) -> Result<()> {
    for to in [B, SHOP] {
        let load = Load::new(servers, A, to, "merged", 100)?;
        load.destination(
            "CREATE TABLE $T (id int PRIMARY KEY, n int, pad varchar(5)); INSERT INTO $T VALUES (1, 0, ''), (10, 0, '')",
        )?;
        let options = "rows merge; cast pad=truncate; splits 4";
        load.run("exact", &format!("{options}; exact true"))?
            .expect(exit::REJECTED, "cannot make an exact copy")?;
        load.run("run", &format!("{options}; share 1/2"))?
            .expect(exit::OK, "")?
            .expect_output("altered", 0)?;
        load.run("run", &format!("{options}; share 0/2"))?
            .expect(exit::OK, "")?
            .expect_output("altered", 100)?;

        // The source's 100 rows have `n` from 1 to 100. Of the old rows, ID 10 is overwritten and ID 1
        // remains.
        ensure!(load.destination("SELECT count(*), sum(n) FROM $T")? == "101|5050");
        load.source("UPDATE $T SET n = 1")?;
        load.run("run", &format!("{options}; share 0/2; rerun 1"))?.expect(exit::OK, "")?;
        ensure!(load.destination("SELECT sum(n) FROM $T")? == "100");
    }
    Ok(())
}

fn count_without_effect_is_reported(servers: &Servers) -> Result<()> {
    servers.sql("a", "CREATE TABLE heap AS SELECT 1 AS n")?;
    servers.copy("pg://a/heap -> pg://b/heap", "share 0/2", exit::OK, "one task reads all of pg://a/heap")?;
    servers.expect("b", "TABLE heap", "1")?;
    servers.copy("pg://a/heap -> heap.csv", "share 0/2", exit::OK, "`count` has no effect")?;
    servers.copy(
        "pg://a -> pg://b/heap",
        "query SELECT 2 AS n; share 0/2",
        exit::OK,
        "`count` has no effect",
    )?;
    servers
        .copy("pg://a -> pg://b/heap", "query SELECT 2 AS n; splits 2", exit::INVALID, "`splits` requires")
        .map(drop)
}

fn twenty_kills_lose_no_finished_split(servers: &Servers) -> Result<()> {
    for (from, to) in [(A, SHOP), (SHOP, B)] {
        let load = Load::new(servers, from, to, "killed", 6400)?;
        load.destination("CREATE TABLE $T (id int, n int, pad text); INSERT INTO $T VALUES (0, 0, '')")?;

        // Each attempt dies once `kill` splits of 100 rows are staged in total. Only the old row may be
        // visible.
        for kill in 1..=20 {
            let options = format!("rows append; splits 64; share {}/2; max_rate 80000", kill % 2);
            let task = load.spawn("run", &options)?;
            load.wait_for_splits(kill)?;
            drop(task);
            ensure!(load.destination("SELECT count(*) FROM $T")? == "1");
        }
        let run = load.run("run", "rows append; splits 64; share 0/2")?.expect_output("rows", 6400)?;
        ensure!((0..=44).any(|count| run.stderr.contains(&format!(", {count} splits read"))), "{run:?}");
        load.source("INSERT INTO $T VALUES (0, 0, '')")?;
        load.ensure_copied()?;
    }
    Ok(())
}

fn row_whose_key_moves_between_attempts_is_kept(servers: &Servers) -> Result<()> {
    for (from, to) in [(A, B), (SHOP, SHOP)] {
        let load = Load::new(servers, from, to, "moved", 4000)?;
        load.interrupt("run", "splits 8")?;

        // One row moves into the staged first split and another out of it, so a count would not show the
        // change.
        load.source("UPDATE $T SET id = 15 WHERE id = 40000; UPDATE $T SET id = 99999 WHERE id = 20")?;
        load.run("run", "splits 8")?.expect(exit::OK, "")?.expect_output("warnings", "")?;
        load.ensure_copied()?;
        load.run("run", "splits 8")?.expect(exit::OK, ", 0 splits read")?;

        // A transaction that changes a staged split and another one arrives as a whole.
        for run in ["transaction", ""] {
            load.interrupt(run, "splits 8")?;
            load.source(
                "UPDATE $T SET n = n + CASE id WHEN 10 THEN 50 ELSE -50 END WHERE id IN (10, 99999)",
            )?;
            load.run(run, "splits 8")?.expect(exit::OK, "")?.expect_output("warnings", "")?;
            load.ensure_copied()?;
        }

        // Without checksums, a load that belongs to no run says that it continues an earlier one.
        load.interrupt("", "splits 8; verify none")?;
        load.run("", "splits 8; verify none")?.expect(exit::OK, "this continues a load of")?;

        // A column that is added between attempts reaches all 4,000 rows, including those already staged.
        load.interrupt("altered", "splits 8; new_columns add")?;
        load.source("ALTER TABLE $T ADD extra int DEFAULT 1")?;
        load.run("altered", "splits 8; new_columns add")?.expect(exit::OK, "")?;
        ensure!(load.destination("SELECT sum(extra) FROM $T")? == "4000");
    }
    Ok(())
}

fn later_load_waits_for_a_running_one_and_discards_an_abandoned_one(servers: &Servers) -> Result<()> {
    for (to, options) in [(B, "splits 2"), (SHOP, "rows replace")] {
        let load = Load::new(servers, A, to, "rival", 4000)?;
        load.interrupt("abandoned", "splits 8")?;
        load.source("UPDATE $T SET n = n + 1")?;
        load.run("later", options)?.expect(exit::OK, "")?;
        load.ensure_copied()?;

        // A stale attempt that is still running, its replacement, and another run.
        let mut tasks = vec![load.spawn("slow", "splits 8; rows merge; max_rate 200000")?];
        load.wait_for_splits(1)?;
        load.source("UPDATE $T SET n = n + 1")?;
        tasks.extend([load.spawn("slow", "splits 8; rows merge")?, load.spawn("newest", options)?]);
        tasks.iter_mut().try_for_each(Task::succeed)?;
        load.ensure_copied()?;
    }
    Ok(())
}

fn failed_load_leaves_nothing(servers: &Servers) -> Result<()> {
    for to in [B, SHOP] {
        let load = Load::new(servers, A, to, "failed", 100)?;

        // Loads fail for a value that is out of range, for a duplicate, and for an empty source.
        load.source("UPDATE $T SET n = 99999 WHERE n = 90")?;
        load.run("run", "splits 4; types n=smallint")?.expect(exit::REJECTED, "99999")?;
        load.ensure_clean()?;
        load.destination(
            "CREATE TABLE $T (id int, n int UNIQUE, pad text); INSERT INTO $T VALUES (0, 0, '')",
        )?;
        load.source("UPDATE $T SET n = 1 WHERE n = 99999")?;

        // Only one of the databases capitalizes "duplicate".
        load.run("run", "splits 4")?.expect(exit::REJECTED, "uplicate")?;
        load.source("DELETE FROM $T")?;
        load.run("run", "splits 4")?.expect(exit::REJECTED, "allow_empty")?;
        ensure!(load.destination("SELECT id FROM $T")? == "0");
        load.ensure_clean()?;
    }
    Ok(())
}

fn later_attempt_replaces_a_frozen_one(servers: &Servers) -> Result<()> {
    for to in [B, SHOP] {
        let load = Load::new(servers, A, to, "frozen", 3000)?;
        load.destination("CREATE TABLE $T (id int, n int, pad text)")?;
        let spawn = |attempt: &str, options: &str| -> Result<Task> {
            let mut command = load.command("run", &format!("rows append; splits 16{options}"))?;
            Ok(Task(command.env("BERTH_ATTEMPT", attempt).stderr(Stdio::piped()).spawn()?))
        };
        let mut frozen = spawn("1", "; max_rate 100000")?;
        load.wait_for_splits(1)?;
        let pid = Pid::from_raw(frozen.0.id().cast_signed());
        kill(pid, Signal::SIGSTOP)?;
        spawn("3", "")?.succeed()?;
        load.ensure_copied()?;

        // When the replaced attempt wakes up, it must not append anything.
        kill(pid, Signal::SIGCONT)?;
        wait_for("the first attempt to exit", || frozen.0.try_wait().ok()?)?;
        load.ensure_copied()?;
    }
    Ok(())
}
