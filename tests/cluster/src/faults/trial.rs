//! Runs one workload with one fault, and observes the tasks, the cluster and the agent.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use berth_client::api::{EndReason, NodeState};
use berth_client::{Client, LogItem, LogQuery, LogStream, TaskFilter};
use berth_proto::convert;
use berth_test_support::{Capability, require_variable};
use berth_types::job_spec::JobSpec;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

use super::injector::{self, Fault, Injector};
use super::workloads::{PASSWORD, WITNESSES, Workload};
use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::{TIMEOUT, until};
use crate::harness::{attempts, exit, specs};

const NODE: &str = "a";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an agent that has exited stays down.
const RESTART_DELAY: Duration = Duration::from_millis(500);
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
    pub(super) kind: &'static str,
    pub(super) text: String,
}

impl End {
    fn new(reason: Option<EndReason>) -> Result<End> {
        let Some(reason) = reason else { return Ok(End { kind: "running", text: String::new() }) };
        let reason = convert::reason::from_proto(reason)?;
        Ok(End { kind: reason.as_str(), text: reason.to_string() })
    }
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
        let (job, upload) = workload.prepare(self.cluster.path(), &witness, self.trials)?;
        self.client.upload(&job.tenant, &upload).await?;
        let logged_before = self.agent_log()?.len();

        let client = self.client.clone();
        let mut observation = Observation::default();
        let has_fault = fault.is_some();
        let run = match phase {
            Phase::Run => {
                early.open()?;
                self.injector.arm(fault)?;
                self.submit(job).await?
            }
            Phase::Restart => {
                self.injector.disarm()?;
                let run = self.submit(job).await?;
                self.kill_agent_between_gates(&witness, &early).await?;
                self.injector.arm(fault)?;
                self.cluster.start_agent(0)?;

                observation.hang =
                    self.supervise("the result of `early`", early_result(&client, &run)).await?;
                observation.calls = self.injector.calls();
                run
            }
        };
        late.open()?;

        if observation.hang.is_none() {
            observation.hang = self.supervise("the end of the run", client.wait(&run)).await?;
        }
        self.wait_for_cleanup(has_fault).await;
        if phase == Phase::Run {
            observation.calls = self.injector.calls();
        }
        observation.has_fired = self.injector.has_fired();

        self.injector.disarm()?;
        if observation.hang.is_none() {
            observation.hang = self.supervise("a healthy node", health(&client)).await?;
        }

