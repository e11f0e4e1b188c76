//! Disaster recovery while agents keep working: restoring from a backup, and recovering from a single
//! surviving server.
//!
//! A restored cluster waits until an operator resumes it. Meanwhile, agents report the work that they have
//! done since the backup, so that it is not repeated. Former servers are fenced: they exit once they learn of
//! the restore.
//!
//! Host N is a network namespace with the address 10.99.0.N and the data directory `sN`.
//! `hosts.server(host, join_token)` starts a server there, and dropping the result kills it.
//! `wait_for_voters(host, ids)` waits until that host lists these member IDs as voters.
//! `fixture.spec(job, count, line, change)` writes a job of `count` tasks.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use berth_types::job_spec::{JobSpec, VolumeMount};
use berth_types::time::Millis;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::hosts::Hosts;
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

/// Three servers, two agents, and a job that runs every two seconds.
struct Fixture {
    servers: Vec<Daemon>,
    agents: Vec<Daemon>,
    hosts: Hosts,
    /// The host on which operator commands run.
    host: u32,
}

fn with_fixture(test: impl AsyncFnOnce(&mut Fixture) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let Some(mut hosts) = Hosts::new(cluster.path())? else { return Ok(()) };
        cluster.directory("work")?;

        let mut servers = vec![hosts.server(1, None)?];
        hosts.wait_for_voters(1, &[1]).await?;
        for host in [2, 3] {
            servers.push(hosts.server(host, Some(&hosts.join_token(1, "server")?))?);
            hosts.wait_for_voters(1, &Vec::from_iter(1..=host.into())).await?;
        }

        let join_token = hosts.join_token(1, "agent")?;
        let agents = vec![hosts.agent("a", Some(&join_token))?, hosts.agent("b", Some(&join_token))?];
        hosts.wait_for_nodes(1, &["a", "b"]).await?;

        let mut fixture = Fixture { servers, agents, hosts, host: 1 };
        fixture
            .spec("tick", 1, "true", |spec| spec.schedule = Some(specs::every_without_gaps(Millis(2000))))?;
        fixture.run_ok("job apply tick.yaml", &[])?;

        let result = test(&mut fixture).await;
        result.inspect_err(|_| fixture.servers.iter().chain(&fixture.agents).for_each(Daemon::print_log_tail))
    });
}

impl Fixture {
    fn berth(&self, line: &str) -> Result<Output> {
        self.hosts.run_local(self.host, &Vec::from_iter(line.split(' ')))
    }

    fn run_ok(&self, line: &str, expected: &[&str]) -> Result<()> {
        check_output(&self.berth(line)?, exit::OK, expected).map(drop)
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.berth(&format!("{line} -o json"))?.stdout)?)
    }

    /// Writes the spec of a job whose tasks record each start and then run a shell command in the `work`
    /// directory.
    fn spec(&self, job: &str, count: u32, line: &str, change: impl FnOnce(&mut JobSpec)) -> Result<()> {
        let dir = &self.hosts.dir;
        let line = format!(
            "cd {}/work; echo $BERTH_LOGICAL_DATE $BERTH_RUN_ID $BERTH_TASK_INDEX >> {job}; {line}",
            dir.display()
        );
        let mut spec = specs::shell(job, count, "100m", &line)?;
        change(&mut spec);
        Ok(fs::write(
            dir.join(format!("{job}.yaml")),
            berth_spec::to_yaml(&spec).replace("HERE", "${spec.dir}"),
        )?)
    }

    /// Returns the number of task starts that a job has recorded. Fails if a task started twice.
    fn count_starts(&self, job: &str) -> Result<usize> {
        let text = fs::read_to_string(self.hosts.dir.join("work").join(job)).unwrap_or_default();
        ensure!(BTreeSet::from_iter(text.lines()).len() == text.lines().count(), "{job} ran twice:\n{text}");
        Ok(text.lines().count())
    }

    async fn wait_for_starts(&self, job: &str, count: usize) -> Result<()> {
        until(job, READY_TIMEOUT, async || Ok((self.count_starts(job)? >= count).then_some(()))).await
    }

    /// Waits until both nodes have reported to the restored cluster, and returns what a resume would do.
    async fn resume_plan(&self) -> Result<Value> {
        until("both nodes to report", READY_TIMEOUT, async || {
            Ok(Some(self.json("operator resume --dry-run")?)
                .filter(|plan| plan["reported_nodes"][1].is_string()))
        })
        .await
    }

    /// Releases the tasks blocked in [`WAIT_FOR_RELEASE`], and waits for the job's latest run.
    fn release_and_wait(&self, job: &str) -> Result<()> {
        fs::write(self.hosts.dir.join("work/go"), "")?;
        let runs = self.json(&format!("run list --job {job}"))?;
        self.run_ok(
            &format!("run wait {} --request-timeout 60s", runs["runs"][0]["id"].as_str().context("a run")?),
            &["succeeded"],
        )
    }

    /// Checks that every scheduled time so far has run exactly once, without gaps.
    async fn check_schedule_has_no_gaps(&self) -> Result<()> {
        self.wait_for_starts("tick", self.count_starts("tick")? + 2).await?;
        self.run_ok("job pause tick", &[])?;
        until("one run per scheduled time", READY_TIMEOUT, async || {
            let runs = self.json("run list --job tick --limit 1000")?;
            let runs = runs["runs"].as_array().context("runs")?;
            let logical_dates: BTreeSet<u64> =
                runs.iter().filter_map(|run| run["logical_date_ms"].as_u64()).collect();
            ensure!(
                logical_dates.iter().zip(logical_dates.iter().skip(1)).all(|(one, next)| next - one == 2000),
                "{logical_dates:?}"
            );
            Ok((logical_dates.len() == self.count_starts("tick")?).then_some(()))
        })
        .await
    }
}

