//! Plays the leader, the nodes, a provider and an operator, and shows the checker what runs and what waits.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::placement::Planner;
use berth_planner::scaling::IdleTracker;
use berth_planner::{explain, scaling};
use berth_state::{State, invariants, testing, timers};
use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{
    AttemptReport, Command, HealthReport, IdentityChange, NodeJoin, NodeReport, Reserve, Scale, TenantInTree,
    UpdateMask,
};
use berth_types::fixtures::{service, test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RequestId, StepHandle};
use berth_types::job_spec::{Constraint, Count, ExecutorKind, JobSpec, Spread};
use berth_types::model::{
    HealthStatus, NodeBinding, Packing, PoolSpec, ReservationKind, Scaling, Shape, Step,
};
use berth_types::reason::EndReason;
use berth_types::resources::NamedResources;
use berth_types::time::{Millis, Timestamp};

use crate::Report;
use crate::checker::{Moment, Running, Waiting};
use crate::model::{
    Amounts, ENDLESS, GPU, Kind, MEMORY, MEMORY_MAX, Model, Node, ON_NODES, Party, Pool, TASKS, UNLIMITED,
    Work,
};

const TICK: Millis = Millis::from_secs(600);
const PROVIDER: &str = "cloud";
/// The name and the unit of each resource that nodes have.
const RESOURCES: [(&str, u64); 3] = [("cpu", 1000), ("memory", 1 << 30), ("gpu", 1000)];

pub(crate) struct Cluster {
    pub(crate) model: Model,
    pub(crate) report: Report,
    pub(crate) tick: u64,
    /// Every task that was placed so far.
    pub(crate) started: Vec<Running>,
    pub(crate) victims: usize,
    log: testing::Cluster,
    planner: Planner,
    nodes: Vec<NodeHandle>,
    running: BTreeMap<AttemptHandle, Running>,
    preempted: BTreeSet<usize>,
}

/// Converts amounts, and leaves out those that equal `unset`.
fn named(amounts: Amounts, unset: u64) -> NamedResources {
    let set = ON_NODES.into_iter().filter(|resource| amounts[*resource] != unset);
    set.map(|resource| (RESOURCES[resource].0.to_owned(), amounts[resource] * RESOURCES[resource].1))
        .collect()
}

/// Parses amounts such as `cpu=2,memory=3Gi`.
fn parse_amounts(text: &str) -> NamedResources {
    let parse = |pair: &str| {
        let (name, amount) = pair.split_once('=').unwrap();
        let (_, unit) = RESOURCES.iter().find(|(known, _)| *known == name).unwrap();
        (name.to_owned(), amount.trim_end_matches("Gi").parse::<u64>().unwrap() * unit)
    };
    text.split(',').map(parse).collect()
}

fn binding(pool: &str, owner: usize) -> NodeBinding {
    NodeBinding { pool: pool.to_owned(), attributes: [].into(), tenants: [format!("t{owner}")].into() }
}

fn tenant_settings(model: &Model, position: usize) -> TenantInTree {
    let tenant = &model.tenants[position];
    let mut settings = TenantInTree::new(&format!("t{position}"));
    settings.parent = tenant.parent.map(|parent| format!("t{parent}")).unwrap_or_default();
    settings.spec.weight = tenant.weight;
    settings.spec.limit = named(tenant.limit, UNLIMITED);
    settings.policy.running_max = tenant.limit[TASKS].try_into().ok();

    // Where the tenant adds nothing, its guarantee defaults to the sum of its children's.
    let own = named(tenant.guarantee, 0);
    settings.policy.guarantee = named(model.guarantee(Party::Tree(position)), 0);
    settings.policy.guarantee.retain(|name, _| own.contains_key(name));
    settings
}

fn job_spec(position: usize, work: &Work) -> JobSpec {
    let name = format!("w{position}");
    let mut job = match work.kind {
        Kind::Service => service(&name, work.count),
        Kind::Array | Kind::Gang => test_job(&name, vec![test_task("work", &[])]),
    };
    job.tenant = format!("t{}", work.tenant);
    job.priority = work.priority;

    let task = &mut job.tasks[0];
    if work.kind != Kind::Service {
        task.count = Count::Fixed(work.count);
        task.runtime.timeout = work.timeout_ticks.map(|ticks| Millis(ticks * TICK.0));
    }
    task.resources = named(work.request, 0);
    task.memory_max = Some(work.request[MEMORY_MAX] << 30);
    task.one_per_node = work.is_distinct;
    task.placement.gang = work.kind == Kind::Gang;
    task.placement.spread = work.spreads.then(|| Spread { over: "name".into(), shares: [].into() });

    task.constraints.extend(work.pool.map(|pool| Constraint::parse(&format!("pool == {pool}")).unwrap()));
    if work.needs_kernel {
        task.constraints.push(Constraint::parse("kernel.version >= 4").unwrap());
    }
    job
}

