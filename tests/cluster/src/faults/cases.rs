//! Chosen faults that could easily lead to a wrong result.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;

use super::injector::Fault;
use super::trial::{Phase, Rig, with_rig};
use super::verdict::{Difference, Verdict, judge};
use super::workloads::Workload;
use crate::harness::waiting::{TIMEOUT, until};
use crate::harness::{attempts, specs};

/// Checks that each failure of a single call leaves no trace in the tasks' results or in what they see.
fn assert_harmless(workload: Workload, phase: Phase, faults: &[(&str, Errno)]) {
    with_rig(async |rig| {
        let expected = rig.observe(workload, phase, None).await?;
        for &(site, error) in faults {
            let name = site.rsplit('/').next().unwrap_or(site);
            let similar = Vec::from_iter(expected.calls.keys().filter(|known| known.ends_with(name)));

            // A run skips some calls if it follows another closely. The tenant's hosts file is still current then.
            let deadline = Instant::now() + TIMEOUT;
            let mut seen = rig.observe(workload, phase, Some(Fault::once(site, error))).await?;
            while !seen.has_fired && Instant::now() < deadline {
                seen = rig.observe(workload, phase, Some(Fault::once(site, error))).await?;
            }
            ensure!(seen.has_fired, "there was no call `{site}`, but {similar:?}");

            let verdict = judge(&seen, &expected, error);
            let difference = Difference::between(&seen, &expected);
            ensure!(verdict == Verdict::Right, "`{site}`: {verdict:?}; {difference}; {:?}", seen.attempts);
        }
        Ok(())
    });
}

/// Fails every call at a site until the injector is disarmed.
fn until_disarmed(site: &str, error: Errno) -> Option<Fault> {
    Some(Fault { duration: Duration::MAX, ..Fault::once(site, error) })
}

/// Waits until a command prints `text`, and returns all that it has printed.
async fn wait_for_output(rig: &Rig<'_>, arguments: &[&str], text: &str) -> Result<String> {
    until(text, TIMEOUT, async || Ok(Some(rig.output(arguments)?).filter(|output| output.contains(text))))
        .await
}

async fn submit(rig: &Rig<'_>, script: &str) -> Result<String> {
    rig.submit(specs::shell("case", 1, "200m", script)?).await
}

#[test]
fn exit_record_is_read_again() {
    assert_harmless(
        Workload::Files,
        Phase::Run,
        &[("agent open */exit.rec", Errno::EIO), ("agent read */exit.rec", Errno::EIO)],
    );
}

#[test]
fn unreadable_exit_record_makes_the_node_unhealthy_and_is_named_in_the_result() {
    with_rig(async |rig| {
        rig.injector.arm(until_disarmed("agent open */exit.rec", Errno::EIO))?;
        let run = submit(rig, "true").await?;
        wait_for_output(rig, &["node", "show", "a"], "os error 5").await?;

        let shown = wait_for_output(rig, &["run", "show", &run], "cannot read the attempt's result").await?;
        ensure!(shown.contains("os error 5"), "{shown}");
        Ok(())
    });
}

#[test]
fn failed_sync_fails_the_task_and_an_empty_run_directory_is_not_synced() {
    with_rig(async |rig| {
        let sync = "shim sync CLUSTER/agent-a-#/runs/";
        let is_sync = |site: &str| site.starts_with(sync);
        rig.injector.arm(until_disarmed(&format!("{sync}*"), Errno::EIO))?;

        let run = submit(rig, "test -d ${run.dir}").await?;
        wait_for_output(rig, &["run", "show", &run], "succeeded").await?;
        ensure!(!rig.injector.has_fired(), "an empty run directory was synced");

        let run = submit(rig, "echo 1 > ${run.dir}/rows").await?;
        let shown = wait_for_output(rig, &["run", "show", &run], "cannot sync").await?;
        ensure!(shown.contains("os error 5"), "{shown}");
        ensure!(
            rig.injector.calls().iter().all(|(site, calls)| !is_sync(site) || *calls == 1),
            "it was repeated"
        );
        Ok(())
    });
}