const WAIT_FOR_RELEASE: &str = "until [ -e go ]; do sleep 0.2; done";

async fn check_fenced(mut server: Daemon) -> Result<()> {
    ensure!(!server.wait_for_exit(READY_TIMEOUT).await?.success());
    let log = server.log()?;
    let message = log.lines().rfind(|line| line.starts_with("error"));
    ensure!(message.is_some_and(|message| message.contains("restored without this server")), "{log}");
    Ok(())
}

#[test]
fn restore_repeats_no_work_and_fences_former_servers() {
    with_fixture(async |fixture| {
        let dir = fixture.hosts.dir.clone();

        // `early` starts before the backup. `late` starts after it, and two of its six tasks keep running.
        // `stray` is unknown to the backup. `keeps` needs a volume, and `brings` an upload and a secret.
        let volume =
            VolumeMount { name: "orders".into(), path: "/data".into(), read_only: false, shared: false };
        fixture.spec("early", 2, WAIT_FOR_RELEASE, |_| ())?;
        fixture.spec("late", 6, &format!("[ $BERTH_TASK_INDEX -lt 4 ] || {WAIT_FOR_RELEASE}"), |_| ())?;
        fixture.spec(
            "stray",
            1,
            "trap 'echo > stopped; exit 1' TERM; while sleep 0.2; do :; done",
            |_| (),
        )?;
        fixture.spec("keeps", 1, "echo $BERTH_RUN_ID >> /data/runs; cp /data/runs kept", |spec| {
            spec.tasks[0].volumes = vec![volume]
        })?;
        fixture.spec("brings", 1, "[ $(cat HERE/word) = $WORD ]", |spec| {
            spec.tasks[0].env = vec![(
                "WORD".into(),
                berth_types::job_spec::template::Template::parse("${secrets.word}").unwrap(),
            )];
        })?;

        fs::create_dir_all(dir.join("upload"))?;
        fs::rename(dir.join("brings.yaml"), dir.join("upload/brings.yaml"))?;
        fs::write(dir.join("upload/word"), "open-sesame")?;

        for line in [
            "secret set word --file upload/word",
            "job apply upload/brings.yaml --upload",
            "job apply late.yaml",
            "job apply keeps.yaml",
            "job run early.yaml",
            "token create gone --role viewer",
        ] {
            fixture.run_ok(line, &[])?;
        }
        fixture.wait_for_starts("early", 2).await?;

        // The five jobs are `tick` and all of the above but `stray`. The blobs are two uploaded files and
        // their manifest.
        fixture.run_ok("operator snapshot save backup", &["jobs 5", "uploads 1", "blobs 3"])?;

        // While the cluster runs, only a trial restore is allowed, which creates a separate cluster.
        let restore = "operator snapshot restore backup --address 10.99.0.1";
        check_output(
            &fixture.berth(&format!("{restore} --data-dir new --keys s1/keys --yes"))?,
            exit::CONFLICT,
            &["still running", "--trial"],
        )?;
        let trial = fixture.json(
            "operator snapshot restore backup --data-dir s5 --address 10.99.0.5 --keys s1/keys --trial",
        )?;
        ensure!(trial["cluster_id"] != fixture.json("operator snapshot inspect backup")?["cluster_id"]);
        let trial = fixture.hosts.server(5, None)?;
        fixture.hosts.wait_for_voters(5, &[1]).await?;
        check_output(&fixture.hosts.run_local(5, &["job", "list"])?, exit::OK, &["brings"])?;

        for line in
            ["job run late.yaml", "job run stray.yaml", "job run keeps.yaml --wait", "token revoke gone"]
        {
            fixture.run_ok(line, &[])?;
        }
        for (job, count) in [("late", 6), ("stray", 1), ("tick", fixture.count_starts("tick")? + 2)] {
            fixture.wait_for_starts(job, count).await?;
        }

        // The disaster: all servers and agent `b` die, and the backup lacks the work above. Server 1's data
        // moves to host 4 for the last phase.
        drop(trial);
        fixture.servers.clear();
        fixture.agents.pop();
        fs::rename(dir.join("s1"), dir.join("s4"))?;

        // A restore needs the keys of the same cluster, and a directory without a server.
        check_output(&fixture.berth(&format!("{restore} --data-dir s1 --yes"))?, exit::ERROR, &["--keys"])?;
        check_output(
            &fixture.berth(&format!("{restore} --data-dir s1 --keys s5/keys --yes"))?,
            exit::ERROR,
            &["a different cluster"],
        )?;
        check_output(
            &fixture.berth(&format!("{restore} --data-dir s2 --keys s2/keys --yes"))?,
            exit::ERROR,
            &["already contains a server"],
        )?;
        fixture.run_ok(&format!("{restore} --data-dir s1 --keys s2/keys --yes"), &["operator resume"])?;
        fixture.servers.push(fixture.hosts.server(1, None)?);
        fixture.hosts.wait_for_voters(1, &[1]).await?;
        fixture.run_ok("operator debug -", &["awaiting_resume", "berth_scheduler_pending_resumes 1"])?;

        // Resuming is refused until agent `b` has reported too. The plan then is to stop the task of `stray`.
        check_output(&fixture.berth("operator resume --yes")?, exit::CONFLICT, &["--force"])?;
        fixture.agents.push(fixture.hosts.agent("b", None)?);
        let resume_plan = fixture.resume_plan().await?;
        ensure!(
            resume_plan["diverged_jobs"][0]["job"] == "stray"
                && resume_plan["diverged_jobs"][0]["stopped"] == 1,
            "{resume_plan}"
        );

        // These two servers from before the restore could form a quorum on their own, so they must be fenced
        // off.
        for former in [fixture.hosts.server(2, None)?, fixture.hosts.server(3, None)?] {
            check_fenced(former).await?;
        }
        ensure!(fixture.count_starts("stopped")? == 0, "a task was stopped before the resume");

        // An unknown run may yet be recovered, so it is reported as not found only after the resume.
        let unknown = "0".repeat(26);
        for command in ["run show", "run cancel", "logs", "why"] {
            check_output(
                &fixture.berth(&format!("{command} {unknown}"))?,
                exit::UNAVAILABLE,
                &["E907", "operator resume"],
            )?;
        }
        check_output(&fixture.berth(&format!("run wait {unknown} --timeout 1s"))?, exit::TIMED_OUT, &[])?;

        fixture.run_ok("operator resume --yes", &["gone", "default/stray"])?;
        check_output(&fixture.berth(&format!("run wait {unknown}"))?, exit::NOT_FOUND, &["not found"])?;
        fixture.run_ok("operator debug -", &["berth_scheduler_pending_resumes 0"])?;

        fixture.wait_for_starts("stopped", 1).await?;
        fixture.release_and_wait("early")?;
        fixture.release_and_wait("late")?;

        fixture.run_ok("job run keeps.yaml --wait", &[])?;
        fixture.run_ok("job run brings --wait", &[])?;
        fixture.check_schedule_has_no_gaps().await?;

        // Each task of `early` and `late` has started once. `kept` has a line from each run of `keeps`, so
        // the volume has survived.
        ensure!(
            [fixture.count_starts("early")?, fixture.count_starts("late")?, fixture.count_starts("kept")?]
                == [2, 6, 2]
        );

        // If the restored cluster does not know an old server's address, that server can learn about the
        // restore only from a client.
        let token = String::from_utf8(fixture.berth("token create ann --role viewer")?.stdout)?;
        let list = |server: &str| {
            let mut command = fixture.hosts.network.command();
            command
                .args(["job", "list", "--request-timeout", "2s", "--server", server])
                .stderr(Stdio::null());
            command.env("BERTH_TOKEN", token.trim()).env("XDG_CACHE_HOME", &dir).status()
        };
        ensure!(list("10.99.0.1:7070")?.success());
        let mut former = fixture.hosts.server(4, None)?;
        until("the client's signed epoch to fence the server", READY_TIMEOUT, async || {
            list("10.99.0.4:7070")?;
            Ok(former.child().try_wait()?)
        })
        .await?;
        check_fenced(former).await?;
        check_fenced(fixture.hosts.server(4, None)?).await
    });
}

