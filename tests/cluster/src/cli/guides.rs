//! Runs the guides in `docs/` as a reader would.
//!
//! A `yaml` or `python` block is written to the file named on its first line.
//! In a `console` block, `$` starts a command.
//! The command must succeed, unless its comment names an exit code, and must print the following lines in
//! order; `…` matches any text. A command with the comment `after a moment` is retried until it passes.
//!
//! A user's guide runs with a submitter's token, in a child tenant that has limits and takes the place of `default`.
//! Only the commands in [`OPERATOR_COMMANDS`] run without that token. No permitted command may cause a denied request.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use crate::cli::dev::{metrics, unprivileged_dev};
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::shell::Shell;
use crate::harness::tenants::{add_user, denied_requests};
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

/// The tenant of a user's guide. Its name is as long as `default`, so that tables keep their layout.
pub(super) const TENANT: &str = "finance";
/// The commands with which a user's guide sets up tenants and access.
const OPERATOR_COMMANDS: [&str; 3] = ["berth tenant apply ", "berth token create ", "berth audit"];
/// Guides that also have examples for real hosts, which cannot run here.
const PARTLY_RUNNABLE: [&str; 2] = ["guides/disaster-recovery.md", "guides/standby.md"];

#[test]
fn tutorial() {
    run_as_submitter("tutorial.md");
}

#[test]
fn migration_guide() {
    run_as_submitter("guides/migration.md");
}

#[test]
fn transfers_guide() {
    run_as_submitter("guides/transfers.md");
}

#[test]
fn nightly_copy_guide() {
    run_as_submitter("guides/nightly-copy.md");
}

#[test]
fn fan_out_guide() {
    run_as_submitter("guides/fan-out.md");
}

#[test]
fn control_flow_guide() {
    run_as_submitter("guides/control-flow.md");
}

#[test]
fn deploy_guide() {
    // The reader creates a tenant for each environment.
    with_dev(None, async |reader| reader.follow("guides/deploy.md").await);
}

#[test]
fn job_templates_guide() {
    with_dev(Some("customers"), async |reader| reader.follow("guides/job-templates.md").await);
}

#[test]
fn repair_guide() {
    run_as_submitter("guides/repair.md");
}

#[test]
fn events_guide() {
    run_as_submitter("guides/events.md");
}

#[test]
fn services_guide() {
    run_as_submitter("guides/services.md");
}

#[test]
fn tenants_guide() {
    with_dev(None, async |reader| reader.follow("guides/tenants.md").await);
}

#[test]
fn three_servers_and_upgrade_guides() {
    run_standalone(&["guides/three-servers.md", "guides/upgrade.md"]);
}

#[test]
fn backup_guide() {
    run_standalone(&["guides/disaster-recovery.md"]);
}

#[test]
fn standby_drill() {
    run_standalone(&["guides/standby.md"]);
}

#[test]
fn every_guide_with_console_blocks_has_a_test() {
    for entry in fs::read_dir(programs::repository().join("docs/guides")).unwrap() {
        let entry = entry.unwrap();
        // This guide needs the Python SDK, so `sdk/python/tests/test_hosting.py` runs it.
        if entry.file_name() == "hosting.md" {
            continue;
        }

        let name = format!("\"guides/{}\"", entry.file_name().display());
        let is_runnable = fs::read_to_string(entry.path()).unwrap().contains("```console");
        assert!(!is_runnable || include_str!("guides.rs").contains(&name), "no test runs {name}");
    }
}

fn run_as_submitter(guide: &str) {
    with_dev(Some(TENANT), async |reader| reader.follow(guide).await);
}

/// Runs `test` with a reader who is connected to `berth dev`, whose tasks can write to the directory `lake`. The
/// reader is a submitter of `tenant`, or else an operator.
pub(super) fn with_dev(tenant: Option<&'static str>, test: impl AsyncFnOnce(&mut Reader) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let (dir, mut command) = unprivileged_dev(cluster, "reader")?;
        let socket = dir.join("dev.sock");
        let mut shell = prepare(&dir)?;
        command
            .args(["--listen", "127.0.0.1:0", "--writable", "lake", "--socket"])
            .arg(&socket)
            .stdout(Stdio::null());
        let mut dev = Daemon::start("berth dev", &mut command, &cluster.path().join("dev.log"))?;
        let metrics = until("the banner", READY_TIMEOUT, async || metrics(&dev.log()?).map(Some)).await?;
        shell.run("export BERTH_SERVER=unix:$PWD/dev.sock").await?;

        if let Some(tenant) = tenant {
            let server = format!("unix:{}", socket.display());
            let operator = |arguments: &[&str]| {
                Ok(programs::command("berth").env("BERTH_SERVER", &server).args(arguments).output()?)
            };
            shell.run(&format!("export BERTH_TOKEN={}", add_user(tenant, "submitter", operator)?)).await?;
        }

        test(&mut Reader { shell, tenant, server_metrics: Some(metrics[0]) }).await?;
        dev.stop().await.map(drop)
    });
}

