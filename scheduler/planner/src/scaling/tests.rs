//! Tests of the autoscaler, which requests machines (instances) for a pool from a provider and releases them.
//!
//! `TestPool::new(min, max)` sets the bounds of the pool, and `submit(count, cores)` queues tasks. An
//! instance is `Requested`, `Starting` once the provider accepts, `Up` once its node registers, and finally
//! `Terminating` and `Off`. It is released after `COOL_DOWN` without work, or `START_TIMEOUT` without
//! registering.

use berth_state::testing::Cluster;
use berth_state::testing::Fixture;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, IdentityChange, NodeJoin, ProviderResponse, TenantInTree, UpdateMask};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{NodeHandle, RunHandle, TenantHandle};
use berth_types::job_spec::{Constraint, Count, ExecutorKind, JobSpec, OnDisconnect, Spread, TaskSpec};
use berth_types::model::{FileLocation, NodeBinding, POOL_ATTRIBUTE, Packing, PoolSpec, Shape, Volume};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::*;
use crate::explain;
use crate::placement::Planner;
use crate::test_services::web;
use InstanceState::{Off, Requested, Starting, Terminating, Up};
use ProviderCall::{Add, Remove, Status};

const COOL_DOWN: Millis = Millis::from_secs(60);
const START_TIMEOUT: Millis = Millis::from_secs(300);

/// A cluster with a pool `p` of four-core instances, and the leader's idle tracker.
struct TestPool {
    cluster: Cluster,
    idleness: IdleTracker,
}

fn apply_pool(name: &str, min: u32, max: u32) -> Command {
    Command::ApplyPool { spec: pool_spec(name, min, max), mask: UpdateMask::all() }
}

