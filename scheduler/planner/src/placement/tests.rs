//! Every test goes through the state machine. A name that begins like `d4_` is that of a worked case in
//! `scheduler/planner/fair-share.md`.

mod fit;
mod order;
mod planner;
mod preemption;
mod quota;
mod random;
mod week;

use berth_state::State;
use berth_state::testing::{Cluster, submit};
use berth_types::command::event::Event;
use berth_types::command::reply::Reply;
use berth_types::command::{AttemptUpdate, Command, Registration, TenantInTree};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{AttemptHandle, RequestId, RunHandle};
use berth_types::job_spec::{Count, JobSpec, TaskSpec};
use berth_types::model::PreemptionCause;
use berth_types::reason::{EndReason, Fault};
use berth_types::resources::NamedResources;
use berth_types::time::Millis;

use super::Planner;
use crate::explain;

/// A cluster, and its leader's planner.
struct Led {
    cluster: Cluster,
    planner: Planner,
    /// Every event so far.
    events: Vec<Event>,
}

impl Led {
    fn new() -> Led {
        let cluster = Cluster::new();
        let planner = Planner::new(&cluster.state);
        Led { cluster, planner, events: Vec::new() }
    }

    fn ask(&mut self, command: Command) -> Reply {
        let applied = self.cluster.apply(None, command);
        self.planner.observe(&self.cluster.state, &applied.events);
        self.events.extend(&applied.events);
        applied.reply
    }

    /// Makes a pass and applies it. Returns the names of the nodes. No placement may be refused.
    fn pass(&mut self, max: usize) -> Vec<String> {
        let placements = self.planner.pass(&self.cluster.state, max);
        let state = &self.cluster.state;
        let nodes = placements.iter().map(|placement| state.node(placement.node).name.clone()).collect();
        let reply = self.ask(Command::Place(placements));
        assert_eq!(reply, Reply::Placed { refused: vec![] });
        nodes
    }

    fn run(&mut self, spec: JobSpec) -> RunHandle {
        let key = RequestId(u128::from(self.cluster.index) + 1);
        let reply = self.ask(submit(spec, Some(key)));
        let Reply::Submitted { run: Some(run), .. } = reply else { panic!("{reply:?}") };
        self.state().run_with_id(run).unwrap()
    }

    fn node(&mut self, registration: Registration) {
        self.ask(Command::RegisterNode(registration));
    }

    fn end_all(&mut self) {
        let live: Vec<_> = self.cluster.state.index().live_attempts().collect();
        for attempt in live {
            self.end(attempt, EndReason::Succeeded);
        }
    }

    fn end(&mut self, attempt: AttemptHandle, reason: EndReason) {
        let (node, at) = (self.cluster.state.attempt(attempt).node, self.cluster.now);
        let update = AttemptUpdate::Ended {
            reason,
            started: Some(at),
            at,
            output: Vec::new(),
            usage: berth_types::model::Usage::default(),
            fault: Fault::Task,
            stopped: false,
            progress: None,
        };
        let record = self.cluster.state.node(node);
        let (epoch, journal, sequence) = (record.epoch, record.journal, record.reported + 1);
        let reports = vec![berth_types::command::AttemptReport { sequence, attempt, update }];
        self.ask(Command::Report(berth_types::command::NodeReport { node, epoch, journal, reports }));
    }
}

fn array(name: &str, count: u32) -> TaskSpec {
    TaskSpec { count: Count::Fixed(count), ..a_task(name, &[]) }
}

/// Reads `2.5`, `2/1024` or `0/0/8`: cpu, memory and gpu.
fn amounts(text: &str) -> NamedResources {
    let milli = |text: &str| {
        let (whole, part) = text.split_once('.').unwrap_or((text, ""));
        format!("{whole}{part:0<3}").parse().unwrap()
    };
    ["cpu", "memory", "gpu"].map(str::to_owned).into_iter().zip(text.split('/').map(milli)).collect()
}

