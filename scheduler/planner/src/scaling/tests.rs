use berth_state::testing::Cluster;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, ProviderAnswer};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{ClassHandle, NodeHandle, RunHandle, TenantHandle};
use berth_types::job_spec::{Count, ExecutorKind, OnDisconnect, TaskSpec};
use berth_types::model::{Files, POOL_ATTRIBUTE, Packing, PoolSpec, Shape, Volume};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::*;
use crate::explain;
use MachineState::{Asked, Leaving, Off, Starting, Up};
use ProviderCall::{Add, Remove, Status};

const COOL_DOWN: Millis = Millis::from_secs(60);
const START_TIMEOUT: Millis = Millis::from_secs(300);

/// A cluster with the pool `p`, whose machines have four cores, and with the memory of its leader.
struct Scaled {
    cluster: Cluster,
    idleness: Idleness,
}

fn a_pool(name: &str, min: u32, max: u32) -> Command {
    let shape = Shape {
        resources: a_node("").facts.capacity,
        attributes: [].into(),
        executors: [ExecutorKind::Fake].into(),
    };
    let scaling = Scaling {
        provider: "cloud".into(),
        min,
        max,
        shape,
        cool_down: COOL_DOWN,
        start_timeout: START_TIMEOUT,
    };
    Command::ApplyPool(PoolSpec { name: name.into(), packing: Packing::Spread, scaling: Some(scaling) })
}

impl Scaled {
    fn new(min: u32, max: u32) -> Scaled {
        let mut cluster = Cluster::new();
        cluster.ask(a_pool("p", min, max));
        Scaled { cluster, idleness: Idleness::default() }
    }

    /// Has one machine that is up, and a task that waits.
    fn with_machine() -> (Scaled, NodeHandle, RunHandle) {
        let mut pool = Scaled::new(0, 1);
        let run = pool.submit(1, 1);
        pool.after(Millis(0));
        let node = pool.comes(4);
        (pool, node, run)
    }

    fn submit(&mut self, count: u32, cores: u64) -> RunHandle {
        let task = TaskSpec {
            count: Count::Fixed(count),
            resources: [("cpu".into(), cores * 1000)].into(),
            on_disconnect: Some(OnDisconnect::KeepRunning),
            ..a_task("work", &[])
        };
        self.cluster.run(a_job("job", vec![task]))
    }

    /// Lets time pass, and does what is decided. Returns the states of all machines, oldest first.
    fn after(&mut self, span: Millis) -> Vec<MachineState> {
        self.cluster.pass(span);
        self.idleness.observe(&self.cluster.state, self.cluster.now);
        self.cluster.ask(Command::Scale(decide(
            &self.cluster.state,
            &["cloud".into()],
            &self.idleness,
            self.cluster.now,
        )));
        let mut machines: Vec<_> =
            self.cluster.state.tables().machines.iter().map(|(_, machine)| machine).collect();
        machines.sort_by_key(|machine| machine.asked);
        machines.iter().map(|machine| machine.state).collect()
    }

    fn first(&self) -> String {
        self.cluster.state.machines_of("p").min_by_key(|(_, machine)| machine.asked).unwrap().0.clone()
    }

    fn comes(&mut self, cores: u64) -> NodeHandle {
        let mut node = a_node(&self.first());
        node.facts.capacity.insert("cpu".into(), cores * 1000);
        node.facts.attributes.insert(POOL_ATTRIBUTE.into(), "p".into());
        self.cluster.ask(Command::RegisterNode(node));
        self.cluster.state.node_named(&self.first()).unwrap()
    }

    fn lose(&mut self, node: NodeHandle) {
        self.cluster.ask(Command::LoseNode { node, epoch: self.cluster.state.node(node).epoch });
    }

    fn due(&self) -> Option<ProviderCall> {
        call_for(&self.cluster.state, &self.first(), self.cluster.state.machine(&self.first()).unwrap())
    }

    fn answer(&mut self, call: ProviderCall, answer: ProviderAnswer) -> MachineState {
        self.cluster.ask(Command::Scale(vec![Scale::Answered { machine: self.first(), call, answer }]));
        self.cluster.state.machine(&self.first()).unwrap().state
    }