fn pool_spec(name: &str, min: u32, max: u32) -> PoolSpec {
    let shape = Shape {
        resources: test_node("").facts.capacity,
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
    PoolSpec { name: name.into(), packing: Packing::Spread, scaling: Some(scaling) }
}

impl TestPool {
    fn new(min: u32, max: u32) -> TestPool {
        let mut cluster = Cluster::new();
        cluster.execute(apply_pool("p", min, max));
        TestPool { cluster, idleness: IdleTracker::default() }
    }

    /// Creates a pool with one running instance and one pending task.
    fn with_instance() -> (TestPool, NodeHandle, RunHandle) {
        let mut pool = TestPool::new(0, 1);
        let run = pool.submit(1, 1);
        pool.after(Millis(0));
        let node = pool.register(4);
        (pool, node, run)
    }

    fn submit(&mut self, count: u32, cores: u64) -> RunHandle {
        let task = TaskSpec {
            count: Count::Fixed(count),
            resources: [("cpu".into(), cores * 1000)].into(),
            on_disconnect: Some(OnDisconnect::KeepRunning),
            ..test_task("work", &[])
        };
        self.cluster.run(test_job("job", vec![task]))
    }

    /// Advances time and applies the scaling decisions. Returns the states of all instances, oldest first.
    fn after(&mut self, duration: Millis) -> Vec<InstanceState> {
        self.cluster.sleep(duration);
        self.idleness.observe(&self.cluster.state, self.cluster.now);
        self.cluster.execute(Command::Scale(decide(
            &self.cluster.state,
            &["cloud".into()],
            &self.idleness,
            self.cluster.now,
        )));
        let mut instances: Vec<_> =
            self.cluster.state.tables().instances().iter().map(|(_, instance)| instance).collect();
        instances.sort_by_key(|instance| instance.requested);
        instances.iter().map(|instance| instance.state).collect()
    }

    /// Returns the name of the oldest instance, on which `register`, `due` and `respond` act.
    fn first(&self) -> String {
        self.cluster
            .state
            .pool_instances("p")
            .min_by_key(|(_, instance)| instance.requested)
            .unwrap()
            .0
            .clone()
    }

    fn register(&mut self, cores: u64) -> NodeHandle {
        let mut node = test_node(&self.first());
        node.facts.capacity.insert("cpu".into(), cores * 1000);
        node.facts.attributes.insert(POOL_ATTRIBUTE.into(), "p".into());
        node.facts.attributes.insert("kernel.version".into(), "6.1".into());
        self.cluster.execute(Command::RegisterNode(node));
        self.cluster.state.node_named(&self.first()).unwrap()
    }

    fn lose(&mut self, node: NodeHandle) {
        self.cluster.execute(Command::MarkNodeLost { node, epoch: self.cluster.state.node(node).epoch });
    }

    fn due(&self) -> Option<ProviderCall> {
        due_call(&self.cluster.state, &self.first(), self.cluster.state.instance(&self.first()).unwrap())
    }

    fn respond(&mut self, call: ProviderCall, respond: ProviderResponse) -> InstanceState {
        self.cluster.execute(Command::Scale(vec![Scale::Responded {
            instance: self.first(),
            call,
            response: respond,
        }]));
        self.cluster.state.instance(&self.first()).unwrap().state
    }

    fn outlook(&self) -> String {
        self.outlook_with(&["cloud".into()]).unwrap()
    }

    /// Returns the outlook of the first step in the queue.
    fn outlook_with(&self, known: &[String]) -> Option<String> {
        let state = &self.cluster.state;
        outlook(state, known, state.step(state.index().queue().iter().next().unwrap().step))
    }

    fn advice(&self, run: RunHandle) -> Vec<String> {
        explain::explain_step(&self.cluster.state, self.cluster.step(run, 0)).unwrap().advice
    }
}

#[test]
fn requests_needed_instances_once_up_to_max() {
    let mut pool = TestPool::new(0, 5);
    pool.cluster.execute(apply_pool("p-spare", 0, 2));
    pool.cluster.node("own");

    // The existing node takes 4 tasks, and the other 9 need three instances.
    pool.submit(13, 1);
    assert_eq!(
        decide(&pool.cluster.state, &[], &pool.idleness, pool.cluster.now),
        [],
        "no provider is known"
    );
    let decided = decide(&pool.cluster.state, &["cloud".into()], &pool.idleness, pool.cluster.now);
    assert_eq!(
        decided,
        [Scale::Grow { pool: "p".into(), expected: 0, count: 3, reason: "9 tasks were pending".into() }]
    );

    // A duplicate of the decision has no effect.
    pool.cluster.execute(Command::Scale([decided.clone(), decided].concat()));
    assert_eq!(pool.after(COOL_DOWN), [Requested; 3]);
    assert_eq!(pool.outlook(), "pool `p` has requested 3 more instances; pool `p-spare` can still grow");

    // A flood fills both pools, with 5 and 2 instances.
    pool.submit(100, 1);
    assert_eq!(pool.after(Millis(1)), [Requested; 7]);
    assert_eq!(pool.cluster.state.pool_size("p"), 5);
}

#[test]
fn oversized_or_over_quota_tasks_do_not_scale_up() {
    let mut pool = TestPool::new(0, 9);
    pool.submit(1, 5);
    assert_eq!(pool.after(Millis(1)), []);
    assert_eq!(pool.outlook(), "a new instance in pool `p` would not have enough cpu");

    // A tenant that is limited to 6 cores can use only two instances.
    let mut tables = pool.cluster.state.tables().clone();
    Fixture(&mut tables).tenants().update(&TenantHandle(0), |tenant| tenant.limit.insert("cpu".into(), 6000));
    pool.cluster.state = State::from_tables(tables);
    pool.submit(100, 1);
    assert_eq!(pool.after(Millis(1)), [Requested; 2]);
}

#[test]
fn scales_up_only_for_tasks_that_can_get_permits() {
    let mut pool = TestPool::new(0, 9);
    pool.cluster.set_semaphore("db", 0);
    let resources = [("cpu".into(), 4000)].into();
    let mut task = TaskSpec { count: Count::Fixed(9), resources, ..test_task("work", &[]) };
    task.placement.semaphores.insert("db".into(), 1);
    pool.cluster.run(test_job("job", vec![task]));
    assert_eq!(pool.after(Millis(1)), []);
    pool.cluster.set_semaphore("db", 2);
    assert_eq!(pool.after(Millis(1)), [Requested; 2]);
    assert_eq!(pool.after(COOL_DOWN), [Requested; 2]);
}

/// An instance that comes up with 3 cores shows that the pool cannot run the task. Applying the pool again
/// makes the autoscaler trust the declared 4 cores.
#[test]
fn undersized_instance_is_not_requested_again() {
    let mut pool = TestPool::new(0, 9);
    pool.submit(1, 4);
    pool.after(Millis(1));
    pool.register(3);
    assert_eq!(pool.after(Millis(1)), [Up]);
    assert_eq!(pool.after(COOL_DOWN), [Terminating]);
    pool.cluster.execute(apply_pool("p", 0, 9));
    assert_eq!(pool.after(Millis(1)), [Terminating, Requested]);
}

#[test]
fn idle_instance_is_released_and_counts_until_terminated() {
    let (mut pool, node, run) = TestPool::with_instance();
    pool.after(Millis(1));
    assert_eq!(pool.after(COOL_DOWN), [Up], "the queue needs it");
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    pool.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(pool.after(COOL_DOWN), [Up], "it ran a task between two observations");
    assert_eq!(pool.after(COOL_DOWN), [Terminating]);
    for command in
        [Command::DrainNode { node: pool.first(), drain: None }, Command::DeletePool { pool: "p".into() }]
    {
        assert!(matches!(pool.cluster.execute(command), Reply::Rejected(Rejection::InUse(_))));
    }

    // The instance occupies the pool's only place until the provider confirms that it is off.
    pool.submit(1, 1);
    pool.respond(Remove, ProviderResponse::Accepted);
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Terminating], Some(Remove)));
    assert_eq!(pool.outlook(), "pool `p` is at its maximum size of 1");
    pool.respond(Remove, ProviderResponse::Off);
    assert_eq!(pool.after(Millis(1)), [Off, Requested]);
    assert!(pool.cluster.state.tables().nodes().is_empty());
    assert_eq!(pool.cluster.state.node_name(node), pool.first());
}