/// Reads a tenant such as `b parent=p guarantee=3`.
fn tenant(text: &str) -> TenantInTree {
    let mut words = text.split(' ');
    let mut tenant = TenantInTree::new(words.next().unwrap());
    for (key, value) in words.map(|word| word.split_once('=').unwrap()) {
        match key {
            "parent" => tenant.parent = value.into(),
            "weight" => tenant.set_weight_milli(amounts(value)["cpu"]),
            "limit" => tenant.spec.limit = amounts(value),
            "guarantee" => tenant.terms.guarantee = amounts(value),
            "borrows" => tenant.terms.borrowing_limit = amounts(value),
            "lends" => tenant.terms.lending_limit = amounts(value),
            "running" => tenant.terms.running_max = value.parse().ok(),
            "queued" => tenant.terms.queued_max = value.parse().ok(),
            _ => panic!("{key}"),
        }
    }
    tenant
}

fn tasks(count: u32, request: &str) -> TaskSpec {
    TaskSpec { resources: amounts(request), ..array("a", count) }
}

fn gang(mut task: TaskSpec) -> TaskSpec {
    task.placing.gang = Some(Millis::from_secs(3600));
    task
}

impl Led {
    /// A cluster with the nodes `n0`, `n1` and so on.
    fn with(nodes: &[&str], tenants: &[&str]) -> Led {
        let mut led = Led::new();
        for (at, capacity) in nodes.iter().enumerate() {
            led.sized_node(at, capacity, &[]);
        }
        assert_eq!(led.set(tenants, true), "");
        led
    }

    fn state(&self) -> &State {
        &self.cluster.state
    }

    fn sized_node(&mut self, number: usize, capacity: &str, attributes: &[(&str, &str)]) {
        let mut node = a_node(&format!("n{number}"));
        node.facts.capacity = amounts(capacity);
        node.facts.attributes = attributes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        self.node(node);
    }

    /// Returns the refusal, or an empty text.
    fn set(&mut self, tenants: &[&str], force: bool) -> String {
        let before = self.state().hash();
        let command = Command::ApplyTenants { tenants: tenants.iter().copied().map(tenant).collect(), force };
        let Reply::Refused(refusal) = self.ask(command) else { return String::new() };
        assert_eq!(self.state().hash(), before);
        refusal.to_string()
    }

    fn job(&self, tenant: &str, task: TaskSpec) -> JobSpec {
        JobSpec { tenant: tenant.into(), ..a_job(&format!("j{}", self.cluster.index), vec![task]) }
    }

    fn submit(&mut self, tenant: &str, task: TaskSpec) -> RunHandle {
        self.run(self.job(tenant, task))
    }

    /// Starts tasks that have room.
    fn hold(&mut self, tenant: &str, task: TaskSpec) -> RunHandle {
        let run = self.submit(tenant, task);
        self.pass(4096);
        assert_eq!(self.waits(run), "");
        run
    }

    fn waits(&self, run: RunHandle) -> String {
        explain::step_waits(self.state(), self.cluster.step(run, 0))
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

    fn finish(&mut self, run: RunHandle, tasks: usize) {
        for attempt in self.attempts_of(run).into_iter().take(tasks) {
            self.end(attempt, EndReason::Succeeded);
        }
    }

    fn running<const N: usize>(&self, tenants: [&str; N]) -> [u64; N] {
        tenants.map(|name| {
            self.state().index().ledger.account(self.state().tenant_named(name).unwrap()).own.running
        })
    }

    /// Returns false if the review changes nothing.
    fn review(&mut self) -> bool {
        let changes = self.planner.review(&self.cluster.state, self.cluster.now);
        !changes.is_empty() && self.ask(Command::Reserve(changes)) == Reply::Done
    }

    /// Lets the leader work until it has nothing to do. Returns the tenant of each victim, and the cause.
    fn settle(&mut self) -> Vec<(String, PreemptionCause)> {
        let mut victims = Vec::new();
        for _ in 0..100 {
            let busy = !self.pass(4096).is_empty() | self.review();
            if !busy && self.state().index().stopping.is_empty() {
                return victims;
            }
            for attempt in self.state().index().stopping.clone() {
                let state = self.state();
                let name = &state.tenant(state.tenant_of_step(state.step_of_attempt(attempt))).name;
                victims.extend(state.tables().preemptions.get(&attempt).map(|why| (name.clone(), why.cause)));
                self.end(attempt, EndReason::FailedSignal(15));
            }
        }
        panic!("the leader never rests: {victims:?} {:?}", self.state().reservations());
    }
}
