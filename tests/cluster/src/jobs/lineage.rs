//! The example in `examples/lake`: a bad day is repaired long after its runs, while leaders and agents are killed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::{Repair, RequestKey};

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::programs;
use crate::harness::waiting::until;

const TENANTS: [&str; 3] = ["ops", "sales", "finance"];
const LONG: Duration = Duration::from_secs(300);

#[test]
fn a_bad_day_is_repaired_after_its_history_has_gone_and_nothing_else_is_built() {
    // Both have the day on which Berlin's clocks go forward. The first and last day are not whole there.
    let (first, days, all) = match crate::size(8, 365) {
        8 => ("2025-03-27", 8, "2025-03-27..2025-04-03"),
        _ => ("2025-01-01", 365, "2025-01..2025-12"),
    };
    let windows = 2 * 24 * days + (days - 1) + 2 * (days - 3);
    with_cluster(3, async |cluster| {
        let lake = prepare(cluster, first, days).await?;
        make(cluster, &lake, all, windows).await?;
        expect(
            cluster,
            "lineage sales/daily --window 2025-03-30",
            &["2025-03-29T23..2025-03-30T21", "(23 windows)"],
        )?;
        expect(cluster, "operator keep --succeeded 1m --failed 1m", &[])?;
        until("no details of runs are left", LONG, async || {
            Ok((!cluster.berth(&["logs", "ops/ingest"])?.status.success()).then_some(()))
        })
        .await?;

        let (before, bad) = (results(&lake)?, lake.join("source/2025/03/30/05.csv"));
        fs::write(&bad, "bergen,1000000\n")?;
        expect(cluster, &format!("lineage {}", bad.display()), &["ops/ingest", "finance/forecast"])?;
        expect(
            cluster,
            "repair ops/ingest --window 2025-03-30 --dry-run",
            &["would make 58 windows", "as past runs show"],
        )?;
        take_built(&lake)?;
        repair_under_fire(cluster, &lake).await?;
        let mut wanted: Vec<String> = Vec::new();
        for hour in 0..24 {
            wanted.extend(["ingest", "clean"].map(|job| format!("{job} 2025-03-30T{hour:02}")));
        }
        // The days of Berlin that overlap the bad day of UTC, and then the two after each.
        let days = ["2025-03-29T23", "2025-03-30T22", "2025-03-31T22", "2025-04-01T22"];
        wanted.extend(days[..2].iter().map(|day| format!("daily {day}")));
        wanted.extend(days.iter().flat_map(|day| [format!("trend {day}"), format!("forecast {day}")]));
        wanted.sort();
        assert_eq!(take_built(&lake)?, wanted);
        expect(cluster, "run show ops/ingest", &["window", "2025-03-30T"])?;
        expect(cluster, "job pause ops/ingest", &[])?;
        expect(cluster, "why ops/ingest", &["the job is paused"])?;
        expect(cluster, "job resume ops/ingest", &[])?;

        let repaired = results(&lake)?;
        ensure!(
            repaired.iter().filter(|(path, bytes)| before.get(*path) != Some(bytes)).count() == 2 + 1 + 3 + 3
        );
        repaired.keys().try_for_each(fs::remove_file)?;
        make(cluster, &lake, all, windows).await?;
        ensure!(results(&lake)? == repaired, "a run from nothing gives other files");
        Ok(())
    });
}

fn expect(cluster: &Cluster, line: &str, words: &[&str]) -> Result<()> {
    says(&cluster.berth(&line.split(' ').collect::<Vec<_>>())?, 0, words).with_context(|| line.to_owned())
}

async fn prepare(cluster: &mut Cluster, first: &str, days: usize) -> Result<PathBuf> {
    let (lake, specs) = (cluster.directory("lake")?, cluster.directory("specs")?);
    for entry in fs::read_dir(programs::repository().join("examples/lake"))? {
        let (entry, place) = (entry?, lake.display().to_string());
        fs::write(
            specs.join(entry.file_name()),
            fs::read_to_string(entry.path())?.replace("/srv/lake", &place),
        )?;
    }
    let hours = (days * 24).to_string();
    ensure!(Command::new("sh").arg(specs.join("source.sh")).args([first, &hours]).status()?.success());
    for node in ["n1", "n2"] {
        cluster.add_agent(node, "2")?;
        cluster.node_ready(node).await?;
    }
    for tenant in TENANTS {
        let log = cluster.directory(&format!("lake/{tenant}"))?.join("built.log");
        fs::write(&log, "")?;
        fs::set_permissions(log, fs::Permissions::from_mode(0o666))?;
        expect(cluster, &format!("tenant apply {tenant}"), &[])?;
    }
    expect(cluster, &format!("job apply {}", specs.display()), &[])?;
    Ok(lake)
}

/// Makes these hours and all that follows from them, each once.
async fn make(cluster: &Cluster, lake: &Path, hours: &str, windows: usize) -> Result<()> {
    let minutes = crate::size(4, 60);
    expect(
        cluster,
        &format!("repair ops/ingest --window {hours} --wait --wait-timeout {minutes}m"),
        &["succeeded"],
    )?;
    let client = cluster.client()?;
    until("all stages are made", LONG, async || {
        let made: usize =
            client.stages("").await?.iter().map(|stage| (stage.made - stage.stale) as usize).sum();
        Ok((made == windows).then_some(()))
    })
    .await?;
    ensure!(built(lake)?.len() == windows, "{} runs for {windows} windows", built(lake)?.len());
    Ok(())
}

async fn repair_under_fire(cluster: &mut Cluster, lake: &Path) -> Result<()> {
    let client = cluster.client()?;
    let (tenant, job, window) = ("ops".to_owned(), "ingest".to_owned(), "2025-03-30".to_owned());
    let id = client
        .repair(Repair { tenant, job, window, only_stale: false, max_parallel: 1 }, RequestKey::random())
        .await?
        .id;
    for (round, count) in [3, 20].into_iter().enumerate() {
        until("the repair is at work", LONG, async || Ok((built(lake)?.len() >= count).then_some(())))
            .await?;
        let leader = cluster.leader().await?;
        // Both go, so that the repair cannot end before the leader is killed.
        (0..2).try_for_each(|agent| cluster.kill_agent(agent))?;
        cluster.kill_server(leader)?;
        ensure!(built(lake)?.len() < 58, "the repair was over before round {round}");
        cluster.start_server(leader)?;
        (0..2).try_for_each(|agent| cluster.start_agent(agent))?;
    }
    expect(
        cluster,
        &format!("repair show {id} --wait --wait-timeout 5m"),
        &["succeeded", "58 of 58 windows made"],
    )
}

/// What the tasks say that they have built: the job and the first hour.
fn built(lake: &Path) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for tenant in TENANTS {
        let text = fs::read_to_string(lake.join(tenant).join("built.log"))?;
        lines.extend(text.lines().map(|line| line.split(':').next().unwrap_or(line).to_owned()));
    }
    lines.sort();
    Ok(lines)
}

fn take_built(lake: &Path) -> Result<Vec<String>> {
    let lines = built(lake)?;
    TENANTS.iter().try_for_each(|tenant| fs::write(lake.join(tenant).join("built.log"), ""))?;
    Ok(lines)
}

fn results(lake: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let found = Command::new("find")
        .args(TENANTS.map(|tenant| lake.join(tenant)))
        .args(["-name", "*.csv"])
        .output()?;
    String::from_utf8(found.stdout)?.lines().map(|path| Ok((path.into(), fs::read(path)?))).collect()
}
