//! Servers are lost while their agents work: restore from a backup, and recovery from one survivor.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use berth_client::JobSpec;
use berth_types::fixtures;
use berth_types::job_spec::{Overlap, VolumeUse};
use berth_types::time::Millis;
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::hosts::{Machines, Network};
use crate::harness::specs;
use crate::harness::waiting::until;

/// Three servers, two agents, and a job that runs every two seconds.
struct Site<'a> {
    servers: Vec<Daemon>,
    agents: Vec<Daemon>,
    machines: Machines<'a>,
    /// The host on which the operator works.
    host: u32,
}

fn with_site(test: impl AsyncFnOnce(&mut Site<'_>) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let Some(network) = Network::new() else {
            #[expect(clippy::print_stderr, reason = "it is what a skipped test says")]
            let () = eprintln!("SKIPPED: this user can make no networks");
            return Ok(());
        };
        cluster.directory("work")?;
        let mut machines = Machines { cluster, network, agents: Vec::new() };
        let mut servers = vec![machines.server(1, None)?];
        machines.has_voters(1, &[1]).await?;
        for host in [2, 3] {
            servers.push(machines.server(host, Some(&machines.word(1, "server")?))?);
            machines.has_voters(1, &Vec::from_iter(1..=host.into())).await?;
        }
        let word = machines.word(1, "agent")?;
        let agents = vec![machines.agent("a", Some(&word))?, machines.agent("b", Some(&word))?];
        machines.nodes_are_ready(1, &["a", "b"]).await?;
        let mut site = Site { servers, agents, machines, host: 1 };
        site.spec("tick", 1, "true", |spec| {
            spec.schedule = Some(fixtures::every(Millis(2000), Overlap::AllowAll))
        })?;
        site.does("job apply tick.yaml", &[])?;
        let result = test(&mut site).await;
        result.inspect_err(|_| site.servers.iter().chain(&site.agents).for_each(Daemon::show))
    });
}

impl Site<'_> {
    fn berth(&self, line: &str) -> Result<Output> {
        self.machines.at(self.host, &Vec::from_iter(line.split(' ')))
    }

    fn does(&self, line: &str, words: &[&str]) -> Result<()> {
        says(&self.berth(line)?, 0, words).map(drop)
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.berth(&format!("{line} -o json"))?.stdout)?)
    }

    /// Writes the spec of a job whose tasks note each start, and then run a line of shell in `work`.
    fn spec(&self, job: &str, count: u32, line: &str, change: impl FnOnce(&mut JobSpec)) -> Result<()> {
        let dir = self.machines.cluster.path();
        let line = format!(
            "cd {}/work; echo $BERTH_NOMINAL $BERTH_RUN_ID $BERTH_TASK_INDEX >> {job}; {line}",
            dir.display()
        );
        let mut spec = specs::shell(job, count, "100m", &line)?;
        change(&mut spec);
        Ok(fs::write(
            dir.join(format!("{job}.yaml")),
            berth_spec::to_yaml(&spec).replace("HERE", "${spec.dir}"),
        )?)
    }

    /// How many lines a file in `work` has. Fails if one is there twice.
    fn starts(&self, job: &str) -> Result<usize> {
        let text =
            fs::read_to_string(self.machines.cluster.path().join("work").join(job)).unwrap_or_default();
        ensure!(BTreeSet::from_iter(text.lines()).len() == text.lines().count(), "{job} ran twice:\n{text}");
        Ok(text.lines().count())
    }

    async fn has_started(&self, job: &str, count: usize) -> Result<()> {
        until(job, READY_WITHIN, async || Ok((self.starts(job)? >= count).then_some(()))).await
    }

    async fn forecast(&self) -> Result<Value> {
        until("the answers of both nodes", READY_WITHIN, async || {
            Ok(Some(self.json("operator resume --dry-run")?)
                .filter(|said| said["answered_nodes"][1].is_string()))
        })
        .await
    }

    /// Lets the tasks end that wait in [`HELD`], and waits for the last run of a job.
    fn let_go(&self, job: &str) -> Result<()> {
        fs::write(self.machines.cluster.path().join("work/go"), "")?;
        let runs = self.json(&format!("run list --job {job}"))?;
        self.does(
            &format!("run wait {} --timeout 60s", runs["runs"][0]["id"].as_str().context("a run")?),
            &["succeeded"],
        )
    }

    /// Waits until each instant up to now has run, and checks that none is missing between them.
    async fn ticks_go_on(&self) -> Result<()> {
        self.has_started("tick", self.starts("tick")? + 2).await?;
        self.does("job pause tick", &[])?;
        until("each instant once", READY_WITHIN, async || {
            let runs = self.json("run list --job tick --limit 1000")?;
            let runs = runs["runs"].as_array().context("runs")?;
            let instants: BTreeSet<u64> = runs.iter().filter_map(|run| run["nominal_ms"].as_u64()).collect();
            ensure!(
                instants.iter().zip(instants.iter().skip(1)).all(|(one, next)| next - one == 2000),
                "{instants:?}"
            );
            Ok((instants.len() == self.starts("tick")?).then_some(()))
        })
        .await
    }
}