#[test]
fn keeps_min_instances_with_pool_packing() {
    let mut pool = TestPool::new(1, 3);
    pool.after(Millis(1));
    let nodes = [pool.register(4), pool.cluster.node("own")];
    pool.after(Millis(1));
    assert_eq!(pool.after(START_TIMEOUT), [Up]);
    let state = &pool.cluster.state;
    assert_eq!(nodes.map(|node| state.packing_of(state.node(node))), [Packing::Spread, Packing::BinPack]);
}

#[test]
fn lowering_max_drains_before_removal() {
    let (mut pool, node, run) = TestPool::with_instance();
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    pool.cluster.execute(apply_pool("p", 0, 0));
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Terminating], None));
    pool.cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(pool.due(), Some(Remove));
}

#[test]
fn instance_with_volume_is_not_released() {
    let (mut pool, node, _) = TestPool::with_instance();
    let volume = Volume {
        files: FileLocation::Node(node),
        number: 0,
        created: pool.cluster.now,
        used: true,
        exists: true,
        owner: None,
        rank: None,
    };
    let mut tables = pool.cluster.state.tables().clone();
    Fixture(&mut tables).volumes().insert((TenantHandle(0), "data".into()), volume);
    pool.cluster.state = State::from_tables(tables);
    pool.cluster.execute(apply_pool("p", 0, 0));
    pool.cluster
        .execute(Command::Scale(vec![Scale::Release { instance: pool.first(), reason: String::new() }]));
    assert_eq!(pool.after(COOL_DOWN), [Up]);
}

#[test]
fn lost_instance_tasks_wait_for_provider_confirmation() {
    let (mut pool, node, run) = TestPool::with_instance();
    let attempt = pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    assert_eq!(pool.respond(Status, ProviderResponse::Off), Up, "a connected node cannot be terminated");

    // Neither an inconclusive answer nor the passing of time ends the attempt on the lost node.
    pool.lose(node);
    pool.respond(Status, ProviderResponse::Accepted);
    pool.respond(Status, ProviderResponse::Failed("no network".into()));
    assert_eq!((pool.after(START_TIMEOUT), pool.due()), (vec![Up], Some(Status)));
    assert!(pool.cluster.state.attempt(attempt).is_live());

    pool.respond(Status, ProviderResponse::Off);
    assert!(!pool.cluster.state.attempt(attempt).is_live());
    assert_eq!(pool.due(), Some(Remove));
}