#[test]
fn recovers_full_cluster_from_one_lagging_survivor() {
    with_fixture(async |fixture| {
        fixture.run_ok("operator transfer-leader 2", &["server 2 is now the leader"])?;
        ensure!(fixture.json("operator members")?["members"][1]["role"] == "leader");
        fixture.host = 3;
        fixture.spec("late", 4, WAIT_FOR_RELEASE, |_| ())?;
        fixture.run_ok("job apply late.yaml", &[])?;

        // Recovery is refused while this server runs, and then while the other two do.
        check_output(&fixture.berth("operator recover --data-dir s3 --yes")?, exit::ERROR, &["in use"])?;
        fixture.servers[2].stop().await?;
        check_output(
            &fixture.berth("operator recover --data-dir s3 --yes")?,
            exit::CONFLICT,
            &["still running"],
        )?;

        // Start a run that the stopped server 3 never sees, and then kill the other two.
        check_output(&fixture.hosts.run_local(1, &["job", "run", "late"])?, exit::OK, &[])?;
        fixture.wait_for_starts("late", 4).await?;
        fixture.servers.clear();

        // After a confirmation, server 3 becomes the only member, and learns of that run from the agents.
        check_output(&fixture.berth("operator recover --data-dir s3")?, exit::USAGE, &["shut down?"])?;
        fixture.run_ok("operator recover --data-dir s3 --yes", &["server 3 as its only server"])?;
        fixture.servers.push(fixture.hosts.server(3, None)?);
        fixture.resume_plan().await?;
        fixture.run_ok("operator resume --yes", &[])?;
        // The web UI cannot start on a server that is stopping, which must not hide the reason.
        check_fenced(fixture.hosts.server_with_flags(1, None, &["--ui-listen", "127.0.0.1:0"])?).await?;
        check_output(
            &fixture.berth("operator recover --data-dir s1 --yes")?,
            exit::ERROR,
            &["would stop the restored cluster"],
        )?;

        // Hosts 1 and 2 rejoin with empty directories, as members 4 and 5, and can then do without the
        // survivor.
        for host in [1, 2] {
            fs::remove_dir_all(fixture.hosts.dir.join(format!("s{host}")))?;
            fixture.servers.push(fixture.hosts.server(host, Some(&fixture.hosts.join_token(3, "server")?))?);
        }
        fixture.hosts.wait_for_voters(3, &[3, 4, 5]).await?;
        fixture.host = 1;
        fixture.run_ok("operator remove 3", &[])?;
        fixture.release_and_wait("late")?;
        ensure!(fixture.count_starts("late")? == 4);
        fixture.check_schedule_has_no_gaps().await
    });
}
