//! Runs one workload with one fault, and observes the tasks, the cluster and the agent.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use berth_client::api::NodeState;
use berth_client::{Client, TaskFilter};
use berth_test_support::{Capability, require_variable};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::injector::{self, Fault, Injector};
use super::workloads::{PASSWORD, Workload};
use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::{TIMEOUT, until};
use crate::harness::{attempts, exit};

const NODE: &str = "a";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that has made no call for this long has cleaned up after a run.
const IDLE: Duration = Duration::from_millis(300);
/// The exit codes after which the packaged systemd unit does not restart the agent.
const FINAL_EXIT_CODES: [i32; 3] = [exit::OK, exit::USAGE, exit::INVALID_SPEC];

/// When a fault is armed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// Before the job is submitted.
    Run,
    /// When the agent starts again after it was killed in the middle of the job.
    Restart,
}

/// What happened in a trial.
#[derive(Debug, Default)]
pub(super) struct Observation {
    /// The lines that the tasks recorded, in order.
    pub(super) witness: Vec<String>,
    /// The attempts of each task.
    pub(super) attempts: BTreeMap<String, Vec<End>>,
    pub(super) log: String,
    /// The number of calls at each site, in the part of the trial that its phase is about.
    pub(super) calls: BTreeMap<String, u32>,
    pub(super) has_fired: bool,
    /// Describes what never happened, if the run did not end or the node did not recover.
    pub(super) hang: Option<String>,
    /// The agent's warnings and errors.
    pub(super) warnings: Vec<String>,
}

/// Why an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct End {
    pub(super) kind: String,
    pub(super) text: String,
}

/// A cluster with one server, and one node whose calls can fail.
pub(super) struct Rig<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) injector: Injector,
    client: Client,
    trials: u32,
}

/// Returns `true` if this host can run trials. Otherwise, reports that the current test is skipped.
pub(super) fn require_tools() -> bool {
    Capability::Sandboxes.require() && require_variable("BERTH_TEST_UV").is_some()
}