const HELD: &str = "until [ -e go ]; do sleep 0.2; done";

async fn is_stopped_for_good(mut server: Daemon) -> Result<()> {
    ensure!(!server.end(READY_WITHIN).await?.success());
    ensure!(server.log()?.contains("restored without this server"), "{}", server.log()?);
    Ok(())
}

#[test]
fn a_restored_cluster_has_its_backup_repeats_nothing_and_stops_its_former_servers() {
    with_site(async |site| {
        let dir = site.machines.cluster.path().to_owned();
        let volume = VolumeUse { name: "orders".into(), path: "/data".into(), read_only: false };
        site.spec("early", 2, HELD, |_| ())?;
        site.spec("late", 6, &format!("[ $BERTH_TASK_INDEX -lt 4 ] || {HELD}"), |_| ())?;
        site.spec("stray", 1, "trap 'echo > stopped; exit 1' TERM; while sleep 0.2; do :; done", |_| ())?;
        site.spec("keeps", 1, "echo $BERTH_RUN_ID >> /data/runs; cp /data/runs kept", |spec| {
            spec.tasks[0].volumes = vec![volume]
        })?;
        site.spec("brings", 1, "[ $(cat HERE/word) = $WORD ]", |spec| {
            spec.tasks[0].env = vec![(
                "WORD".into(),
                berth_types::job_spec::template::Template::parse("${secrets.word}").unwrap(),
            )];
        })?;
        fs::rename(dir.join("brings.yaml"), site.machines.cluster.directory("folder")?.join("brings.yaml"))?;
        fs::write(dir.join("folder/word"), "open-sesame")?;
        for line in [
            "secret set word --file folder/word",
            "job apply folder/brings.yaml --upload",
            "job apply late.yaml",
            "job apply keeps.yaml",
            "job run early.yaml",
            "token create gone --role viewer",
        ] {
            site.does(line, &[])?;
        }
        site.has_started("early", 2).await?;
        site.does("operator snapshot save backup", &["jobs 5", "uploads 1"])?;

        let restore = "operator snapshot restore backup --address 10.99.0.1";
        says(
            &site.berth(&format!("{restore} --data-dir new --keys s1/keys --yes"))?,
            6,
            &["still run", "--trial"],
        )?;
        let trial = site.json(
            "operator snapshot restore backup --data-dir s5 --address 10.99.0.5 --keys s1/keys --trial",
        )?;
        ensure!(trial["cluster_id"] != site.json("operator snapshot inspect backup")?["cluster_id"]);
        let trial = site.machines.server(5, None)?;
        site.machines.has_voters(5, &[1]).await?;
        says(&site.machines.at(5, &["job", "list"])?, 0, &["brings"])?;

        for line in
            ["job run late.yaml", "job run stray.yaml", "job run keeps.yaml --wait", "token revoke gone"]
        {
            site.does(line, &[])?;
        }
        for (job, count) in [("late", 6), ("stray", 1), ("tick", site.starts("tick")? + 2)] {
            site.has_started(job, count).await?;
        }
        drop(trial);
        site.servers.clear();
        site.agents.pop();
        fs::rename(dir.join("s1"), dir.join("s4"))?;

        says(&site.berth(&format!("{restore} --data-dir s1 --yes"))?, 1, &["--keys"])?;
        says(
            &site.berth(&format!("{restore} --data-dir s1 --keys s5/keys --yes"))?,
            1,
            &["another cluster"],
        )?;
        says(&site.berth(&format!("{restore} --data-dir s2 --keys s2/keys --yes"))?, 1, &["holds a server"])?;
        site.does(&format!("{restore} --data-dir s1 --keys s2/keys --yes"), &["operator resume"])?;
        site.servers.push(site.machines.server(1, None)?);
        site.machines.has_voters(1, &[1]).await?;
        site.does("operator debug -", &["waits_for_resume", "berth_scheduler_awaited_resumes 1"])?;
        says(&site.berth("operator resume --yes")?, 6, &["--force"])?;
        site.agents.push(site.machines.agent("b", None)?);
        let forecast = site.forecast().await?;
        ensure!(
            forecast["strays"][0]["job"] == "stray" && forecast["strays"][0]["stopped"] == 1,
            "{forecast}"
        );

        // Two former servers are a majority of their own.
        for former in [site.machines.server(2, None)?, site.machines.server(3, None)?] {
            is_stopped_for_good(former).await?;
        }
        ensure!(site.starts("stopped")? == 0, "nothing is stopped before the resume");
        site.does("operator resume --yes", &["gone", "default/stray"])?;
        site.does("operator debug -", &["berth_scheduler_awaited_resumes 0"])?;
        site.has_started("stopped", 1).await?;
        site.let_go("early")?;
        site.let_go("late")?;
        site.does("job run keeps.yaml --wait", &[])?;
        site.does("job run brings --wait", &[])?;
        site.ticks_go_on().await?;
        ensure!([site.starts("early")?, site.starts("late")?, site.starts("kept")?] == [2, 6, 2]);

        // A former server at an unknown address hears of the restore only from a client.
        let token = String::from_utf8(site.berth("token create ann --role viewer")?.stdout)?;
        let list = |server: &str| {
            let mut command = site.machines.network.command();
            command.args(["job", "list", "--timeout", "2s", "--server", server]).stderr(Stdio::null());
            command.env("BERTH_TOKEN", token.trim()).env("XDG_CACHE_HOME", &dir).status()
        };
        ensure!(list("10.99.0.1:7070")?.success());
        let mut former = site.machines.server(4, None)?;
        until("the client's statement", READY_WITHIN, async || {
            list("10.99.0.4:7070")?;
            Ok(former.child().try_wait()?)
        })
        .await?;
        is_stopped_for_good(former).await?;
        is_stopped_for_good(site.machines.server(4, None)?).await
    });
}

