//! Runs `examples/lake` and repairs one day of bad data long after it was processed, while leaders and agents
//! are being killed.
//!
//! The example is a chain of five jobs. Each run builds ("materializes") one *window*, an hour or a day of
//! its job's data. A *repair* rebuilds some windows and all that depend on them.
//!
//! - `ingest` and `clean` have a window per UTC hour.
//! - `daily` sums the hours of one day in Berlin.
//! - `trend` sums a day and the two days before it.
//! - `forecast` reads one day of `trend`.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `size(a, b)` is `a`, or
//! `b` with `BERTH_TEST_SIZE=long`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::{IdempotencyKey, Repair};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::tenants::{LIMITS, PARENT};
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

const TENANTS: [&str; 3] = ["ops", "sales", "finance"];
const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn repair_rebuilds_only_affected_windows_after_history_expires() {
    // Both date ranges include Berlin's switch to daylight saving time. The ranges are in UTC, so they only
    // partly cover their first and last Berlin days.
    let (first, days, all) = match crate::size(8, 365) {
        8 => ("2025-03-27", 8, "2025-03-27..2025-04-03"),
        _ => ("2025-01-01", 365, "2025-01..2025-12"),
    };

    // `ingest` and `clean` have 24 windows a day. The range has `days - 1` complete Berlin days for `daily`.
    // `trend` and `forecast` each have two fewer, because the first two days lack predecessors.
    let windows = 2 * 24 * days + (days - 1) + 2 * (days - 3);
    with_cluster(3, async |cluster| {
        // Build everything once. March 30 has only 23 hours in Berlin.
        let lake = prepare(cluster, first, days).await?;
        materialize(cluster, &lake, all, windows).await?;
        run_ok(
            cluster,
            "lineage sales/daily --window 2025-03-30",
            &["2025-03-29T23..2025-03-30T21", "(23 windows)"],
        )?;

        // Let the details of those runs expire. The repair must work without them.
        run_ok(cluster, "operator retention --succeeded 1m --failed 1m", &[])?;
        until("run details to expire", TIMEOUT, async || {
            Ok((!cluster.berth(&["logs", "ops/ingest"])?.status.success()).then_some(()))
        })
        .await?;

        // Change one hour of the source, and repair its whole UTC day. That covers 58 windows: 24 each of
        // `ingest` and `clean`, 2 of `daily`, and 4 each of `trend` and `forecast`.
        let before = results(&lake)?;
        let bad = lake.join("source/2025/03/30/05.csv");
        fs::write(&bad, "bergen,1000000\n")?;
        run_ok(cluster, &format!("lineage {}", bad.display()), &["ops/ingest", "finance/forecast"])?;
        run_ok(
            cluster,
            "repair ops/ingest --window 2025-03-30 --dry-run",
            &["would rebuild 58 windows", "based on past runs"],
        )?;
        take_built(&lake)?;
        repair_with_crashes(cluster, &lake).await?;

        // Every hour is ingested again, but only one gets a new version. That reaches its day in Berlin time, and the
        // two days after it.
        let mut expected = Vec::from_iter((0..24).map(|hour| format!("ingest 2025-03-30T{hour:02}")));
        expected.extend(["clean 2025-03-30T05", "daily 2025-03-29T23"].map(str::to_owned));
        let days = ["2025-03-29T23", "2025-03-30T22", "2025-03-31T22"];
        expected.extend(days.iter().flat_map(|day| [format!("trend {day}"), format!("forecast {day}")]));
        expected.sort();
        assert_eq!(take_built(&lake)?, expected);
        run_ok(cluster, "run show ops/ingest", &["window", "2025-03-30T"])?;
        run_ok(cluster, "job pause ops/ingest", &[])?;
        run_ok(cluster, "why ops/ingest", &["the job is paused"])?;
        run_ok(cluster, "job resume ops/ingest", &[])?;

        // Only the files that depend on the changed hour differ: that hour in `ingest` and `clean` (2), its
        // day in `daily` (1), and three days each in `trend` and `forecast` (3 + 3).
        let repaired = results(&lake)?;
        ensure!(
            repaired.iter().filter(|(path, bytes)| before.get(*path) != Some(bytes)).count() == 2 + 1 + 3 + 3
        );

        // Building everything from scratch must give the same files as the repair.
        repaired.keys().try_for_each(fs::remove_file)?;
        for job in ["ops/ingest", "ops/clean", "sales/daily", "sales/trend", "finance/forecast"] {
            // The versions stay the same, so each job needs a repair of its own.
            let client = cluster.client()?;
            let datasets = client.datasets("").await?;
            let dataset =
                datasets.iter().find(|it| format!("{}/{}", it.tenant, it.job) == job).context(job)?;
            let range = &dataset.materialized_ranges.first().context(job)?.window;
            run_ok(cluster, &format!("repair {job} --window {range} --wait --timeout 60m"), &["succeeded"])?;
        }
        ensure!(take_built(&lake)?.len() == windows);
        ensure!(results(&lake)? == repaired, "a full rebuild produced different files");
        Ok(())
    });
}

