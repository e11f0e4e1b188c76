//! Business calendars, date expressions and label selectors, from the CLI to a task.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;

use anyhow::ensure;

use crate::harness::cluster::with_cluster;

/// A job for the first and fourth business day of each month. `${run.date/M-1d}` rounds the run's date down
/// to the month and subtracts a day, which gives the last day of the previous month.
const SPEC: &str = r#"apiVersion: berth/v1
kind: Job
name: close
labels: { team: finance }
schedule: { cron: "30 0 * * *", timezone: Europe/Berlin, business_days: { calendar: de, of_month: [1, 4] } }
params: { books: { type: list, default: [a b, c] } }
defaults: { files: { books: "${params.books[*]}" } }
tasks:
  - { name: write, exec: { command: [sh, -c, "cat books >> OUT/${run.date/M-1d:%Y%m%d}; echo ${run.date} >> OUT/days"] } }
"#;

#[test]
fn backfill_follows_the_calendar_and_labels_select_the_job() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.wait_for_node("a").await?;
        let out = cluster.directory("results")?;
        let spec = cluster.path().join("close.yaml");
        fs::write(&spec, SPEC.replace("OUT", &out.display().to_string()))?;
        let berth = |line: &str| {
            let output = cluster.berth(&line.split(' ').collect::<Vec<_>>())?;
            ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(String::from_utf8(output.stdout)?)
        };

        // Friday, January 1 is a holiday, so the first business day is Monday the 4th and the fourth is the
        // 7th. Both runs append the list of books to the file for December 31.
        berth("calendar set de --holidays 2021-01-01")?;
        berth(&format!("job apply {}", spec.display()))?;
        berth("job backfill close --from 2020-12-20 --until 2021-01-20 --max-parallel 1 --wait")?;
        ensure!(fs::read_to_string(out.join("days"))?.starts_with("2021-01-04\n2021-01-07\n"));
        ensure!(fs::read_to_string(out.join("20201231"))? == "a b\nc\n".repeat(2));

        // `--roll next` moves the holiday to the next business day.
        let preview =
            berth("schedule preview --cron @monthly --business-calendar de --roll next --after 2020-12-20")?;
        ensure!(preview.contains("2021-01-04"), "{preview}");

        // A calendar cannot be deleted while a job uses it.
        ensure!(berth("calendar delete de").is_err());

        // Label selectors pick the job and its runs for listing, pausing and resuming.
        for list in ["job list", "run list"] {
            ensure!(berth(&format!("{list} -l team=finance"))?.contains("close"));
            ensure!(!berth(&format!("{list} -l team!=finance"))?.contains("close"));
        }
        ensure!(berth("job pause -l team=web").is_err());
        berth("job pause -l team=finance")?;
        ensure!(berth("job pause -l team=finance --until 1s")?.contains("already paused"));
        ensure!(berth("job list")?.contains("paused"));
        berth("job resume -l team")?;

        // With the only node drained, the run stays pending until a matching selector cancels it.
        berth("node drain a")?;
        let run = berth("job run close")?;
        ensure!(berth("run cancel -l team=web")?.is_empty());
        ensure!(berth("run cancel -l team=finance")? == run);
        Ok(())
    });
}