/// Runs guides that start their own servers, in order and in one shell.
fn run_standalone(guides: &[&str]) {
    with_cluster(0, async |cluster| {
        let mut shell = prepare(&unprivileged_dev(cluster, "reader")?.0)?;
        shell.run("export BERTH_SERVER_UI_LISTEN=127.0.0.1:0").await?;

        let mut reader = Reader { shell, tenant: None, server_metrics: None };
        for guide in guides {
            if let Err(error) = reader.follow(guide).await {
                return Err(error.context(reader.shell.run("tail *.log").await?.1));
            }
        }
        reader.shell.run("wait").await.map(drop)
    });
}

fn prepare(dir: &Path) -> Result<Shell> {
    for name in ["berth-transfer", "berth-search"] {
        programs::install(name, dir)?;
    }
    for example in fs::read_dir(programs::repository().join("examples/import"))? {
        let example = example?;
        fs::copy(example.path(), dir.join(example.file_name()))?;
    }
    Shell::open(dir)
}

pub(super) struct Reader {
    pub(super) shell: Shell,
    /// The tenant of the shell's token, or `None` for an operator.
    tenant: Option<&'static str>,
    /// `None` if the guide starts its own servers.
    server_metrics: Option<SocketAddr>,
}

impl Reader {
    async fn follow(&mut self, guide: &str) -> Result<()> {
        // The guides use the default ports, so each shell gets its own loopback addresses.
        let text = fs::read_to_string(programs::repository().join("docs").join(guide))?
            .replace("127.0.7.", &self.shell.loopback_prefix)
            .replace("default/", &format!("{}/", self.tenant.unwrap_or("default")));

        // After splitting at the fences, every second piece is a code block.
        for block in text.split("```").skip(1).step_by(2) {
            if let Some(file) = block.strip_prefix("yaml\n# ").or_else(|| block.strip_prefix("python\n# ")) {
                let (name, content) = file.split_once('\n').context("an empty file")?;
                // The shell creates the directory, so that its user can edit and delete the file.
                self.shell.run(&format!("mkdir -p $(dirname {name})")).await?;
                fs::write(self.shell.dir.join(name), content)?;
                continue;
            }

            if PARTLY_RUNNABLE.contains(&guide) && !block.starts_with("console") {
                continue;
            }

            ensure!(block.starts_with("console\n$ "), "cannot run this block: {block}");
            for step in block.split("\n$ ").skip(1) {
                if step.contains("after a moment") {
                    until(guide, READY_TIMEOUT, async || self.run_step(step).await.map(Some)).await?;
                } else {
                    self.run_step(step).await?;
                }
            }
        }
        Ok(())
    }

    /// Runs the command on the first line of `step`, and checks its output against the other lines.
    pub(super) async fn run_step(&mut self, step: &str) -> Result<()> {
        let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
        let expected_code = line.split_once("exit code ").map_or(Ok(0), |(_, code)| code.parse())?;
        let needs_operator =
            self.tenant.is_some() && OPERATOR_COMMANDS.iter().any(|start| line.starts_with(start));
        let prefix = if needs_operator { "env -u BERTH_TOKEN " } else { "" };

        let denied_before = self.denied_requests()?;
        let (code, printed) = self.shell.run(&format!("{prefix}{line}")).await?;
        ensure!(code == expected_code, "`{line}` exited with {code}:\n{printed}");
        ensure!(
            code == exit::AUTH || self.denied_requests()? == denied_before,
            "`{line}` made a request that was denied"
        );

        let mut rest = printed.as_str();
        for part in expected.split(['\n', '…']).map(str::trim) {
            (_, rest) = rest
                .split_once(part)
                .with_context(|| format!("`{line}` did not print `{part}`:\n{printed}"))?;
        }
        Ok(())
    }

    fn denied_requests(&self) -> Result<u64> {
        self.server_metrics.map_or(Ok(0), denied_requests)
    }
}
