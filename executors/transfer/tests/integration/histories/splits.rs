//! Histories of a load in splits that is killed while its source changes.
//!
//! The source holds accounts, between which money moves in transactions. It does not change during the attempt that
//! succeeds, so the copy must then equal it.

use std::process::Stdio;

use anyhow::{Result, ensure};
use postgres::Client;

use super::rows::Database;
use super::{History, check_histories};
use crate::support::{Run, Workspace, exit, wait_for};

const ACCOUNTS: usize = 1200;
const SPLITS: usize = 6;
const LOADS: usize = 2;

#[test]
fn killed_split_load_copies_one_snapshot() -> Result<()> {
    let workspace = Workspace::new()?;
    let Some(database) = Database::start(&workspace)? else { return Ok(()) };
    let mut client = database.connect()?;
    let outcomes = ["killed", "moved money", "moved a key", "kept a split", "read a split again"];
    check_histories(4, &outcomes, |history| run(history, &workspace, &mut client))
}

fn run(history: &mut History, workspace: &Workspace, client: &mut Client) -> Result<()> {
    client.batch_execute(&format!(
        "DROP TABLE IF EXISTS accounts, copy; CREATE TABLE accounts (id int PRIMARY KEY, balance int, pad text);
         INSERT INTO accounts SELECT 10 * n, 100, repeat('x', 200) FROM generate_series(1, {ACCOUNTS}) n"
    ))?;

    for load in 0..LOADS {
        let shard = history.random.pick(&["", "share 0/2\n"]);
        let spec = format!("from pg://crm/accounts\nto pg://crm/copy\nsplits {SPLITS}\n{shard}");
        let run_id = (!history.random.one_in(3)).then(|| format!("{}-{load}", history.seed));
        history.step(format!("{}run {run_id:?}", spec.replace('\n', ", ")));
        let command = |options: &str| {
            let mut command = workspace.command(&format!("{spec}{options}"))?;
            command.envs(run_id.iter().map(|id| ("BERTH_RUN_ID", id)));
            anyhow::Ok(command)
        };

        let mut finished = 0;
        for _ in 0..=history.random.below(2) {
            let wanted = finished + 1 + history.random.below(2);
            history.step(format!("kill it after {wanted} splits"));
            let mut child = command("max_rate 100000\n")?.stderr(Stdio::null()).spawn()?;
            let waited = wait_for("finished splits", || {
                let has_exited = child.try_wait().is_ok_and(|status| status.is_some());
                count_finished(client).ok().filter(|count| *count >= wanted || has_exited)
            });
            child.kill()?;
            child.wait()?;
            finished = waited?;
            history.count("killed");

            for _ in 0..history.random.below(4) {
                change_source(history, client)?;
            }
        }

        let run = Run::of(&mut command("")?)?.expect(exit::OK, "")?;
        let differences = "SELECT count(*) FROM ((TABLE accounts EXCEPT ALL TABLE copy) \
                           UNION ALL (TABLE copy EXCEPT ALL TABLE accounts)) AS d";
        let differences: i64 = client.query_one(differences, &[])?.get(0);
        ensure!(differences == 0, "{differences} rows differ after {run:?}");

        let has_read = |count: usize| run.stderr.contains(&format!(", {count} splits read"));
        if !has_read(SPLITS) {
            history.count("kept a split");
        }
        if (SPLITS.saturating_sub(finished) + 1..=SPLITS).any(has_read) {
            history.count("read a split again");
        }
        run.expect_output("warnings", "")?;
    }
    Ok(())
}

fn count_finished(client: &mut Client) -> Result<usize> {
    Ok(client.query("SELECT FROM berth_checkpoints WHERE name LIKE 'load/split/%'", &[])?.len())
}

fn change_source(history: &mut History, client: &mut Client) -> Result<()> {
    // The first splits are the finished ones.
    let early = 10 * (1 + history.random.below(ACCOUNTS / 3));
    let late = 10 * (ACCOUNTS - history.random.below(ACCOUNTS / 3));

    let statement = if history.random.one_in(4) {
        history.count("moved a key");
        format!(
            "UPDATE accounts SET id = {early} + 1 WHERE id = {late} AND {early} + 1 NOT IN (SELECT id FROM accounts)"
        )
    } else {
        history.count("moved money");
        format!(
            "UPDATE accounts SET balance = balance + CASE id WHEN {early} THEN 50 ELSE -50 END WHERE id IN ({early}, {late})"
        )
    };
    history.step(&statement);
    Ok(client.batch_execute(&statement)?)
}