#[test]
fn lost_empty_instance_is_released_after_maintenance() {
    let (mut pool, node, _) = TestPool::with_instance();
    pool.cluster.execute(Command::SetMaintenance { duration: Some(Millis(START_TIMEOUT.0 + 1)) });
    pool.lose(node);
    assert_eq!(pool.after(START_TIMEOUT), [Up]);
    assert_eq!(pool.after(Millis(1)), [Terminating]);
}

#[test]
fn late_instance_is_drained_and_removed() {
    let mut pool = TestPool::new(1, 1);
    assert_eq!((pool.after(Millis(1)), pool.due()), (vec![Requested], Some(Add)));
    assert_eq!(pool.respond(Add, ProviderResponse::Failed("sold out".into())), Requested);
    assert_eq!(pool.respond(Add, ProviderResponse::Accepted), Starting);
    assert_eq!(pool.after(START_TIMEOUT), [Terminating]);
    assert_eq!(pool.respond(Remove, ProviderResponse::Off), Off);
    let node = pool.register(4);
    assert_eq!(
        (pool.cluster.state.node(node).unschedulable_reason(), pool.due()),
        (Some("draining"), Some(Remove))
    );
}

#[test]
fn task_fits_if_new_instance_would() {
    let mut pool = TestPool::new(0, 1);
    let mut small = test_node("small");
    small.facts.capacity.insert("cpu".into(), 3000);
    pool.cluster.execute(Command::RegisterNode(small));

    let run = pool.submit(1, 4);
    let spec = pool.cluster.state.spec(pool.cluster.state.run(run).spec).clone();

    assert_eq!(explain::unschedulable_tasks(&pool.cluster.state, &spec), []);
    let why = explain::explain_step(&pool.cluster.state, pool.cluster.step(run, 0)).unwrap();
    assert_eq!(why.advice, ["wait for a new instance in pool `p`"]);
    assert!(pool.outlook_with(&[]).unwrap().contains("failing"));

    assert_eq!(pool.after(Millis(0)), [Requested]);

    pool.cluster.execute(apply_pool("p", 0, 0));
    assert_eq!(explain::unschedulable_tasks(&pool.cluster.state, &spec).len(), 1);
    assert_eq!(pool.outlook_with(&[]), None);
}

#[test]
fn full_pool_suggests_higher_max() {
    let (mut pool, node, run) = TestPool::with_instance();
    pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    let run = pool.submit(1, 4);
    let why = explain::explain_step(&pool.cluster.state, pool.cluster.step(run, 0)).unwrap();
    assert_eq!(why.advice[0], "run `berth pool apply p --max 2`");
}

#[test]
fn grows_for_waiting_replicas_as_if_they_were_packed() {
    for (fields, instances) in
        [("replicas: 5", 2), ("replicas: 5\ndistinct: node", 5), ("replicas: per_node", 0)]
    {
        let mut pool = TestPool::new(0, 9);
        pool.cluster.execute(web("default", fields));
        assert_eq!(pool.after(Millis(0)).len(), instances, "{fields}");
    }
}

/// The service takes one core of every new node. A task of 4 cores never fits, and four of 1 need two nodes.
#[test]
fn per_node_instances_take_up_room_on_new_nodes() {
    let mut pool = TestPool::new(0, 9);
    pool.cluster.execute(web("default", "replicas: per_node"));
    pool.submit(1, 4);
    assert_eq!(pool.after(Millis(0)), []);
    assert!(pool.outlook().ends_with("would not have enough cpu beside the `per_node` services"));

    pool.submit(4, 1);
    assert_eq!(pool.after(Millis(0)), [Requested; 2]);
}

