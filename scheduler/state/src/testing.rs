//! Test harness: applies commands to a state and checks the invariants.
//!
//! Every transition is checked. The invariants of a whole state take time in proportion to its size, so they are
//! checked after every command only while the state is small, then at growing intervals, and always at the end.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub mod lake;

use std::sync::Arc;

use berth_types::blob::{Blob, Digest};
use berth_types::command::Registration;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, CommitBlobs, ConditionResult, Envelope, NodeReport, Origin,
    Placement, Submit,
};
use berth_types::encoding::level;
use berth_types::fixtures;
use berth_types::fixtures::{image_report, test_node};
use berth_types::id::{
    AttemptHandle, EntryId, NodeHandle, RequestId, RunHandle, StepHandle, TaskHandle, TenantHandle,
};
use berth_types::job_spec::{JobSpec, Overlap, Schedule};
use berth_types::model::{AuditEvent, AuditEventKind, RunState};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::resources::{CPU, MEMORY, NamedResources};
use berth_types::time::{Millis, Timestamp};

use crate::apply::apply;
use crate::runs::{assignment, conditions};
use crate::{State, invariants, timers};

pub use crate::state::Fixture;

/// A state with at most this many records is checked after every command.
const SMALL_STATE_RECORDS: u64 = 32;
/// A larger state is checked once it has had one command for this many of its records.
const RECORDS_PER_COMMAND: u64 = 4;

#[derive(Debug)]
pub struct Cluster {
    pub state: State,
    pub index: u64,
    pub now: Timestamp,
    /// The number of commands since the whole state was checked, or `None` if nothing is ever checked.
    unchecked: Option<u64>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.check_state();
        }
    }
}

impl Default for Cluster {
    fn default() -> Cluster {
        Cluster::new()
    }
}

impl Cluster {
    /// Returns a cluster whose default tenant has [`tenant_limits`].
    pub fn new() -> Cluster {
        let mut cluster = Cluster::unlimited();
        let state = &mut cluster.state;
        Fixture(&mut state.tables)
            .tenants()
            .update(&TenantHandle(0), |tenant| tenant.limit = tenant_limits());
        state.rebuild_index();
        cluster
    }

    /// Returns a cluster whose default tenant has no limits.
    pub fn unlimited() -> Cluster {
        let mut state = State::new();
        state.tables.header.feature_level = level::MAX_SUPPORTED;
        // A test that sleeps for weeks skips the hourly commands of an idle leader.
        state.limits.time_gap = Millis(u64::MAX);
        Cluster { state, index: 0, now: Timestamp(1_000_000), unchecked: Some(0) }
    }

    /// Turns off all checks. This is for a twin that is compared with a checked cluster.
    #[must_use]
    pub fn without_checks(mut self) -> Cluster {
        self.unchecked = None;
        self
    }

    /// Returns a cluster that continues from this one's log index and time with another state.
    #[must_use]
    pub fn with_state(&self, state: State) -> Cluster {
        Cluster { state, index: self.index, now: self.now, unchecked: Some(0) }
    }

    pub fn execute(&mut self, command: Command) -> Reply {
        self.apply(None, command).reply
    }

    pub fn apply(&mut self, request: Option<RequestId>, command: Command) -> Applied {
        self.apply_as("ann", request, command)
    }

    pub fn apply_as(&mut self, actor: &str, request: Option<RequestId>, command: Command) -> Applied {
        self.index += 1;

        // The kinds take turns, so that tests exercise all three.
        let audit_kinds = [AuditEventKind::Rule, AuditEventKind::Work, AuditEventKind::Run];
        let kind = audit_kinds[usize::try_from(self.index % 3).unwrap()];
        let envelope = Envelope {
            feature_level: self.state.tables().header.feature_level,
            cluster_epoch: self.state.tables().header.cluster_epoch,
            term: 1,
            time: self.state.entry_time(self.now),
            request,
            actor: actor.into(),
            origin: Origin::Client,
            command,
            from: String::new(),
            audit_event: Some(AuditEvent { kind, ..AuditEvent::default() }),
        };

        let before = self.state.clone();
        let applied = apply(&mut self.state, EntryId { term: 1, index: self.index }, envelope);
        self.check_command(&before);
        applied
    }

    fn check_command(&mut self, before: &State) {
        let Some(unchecked) = &mut self.unchecked else { return };
        invariants::check_transition(before, &self.state).unwrap();

        *unchecked += 1;
        let records = self.state.tables.records();
        if records <= SMALL_STATE_RECORDS || *unchecked * RECORDS_PER_COMMAND >= records {
            self.check_state();
        }
    }

