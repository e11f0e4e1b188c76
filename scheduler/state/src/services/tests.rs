//! Services, driven by a minimal planner and by agents whose processes behave as their version's label says.
//!
//! This file is the fixture of the modules below. `World` has one service, `web`. Each of its instances is a
//! run with one task, and an attempt is a placement of that task on a node. Nodes are given by number: 0 is
//! `n0`.

mod commands;
mod discovery;
mod failures;
mod images;
mod kv;
mod leader;
mod maintenance;
mod random;
mod silence;
mod updates;
mod volumes;

use std::sync::Arc;

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DrainRequest, HealthReport, ServiceAction};
use berth_types::fixtures;
use berth_types::fixtures::{test_job, test_task};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, RunHandle};
use berth_types::job_spec::{
    JobSpec, Notify, ProgramSpec, Replicas, Restart, ServiceSpec, UpdatePolicy, VolumeMount,
};
use berth_types::model::{Crashes, HealthStatus, NodeState, NotificationEvent, ProcessExit, RolloutState};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::{InstanceStatus, Phase, ServiceStatus};
use crate::testing::{Cluster, submit};
use crate::timers;

/// The service is the first job of its cluster.
const WEB: JobHandle = JobHandle(0);

/// A service whose instances take a quarter of a node. With the label `exits` they exit at once, with `hangs` they
/// never become ready, and with any other they work.
fn web(label: &str, replicas: u32) -> JobSpec {
    let mut spec = fixtures::service("web", replicas);
    if let ProgramSpec::Fake(program) = &mut spec.tasks[0].program {
        program.output = label.to_owned();
    }
    JobSpec { notify: Some(vec![Notify::always("ops")]), ..spec }
}

fn with(mut spec: JobSpec, change: impl FnOnce(&mut ServiceSpec)) -> JobSpec {
    change(Arc::make_mut(spec.service.as_mut().unwrap()));
    spec
}

/// Gives each instance its own volume (`data-0` and so on), and sets the default update policy for that case.
fn with_volume(mut spec: JobSpec) -> JobSpec {
    let name = format!("data-{}", VolumeMount::INDEX);
    spec.tasks[0].volumes = vec![VolumeMount { name, path: "/data".into(), read_only: false, shared: false }];
    let update = UpdatePolicy::default_for(&spec.tasks[0]);
    with(spec, |service| service.update = update)
}

struct World {
    cluster: Cluster,
    /// While set, no instance becomes ready.
    is_backend_down: bool,
    /// A node on which every instance exits.
    bad_node: Option<NodeHandle>,
    /// The fewest ready and the most live instances since the service first came up.
    extremes: (u32, usize),
}

impl World {
    /// Deploys a service on nodes named `n0`, `n1` and so on.
    fn new(nodes: u32, spec: JobSpec) -> World {
        let mut world =
            World { cluster: Cluster::new(), is_backend_down: false, bad_node: None, extremes: (0, 0) };
        // The invariants rehash the audit log, so keep it short.
        world.cluster.state.limits.audit_bytes = 1024;
        for node in 0..nodes {
            world.cluster.node(&format!("n{node}"));
        }
        world.deploy(spec);
        world.extremes = (world.status().ready, 0);
        world
    }

    fn apply(&mut self, spec: JobSpec) {
        let reply = self.cluster.execute(submit(spec, None));
        assert!(matches!(reply, Reply::Submitted { .. }), "{reply:?}");
    }

    /// Applies a spec, and simulates ten minutes for its rollout.
    fn deploy(&mut self, spec: JobSpec) {
        self.apply(spec);
        self.run_for(600);
    }

    fn control(&mut self, action: ServiceAction) -> Reply {
        self.cluster.execute(Command::ControlService {
            tenant: "default".into(),
            service: "web".into(),
            action,
        })
    }

    fn stop(&mut self) {
        self.cluster.execute(Command::StopJob { tenant: "default".into(), job: "web".into() });
    }

    fn drain(&mut self, node: u32, stop_after: Option<Millis>) {
        self.cluster.execute(Command::DrainNode {
            node: format!("n{node}"),
            drain: Some(DrainRequest { stop_after, force: false }),
        });
    }

    fn undrain(&mut self, node: u32) {
        self.cluster.execute(Command::DrainNode { node: format!("n{node}"), drain: None });
    }

    fn cordon(&mut self, node: u32) {
        self.cluster.execute(Command::CordonNode { node: format!("n{node}") });
    }

    fn partition(&mut self, node: u32) {
        let node = NodeHandle(node);
        self.cluster.execute(Command::MarkNodeLost { node, epoch: self.cluster.state.node(node).epoch });
    }

    fn report(&mut self, attempt: AttemptHandle, status: HealthStatus) {
        let node = self.cluster.state.attempt(attempt).node;
        let epoch = self.cluster.state.node(node).epoch;
        self.cluster.execute(Command::RecordHealth(HealthReport {
            node,
            epoch,
            attempts: vec![(attempt, status)],
        }));
    }

    /// Reports the result of a health check. The process is running, so any backoff has ended.
    fn set_ready(&mut self, attempt: AttemptHandle, ready: bool) {
        let crashes = self.health(attempt).crashes.map(|crashes| Crashes { in_backoff: false, ..crashes });
        self.report(attempt, HealthStatus { ready, crashes, ..HealthStatus::default() });
    }

    fn health(&self, attempt: AttemptHandle) -> HealthStatus {
        self.cluster
            .state
            .tables
            .health()
            .get(&attempt)
            .map(|health| health.status.clone())
            .unwrap_or_default()
    }