#[test]
fn output_that_is_dropped_while_the_log_cannot_be_read_leaves_a_gap() {
    with_rig(async |rig| {
        let expected = rig.observe(Workload::Files, Phase::Run, None).await?;
        let fault =
            Fault { duration: Duration::from_secs(2), ..Fault::once("shim open */log", Errno::EMFILE) };
        let seen = rig.observe(Workload::Files, Phase::Run, Some(fault)).await?;

        let verdict = judge(&seen, &expected, Errno::EMFILE);
        ensure!([Verdict::ReportedLogGap, Verdict::Right].contains(&verdict), "{verdict:?}: {}", seen.log);
        Ok(())
    });
}

#[test]
fn running_attempt_is_adopted_although_its_runtime_is_unknown_at_first() {
    assert_harmless(Workload::Container, Phase::Restart, &[("agent stat */container.rec", Errno::EIO)]);
}

#[test]
fn sandbox_never_lacks_a_mount_or_a_mask() {
    let sites = ["shim stat */proc/keys", "shim stat */dev/null", "shim stat /etc", "shim stat /lib"];
    assert_harmless(Workload::Files, Phase::Run, &sites.map(|site| (site, Errno::ENOMEM)));
}

#[test]
fn task_never_lacks_its_hosts_file() {
    assert_harmless(Workload::Files, Phase::Run, &[("agent create */hosts/default.#", Errno::EMFILE)]);
}

#[test]
fn failed_mount_is_not_blamed_on_a_volume() {
    assert_harmless(
        Workload::Files,
        Phase::Run,
        &[("shim mount */root/data/.", Errno::ENOMEM), ("shim mkdir */data", Errno::ENOSPC)],
    );
}

#[test]
fn secrets_are_written_again() {
    assert_harmless(
        Workload::Files,
        Phase::Run,
        &[("agent create */charge", Errno::EMFILE), ("agent write */charge", Errno::EIO)],
    );
}

#[test]
fn outputs_are_read_again() {
    let faults = [
        ("agent open */output", Errno::EMFILE),
        ("agent read */output", Errno::EIO),
        ("agent open */work/table", Errno::EMFILE),
        ("agent read */work/table", Errno::EIO),
    ];
    assert_harmless(Workload::Files, Phase::Run, &faults);
}

#[test]
fn node_that_cannot_write_its_contact_file_is_unhealthy_and_shows_its_frozen_task() {
    with_rig(async |rig| {
        rig.output(&["operator", "stop-after", "5s"])?;
        let finish = rig.cluster.directory("contact")?.join("finish");
        let run = submit(rig, &format!("until [ -e {} ]; do sleep 0.1; done", finish.display())).await?;
        let data_dir = &rig.cluster.agents[0].data_dir;
        until("a running task", TIMEOUT, async || Ok(attempts::running(data_dir)?.into_values().next()))
            .await?;

        rig.injector.arm(until_disarmed("agent write /dev/shm/berth-*", Errno::ENOSPC))?;
        wait_for_output(rig, &["operator", "doctor"], "cannot write /dev/shm/berth-").await?;
        wait_for_output(rig, &["run", "show", &run], "frozen").await?;

        rig.injector.disarm()?;
        fs::write(finish, "")?;
        wait_for_output(rig, &["run", "show", &run], "succeeded").await?;
        ensure!(rig.cluster.client()?.node("a").await?.unhealthy.is_none());
        Ok(())
    });
}

#[test]
fn sandbox_is_probed_until_it_works() {
    with_rig(async |rig| {
        rig.cluster.kill_agent(0)?;
        rig.injector.arm(until_disarmed("shim mount *", Errno::ENOMEM))?;
        rig.cluster.start_agent(0)?;
        let run = submit(rig, "true").await?;

        let report = wait_for_output(rig, &["operator", "doctor"], "mount").await?;
        ensure!(!report.contains("no_sandbox") && !report.contains("no problems"), "{report}");

        rig.injector.disarm()?;
        wait_for_output(rig, &["run", "show", &run], "succeeded").await?;
        Ok(())
    });
}

#[test]
fn warning_about_a_missing_session_has_the_last_error() {
    with_rig(async |rig| {
        rig.cluster.kill_server(0)?;
        let agent = rig.cluster.agents[0].daemon.as_ref().context("the agent has not started")?;
        let is_explained =
            |line: &str| line.contains("no session with any") && line.contains("Connection refused");
        until("the warning", TIMEOUT, async || Ok(agent.log()?.lines().any(is_explained).then_some(())))
            .await?;
        rig.cluster.start_server(0)
    });
}