impl Cluster {
    /// Creates the tenants, the nodes and the pools of a model, and submits its work.
    pub(crate) fn new(model: &Model) -> Cluster {
        let log = testing::Cluster::unlimited().without_checks();
        let mut cluster = Cluster {
            model: Model { nodes: Vec::new(), work: Vec::new(), ..model.clone() },
            report: Report::default(),
            tick: 0,
            started: Vec::new(),
            victims: 0,
            planner: Planner::new(&log.state),
            log,
            nodes: Vec::new(),
            running: BTreeMap::new(),
            preempted: BTreeSet::new(),
        };

        for (position, tenant) in model.tenants.iter().enumerate() {
            cluster.note(&format!("t{position}: {tenant:?}").replace(&UNLIMITED.to_string(), "-"));
        }
        let tenants = (0..model.tenants.len()).map(|position| tenant_settings(model, position));
        cluster.execute(Command::replace_tenants(tenants.collect(), true));

        for (position, node) in model.nodes.iter().enumerate() {
            cluster.join(&format!("n{position}"), node);
        }
        model.pools.iter().for_each(|pool| cluster.create_pool(pool));
        model.work.iter().for_each(|work| cluster.submit(work));
        cluster
    }

    /// Returns a copy with a new leader and an empty report.
    pub(crate) fn fork(&self) -> Cluster {
        Cluster {
            model: self.model.clone(),
            report: Report::default(),
            started: self.started.clone(),
            log: self.log.with_state(self.state().clone()).without_checks(),
            planner: Planner::new(self.state()),
            nodes: self.nodes.clone(),
            running: self.running.clone(),
            preempted: self.preempted.clone(),
            ..*self
        }
    }

    /// Checks the state's invariants, and returns the report.
    pub(crate) fn finish(self) -> Report {
        invariants::check(self.state()).unwrap();
        self.report
    }

    fn state(&self) -> &State {
        &self.log.state
    }

    fn note(&mut self, text: &str) {
        self.report.log.push(format!("{:3} {text}", self.tick));
    }

    fn position_of(&self, node: NodeHandle) -> usize {
        self.nodes.iter().position(|known| *known == node).unwrap()
    }

    fn work_of(&self, step: &Step) -> usize {
        self.state().job(self.state().run(step.run).job).name[1..].parse().unwrap()
    }

    fn execute(&mut self, command: Command) {
        let applied = self.log.apply(None, command);
        match &applied.reply {
            Reply::Rejected(rejection) => self.report.violate(format!("rejected: {rejection}")),
            Reply::Placed { rejected } if !rejected.is_empty() => {
                self.report.violate(format!("rejected: {rejected:?}"));
            }
            _ => {}
        }

        self.planner.observe(&self.log.state, &applied.events);
        for event in applied.events {
            if let StateEvent::AttemptPlaced { attempt, node } = event {
                self.observe_start(attempt, node);
            } else if let StateEvent::AttemptEnded { attempt, .. } = event {
                self.running.remove(&attempt);
            }
        }
    }

    fn observe_start(&mut self, attempt: AttemptHandle, node: NodeHandle) {
        let position = self.work_of(self.state().step_of_attempt(attempt));
        let work = &self.model.work[position];
        let index = self.state().task(self.state().attempt(attempt).task).index;
        let ticks = match work.kind {
            Kind::Service => ENDLESS,
            Kind::Array if work.ticks < ENDLESS => work.ticks - u64::from(index) % work.ticks,
            Kind::Array | Kind::Gang => work.ticks,
        };

        let node = self.position_of(node);
        let task = Running { work: position, node, ends: self.tick + ticks };
        self.note(&format!("w{position} starts on node {node} until {}", task.ends));
        self.running.insert(attempt, task);
        self.started.push(task);
    }