#[test]
fn crashing_instance_holds_its_node_unless_it_is_per_node() {
    for (replicas, expected) in [("1", Up), ("per_node", Terminating)] {
        let mut pool = TestPool::new(1, 1);
        pool.after(Millis(0));
        let node = pool.register(4);
        pool.cluster.execute(apply_pool("p", 0, 1));

        pool.cluster
            .execute(web("default", &format!("replicas: {replicas}\nrestart: {{ initial: 1h, max: 1h }}")));
        let state = &pool.cluster.state;
        pool.cluster.execute(Command::Place(Planner::new(state).pass(state, 1)));
        pool.after(Millis(0));

        let attempt = pool.cluster.state.index().attempts_on(node).next().unwrap();
        pool.cluster.end(attempt, EndReason::FailedExit(1));
        assert_eq!((pool.after(COOL_DOWN), pool.after(COOL_DOWN)), (vec![expected], vec![expected]));
    }
}

impl TestPool {
    fn submit_gang(&mut self, size: u32) {
        let mut task = TaskSpec { count: Count::Fixed(size), ..test_task("work", &[]) };
        task.placement.gang = true;
        self.cluster.run(test_job("gang", vec![task]));
    }

    fn add_pool(&mut self, name: &str, cores: u64, gpus: u64) {
        let mut spec = pool_spec(name, 0, 9);
        let resources = &mut spec.scaling.as_mut().unwrap().shape.resources;
        resources.insert("cpu".into(), cores * 1000);
        resources.extend((gpus > 0).then(|| ("gpu".into(), gpus * 1000)));
        self.cluster.execute(Command::ApplyPool { spec, mask: UpdateMask::all() });
    }

    /// Advances time, scales until nothing changes, and returns the pool of each starting instance.
    fn starting_after(&mut self, duration: Millis) -> Vec<String> {
        self.after(duration);
        self.after(Millis(0));
        let instances = self.cluster.state.tables().instances().iter().map(|(_, instance)| instance);
        instances
            .filter(|instance| instance.state.is_pending())
            .map(|instance| instance.pool.clone())
            .collect()
    }
}

#[test]
fn grows_the_pools_that_waste_least() {
    // Columns: the number of tasks, the cores and GPUs of each, and the pool of each requested instance.
    for (tasks, cores, gpus, expected) in [
        (1, 1, 0, &["p"][..]),
        (1, 5, 0, &["large"]),
        (2, 3, 0, &["p", "p"]),
        (5, 3, 0, &["large"]),
        (1, 1, 1, &["gpu"]),
    ] {
        let mut pool = TestPool::new(0, 9);
        pool.add_pool("gpu", 5, 8);
        pool.add_pool("large", 16, 0);
        let resources = [("cpu".into(), cores * 1000), ("gpu".into(), gpus * 1000)].into();
        let task = TaskSpec { count: Count::Fixed(tasks), resources, ..test_task("work", &[]) };
        pool.cluster.run(test_job("job", vec![task]));
        assert_eq!(pool.starting_after(Millis(1)), expected);
    }
}

/// Each task needs an instance of its own, and later pools waste fewer cores. The last pool supplies its
/// maximum of 9, so the tenth instance comes from the one before it, whose name sorts first.
#[test]
fn pools_beyond_the_trial_budget_still_grow_in_order_of_waste() {
    let mut pool = TestPool::new(0, 0);
    for number in 0..TRIALS_MAX as u64 {
        pool.add_pool(&format!("q{number:02}"), 199 - number, 0);
    }
    pool.submit(10, 100);

    let starting = pool.starting_after(Millis(1));
    assert_eq!(starting.len(), 10);
    assert_eq!(starting[0], format!("q{:02}", TRIALS_MAX - 2));
}

#[test]
fn a_gang_can_span_pools() {
    let mut pool = TestPool::new(0, 1);
    pool.cluster.execute(apply_pool("q", 0, 1));
    pool.submit_gang(8);
    assert_eq!(pool.after(Millis(1)), [Requested; 2]);
}