    /// Checks the whole state, unless no command has been applied since the last check.
    fn check_state(&mut self) {
        if self.unchecked.is_some_and(|commands| commands > 0) {
            self.unchecked = Some(0);
            invariants::check(&self.state).unwrap();
        }
    }

    pub fn sleep(&mut self, duration: Millis) {
        self.now = self.now + duration;
    }

    /// Reserves and commits blobs of the default tenant.
    pub fn store_blobs(&mut self, contents: &[&str], manifest: Option<&str>) {
        let blobs: Vec<Blob> =
            contents.iter().chain(&manifest).map(|content| Blob::of(content.as_bytes())).collect();
        let digests = blobs.iter().map(|blob| blob.digest).collect();
        assert_eq!(self.execute(Command::ReserveBlobs { tenant: "default".into(), blobs }), Reply::Done);

        let manifest = manifest.map(|content| Digest::of(content.as_bytes()));
        let commit = CommitBlobs {
            tenant: "default".into(),
            digests,
            confirmed_index: self.index,
            manifest,
            run: None,
        };
        assert_eq!(self.execute(Command::CommitBlobs(commit)), Reply::Done);
    }

    pub fn advance(&mut self) {
        self.execute(Command::Advance);
    }

    pub fn node(&mut self, name: &str) -> NodeHandle {
        match self.execute(Command::RegisterNode(test_node(name))) {
            Reply::Registered { node, .. } => node,
            other => panic!("{other:?}"),
        }
    }

    /// Registers a node whose agent supports the highest feature level, unlike that of [`test_node`].
    pub fn upgraded_node(&mut self, name: &str) -> NodeHandle {
        self.execute(Command::RegisterNode(upgraded(test_node(name))));
        self.state.node_named(name).expect("the node has been registered")
    }

    /// Applies `Advance` commands until no timer is due.
    pub fn advance_all(&mut self) {
        for _ in 0..10_000 {
            if !timers::advance_needed(&self.state, self.now) {
                return;
            }
            self.advance();
        }
        panic!("timers are still due after 10,000 rounds: {:?}", self.state.tables().timers().iter().next());
    }

    /// Evaluates the pending conditions, as the leader does.
    pub fn evaluate_conditions(&self) -> Vec<ConditionResult> {
        let of_tenant = |tenant| conditions::evaluate(&self.state, tenant, assignment::date_in_utc);
        conditions::tenants(&self.state).flat_map(of_tenant).map(|(result, _)| result).collect()
    }

    /// Applies the results of conditions until none is pending.
    pub fn resolve_conditions(&mut self) {
        while !self.state.index.conditions().is_empty() {
            self.execute(Command::ResolveConditions(self.evaluate_conditions()));
        }
    }

    /// Creates or resizes a semaphore of the default tenant.
    pub fn set_semaphore(&mut self, name: &str, permits: u32) -> Reply {
        self.execute(Command::SetSemaphore {
            tenant: "default".into(),
            name: name.into(),
            permits: Some(permits),
            description: None,
        })
    }

    /// Rebuilds the state from its tables, as loading a snapshot does.
    pub fn restore(&mut self) {
        // Rebuilding would hide a wrong index.
        self.check_state();

        let limits = self.state.limits;
        self.state = State::from_tables(self.state.tables().clone());
        self.state.limits = limits;
    }

