//! Placement tests, all run through the state machine. A prefix such as `d4_` refers to a worked example in
//! `scheduler/planner/fair-share.md`.
//!
//! This file is the harness. Capacities and requests are written `cpu/memory/gpu`, and tenants as a name
//! followed by settings. A placement pass assigns free capacity to pending tasks. A preemption pass reserves
//! capacity for tasks that do not fit, and stops running tasks for tenants with a guarantee.

mod advice;
mod backfill;
mod binding;
mod occupants;
mod fit;
mod gangs;
mod guarantees;
mod order;
mod per_node;
mod planner;
mod pools;
mod preemption;
mod quota;
mod random;
mod semaphores;
mod services;
mod week;
mod weights;

use berth_state::State;
use berth_state::testing::{Cluster, submit};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{AttemptUpdate, Command, Registration, TenantInTree};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, RequestId, RunHandle};
use berth_types::job_spec::{Constraint, Count, JobSpec, TaskSpec};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::resources::NamedResources;
use berth_types::time::Millis;

use super::Planner;
use crate::explain;

const SECOND: Millis = Millis::from_secs(1);
const HOUR: Millis = Millis::from_secs(3600);

/// A test cluster with its leader's planner.
struct TestLeader {
    cluster: Cluster,
    planner: Planner,
    /// Every event so far.
    events: Vec<StateEvent>,
}

impl TestLeader {
    fn new() -> TestLeader {
        let cluster = Cluster::new();
        let planner = Planner::new(&cluster.state);
        TestLeader { cluster, planner, events: Vec::new() }
    }

    fn apply(&mut self, command: Command) -> Reply {
        let applied = self.cluster.apply(None, command);
        self.planner.observe(&self.cluster.state, &applied.events);
        self.events.extend(&applied.events);
        applied.reply
    }

    /// Runs and applies a placement pass, asserting that nothing is rejected. Returns the names of the chosen
    /// nodes.
    fn pass(&mut self, max: usize) -> Vec<String> {
        let placements = self.planner.pass(&self.cluster.state, max);
        let state = &self.cluster.state;
        let nodes = placements.iter().map(|placement| state.node(placement.node).name.clone()).collect();
        let reply = self.apply(Command::Place(placements));
        assert_eq!(reply, Reply::Placed { rejected: vec![] });
        nodes
    }

    fn run(&mut self, spec: JobSpec) -> RunHandle {
        let key = RequestId(u128::from(self.cluster.index) + 1);
        let reply = self.apply(submit(spec, Some(key)));
        let Reply::Submitted { run: Some(run), .. } = reply else { panic!("{reply:?}") };
        self.state().run_with_id(run).unwrap()
    }

    fn node(&mut self, registration: Registration) {
        self.apply(Command::RegisterNode(registration));
    }

    fn end_all(&mut self) {
        let live: Vec<_> = self.cluster.state.index().live_attempts().collect();
        for attempt in live {
            self.end(attempt, EndReason::Succeeded);
        }
    }

    fn end(&mut self, attempt: AttemptHandle, reason: EndReason) {
        let node = self.cluster.state.attempt(attempt).node;
        let at = self.cluster.now;
        let update = AttemptUpdate::Ended {
            reason,
            started: Some(at),
            at,
            output: Vec::new(),
            usage: berth_types::model::Usage::default(),
            failure_source: FailureSource::Task,
            stopped: false,
            progress: None,
        };
        let record = self.cluster.state.node(node);
        let epoch = record.epoch;
        let journal = record.journal;
        let sequence = record.reported + 1;
        let reports = vec![berth_types::command::AttemptReport { sequence, attempt, update }];
        self.apply(Command::Report(berth_types::command::NodeReport { node, epoch, journal, reports }));
    }
}

fn array(name: &str, count: u32) -> TaskSpec {
    TaskSpec { count: Count::Fixed(count), ..test_task(name, &[]) }
}

/// Parses `cpu/memory/gpu` amounts, such as `2.5`, `2/1024` or `0/0/8`.
fn amounts(text: &str) -> NamedResources {
    let milli = |text: &str| {
        let (whole, part) = text.split_once('.').unwrap_or((text, ""));
        format!("{whole}{part:0<3}").parse().unwrap()
    };
    ["cpu", "memory", "gpu"].map(str::to_owned).into_iter().zip(text.split('/').map(milli)).collect()
}

/// Parses a tenant such as `b parent=p guarantee=3`.
fn tenant(text: &str) -> TenantInTree {
    let mut words = text.split(' ');
    let mut tenant = TenantInTree::new(words.next().unwrap());
    for (key, value) in words.map(|word| word.split_once('=').unwrap()) {
        match key {
            "parent" => tenant.parent = value.into(),
            "weight" => tenant.set_weight_milli(amounts(value)["cpu"]),
            "limit" => tenant.spec.limit = amounts(value),
            "guarantee" => tenant.policy.guarantee = amounts(value),
            "running" => tenant.policy.running_max = value.parse().ok(),
            "queued" => tenant.policy.queued_max = value.parse().ok(),
            _ => panic!("{key}"),
        }
    }
    tenant
}

/// Returns an array of `count` tasks that each request these `cpu/memory/gpu` amounts.
fn tasks(count: u32, request: &str) -> TaskSpec {
    TaskSpec { resources: amounts(request), ..array("a", count) }
}