pub(super) fn with_rig(test: impl AsyncFnOnce(&mut Rig<'_>) -> Result<()>) {
    if require_tools() {
        with_cluster(1, async |cluster| test(&mut Rig::start(cluster).await?).await);
    }
}

impl Rig<'_> {
    async fn start(cluster: &mut Cluster) -> Result<Rig<'_>> {
        let dir = cluster.path().to_owned();
        let images = cluster.directory("images")?;

        // Secrets need certificates.
        cluster.enable_tls().await?;
        let join = cluster.join_token("agent")?;
        fs::write(dir.join("password"), PASSWORD)?;
        let mut set_secret = cluster.command();
        set_secret.args(["secret", "set", "password"]).stdin(File::open(dir.join("password"))?);
        check_output(&set_secret.output()?, exit::OK, &[])?;

        // The node keeps its run directories on its own disk, and has no Docker engine.
        let agent = cluster.define_agent(NODE, "8");
        agent.join = Some(join);
        agent.own_disk = true;
        agent.docker = Some(dir.join("no-engine"));
        agent.env = vec![
            ("BERTH_AGENT_DISK_RESERVE", "none".to_owned()),
            ("BERTH_POLICY_IMAGE_DIR", images.display().to_string()),
            ("PATH", format!("{}:{}", env::var("BERTH_TEST_UV")?, env::var("PATH")?)),
        ];
        let injector = Injector::attach(&dir, agent)?;
        cluster.start_agent(0)?;
        cluster.wait_for_node(NODE).await?;

        let client = cluster.client()?;
        Ok(Rig { cluster, injector, client, trials: 0 })
    }

    /// Runs a workload until it has ended and the node is healthy again.
    pub(super) async fn observe(
        &mut self,
        workload: Workload,
        phase: Phase,
        fault: Option<Fault>,
    ) -> Result<Observation> {
        self.trials += 1;
        let witness = self.cluster.directory("witnesses")?.join(self.trials.to_string());
        fs::write(&witness, "")?;
        fs::set_permissions(&witness, Permissions::from_mode(0o666))?;
        let [early, late] = [Gate::new(&witness, "early")?, Gate::new(&witness, "late")?];
        workload.prepare(self.cluster.path(), &witness, self.trials)?;
        let logged_before = self.agent_log()?.len();

        let mut observation = Observation::default();
        let has_fault = fault.is_some();
        let run = match phase {
            Phase::Run => {
                early.open()?;
                self.injector.arm(fault);
                self.submit()?
            }
            Phase::Restart => {
                self.injector.arm(None);
                let run = self.submit()?;
                self.kill_agent_between_gates(&witness, &early).await?;
                self.injector.arm(fault);
                self.cluster.start_agent(0)?;

                let is_reported = async |client: &Client| has_ended(client, &run, "early").await;
                observation.hang = self.supervise("the result of `early`", is_reported).await?;
                observation.calls = self.injector.calls();
                run
            }
        };
        late.open()?;

        if observation.hang.is_none() {
            let has_ended =
                async |client: &Client| Ok(timeout(POLL_INTERVAL, client.wait(&run)).await.is_ok());
            observation.hang = self.supervise("the end of the run", has_ended).await?;
        }
        self.wait_for_cleanup(has_fault).await;
        if phase == Phase::Run {
            observation.calls = self.injector.calls();
        }
        observation.has_fired = self.injector.has_fired();

        self.injector.arm(None);
        if observation.hang.is_none() {
            observation.hang = self.supervise("a healthy node", is_healthy).await?;
        }

        observation.witness = self.read_witness(&witness)?;
        observation.attempts = self.read_attempts(&run)?;
        observation.log = self.output(&["logs", &run])?;
        let logged = self.agent_log()?.split_off(logged_before);
        observation.warnings =
            logged.lines().filter(|line| !line.contains(" INFO ")).map(String::from).collect();
        if let Some(hang) = &mut observation.hang {
            *hang =
                format!("{hang}\n{}{}", self.output(&["why", &run])?, self.output(&["node", "show", NODE])?);
        }
        Ok(observation)
    }

    fn submit(&self) -> Result<String> {
        let output = self.cluster.berth(&["job", "run", "project/job.json", "--upload", "project"])?;
        check_output(&output, exit::OK, &[])?;
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Kills the agent while `early` and `late` wait at their gates, and lets `early` finish.
    async fn kill_agent_between_gates(&mut self, witness: &Path, early: &Gate) -> Result<()> {
        let data_dir = self.cluster.agents[0].data_dir.clone();
        let running = until("both tasks at their gates", TIMEOUT, async || {
            let have_started = fs::read_to_string(witness)?.matches(PASSWORD).count() == 2;
            let tasks = usize::try_from(self.client.node(NODE).await?.attempts)?;
            Ok((have_started && attempts::running(&data_dir)?.len() == tasks).then_some(tasks))
        });
        let running = running.await?;

        self.cluster.kill_agent(0)?;
        early.open()?;
        until("the end of `early`", TIMEOUT, async || {
            Ok((attempts::running(&data_dir)?.len() < running).then_some(()))
        })
        .await
    }

    /// Waits for a condition, and meanwhile restarts the agent as systemd would. Returns a description of the hang
    /// if the condition never holds.
    async fn supervise(
        &mut self,
        what: &str,
        condition: impl AsyncFn(&Client) -> Result<bool>,
    ) -> Result<Option<String>> {
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            let daemon = self.cluster.agents[0].daemon.as_mut().context("the agent has not started")?;
            match daemon.child().try_wait()? {
                Some(status) if status.code().is_some_and(|code| FINAL_EXIT_CODES.contains(&code)) => {
                    return Ok(Some(format!("the agent stays down after {status}")));
                }
                Some(_) => self.cluster.start_agent(0)?,
                None if condition(&self.client).await? => return Ok(None),
                None => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(Some(format!("waited in vain for {what}")))
    }

    /// Gives the calls that follow a run their chance to be counted or to fail.
    async fn wait_for_cleanup(&self, has_fault: bool) {
        let is_done = async || {
            let has_fired = has_fault && self.injector.has_fired();
            Ok((has_fired || self.injector.is_idle_for(IDLE)).then_some(()))
        };
        // A node that never becomes idle has made those calls too by then.
        let _ = until("an idle node", 10 * IDLE, is_done).await;
    }

    fn read_witness(&self, witness: &Path) -> Result<Vec<String>> {
        let normalize = |line: &str| match line.split_once('/') {
            Some((head, path)) if head.starts_with("mount ") => {
                format!("{head}/{}", injector::normalize(path, self.cluster.path()))
            }
            Some(_) | None => line.to_owned(),
        };
        Ok(fs::read_to_string(witness)?.lines().map(normalize).collect())
    }

    fn read_attempts(&self, run: &str) -> Result<BTreeMap<String, Vec<End>>> {
        let run: Value = serde_json::from_str(&self.output(&["run", "show", run, "--tasks", "-o", "json"])?)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let end = |of: &Value| End { kind: text(&of["reason"]["kind"]), text: text(&of["reason"]["text"]) };

        let mut attempts = BTreeMap::new();
        for task in run["all_tasks"].as_array().context("the run has no tasks")? {
            let mut ends: Vec<End> = task["attempts"].as_array().into_iter().flatten().map(end).collect();
            // A task can end without an attempt, or for another reason than its last one.
            if ends.last() != Some(&end(task)) {
                ends.push(end(task));
            }
            attempts.insert(text(&task["name"]), ends);
        }
        Ok(attempts)
    }

    /// Runs `berth`, and returns all that it has printed.
    pub(super) fn output(&self, arguments: &[&str]) -> Result<String> {
        let output = self.cluster.berth(arguments)?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    fn agent_log(&self) -> Result<String> {
        self.cluster.agents[0].daemon.as_ref().context("the agent has not started")?.log()
    }
}

async fn has_ended(client: &Client, run: &str, task: &str) -> Result<bool> {
    let tasks = client.tasks(run, TaskFilter::default()).collect().await?;
    let mut attempts = tasks.iter().filter(|view| view.name == task).flat_map(|view| &view.attempts);
    Ok(attempts.any(|attempt| attempt.reason.is_some()))
}

async fn is_healthy(client: &Client) -> Result<bool> {
    let node = client.node(NODE).await?;
    Ok(node.state() == NodeState::Ready && node.unhealthy.is_none())
}

/// A FIFO from which a task reads a line before it continues.
struct Gate(File);

impl Gate {
    fn new(witness: &Path, name: &str) -> Result<Gate> {
        let path = witness.with_extension(name);
        mkfifo(&path, Mode::empty())?;
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        Ok(Gate(File::options().read(true).write(true).open(path)?))
    }

    /// Lets the task pass, and any further executions of it.
    fn open(&self) -> Result<()> {
        Ok((&self.0).write_all(&[b'\n'; 32])?)
    }
}
