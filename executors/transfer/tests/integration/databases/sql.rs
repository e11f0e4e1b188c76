//! The `sql` task, with the same checks on PostgreSQL and MariaDB.
//!
//! A task commits a *receipt* with its statements. Another attempt with the same run ID finds the receipt,
//! and repeats its outputs instead of the statements. The first argument of `run` and `task` is that ID, and
//! the boolean of `task` and `documents::sql` says whether to use a transaction. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use berth_transfer_spec::document::Document;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::servers::Databases;
use crate::support::{Run, documents, exit, wait_for};

struct Database<'a> {
    servers: &'a Databases,
    connection: &'static str,
}

impl Database<'_> {
    fn is_postgres(&self) -> bool {
        self.connection == "crm"
    }

    /// Runs SQL with the database's own client.
    fn query(&self, text: &str) -> Result<String> {
        if self.is_postgres() { self.servers.pg(text) } else { self.servers.maria(text) }
    }

    /// Returns the command for a task of the run `run`. In a statement, `«a»` is a variable with the value `a`.
    fn task(&self, run: &str, transaction: bool, statements: &[&str]) -> Result<Command> {
        let sql = documents::sql(self.connection, transaction, statements);
        let mut command = self.servers.command_for(&Document::Sql(sql))?;
        command.env("BERTH_RUN_ID", run);
        Ok(command)
    }

    fn run(&self, run: &str, statements: &[&str]) -> Result<Run> {
        Run::of(&mut self.task(run, true, statements)?)
    }

    /// Starts a task that inserts a row and sleeps, and waits until it does.
    fn start_sleeping(&self, run: &str, seconds: &str) -> Result<Child> {
        let sleep = format!("SELECT {}({seconds})", if self.is_postgres() { "pg_sleep" } else { "sleep" });
        let insert = format!("INSERT INTO orders (note) VALUES («{run}»)");
        let child = self.task(run, true, &[&insert, &sleep])?.stderr(Stdio::null()).spawn()?;
        wait_for("the statement", || self.is_sleeping().ok()?.then_some(()))?;
        Ok(child)
    }

    fn is_sleeping(&self) -> Result<bool> {
        let sleepers = if self.is_postgres() {
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        } else {
            "SELECT count(*) FROM information_schema.processlist WHERE state = 'User sleep'"
        };
        Ok(self.query(sleepers)? != "0")
    }

    fn count(&self, note: &str) -> Result<String> {
        self.query(&format!("SELECT count(*) FROM orders WHERE note = '{note}'"))
    }
}

#[test]
fn runs_statements_once_and_atomically() -> Result<()> {
    let Some(servers) = Databases::start()? else { return Ok(()) };
    for connection in ["crm", "shop"] {
        let database = Database { servers: &servers, connection };
        database.query("CREATE TABLE orders (id int UNIQUE, note text, day date, price decimal(20, 2))")?;

        binds_values_and_returns_outputs(&database)?;
        accepts_a_comment_after_the_semicolon(&database)?;
        rolls_back_on_error(&database)?;
        if !database.is_postgres() {
            reports_changes_that_outlive_the_rollback(&database)?;
            warns_if_a_retry_may_repeat_changes(&database)?;
        }
        cancels_the_statement_when_stopped(&database)?;
        applies_once_despite_kills(&database)?;
        applies_again_when_rerun(&database)?;
        detects_hidden_transaction_control(&database)?;
        commits_no_output_that_the_servers_would_reject(&database)?;
        reads_without_permission_to_write(&database)?;
    }
    Ok(())
}

fn accepts_a_comment_after_the_semicolon(database: &Database<'_>) -> Result<()> {
    for (number, end) in ["; -- it's done", " ;; /* ; */ ;\n"].iter().enumerate() {
        let run = database.run(&format!("commented-{number}"), &[&format!("SELECT '; --' AS n{end}")])?;
        run.expect(exit::OK, "")?.expect_output("n", "; --")?;
    }
    Ok(())
}