#[test]
fn demand_leaves_a_pool_whose_provider_fails() {
    let mut pool = TestPool::new(0, 9);
    pool.add_pool("q", 4, 0);
    let run = pool.submit(1, 1);
    assert_eq!(pool.starting_after(Millis(1)), ["p"]);
    pool.respond(Add, ProviderResponse::Failed("sold out".into()));
    assert_eq!(pool.starting_after(Millis(1)), ["p", "q"]);

    let why = explain::explain_step(&pool.cluster.state, pool.cluster.step(run, 0)).unwrap();
    assert!(why.advice[0].starts_with("fix pool `p`"), "{why:?}");
    assert_eq!(why.advice[1], "wait for a new instance in pool `q`");
}

#[test]
fn demand_moves_on_from_pools_whose_instances_never_join() {
    let mut pool = TestPool::new(0, 9);
    pool.add_pool("q", 4, 0);
    pool.add_pool("r", 4, 0);
    pool.submit(1, 1);
    assert_eq!([(); 3].map(|()| pool.starting_after(START_TIMEOUT)), [["p"], ["q"], ["r"]]);
}

/// The two instances never register. The pool pauses for one start timeout after the first failure, and for
/// two after the second, which are the zeros between the requests.
#[test]
fn backoff_doubles_and_is_reported_until_the_pool_is_applied_again() {
    let mut pool = TestPool::new(0, 9);
    pool.submit(2, 4);
    assert_eq!([(); 7].map(|()| pool.starting_after(START_TIMEOUT).len()), [2, 0, 2, 0, 0, 2, 0]);
    assert!(pool.cluster.state.scale_up_error("p").unwrap().contains("did not register"));

    // This is what `doctor` suggests.
    pool.cluster.execute(apply_pool("p", 0, 9));
    assert_eq!((pool.starting_after(Millis(1)).len(), pool.cluster.state.scale_up_error("p")), (2, None));
}

#[test]
fn the_shape_is_tried_again_after_one_bad_instance() {
    let mut pool = TestPool::new(0, 9);
    pool.submit(1, 1);
    pool.after(Millis(1));
    let mut node = test_node(&pool.first());
    node.facts.executors.clear();
    pool.cluster.execute(Command::RegisterNode(node));
    assert!(pool.starting_after(Millis(START_TIMEOUT.0 - 1)).is_empty());
    assert_eq!(pool.starting_after(Millis(1)), ["p"]);
}

/// The permanent node takes 16 tasks before the instance gets one, although the instance is the tighter fit.
#[test]
fn an_idle_instance_is_the_last_choice() {
    let (mut pool, instance, _) = TestPool::with_instance();
    let spec = PoolSpec { packing: Packing::BinPack, ..pool_spec("p", 0, 1) };
    pool.cluster.execute(Command::ApplyPool { spec, mask: UpdateMask::all() });
    let mut permanent = test_node("permanent");
    permanent.facts.capacity.insert("cpu".into(), 16_000);
    pool.cluster.execute(Command::RegisterNode(permanent));
    pool.submit_gang(99);
    pool.submit(16, 1);

    let state = &pool.cluster.state;
    let placements = Planner::new(state).pass(state, 99);
    assert_eq!(placements.iter().position(|placement| placement.node == instance), Some(16));
}

#[test]
fn a_waiting_gang_does_not_hide_other_demand() {
    let mut pool = TestPool::new(0, 1);
    pool.cluster.node("own");
    pool.submit(4, 1);
    pool.submit_gang(8);
    pool.submit(9, 1);
    assert_eq!(pool.after(Millis(1)), [Requested]);
}

#[test]
fn a_straggler_does_not_fail_a_pool_that_delivers() {
    let mut pool = TestPool::new(0, 9);
    pool.submit(2, 4);
    pool.after(Millis(1));
    pool.register(4);
    assert_eq!(pool.starting_after(START_TIMEOUT), ["p"]);
    assert_eq!(pool.cluster.state.scale_up_error("p"), None);
}