fn timeout(seconds: u64, mut task: TaskSpec) -> TaskSpec {
    task.runtime.timeout = Some(Millis::from_secs(seconds));
    task
}

fn on_node(node: &str, task: TaskSpec) -> TaskSpec {
    TaskSpec { constraints: vec![Constraint::parse(&format!("name == {node}")).unwrap()], ..task }
}

fn gang(mut task: TaskSpec) -> TaskSpec {
    task.placement.gang = true;
    task
}

impl TestLeader {
    /// Creates a cluster with nodes named `n0`, `n1` and so on.
    fn with(nodes: &[&str], tenants: &[&str]) -> TestLeader {
        let mut leader = TestLeader::new();
        for (at, capacity) in nodes.iter().enumerate() {
            leader.sized_node(at, capacity, &[]);
        }
        assert_eq!(leader.set(tenants, true), "");
        leader
    }

    fn state(&self) -> &State {
        &self.cluster.state
    }

    fn sized_node(&mut self, number: usize, capacity: &str, attributes: &[(&str, &str)]) {
        let mut node = test_node(&format!("n{number}"));
        node.facts.capacity = amounts(capacity);
        node.facts.attributes = attributes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        self.node(node);
    }

    /// Applies tenant settings. Returns the rejection message, or an empty string.
    fn set(&mut self, tenants: &[&str], force: bool) -> String {
        let before = self.state().hash();
        let command = Command::replace_tenants(tenants.iter().copied().map(tenant).collect(), force);
        let Reply::Rejected(rejection) = self.apply(command) else { return String::new() };
        assert_eq!(self.state().hash(), before);
        rejection.to_string()
    }

    fn job(&self, tenant: &str, task: TaskSpec) -> JobSpec {
        JobSpec { tenant: tenant.into(), ..test_job(&format!("j{}", self.cluster.index), vec![task]) }
    }

    fn submit(&mut self, tenant: &str, task: TaskSpec) -> RunHandle {
        self.run(self.job(tenant, task))
    }

    /// Submits tasks and asserts that they start.
    fn start(&mut self, tenant: &str, task: TaskSpec) -> RunHandle {
        let run = self.submit(tenant, task);
        self.pass(4096);
        assert_eq!(self.wait_reason(run), "");
        run
    }

    /// Returns why the run's first step is pending, or an empty string if it is not.
    fn wait_reason(&self, run: RunHandle) -> String {
        explain::step_wait_reason(self.state(), self.cluster.step(run, 0))
            .map(|why| why.to_string())
            .unwrap_or_default()
    }

    fn attempts_of(&self, run: RunHandle) -> Vec<AttemptHandle> {
        self.state()
            .index()
            .live_attempts()
            .filter(|attempt| self.state().step_of_attempt(*attempt).run == run)
            .collect()
    }

    /// Lets this many of the run's running tasks succeed.
    fn finish(&mut self, run: RunHandle, tasks: usize) {
        for attempt in self.attempts_of(run).into_iter().take(tasks) {
            self.end(attempt, EndReason::Succeeded);
        }
    }

    /// Counts the running tasks of each tenant, without those of its children.
    fn running<const N: usize>(&self, tenants: [&str; N]) -> [u64; N] {
        tenants.map(|name| {
            self.state().index().quotas.account(self.state().tenant_named(name).unwrap()).own.running
        })
    }

    /// Lets `ticks` periods pass, and settles after each. An attempt finishes after the duration of its run in
    /// `durations`, counted in periods, or else never. Returns how many attempt-periods each of those runs got.
    fn run_for<const N: usize>(
        &mut self,
        ticks: u64,
        period: Millis,
        durations: [(RunHandle, u64); N],
    ) -> [usize; N] {
        let mut used = [0; N];
        self.settle();
        for _ in 0..ticks {
            self.cluster.sleep(period);
            self.apply(Command::Advance);
            for ((run, duration), used) in durations.into_iter().zip(&mut used) {
                for attempt in self.attempts_of(run) {
                    *used += 1;
                    if self.cluster.now.since(self.state().attempt(attempt).placed).0 >= duration * period.0 {
                        self.end(attempt, EndReason::Succeeded);
                    }
                }
            }
            self.settle();
        }
        used
    }

    /// Runs a preemption pass and returns whether it changed anything.
    fn preemption_pass(&mut self) -> bool {
        let changes = self.planner.preemption_pass(&self.cluster.state, self.cluster.now);
        !changes.is_empty() && self.apply(Command::Reserve(changes)) == Reply::Done
    }

    /// Runs passes until nothing changes. Returns the tenant of each victim.
    fn settle(&mut self) -> Vec<String> {
        let mut victims = Vec::new();
        for _ in 0..100 {
            // `|` does not short-circuit, so both passes run.
            let busy = !self.pass(4096).is_empty() | self.preemption_pass();
            if !busy && self.state().index().stopping().is_empty() {
                return victims;
            }

            // Act as the agents: every attempt that was told to stop exits on SIGTERM.
            for attempt in self.state().index().stopping().clone() {
                let state = self.state();
                let name = &state.tenant(state.tenant_of_step(state.step_of_attempt(attempt))).name;
                victims.extend(state.tables().preemptions().get(&attempt).map(|_| name.clone()));
                self.end(attempt, EndReason::FailedSignal(15));
            }
        }
        panic!("the planner does not converge: {victims:?} {:?}", self.state().reservations());
    }
}
