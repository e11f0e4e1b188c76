//! Runs the SDK examples against three servers, and kills the leader while they run.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn sdk_examples_survive_leader_kill() {
    with_cluster(3, async |cluster| {
        let mut submit = start(cluster, "submit_and_wait", &[])?;
        // The first line confirms the submission. The run then waits, because there is no node yet.
        let mut stdout = BufReader::new(submit.child().stdout.take().context("stdout is not piped")?);
        let mut first = String::new();
        stdout.read_line(&mut first)?;
        let run = first
            .strip_prefix("run ")
            .and_then(|rest| rest.split(' ').next())
            .context(first.clone())?
            .to_owned();
        let mut watch = start(cluster, "watch_and_logs", &["sdk-hello"])?;
        let mut watched = BufReader::new(watch.child().stdout.take().context("stdout is not piped")?);
        let mut seen = String::new();
        watched.read_line(&mut seen)?;

        // Both examples have printed a line, so they are connected. The node, with one core, arrives only
        // after the kill, so they must see the whole run through the remaining servers.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        cluster.add_agent("a", "1")?;

        let status = submit.wait_for_exit(EXIT_TIMEOUT).await?;
        let mut rest = String::new();
        stdout.read_to_string(&mut rest)?;
        ensure!(status.code() == Some(exit::OK), "{status}: {rest}\n{}", submit.log()?);
        for line in
            ["succeeded: 3 of 3 tasks", "greet[0]: hello from the left", "greet[1]: hello from the right"]
        {
            ensure!(rest.contains(line), "`{line}` not found in:\n{rest}");
        }

        let status = watch.wait_for_exit(EXIT_TIMEOUT).await?;
        watched.read_to_string(&mut seen)?;
        ensure!(status.code() == Some(exit::OK), "{status}: {seen}\n{}", watch.log()?);
        for line in
            ["greet[0] | hello from the left", "greet[1] | hello from the right", "3 of 3 tasks succeeded"]
        {
            ensure!(seen.contains(line), "`{line}` not found in:\n{seen}");
        }
        let client = cluster.client()?;
        until("the run to finish", EXIT_TIMEOUT, async || Ok(client.run(&run).await?.ended_at)).await?;
        Ok(())
    });
}

fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> Result<Daemon> {
    let mut command = programs::command(name);
    command.args(arguments).env("BERTH_SERVER", cluster.endpoints()).stdout(Stdio::piped());
    Daemon::start(name, &mut command, &cluster.path().join(format!("{name}.log")))
}