#[test]
fn only_a_healthy_instance_clears_a_failure() {
    for unhealthy in [None, Some("the disk is full")] {
        let mut pool = TestPool::new(0, 9);
        pool.submit(1, 4);
        assert_eq!([(); 3].map(|()| pool.starting_after(START_TIMEOUT).len()), [1, 0, 1]);

        let state = &pool.cluster.state;
        let (name, _) = state.pool_instances("p").find(|(_, instance)| instance.state.is_pending()).unwrap();
        let mut node = test_node(name);
        node.facts = state.pool("p").unwrap().expected_facts().unwrap();
        node.facts.unhealthy = unhealthy.map(str::to_owned);
        pool.cluster.execute(Command::RegisterNode(node));
        assert_eq!(pool.cluster.state.scale_up_error("p").is_some(), unhealthy.is_some(), "{unhealthy:?}");
    }
}

impl TestPool {
    fn report_health(&mut self, instance: &str, unhealthy: Option<&str>) {
        let mut node = test_node(instance);
        node.facts = self.cluster.state.pool("p").unwrap().expected_facts().unwrap();
        node.facts.unhealthy = unhealthy.map(str::to_owned);
        self.cluster.execute(Command::RegisterNode(node));
    }
}

#[test]
fn a_pool_backs_off_until_an_instance_that_came_up_unhealthy_recovers() {
    let mut pool = TestPool::new(0, 9);
    pool.add_pool("q", 4, 0);
    pool.submit(1, 4);
    assert_eq!(pool.starting_after(Millis(1)), ["p"]);

    let instance = pool.first();
    pool.report_health(&instance, Some("the disk is full"));
    assert_eq!(pool.starting_after(Millis(1)), ["q"]);
    assert!(pool.cluster.state.scale_up_error("p").unwrap().ends_with("unhealthy: the disk is full"));

    // A later problem may be the work of a task, so it says nothing about new instances.
    for unhealthy in [None, Some("the disk is full")] {
        pool.report_health(&instance, unhealthy);
        assert_eq!(pool.cluster.state.scale_up_error("p"), None);
    }
}

#[test]
fn an_unhealthy_instance_does_not_fail_a_pool_that_delivers() {
    let bad = Some("the disk is full");
    for (reports, fails) in [([None, bad], false), ([bad, None], false), ([bad, bad], true)] {
        let mut pool = TestPool::new(2, 9);
        pool.after(Millis(1));

        let names: Vec<_> = pool.cluster.state.pool_instances("p").map(|(name, _)| name.clone()).collect();
        for (name, unhealthy) in names.iter().zip(reports) {
            pool.report_health(name, unhealthy);
        }
        assert_eq!(pool.cluster.state.scale_up_error("p").is_some(), fails, "{reports:?}");
    }
}

#[test]
fn spreading_requests_no_instances_but_distinct_does() {
    for (is_distinct, instances) in [(false, 5), (true, 50)] {
        let mut pool = TestPool::new(0, 50);
        let resources = [("cpu".into(), 100)].into();
        let mut task = TaskSpec {
            count: Count::Fixed(200),
            resources,
            one_per_node: is_distinct,
            ..test_task("work", &[])
        };
        task.placement.spread = Some(Spread { over: "name".into(), shares: [].into() });
        pool.cluster.run(test_job("job", vec![task]));
        assert_eq!(pool.starting_after(Millis(1)).len(), instances);
    }
}

/// The small pool wastes least for the small task. But the large one has to grow too, and then has room for both.
#[test]
fn an_instance_that_the_planner_would_leave_empty_is_not_requested() {
    let mut pool = TestPool::new(0, 9);
    pool.add_pool("large", 16, 0);
    pool.submit(1, 10);
    pool.submit(1, 4);
    assert_eq!(pool.starting_after(Millis(1)), ["large"]);
}

/// The task ahead has reserved the rest of the tenant's limit, so the small ones would not start on a new instance.
#[test]
fn tasks_behind_reserved_quota_request_nothing() {
    let mut pool = TestPool::new(0, 9);
    let mut tenant = TenantInTree::new("default");
    tenant.spec.limit = [("cpu".into(), 6000)].into();
    pool.cluster.execute(Command::replace_tenants(vec![tenant], false));

    let node = pool.cluster.node("own");
    let run = pool.submit(1, 4);
    pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    pool.submit(1, 4);
    pool.submit(2, 1);
    assert_eq!(pool.after(Millis(1)), []);
}