    fn waiting_step(&self, handle: StepHandle) -> Waiting {
        let step = self.state().step(handle);
        Waiting {
            work: self.work_of(step),
            tasks: self.state().placed_together(step).into(),
            has_reservation: self.state().tables().reservations().get(&handle).is_some(),
        }
    }

    pub(crate) fn moment(&self) -> Moment<'_> {
        let waiting = self.state().index().queue().iter().map(|key| self.waiting_step(key.step)).collect();
        Moment {
            model: &self.model,
            running: self.running.values().copied().collect(),
            waiting,
            preempted: &self.preempted,
        }
    }

    /// Lets the checker judge the present moment.
    pub(crate) fn judge(&mut self, check: impl FnOnce(&Moment<'_>, &mut Report)) {
        let mut report = std::mem::take(&mut self.report);
        let was_clean = report.violations.is_empty();
        check(&self.moment(), &mut report);

        if was_clean && !report.violations.is_empty() {
            for key in self.state().index().queue() {
                let reason = explain::step_wait_reason(self.state(), key.step);
                report
                    .log
                    .push(format!("    w{} waits: {reason:?}", self.work_of(self.state().step(key.step))));
            }
        }
        self.report = report;
    }

    pub(crate) fn starts_of(&self, work: usize) -> usize {
        self.started.iter().filter(|task| task.work == work).count()
    }

    pub(crate) fn is_reserved(&self, node: usize) -> bool {
        self.state()
            .reservations()
            .iter()
            .any(|(_, reservation)| reservation.nodes.contains(&self.nodes[node]))
    }

    pub(crate) fn submit(&mut self, work: &Work) {
        let position = self.model.work.len();
        self.model.work.push(work.clone());
        self.note(&format!("w{position}: {work:?}"));

        let features = [
            ("gang", work.kind == Kind::Gang),
            ("service", work.kind == Kind::Service),
            ("GPU", work.request[GPU] > 0),
            ("burst", work.request[MEMORY_MAX] > work.request[MEMORY]),
        ];
        for (name, _) in features.into_iter().filter(|(_, is_used)| *is_used) {
            self.report.count(name);
        }

        let start = (work.kind != Kind::Service).then_some(RequestId(position as u128 + 1));
        let command = testing::submit(job_spec(position, work), start);
        if !self.model.exceeds_limit(work) {
            return self.execute(command);
        }

        self.report.count("refused");
        if !matches!(self.log.execute(command), Reply::Rejected(_)) {
            self.report.violate(format!("limit: w{position} is accepted"));
        }
    }

    /// Runs passes until nothing changes. Victims outlive one pass of each kind.
    pub(crate) fn settle(&mut self) {
        for _ in 0..100 {
            let stopping = self.state().index().stopping().iter().copied().collect::<Vec<_>>();
            let has_placed = self.place();
            let has_reserved = self.reserve();
            if !has_placed && !has_reserved && stopping.is_empty() {
                return;
            }
            self.end(&stopping, &EndReason::FailedSignal(15));
        }
        self.report.violate("preemption: the passes do not come to an end".to_owned());
    }

    fn place(&mut self) -> bool {
        let placements = self.planner.pass(&self.log.state, 4096);
        if placements.is_empty() {
            return false;
        }

        self.execute(Command::Place(placements));
        self.judge(|moment, report| moment.check_limits(report));
        true
    }

    fn reserve(&mut self) -> bool {
        let changes = self.planner.preemption_pass(&self.log.state, self.log.now);
        if changes.is_empty() {
            return false;
        }

        self.check_victims(&changes);
        self.execute(Command::Reserve(changes));
        true
    }

    /// Returns the tasks for which victims are making room. They already count toward what their tenants borrow.
    fn promised_tasks(&self, changes: &[Reserve]) -> Vec<Running> {
        let mut reservations: BTreeMap<_, _> = self.state().reservations().into_iter().collect();
        reservations
            .extend(changes.iter().filter_map(|change| Some((change.step, change.reservation.as_ref()?))));
        reservations.retain(|_, reservation| reservation.kind == ReservationKind::Preempts);

        let mut tasks = Vec::new();
        for (step, reservation) in reservations {
            let work = self.work_of(self.state().step(step));
            tasks.extend(reservation.nodes.iter().map(|node| Running {
                work,
                node: self.position_of(*node),
                ends: 0,
            }));
        }
        tasks
    }

    fn check_victims(&mut self, changes: &[Reserve]) {
        let mut preemptions = Vec::new();
        let mut promised = self.promised_tasks(changes);
        let mut leaving: BTreeSet<AttemptHandle> = self.state().index().stopping().iter().copied().collect();
        for change in changes {
            let waiting = self.waiting_step(change.step);
            self.note(&format!("w{} reserves {:?}", waiting.work, change.reservation));
            for victim in &change.victims {
                let lost = self.running[victim];
                self.note(&format!("w{} preempts w{} on node {}", waiting.work, lost.work, lost.node));
                preemptions.push((waiting, lost.work));
                leaving.insert(*victim);
            }
        }
        self.victims += preemptions.len();
        self.preempted.extend(preemptions.iter().map(|(_, lost)| *lost));

        let is_lost_gang = |work: usize| {
            self.model.work[work].kind == Kind::Gang && preemptions.iter().any(|(_, lost)| *lost == work)
        };
        let staying = self
            .running
            .iter()
            .filter(|(attempt, task)| !leaving.contains(attempt) && !is_lost_gang(task.work));
        let staying = staying.map(|(_, task)| *task).collect();
        self.judge(|moment, report| {
            promised.extend(&moment.running);
            let before = Moment { running: promised, ..moment.clone() };
            let after = Moment { running: staying, ..moment.clone() };
            for (waiting, victim) in preemptions {
                before.check_preemption(&after, waiting, victim, report);
            }
        });
    }

    fn end(&mut self, attempts: &[AttemptHandle], reason: &EndReason) {
        for (position, node) in self.nodes.clone().into_iter().enumerate() {
            let record = self.state().node(node);
            let is_here = |attempt: &&AttemptHandle| {
                self.running.get(attempt).is_some_and(|task| task.node == position)
            };
            let reports: Vec<_> = (record.reported + 1..)
                .zip(attempts.iter().filter(is_here))
                .map(|(sequence, &attempt)| AttemptReport {
                    sequence,
                    attempt,
                    update: self.log.ended(reason.clone(), ""),
                })
                .collect();

            if !reports.is_empty() {
                self.execute(Command::Report(NodeReport {
                    node,
                    epoch: record.epoch,
                    journal: record.journal,
                    reports,
                }));
            }
        }
    }

    /// Lets the time of a tick pass, without bringing any task closer to its end.
    pub(crate) fn sleep(&mut self) {
        let unready = self.state().tables().health().iter().filter(|(_, health)| !health.status.ready);
        for attempt in unready.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            let node = self.state().attempt(attempt).node;
            let attempts = vec![(attempt, HealthStatus { ready: true, ..HealthStatus::default() })];
            self.execute(Command::RecordHealth(HealthReport {
                node,
                epoch: self.state().node(node).epoch,
                attempts,
            }));
        }

        self.log.sleep(TICK);
        self.execute(Command::Advance);
        while timers::advance_needed(self.state(), self.log.now) {
            self.execute(Command::Advance);
        }
    }

    /// Moves on to the next tick, and finishes the tasks that are due.
    pub(crate) fn advance(&mut self) {
        self.sleep();
        self.tick += 1;

        let due = self.running.iter().filter(|(_, task)| task.ends <= self.tick);
        let due: Vec<_> = due.map(|(attempt, _)| *attempt).collect();
        self.end(&due, &EndReason::Succeeded);
    }

    /// Lets a host join with a token that binds it to the node's owner, and registers its agent.
    fn join(&mut self, name: &str, node: &Node) {
        let binding = node.owner.map(|owner| binding(node.pool, owner));
        let join =
            NodeJoin { expires: Timestamp::LATEST, authority: 0, may_replace: false, binding, token: None };
        self.execute(Command::ChangeIdentity { node: name.to_owned(), change: IdentityChange::Join(join) });

        let mut registration = test_node(name);
        registration.facts.capacity = named(node.capacity, 0);
        registration.facts.attributes =
            [("pool".into(), node.pool.into()), ("kernel.version".into(), "6.1".into())].into();
        self.execute(Command::RegisterNode(registration));

        self.note(&format!("node {}: {name} {node:?}", self.nodes.len()));
        self.nodes.push(self.state().node_named(name).unwrap());
        self.model.nodes.push(node.clone());
    }

    /// Creates a pool with one instance, from which the autoscaler learns what the shape does not say.
    fn create_pool(&mut self, pool: &Pool) {
        let resources = named(pool.node.capacity, 0);
        let shape = Shape { resources, attributes: [].into(), executors: [ExecutorKind::Fake].into() };
        let scaling =
            Scaling { provider: PROVIDER.into(), min: 1, max: pool.max, shape, ..Scaling::default() };
        let packing = if pool.spreads { Packing::Spread } else { Packing::BinPack };
        let spec = PoolSpec { name: pool.node.pool.into(), packing, scaling: Some(scaling) };
        self.note(&format!("{pool:?}"));
        self.execute(Command::ApplyPool { spec, mask: UpdateMask::all() });
        self.request_instances();
        self.start_instances();

        if pool.min > 1 {
            self.resize(pool.node.pool, "scaling.min", pool.min);
        }
        if let Some(owner) = pool.first_owner {
            let node = self.state().node_name(*self.nodes.last().unwrap()).to_owned();
            let change = IdentityChange::Bind {
                binding: Some(binding(pool.node.pool, owner)),
                mask: UpdateMask::all(),
            };
            self.execute(Command::ChangeIdentity { node, change });
            self.model.nodes.last_mut().unwrap().owner = Some(owner);
            self.report.count("bound instance");
        }
    }

    fn resize(&mut self, pool: &str, path: &str, size: u32) {
        let scaling = Some(Scaling { min: size, max: size, ..Scaling::default() });
        let spec = PoolSpec { scaling, ..PoolSpec::new(pool) };
        self.execute(Command::ApplyPool { spec, mask: UpdateMask::of(&[path]) });
    }

    pub(crate) fn pool_size(&self, pool: &Pool) -> u32 {
        self.state().pool_size(pool.node.pool)
    }

    /// Commits one decision of the autoscaler, and returns the number of instances that it has requested.
    pub(crate) fn request_instances(&mut self) -> u32 {
        let changes =
            scaling::decide(self.state(), &[PROVIDER.into()], &IdleTracker::default(), self.log.now);
        let counts =
            changes.iter().map(|change| if let Scale::Grow { count, .. } = change { *count } else { 0 });
        let requested = counts.sum();

        if !changes.is_empty() {
            self.note(&format!("{changes:?}"));
            self.execute(Command::Scale(changes));
        }
        requested
    }

    /// Lets all requested instances join.
    pub(crate) fn start_instances(&mut self) {
        for pool in self.model.pools.clone() {
            let instances = self.state().pool_instances(pool.node.pool);
            let pending = instances.filter(|(_, instance)| instance.state.is_pending());
            for name in pending.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                self.join(&name, &pool.node);
            }
        }
    }

    /// Returns what `berth why` suggests for some waiting work.
    pub(crate) fn suggestions(&self, work: usize) -> Vec<String> {
        let mut steps = self.state().index().queue().iter().map(|key| key.step);
        let step = steps.find(|step| self.work_of(self.state().step(*step)) == work).unwrap();
        explain::explain_step(self.state(), step).map(|why| why.advice).unwrap_or_default()
    }

    /// Runs the quota and pool commands in a suggestion, and returns their flags.
    pub(crate) fn follow(&mut self, suggestion: &str) -> Vec<&'static str> {
        let mut flags = Vec::new();
        for command in suggestion.split('`') {
            match command.split(' ').collect::<Vec<_>>()[..] {
                ["berth", "pool", "apply", pool, "--max", size] => {
                    self.resize(pool, "scaling.max", size.parse().unwrap());
                    flags.push("--max");
                }
                ["berth", "tenant", "apply", tenant, flag, value] => {
                    flags.push(self.change_tenant(tenant, flag, value))
                }
                ["berth", "pool" | "tenant", "apply", ..] => panic!("unknown command: {command}"),
                _ => {}
            }
        }
        flags
    }

    fn change_tenant(&mut self, tenant: &str, flag: &str, value: &str) -> &'static str {
        let mut settings = self.state().tenant_in_tree(tenant);
        let flag = match flag {
            "--limit" => {
                settings.spec.limit.extend(parse_amounts(value));
                "--limit"
            }
            "--guarantee" => {
                settings.policy.guarantee.extend(parse_amounts(value));
                "--guarantee"
            }
            "--max-running" => {
                settings.policy.running_max = value.parse().ok();
                "--max-running"
            }
            _ => panic!("unknown flag: {flag}"),
        };
        self.execute(Command::replace_tenants(vec![settings], false));
        flag
    }
}