fn binds_values_and_returns_outputs(database: &Database<'_>) -> Result<()> {
    let note = "'); DROP TABLE orders; -- é";
    let insert = format!(
        "INSERT INTO orders VALUES («1», «{note}», «2026-12-22», «12345678901234567.50»), (2, '', NULL, 0)"
    );
    let statements = [&insert, "SELECT note, day, price, NULL AS nothing, 1 + 1 FROM orders WHERE id = «1»"];
    for expected in ["statement 1 of 2: 2 rows", "an earlier attempt has committed"] {
        let run =
            database.run("first", &statements)?.expect(exit::OK, expected)?.expect_output("note", note)?;
        let run = run.expect_output("day", "2026-12-22")?.expect_output("price", "12345678901234567.50")?;
        ensure!(run.outputs.keys().eq(["day", "note", "nothing", "price", "rows"]), "{run:?}");
        ensure!(database.query("SELECT count(*) FROM orders")? == "2");
    }
    let several = database.run("several", &["SELECT id FROM orders"])?.expect_output("rows", 2)?;
    ensure!(several.outputs.len() == 1, "{several:?}");
    database.run("quoted", &["SELECT '«1»'"])?.expect(exit::INVALID, "cannot be inside quotes").map(drop)
}

fn rolls_back_on_error(database: &Database<'_>) -> Result<()> {
    let insert = "INSERT INTO orders (note) VALUES ('failed')";
    let duplicate = "INSERT INTO orders (id) VALUES (1)";
    let maintenance = if database.is_postgres() { "VACUUM orders" } else { "CREATE TABLE other (id int)" };
    database.run("failed", &[insert, duplicate])?.expect(exit::REJECTED, "cannot run statement 2")?;
    database.run("failed", &[insert, maintenance])?.expect(exit::INVALID, "set `transaction: false`")?;
    database
        .run("failed", &[insert, "SELECT 'a\nb=c' AS note"])?
        .expect(exit::REJECTED, "not a single line")?;
    ensure!(database.count("failed")? == "0");

    // Without a transaction, the maintenance statement works, and the insert outlives the failure.
    Run::of(&mut database.task("failed", false, &[insert, maintenance, duplicate])?)?
        .expect(exit::REJECTED, "statement 3")?;
    ensure!(database.count("failed")? == "1");
    Ok(())
}

fn reports_changes_that_outlive_the_rollback(database: &Database<'_>) -> Result<()> {
    // SQLSTATE 40001 is a transient failure. But MyISAM cannot roll back, so there a retry would be unsafe.
    let statements = ["INSERT INTO visits VALUES (1)", "SIGNAL SQLSTATE '40001' SET MESSAGE_TEXT = 'busy'"];
    for (engine, code, text, rows) in
        [("InnoDB", exit::UNAVAILABLE, "busy", "0"), ("MyISAM", exit::REJECTED, "were not rolled back", "1")]
    {
        database
            .query(&format!("DROP TABLE IF EXISTS visits; CREATE TABLE visits (id int) ENGINE = {engine}"))?;
        database.run(engine, &statements)?.expect(code, text)?;
        ensure!(database.query("SELECT count(*) FROM visits")? == rows);
    }
    Ok(())
}

fn warns_if_a_retry_may_repeat_changes(database: &Database<'_>) -> Result<()> {
    for (engine, attempt, warns) in [("MyISAM", "1", false), ("MyISAM", "2", true), ("InnoDB", "2", false)] {
        database
            .query(&format!("DROP TABLE IF EXISTS visits; CREATE TABLE visits (id int) ENGINE = {engine}"))?;
        let mut task =
            database.task(&format!("{engine}-{attempt}"), true, &["INSERT INTO visits VALUES (1)"])?;

        let run = Run::of(task.env("BERTH_ATTEMPT", attempt))?.expect(exit::OK, "")?;
        ensure!(run.stderr.contains("may have made the same changes") == warns, "{engine}: {run:?}");
        ensure!(database.query("SELECT count(*) FROM visits")? == "1");
    }
    Ok(())
}

fn cancels_the_statement_when_stopped(database: &Database<'_>) -> Result<()> {
    let mut child = database.start_sleeping("stopped", "3600")?;
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM)?;
    let status = wait_for("the task to stop", || child.try_wait().ok().flatten())?;
    ensure!(
        status.code() == Some(exit::STOPPED) && !database.is_sleeping()? && database.count("stopped")? == "0"
    );
    Ok(())
}