impl TestPool {
    fn submit_constrained(&mut self, constraint: &str) -> RunHandle {
        let task =
            TaskSpec { constraints: vec![Constraint::parse(constraint).unwrap()], ..test_task("work", &[]) };
        self.cluster.run(test_job("constrained", vec![task]))
    }

    fn change_identity(&mut self, change: IdentityChange) {
        let reply = self.cluster.execute(Command::ChangeIdentity { node: self.first(), change });
        assert!(!matches!(reply, Reply::Rejected(_)), "{reply:?}");
    }
}

#[test]
fn only_the_binding_of_the_join_token_applies_to_the_whole_pool() {
    for is_from_token in [false, true] {
        let mut pool = TestPool::new(1, 9);
        pool.cluster.execute(Command::replace_tenants(vec![TenantInTree::new("a")], false));
        pool.after(Millis(1));

        let attributes = [("class".into(), "db".into())].into();
        let binding = Some(NodeBinding { pool: "p".into(), attributes, tenants: ["a".into()].into() });
        if is_from_token {
            let join = NodeJoin {
                expires: Timestamp::LATEST,
                authority: 0,
                may_replace: false,
                binding,
                token: None,
            };
            pool.change_identity(IdentityChange::Join(join));
            pool.register(4);
        } else {
            pool.register(4);
            pool.change_identity(IdentityChange::Bind { binding, mask: UpdateMask::all() });
        }

        // Another tenant's task gets an instance only if that will be open to it, and `why` and `doctor` agree.
        let run = pool.submit(1, 1);
        assert_eq!(pool.advice(run)[0].contains("new instance"), !is_from_token);
        assert_eq!(pool.outlook().ends_with("would not be open to the task's tenant"), is_from_token);
        let step = pool.cluster.state.step(pool.cluster.step(run, 0));
        assert_eq!(
            explain::lasting_obstacle(&pool.cluster.state, step, pool.cluster.now).is_some(),
            is_from_token
        );
        assert_eq!(pool.starting_after(Millis(1)).len(), usize::from(!is_from_token));

        // The same holds for the attribute. Eight tasks need a second instance that has it.
        let constraints = vec![Constraint::parse("class == db").unwrap()];
        let task = TaskSpec { count: Count::Fixed(8), constraints, ..test_task("work", &[]) };
        pool.cluster.run(JobSpec { tenant: "a".into(), ..test_job("db", vec![task]) });
        assert_eq!(pool.starting_after(Millis(1)).len(), 1);
    }
}

#[test]
fn a_resized_pool_remembers_what_its_instances_have() {
    let mut pool = TestPool::new(1, 1);
    pool.after(Millis(1));
    let node = pool.register(4);
    let run = pool.submit(1, 4);
    pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();

    let run = pool.submit_constrained("kernel.version >= 4");
    assert_eq!(pool.advice(run)[0], "run `berth pool apply p --max 2`");

    // Repeating the command changes nothing.
    for _ in 0..2 {
        let mask = UpdateMask::of(&["scaling.max"]);
        pool.cluster.execute(Command::ApplyPool { spec: pool_spec("p", 0, 2), mask });
    }
    assert_eq!(pool.after(Millis(1)), [Up, Requested]);

    // Instances of another shape may have another kernel.
    pool.add_pool("p", 8, 0);
    assert_eq!(pool.cluster.state.pool("p").unwrap().observed, None);
}

#[test]
fn a_higher_max_is_not_suggested_if_earlier_tasks_would_take_the_instance() {
    let (mut pool, node, run) = TestPool::with_instance();
    pool.cluster.place(pool.cluster.task(run, 0, 0), node).unwrap();
    let runs = [pool.submit(1, 4), pool.submit(1, 4)];
    assert_eq!(runs.map(|run| pool.advice(run).concat().contains("--max")), [true, false]);
}