    /// Submits a job and starts a run.
    pub fn run(&mut self, spec: JobSpec) -> RunHandle {
        let key = RequestId(u128::from(self.index) + 1);
        match self.execute(submit(spec, Some(key))) {
            Reply::Submitted { run: Some(id), .. } => self.state.run_with_id(id).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    pub fn step(&self, run: RunHandle, position: u16) -> StepHandle {
        self.state.run(run).step(position)
    }

    pub fn task(&self, run: RunHandle, position: u16, index: u32) -> TaskHandle {
        self.state.step(self.step(run, position)).task(index)
    }

    /// Places a task, and returns its new attempt, or `None` if the placement is rejected.
    pub fn place(&mut self, task: TaskHandle, node: NodeHandle) -> Option<AttemptHandle> {
        let epoch = self.state.tables().nodes().get(node).map(|node| node.epoch).unwrap_or_default();
        match self.execute(Command::Place(vec![Placement { task, node, epoch }])) {
            Reply::Placed { rejected } if rejected.is_empty() => Some(self.state.task(task).latest),
            Reply::Placed { .. } => None,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a report about an attempt from its node, with the next sequence number.
    pub fn report(&mut self, attempt: AttemptHandle, update: AttemptUpdate) -> Reply {
        let node = self.state.attempt(attempt).node;
        let sequence = self.state.node(node).reported + 1;
        self.report_all(node, vec![AttemptReport { sequence, attempt, update }])
    }

    /// Sends reports from a node under its latest registration.
    pub fn report_all(&mut self, node: NodeHandle, reports: Vec<AttemptReport>) -> Reply {
        let record = self.state.node(node);
        let epoch = record.epoch;
        let journal = record.journal;
        self.execute(Command::Report(NodeReport { node, epoch, journal, reports }))
    }

    pub fn end(&mut self, attempt: AttemptHandle, reason: EndReason) {
        self.end_with_output(attempt, reason, "");
    }

    pub fn end_with_output(&mut self, attempt: AttemptHandle, reason: EndReason, output: &str) {
        self.report(attempt, self.ended(reason, output));
    }

    /// Returns the report of an attempt that ends now.
    pub fn ended(&self, reason: EndReason, output: &str) -> AttemptUpdate {
        let at = self.now;
        AttemptUpdate::Ended {
            reason,
            started: Some(at),
            at,
            output: output.into(),
            usage: berth_types::model::Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        }
    }

    /// Sends an [`image_report`], and returns the content of the image that the attempt must run.
    pub fn pin_image(&mut self, attempt: AttemptHandle, content: u8) -> u8 {
        match self.execute(Command::PinImage(image_report(attempt, content))) {
            Reply::ImagePinned(digest) => digest.sha256.0[0],
            other => panic!("{other:?}"),
        }
    }

    pub fn result_of(&self, run: RunHandle) -> Option<EndReason> {
        match &self.state.run(run).state {
            RunState::Ended { reason, .. } => Some(reason.clone()),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => None,
        }
    }
}

/// Returns CPU and memory limits that no test reaches by accident. Real tenants have limits, and a tenant without
/// any skips the quota checks.
pub fn tenant_limits() -> NamedResources {
    [(CPU.to_owned(), 100_000_000), (MEMORY.to_owned(), 100 << 40)].into()
}

/// Makes a node's agent support the highest feature level.
pub fn upgraded(mut node: Registration) -> Registration {
    node.facts.attributes.insert(level::ATTRIBUTE.to_owned(), level::MAX_SUPPORTED.to_string());
    node
}

pub fn submit(spec: JobSpec, start: Option<RequestId>) -> Command {
    Command::Submit(Submit {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(Arc::new(spec)),
        start,
        ..Submit::default()
    })
}

pub fn every(interval: Millis, overlap: Overlap) -> Option<Schedule> {
    Some(fixtures::every(interval, overlap))
}

impl Cluster {
    /// Returns true if the attempt is live and not being stopped.
    pub fn is_stoppable(&self, attempt: AttemptHandle) -> bool {
        use berth_types::model::AttemptState;
        matches!(self.state.attempt(attempt).state, AttemptState::Starting | AttemptState::Running)
    }
}

#[cfg(test)]
impl Cluster {
    pub(crate) fn fire_all(&mut self) {
        crate::planner::testing::Leader::fire_all(self);
    }

    pub(crate) fn start_control_tasks(&mut self) {
        crate::planner::testing::Leader::start_control_tasks(self);
    }
}

/// Parses a job from the YAML fields that follow its name.
#[cfg(test)]
pub(crate) fn parse_job(name: &str, fields: &str) -> JobSpec {
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{fields}\n");
    berth_spec::parse(text.as_bytes(), name).unwrap_or_else(|report| panic!("{}", report.render(false))).job
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::{test_job, test_task};

    use super::*;

    /// Returns a cluster that has just checked a state with this many runs, and whose index is now wrong.
    fn with_wrong_index(runs: u32) -> Cluster {
        let mut cluster = Cluster::new();
        for _ in 0..runs {
            cluster.run(test_job("j", vec![test_task("a", &[])]));
        }
        cluster.check_state();
        // The index forgets that the tenant has limits.
        cluster.state.index.quotas.delete_tenant(TenantHandle(0));
        cluster
    }

    #[test]
    #[should_panic(expected = "the index matches the tables")]
    fn small_state_is_checked_after_each_command() {
        std::mem::ManuallyDrop::new(with_wrong_index(1)).advance();
    }

    #[test]
    #[should_panic(expected = "the index matches the tables")]
    fn large_state_is_checked_at_the_end() {
        with_wrong_index(50).advance();
    }

    #[test]
    #[should_panic(expected = "the index matches the tables")]
    fn large_state_is_checked_before_its_index_is_rebuilt() {
        let mut cluster = with_wrong_index(50);
        cluster.advance();
        cluster.restore();
    }
}