fn run_ok(cluster: &Cluster, line: &str, parts: &[&str]) -> Result<()> {
    check_output(&cluster.berth(&line.split(' ').collect::<Vec<_>>())?, exit::OK, parts)
        .with_context(|| line.to_owned())
}

/// Generates `days` of source data from the date `first`, starts two nodes and applies the jobs. Returns the
/// directory of the data.
async fn prepare(cluster: &mut Cluster, first: &str, days: usize) -> Result<PathBuf> {
    let lake = cluster.directory("lake")?;
    let specs = cluster.directory("specs")?;

    // Copy the example, with its paths changed to this test's directory.
    for entry in fs::read_dir(programs::repository().join("examples/lake"))? {
        let entry = entry?;
        let lake_path = lake.display().to_string();
        fs::write(
            specs.join(entry.file_name()),
            fs::read_to_string(entry.path())?.replace("/srv/lake", &lake_path),
        )?;
    }

    let hours = (days * 24).to_string();
    ensure!(Command::new("sh").arg(specs.join("source.sh")).args([first, &hours]).status()?.success());

    for node in ["n1", "n2"] {
        cluster.add_agent(node, "2")?;
        cluster.wait_for_node(node).await?;
    }

    // The example spans three tenants, so its commands are an operator's.
    run_ok(cluster, &format!("tenant apply {PARENT} --limit {LIMITS}"), &[])?;
    for tenant in TENANTS {
        let log = cluster.directory(&format!("lake/{tenant}"))?.join("built.log");
        fs::write(&log, "")?;
        fs::set_permissions(log, fs::Permissions::from_mode(0o666))?;
        run_ok(cluster, &format!("tenant apply {tenant} --parent {PARENT} --limit {LIMITS}"), &[])?;
    }

    run_ok(cluster, &format!("job apply {}", specs.display()), &[])?;
    Ok(lake)
}

/// Materializes these hours and everything downstream, and checks that each window ran once.
async fn materialize(cluster: &Cluster, lake: &Path, hours: &str, windows: usize) -> Result<()> {
    let minutes = crate::size(4, 60);
    run_ok(
        cluster,
        &format!("repair ops/ingest --window {hours} --wait --timeout {minutes}m"),
        &["succeeded"],
    )?;
    let client = cluster.client()?;
    until("all datasets to be materialized", TIMEOUT, async || {
        let materialized: usize = client
            .datasets("")
            .await?
            .iter()
            .map(|dataset| (dataset.materialized - dataset.stale) as usize)
            .sum();
        Ok((materialized == windows).then_some(()))
    })
    .await?;
    ensure!(built(lake)?.len() == windows, "{} runs for {windows} windows", built(lake)?.len());
    Ok(())
}

/// Repairs March 30, and crashes the leader and the agents after 3 and again after 12 of its 32 runs.
async fn repair_with_crashes(cluster: &mut Cluster, lake: &Path) -> Result<()> {
    let client = cluster.client()?;
    let tenant = "ops".to_owned();
    let job = "ingest".to_owned();
    let window = "2025-03-30".to_owned();
    let id = client
        .repair(Repair { tenant, job, window, only_stale: false, max_parallel: 1 }, IdempotencyKey::random())
        .await?
        .id;
    for (iteration, count) in [3, 12].into_iter().enumerate() {
        until("the repair to make progress", TIMEOUT, async || {
            Ok((built(lake)?.len() >= count).then_some(()))
        })
        .await?;
        let leader = cluster.leader().await?;
        // Kill both agents, so that the repair cannot finish before the leader is killed.
        (0..2).try_for_each(|agent| cluster.kill_agent(agent))?;
        cluster.kill_server(leader)?;
        ensure!(built(lake)?.len() < 32, "the repair finished before crash {iteration}");
        cluster.start_server(leader)?;
        (0..2).try_for_each(|agent| cluster.start_agent(agent))?;
    }
    run_ok(
        cluster,
        &format!("batch wait {id} --timeout 5m"),
        &["succeeded", "32 of 58 windows rebuilt, 26 skipped"],
    )
}

/// Returns the windows that tasks logged as built, each as a job name and the window's first hour.
fn built(lake: &Path) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for tenant in TENANTS {
        let text = fs::read_to_string(lake.join(tenant).join("built.log"))?;
        lines.extend(text.lines().map(|line| line.split(':').next().unwrap_or(line).to_owned()));
    }
    lines.sort();
    Ok(lines)
}

/// Like `built`, but also empties the logs.
fn take_built(lake: &Path) -> Result<Vec<String>> {
    let lines = built(lake)?;
    TENANTS.iter().try_for_each(|tenant| fs::write(lake.join(tenant).join("built.log"), ""))?;
    Ok(lines)
}

/// Returns the contents of all files that the jobs have produced.
fn results(lake: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let found = Command::new("find")
        .args(TENANTS.map(|tenant| lake.join(tenant)))
        .args(["-name", "*.csv"])
        .output()?;
    String::from_utf8(found.stdout)?.lines().map(|path| Ok((path.into(), fs::read(path)?))).collect()
}