#[test]
fn one_survivor_that_lags_behind_becomes_a_whole_cluster_again() {
    with_site(async |site| {
        site.does("operator transfer-leader 2", &["member 2 leads"])?;
        ensure!(site.json("operator members")?["members"][1]["role"] == "leader");
        site.host = 3;
        site.spec("late", 4, HELD, |_| ())?;
        site.does("job apply late.yaml", &[])?;
        says(&site.berth("operator recover --data-dir s3 --yes")?, 1, &["in use"])?;
        site.servers[2].stop().await?;
        says(&site.berth("operator recover --data-dir s3 --yes")?, 6, &["still run"])?;
        says(&site.machines.at(1, &["job", "run", "late"])?, 0, &[])?;
        site.has_started("late", 4).await?;
        site.servers.clear();

        says(&site.berth("operator recover --data-dir s3")?, 2, &["switched off?"])?;
        site.does("operator recover --data-dir s3 --yes", &["member 3 alone"])?;
        site.servers.push(site.machines.server(3, None)?);
        site.forecast().await?;
        site.does("operator resume --yes", &[])?;
        is_stopped_for_good(site.machines.server(1, None)?).await?;
        says(&site.berth("operator recover --data-dir s1 --yes")?, 1, &["would stop that cluster"])?;

        for host in [1, 2] {
            fs::remove_dir_all(site.machines.cluster.path().join(format!("s{host}")))?;
            site.servers.push(site.machines.server(host, Some(&site.machines.word(3, "server")?))?);
        }
        site.machines.has_voters(3, &[3, 4, 5]).await?;
        site.host = 1;
        site.does("operator remove 3", &[])?;
        site.let_go("late")?;
        ensure!(site.starts("late")? == 4);
        site.ticks_go_on().await
    });
}