    /// Reports that an attempt's process has exited, and that its node will restart it.
    fn crash(&mut self, attempt: AttemptHandle, code: i32) {
        let health = self.cluster.state.tables.health().get(&attempt).unwrap();
        let mut crashes = Crashes::after(health.status.crashes, ProcessExit::Code(code));
        if health.status.ready && health.since + Restart::RESET_AFTER <= self.cluster.now {
            crashes.consecutive = 1;
        }
        self.report(attempt, HealthStatus { crashes: Some(crashes), ..HealthStatus::default() });
    }

    /// Returns when an attempt's node restarts it, if it is in backoff.
    fn restart_time(&self, attempt: AttemptHandle) -> Option<Timestamp> {
        let health = self.cluster.state.tables.health().get(&attempt)?;
        let crashes = health.status.crashes.filter(|crashes| crashes.in_backoff)?;
        Some(health.since + Restart::default().backoff(crashes.consecutive))
    }

    /// Reports an image for each live attempt, and returns the contents that they must run.
    fn pin_images(&mut self, content: u8) -> Vec<u8> {
        self.attempts().into_iter().map(|attempt| self.cluster.pin_image(attempt, content)).collect()
    }

    /// Simulates this many seconds, and updates `extremes` after every step.
    fn run_for(&mut self, seconds: u64) {
        let until = self.cluster.now + Millis::from_secs(seconds);
        for _ in 0..10_000 {
            self.cluster.advance_all();
            let (ready, live) = self.extremes;
            self.extremes = (ready.min(self.status().ready), live.max(self.attempts().len()));

            // Time stands still while anyone has something to do.
            if leader::elect(self) || self.status().instances.iter().any(|instance| self.react(instance)) {
                continue;
            }
            if self.cluster.now == until {
                return;
            }

            // Jump to the next restart or timer.
            let restarts = self.attempts().into_iter().filter_map(|attempt| self.restart_time(attempt));
            let next = restarts
                .filter(|at| *at > self.cluster.now)
                .chain(timers::next_timer(&self.cluster.state))
                .min();
            self.cluster.now = next.map_or(until, |next| next.min(until));
        }
        panic!("the service does not come to rest: {:#?}", self.status());
    }

    /// Does what the planner or an agent would do next for an instance. Returns false if that is nothing.
    fn react(&mut self, instance: &InstanceStatus) -> bool {
        let Some((attempt, node)) = instance.attempt.zip(instance.node) else {
            return self.place(instance.run);
        };
        let label = self.label(instance.run);
        if self.cluster.state.node(node).state != NodeState::Ready {
            return false;
        } else if !self.cluster.is_stoppable(attempt) {
            // The attempt was asked to stop, and does so at once.
            self.cluster.end(attempt, EndReason::Succeeded);
        } else if let Some(at) = self.restart_time(attempt) {
            if at > self.cluster.now {
                return false;
            }

            // The backoff is over, so the process starts again.
            self.set_ready(attempt, false);
        } else if label == "exits" || self.bad_node == Some(node) {
            self.crash(attempt, 0);
        } else if instance.phase == Phase::Starting && label != "hangs" && !self.is_backend_down {
            self.set_ready(attempt, true);
        } else {
            return false;
        }
        true
    }

    /// Places an instance on the emptiest node that accepts it.
    fn place(&mut self, run: RunHandle) -> bool {
        let state = &self.cluster.state;
        let step = state.step(state.run(run).first_step);
        let mut nodes: Vec<NodeHandle> = state.tables.nodes().iter().map(|(node, _)| node).collect();
        nodes.retain(|node| {
            step.ready() > 0
                && (state.node(*node).unschedulable_reason().is_none() || state.may_restart_on(step, *node))
        });

        // Prefer nodes in service, then those with the fewest places kept for other instances, then the
        // emptiest.
        nodes.sort_by_key(|node| {
            let kept = state.keepers_on(*node).filter(|keeper| keeper.run != run).count();
            (state.node(*node).drain.is_some(), kept, state.index.attempts_on(*node).count())
        });
        let task = step.first_task;
        nodes.into_iter().any(|node| self.cluster.place(task, node).is_some())
    }

    fn status(&self) -> ServiceStatus {
        self.cluster.state.service_status(WEB).unwrap()
    }

    fn rollout(&self) -> RolloutState {
        self.cluster.state.service(WEB).unwrap().rollout.state
    }

    /// Returns the number of instances that the service has ever had.
    fn created(&self) -> u64 {
        self.cluster.state.service(WEB).unwrap().next_serial
    }

    fn attempts(&self) -> Vec<AttemptHandle> {
        self.status().instances.iter().filter_map(|instance| instance.attempt).collect()
    }

    fn nodes(&self) -> Vec<u32> {
        self.status().instances.iter().filter_map(|instance| Some(instance.node?.0)).collect()
    }

    fn indexes(&self) -> Vec<u32> {
        self.status().instances.iter().map(|instance| instance.index).collect()
    }

    fn phases(&self) -> Vec<Phase> {
        self.status().instances.iter().map(|instance| instance.phase).collect()
    }

    fn label(&self, run: RunHandle) -> String {
        let state = &self.cluster.state;
        let ProgramSpec::Fake(program) = &state.spec(state.run(run).spec).tasks[0].program else {
            unreachable!()
        };
        program.output.clone()
    }

    fn labels(&self) -> Vec<String> {
        self.status().instances.iter().map(|instance| self.label(instance.run)).collect()
    }

    fn notifications(&self) -> Vec<NotificationEvent> {
        self.cluster
            .state
            .tables
            .notifications()
            .iter()
            .map(|(_, notification)| notification.event.clone())
            .collect()
    }
}