    fn outlook(&self) -> String {
        outlook(&self.cluster.state, &["cloud".into()], ClassHandle(0)).unwrap()
    }
}

#[test]
fn pools_ask_once_for_what_the_queue_lacks_and_never_beyond_their_max() {
    let mut pool = Scaled::new(0, 5);
    pool.cluster.ask(a_pool("p-spare", 0, 2));
    pool.cluster.node("own");
    pool.submit(13, 1);
    assert_eq!(
        decide(&pool.cluster.state, &[], &pool.idleness, pool.cluster.now),
        [],
        "no provider is known"
    );
    let decided = decide(&pool.cluster.state, &["cloud".into()], &pool.idleness, pool.cluster.now);
    assert_eq!(decided, [Scale::Grow { pool: "p".into(), had: 0, count: 3, why: "9 tasks waited".into() }]);
    pool.cluster.ask(Command::Scale([decided.clone(), decided].concat()));
    assert_eq!(pool.after(COOL_DOWN), [Asked; 3]);
    assert_eq!(pool.outlook(), "pool `p` has asked for 3 more machines; pool `p-spare` can still grow");
    pool.submit(100, 1);
    assert_eq!(pool.after(Millis(1)), [Asked; 7]);
    assert_eq!(pool.cluster.state.pool_size("p"), 5);
}

#[test]
fn tasks_that_are_too_large_or_over_their_limit_ask_for_nothing() {
    let mut pool = Scaled::new(0, 9);
    pool.submit(1, 5);
    assert_eq!(pool.after(Millis(1)), []);
    assert_eq!(pool.outlook(), "a new machine of pool `p` would not have enough cpu");
    let mut tables = pool.cluster.state.tables().clone();
    tables.tenants.update(&TenantHandle(0), |tenant| tenant.limit.insert("cpu".into(), 6000));
    pool.cluster.state = State::from_tables(tables);
    pool.submit(100, 1);
    assert_eq!(pool.after(Millis(1)), [Asked; 2]);
}

#[test]
fn a_machine_that_is_smaller_than_the_shape_is_not_asked_for_again() {
    let mut pool = Scaled::new(0, 9);
    pool.submit(1, 4);
    pool.after(Millis(1));
    pool.comes(3);
    assert_eq!(pool.after(Millis(1)), [Up]);
    assert_eq!(pool.after(COOL_DOWN), [Leaving]);
    pool.cluster.ask(a_pool("p", 0, 9));
    assert_eq!(pool.after(Millis(1)), [Leaving, Asked]);
}

#[test]
fn an_idle_machine_leaves_after_the_cool_down_and_counts_until_it_is_off() {
    let (mut pool, node, run) = Scaled::with_machine();
    pool.after(Millis(1));
    assert_eq!(pool.after(COOL_DOWN), [Up], "the queue needs it");
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    pool.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(pool.after(COOL_DOWN), [Up], "it has worked between two looks");
    assert_eq!(pool.after(COOL_DOWN), [Leaving]);
    for refused in
        [Command::DrainNode { node: pool.first(), drain: None }, Command::DeletePool { pool: "p".into() }]
    {
        assert!(matches!(pool.cluster.ask(refused), Reply::Refused(Refusal::InUse(_))));
    }
    pool.submit(1, 1);
    pool.answer(Remove, ProviderAnswer::Taken);
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Leaving], Some(Remove)));
    assert_eq!(pool.outlook(), "pool `p` is at its max of 1");
    pool.answer(Remove, ProviderAnswer::Off);
    assert_eq!(pool.after(Millis(1)), [Off, Asked]);
    assert!(pool.cluster.state.tables().nodes.is_empty());
}

#[test]
fn the_min_stays_and_its_nodes_have_the_policy_of_the_pool() {
    let mut pool = Scaled::new(1, 3);
    pool.after(Millis(1));
    let nodes = [pool.comes(4), pool.cluster.node("own")];
    pool.after(Millis(1));
    assert_eq!(pool.after(START_TIMEOUT), [Up]);
    let state = &pool.cluster.state;
    assert_eq!(nodes.map(|node| state.packing_of(state.node(node))), [Packing::Spread, Packing::BinPack]);
}