fn applies_once_despite_kills(database: &Database<'_>) -> Result<()> {
    // The second attempt starts while the first one is still in its transaction.
    let mut first = database.start_sleeping("overlap", "2")?;
    database
        .run("overlap", &["INSERT INTO orders (note) VALUES ('overlap')"])?
        .expect(exit::OK, "an earlier attempt")?;
    ensure!(first.wait()?.success() && database.count("overlap")? == "1");
    // Each kill follows a line of the log, so some come before the commit and some after it.
    let statements = ["INSERT INTO orders (note) VALUES ('killed')"; 2];
    for run in 0..20 {
        let name = format!("killed-{run}");
        let mut child = database.task(&name, true, &statements)?.stderr(Stdio::piped()).spawn()?;
        let mut lines = child.stderr.take().map(|log| BufReader::new(log).lines());
        lines.as_mut().and_then(|lines| lines.nth(run % 3)).transpose()?;
        child.kill()?;
        child.wait()?;
        database.run(&name, &statements)?.expect(exit::OK, "")?;
    }

    // Each of the 20 runs has inserted its two rows exactly once.
    ensure!(database.count("killed")? == "40");
    Ok(())
}

fn applies_again_when_rerun(database: &Database<'_>) -> Result<()> {
    let statements = [
        "INSERT INTO orders (note) VALUES ('rerun')",
        "SELECT count(*) AS n FROM orders WHERE note = 'rerun'",
    ];

    // A new `rerun` number is a deliberate repetition, and adds a row. The same number is a retry, and does
    // not.
    for (rerun, count) in [(0, 1), (0, 1), (1, 2), (1, 2), (2, 3)] {
        let mut sql = documents::sql(database.connection, true, &statements);
        sql.attempt.rerun = rerun;
        let mut command = database.servers.command_for(&Document::Sql(sql))?;
        command.env("BERTH_RUN_ID", "rerun");
        Run::of(&mut command)?.expect(exit::OK, "")?.expect_output("n", count)?;
    }
    ensure!(database.count("rerun")? == "3");
    Ok(())
}

/// The check of a spec sees only a statement's first word, and can be misled by comments.
fn detects_hidden_transaction_control(database: &Database<'_>) -> Result<()> {
    let insert = "INSERT INTO orders (note) VALUES ('hidden')";
    let run_without_transaction =
        |statements: &[&str]| Run::of(&mut database.task("open", false, statements)?);
    run_without_transaction(&["BEGIN", insert])?.expect(exit::INVALID, "left a transaction open")?;
    if database.is_postgres() {
        let ended = "has ended the task's transaction";
        database.run("hidden", &[insert, "ROLLBACK", insert])?.expect(exit::INVALID, ended)?;
        database.run("hidden", &[insert, "ROLLBACK AND CHAIN", insert])?.expect(exit::INVALID, ended)?;
        // The receipt is committed, but must not make the next attempt succeed.
        database.run("hidden", &["COMMIT", insert])?.expect(exit::INVALID, ended)?;
        database.run("hidden", &[insert])?.expect(exit::INVALID, ended)?;
    } else {
        run_without_transaction(&["SET autocommit = 0", insert])?
            .expect(exit::INVALID, "left a transaction open")?;
    }
    ensure!(database.count("hidden")? == "0");
    run_without_transaction(&[insert, "SELECT count(*) FROM orders"])?.expect(exit::OK, "")?;
    ensure!(database.count("hidden")? == "1");
    Ok(())
}

fn commits_no_output_that_the_servers_would_reject(database: &Database<'_>) -> Result<()> {
    // The servers treat every line of a connection as a secret.
    let select = "SELECT 'kind=pg kind=mysql' AS line";
    let statements = ["INSERT INTO orders (note) VALUES ('secret')", select];
    database.run("secret", &statements)?.expect(exit::REJECTED, "the secret of the connection")?;
    ensure!(database.count("secret")? == "0");
    Run::of(&mut database.task("secret", false, &statements)?)?
        .expect(exit::REJECTED, "have been committed")
        .map(drop)
}

/// A user who cannot store a receipt gets a read-only transaction, even if the user may write to `orders`.
fn reads_without_permission_to_write(database: &Database<'_>) -> Result<()> {
    database.query("CREATE USER analyst; GRANT SELECT, INSERT ON orders TO analyst")?;
    let run = |statement: &str| {
        let mut command = database.task("analyst", true, &[statement])?;
        let file = database.servers.home.path().join(format!("order/{}.connection", database.connection));
        let text = fs::read_to_string(&file)?;
        fs::write(
            &file,
            format!("{}account=analyst\n\n", text.split("account=").next().unwrap_or_default()),
        )?;
        Run::of(&mut command)
    };
    run("SELECT max(id) AS id FROM orders")?.expect(exit::OK, "read-only")?.expect_output("id", 2)?;
    run("INSERT INTO orders (note) VALUES ('unrecorded')")?
        .expect(exit::ACCESS_DENIED, "cannot run statement 1")?;
    ensure!(database.count("unrecorded")? == "0");
    Ok(())
}