        observation.witness = self.read_witness(&witness)?;
        observation.attempts = self.read_attempts(&run).await?;
        observation.log = self.read_logs(&run).await;
        let logged = self.agent_log()?.split_off(logged_before);
        observation.warnings =
            logged.lines().filter(|line| !line.contains(" INFO ")).map(String::from).collect();
        if let Some(hang) = &mut observation.hang {
            *hang =
                format!("{hang}\n{}{}", self.output(&["why", &run])?, self.output(&["node", "show", NODE])?);
        }
        Ok(observation)
    }

    /// Starts a run, and returns its ID.
    pub(super) async fn submit(&self, job: JobSpec) -> Result<String> {
        self.client.submit(specs::submit(job).start()).await?.run.context("no run was started")
    }

    /// Kills the agent while `early` and `late` wait at their gates, and lets `early` finish.
    async fn kill_agent_between_gates(&mut self, witness: &Path, early: &Gate) -> Result<()> {
        let data_dir = self.cluster.agents[0].data_dir.clone();
        let at_gates = until("both tasks at their gates", TIMEOUT, async || {
            Ok((fs::read_to_string(witness)?.matches(PASSWORD).count() >= 2).then_some(()))
        });
        // The previous trial's fault can still make the agent exit.
        self.supervise("the start of the tasks", at_gates).await?;

        let running = until("the records of the running tasks", TIMEOUT, async || {
            let tasks = usize::try_from(self.client.node(NODE).await?.attempts)?;
            Ok((attempts::running(&data_dir)?.len() == tasks).then_some(tasks))
        });
        let running = running.await?;

        self.cluster.kill_agent(0)?;
        early.open()?;
        until("the end of `early`", TIMEOUT, async || {
            Ok((attempts::running(&data_dir)?.len() < running).then_some(()))
        })
        .await
    }

    /// Waits for an event, and meanwhile restarts the agent as systemd would. Returns a description of the hang
    /// if the event never happens.
    async fn supervise<T, E: Into<anyhow::Error>>(
        &mut self,
        what: &str,
        event: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<String>> {
        let started = Instant::now();
        let mut event = pin!(event);
        while started.elapsed() < TIMEOUT {
            let daemon = self.cluster.agents[0].daemon.as_mut().context("the agent has not started")?;
            match daemon.child().try_wait()? {
                Some(status) if status.code().is_some_and(|code| FINAL_EXIT_CODES.contains(&code)) => {
                    return Ok(Some(format!("the agent stays down after {status}")));
                }
                Some(_) => {
                    sleep(RESTART_DELAY).await;
                    self.cluster.start_agent(0)?;
                }
                None => {}
            }

            if let Ok(result) = timeout(POLL_INTERVAL, &mut event).await {
                result.map_err(Into::into)?;
                return Ok(None);
            }
        }
        Ok(Some(format!("waited in vain for {what}")))
    }

    /// Gives the calls that follow a run their chance to be counted or to fail.
    async fn wait_for_cleanup(&self, has_fault: bool) {
        let started = Instant::now();
        let is_done = async || {
            let has_fired = has_fault && self.injector.has_fired();
            let is_idle = started.elapsed() >= IDLE && self.injector.is_idle_for(IDLE);
            Ok((has_fired || is_idle).then_some(()))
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

    async fn read_attempts(&self, run: &str) -> Result<BTreeMap<String, Vec<End>>> {
        let mut attempts = BTreeMap::new();
        for task in self.client.tasks(run, TaskFilter::default()).collect().await? {
            let mut reasons = Vec::from_iter(task.attempts.into_iter().map(|attempt| attempt.reason));
            // A task can end without an attempt, or for another reason than its last one.
            if reasons.last() != Some(&task.reason) {
                reasons.push(task.reason);
            }
            attempts.insert(task.name, reasons.into_iter().map(End::new).collect::<Result<_>>()?);
        }
        Ok(attempts)
    }

    /// Returns what the latest attempts have printed, with a line for each gap or error that a reader is told about.
    async fn read_logs(&self, run: &str) -> String {
        let mut log = String::new();
        for task in WITNESSES {
            for stream in [LogStream::Stdout, LogStream::Stderr] {
                let mut items =
                    self.client.logs(LogQuery { stream: Some(stream), ..LogQuery::new(run, task) });
                while let Some(item) = items.next().await {
                    match item {
                        Ok(LogItem::Data { bytes, .. }) => log += &String::from_utf8_lossy(&bytes),
                        Ok(LogItem::Gap { bytes, .. }) => log += &format!("a gap of {bytes} bytes\n"),
                        Ok(LogItem::End { .. }) => {}
                        Err(error) => log += &format!("{error}\n"),
                    }
                }
            }
        }
        log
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

/// Waits until an attempt of the task `early` has a result.
async fn early_result(client: &Client, run: &str) -> Result<(), berth_client::Error> {
    loop {
        sleep(POLL_INTERVAL).await;
        let tasks = client.tasks(run, TaskFilter::default()).collect().await?;
        let mut attempts = tasks.iter().filter(|view| view.name == "early").flat_map(|view| &view.attempts);
        if attempts.any(|attempt| attempt.reason.is_some()) {
            return Ok(());
        }
    }
}

/// Waits until the node is ready and healthy.
async fn health(client: &Client) -> Result<(), berth_client::Error> {
    loop {
        let node = client.node(NODE).await?;
        if node.state() == NodeState::Ready && node.unhealthy.is_none() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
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