#[test]
fn a_lower_max_lets_tasks_end_before_their_machine_is_removed() {
    let (mut pool, node, run) = Scaled::with_machine();
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    pool.cluster.ask(a_pool("p", 0, 0));
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Leaving], None));
    pool.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(pool.due(), Some(Remove));
}

#[test]
fn a_machine_with_a_volume_stays() {
    let (mut pool, node, _) = Scaled::with_machine();
    let volume = Volume { files: Files::Node(node), number: 0, created: pool.cluster.now, used: true };
    let mut tables = pool.cluster.state.tables().clone();
    tables.volumes.insert((TenantHandle(0), "data".into()), volume);
    pool.cluster.state = State::from_tables(tables);
    pool.cluster.ask(a_pool("p", 0, 0));
    pool.cluster.ask(Command::Scale(vec![Scale::Release { machine: pool.first(), why: String::new() }]));
    assert_eq!(pool.after(COOL_DOWN), [Up]);
}

#[test]
fn the_tasks_of_a_lost_machine_wait_until_the_provider_says_that_it_is_off() {
    let (mut pool, node, run) = Scaled::with_machine();
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(pool.answer(Status, ProviderAnswer::Off), Up, "a node that is in contact is not off");
    pool.lose(node);
    pool.answer(Status, ProviderAnswer::Taken);
    pool.answer(Status, ProviderAnswer::Failed("no network".into()));
    assert_eq!((pool.after(START_TIMEOUT), pool.due()), (vec![Up], Some(Status)));
    assert!(pool.cluster.state.attempt(attempt).is_live());
    pool.answer(Status, ProviderAnswer::Off);
    assert!(!pool.cluster.state.attempt(attempt).is_live());
    assert_eq!(pool.due(), Some(Remove));
}

#[test]
fn an_empty_machine_that_stays_lost_is_removed_after_an_announced_outage() {
    let (mut pool, node, _) = Scaled::with_machine();
    pool.cluster.ask(Command::Hold { span: Some(Millis(START_TIMEOUT.0 + 1)) });
    pool.lose(node);
    assert_eq!(pool.after(START_TIMEOUT), [Up]);
    assert_eq!(pool.after(Millis(1)), [Leaving]);
}

#[test]
fn a_machine_that_comes_too_late_gets_no_work_and_is_removed_again() {
    let mut pool = Scaled::new(1, 1);
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Asked], Some(Add)));
    assert_eq!(pool.answer(Add, ProviderAnswer::Failed("sold out".into())), Asked);
    assert_eq!(pool.answer(Add, ProviderAnswer::Taken), Starting);
    assert_eq!(pool.after(START_TIMEOUT), [Leaving]);
    assert_eq!(pool.answer(Remove, ProviderAnswer::Off), Off);
    let node = pool.comes(4);
    assert_eq!((pool.cluster.state.node(node).closed(), pool.due()), (Some("draining"), Some(Remove)));
}

#[test]
fn a_task_fits_if_only_a_new_machine_is_large_enough() {
    let (mut pool, mut small) = (Scaled::new(0, 1), a_node("small"));
    small.facts.capacity.insert("cpu".into(), 3000);
    pool.cluster.ask(Command::RegisterNode(small));
    let run = pool.submit(1, 4);
    let spec = pool.cluster.state.spec(pool.cluster.state.run(run).spec).clone();
    assert_eq!(explain::misfits(&pool.cluster.state, &spec), []);
    let why = explain::why(&pool.cluster.state, pool.cluster.step(run, 0)).unwrap();
    assert_eq!(why.advice, ["a new machine of pool `p`"]);
    assert!(outlook(&pool.cluster.state, &[], ClassHandle(0)).unwrap().contains("fails"));
    assert_eq!(pool.after(Millis(0)), [Asked]);

    pool.cluster.ask(a_pool("p", 0, 0));
    assert_eq!(explain::misfits(&pool.cluster.state, &spec).len(), 1);
    assert_eq!(outlook(&pool.cluster.state, &[], ClassHandle(0)), None);
}

#[test]
fn a_higher_max_helps_when_a_pool_is_full() {
    let (mut pool, node, run) = Scaled::with_machine();
    pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    let run = pool.submit(1, 4);
    let why = explain::why(&pool.cluster.state, pool.cluster.step(run, 0)).unwrap();
    assert_eq!(why.advice[0], "`berth pool apply p --max 2`");
}
