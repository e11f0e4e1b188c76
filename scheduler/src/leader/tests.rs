//! Tests the leader without threads, clocks or sockets. The harness applies its proposals and records its
//! messages.
//!
//! Times are in milliseconds. The first argument of `hello`, `send` and `rejection` is a connection number.
//! Assigning a new `cluster.leader` simulates a failover. The expected figures follow from these rules:
//!
//! - A node is lost when its lease expires, 5,000 after its last heartbeat. Tests check both sides of such a
//!   deadline by advancing 4,999 and then 1.
//! - An attempt with a disconnect timeout of 30,000 is abandoned 30,030 after that, which allows for 0.1%
//!   clock drift. That is 35,030 after the last heartbeat.
//! - If the agent may know of a maintenance window, the disconnect timeout starts at the end of the window.
//! - Each registration gives a node a new epoch, the index of that log entry. An agent that reconnects
//!   presents its epoch to avoid registering again.

use std::collections::VecDeque;

use berth_proto::agent::{from_agent, rejected::Code, to_agent};
use berth_proto::convert::facts;
use berth_proto::v1;
use berth_raft::entry::EntryId;
use berth_raft::machine::StateMachine;
use berth_types::command::reply::Applied;
use berth_types::command::{DeleteScope, Origin, Submit, TenantInTree};
use berth_types::encoding::level;
use berth_types::fixtures::{self, test_node, test_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{
    ExecutorKind, JobSpec, Missed, OnDisconnect, Overlap, RuntimeOptions, Schedule, TaskSpec,
};
use berth_types::model::{NodeFacts, NodeState};
use berth_types::time::Timestamp;

use super::*;
use crate::raft_log::Request;
use crate::raft_log::state_machine::ClusterStateMachine;

const CLUSTER: ClusterId = ClusterId(77);
const BUSY: NotApplied = NotApplied::Busy { retry_after: Millis(50) };

struct Cluster {
    machine: ClusterStateMachine,
    view: View,
    index: u64,
    now: Now,
    leader: Leader,
    sent: Vec<(ConnectionId, agent::ToAgent)>,
    closed: Vec<ConnectionId>,
    /// The number of times that the leader has proposed to declare a node lost.
    lost: usize,
    /// Whether the leader receives each new view before it receives the outcomes of the proposals applied in
    /// that view.
    view_first: bool,
}

impl Cluster {
    fn new() -> Cluster {
        let machine = ClusterStateMachine::new();
        let view = View::of(&machine, EntryId { term: 1, index: 0 });
        let now = Now {
            time: Timestamp(1_000_000),
            lead: Millis(0),
            monotonic: Millis(0),
            schedules_suspended: false,
        };
        let leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(view.clone()), now);
        Cluster {
            machine,
            view,
            index: 0,
            now,
            leader,
            sent: Vec::new(),
            closed: Vec::new(),
            lost: 0,
            view_first: true,
        }
    }

    /// Passes in an input, and applies all proposals until there are no more.
    fn handle(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for output in self.leader.handle(input, self.now) {
                match output {
                    Output::Propose(ticket, command, proposer) => {
                        self.lost += usize::from(matches!(*command, Command::MarkNodeLost { .. }));
                        let request = Request { origin: Origin::Leader, ..proposer.request(*command) };
                        let (entry, applied) = self.apply(request);
                        let view = Input::View(Arc::new(self.view.clone()));
                        let outcome = Input::Outcome(ticket, Ok((entry, applied)));
                        let both = if self.view_first { [view, outcome] } else { [outcome, view] };
                        inputs.extend(both);
                    }
                    Output::Send(connection, message) => self.sent.push((connection, *message)),
                    Output::Close(connection) => self.closed.push(connection),
                }
            }
        }
    }

    fn apply(&mut self, request: Request) -> (EntryId, Arc<Applied>) {
        self.index += 1;
        let entry = EntryId { term: 1, index: self.index };
        let bytes = request.into_envelope(self.machine.state(), 1, self.now.time + self.now.lead).encode();
        let applied = self.machine.apply(entry, &bytes).unwrap();
        self.view.extend(&self.machine, entry, &[(entry, Arc::clone(&applied))]);
        (entry, applied)
    }

    /// Advances time, ticking the leader at least once a second.
    fn advance(&mut self, millis: u64) {
        let mut left = millis;
        while left > 0 {
            let step = left.min(1000);
            left -= step;
            self.skip(step);
            self.handle(Input::Tick);
        }
    }

    /// Advances time without ticking the leader.
    fn skip(&mut self, millis: u64) {
        self.now.time = self.now.time + Millis(millis);
        self.now.monotonic = Millis(self.now.monotonic.0 + millis);
    }

    fn apply_now(&mut self, command: Command) -> EntryId {
        let request =
            Request { key: None, actor: "ann".into(), origin: Origin::Client, command, from: String::new() };
        self.apply(request).0
    }

    /// Returns a view whose event history was lost.
    fn view_after_gap(&self) -> Input {
        Input::View(Arc::new(View::of(&self.machine, EntryId { term: 1, index: self.index })))
    }

    /// Opens a connection and greets the leader as the agent of `n1`. `change` may edit the greeting.
    fn hello(&mut self, connection: u64, change: impl FnOnce(&mut agent::Hello)) {
        let capacity = [("cpu".to_owned(), 1000)].into();
        let facts = NodeFacts { capacity, run_dirs: "/runs".into(), ..test_node("n1").facts };
        let mut hello = agent::Hello {
            node: "n1".into(),
            journal: vec![1; 16].into(),
            facts: Some(facts::to_proto(&facts)),
            ..agent::Hello::default()
        };
        change(&mut hello);
        self.handle(Input::Opened(ConnectionId(connection)));
        self.send(connection, from_agent::Message::Hello(hello));
    }

    fn send(&mut self, connection: u64, message: from_agent::Message) {
        let message = agent::FromAgent { message: Some(message) };
        self.handle(Input::Message(ConnectionId(connection), Box::new(message)));
    }

    fn rejection(&self, connection: u64) -> Option<Code> {
        let of = |(id, message): &(ConnectionId, agent::ToAgent)| match &message.message {
            Some(to_agent::Message::Rejected(refused)) if id.0 == connection => Some(refused.code()),
            _ => None,
        };
        self.sent.iter().find_map(of)
    }

    fn node_state(&self) -> NodeState {
        let state = self.machine.state();
        state.node(state.node_named("n1").unwrap()).state
    }
}

#[test]
fn hello_gets_welcome_and_full_state() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let [(_, welcome), (_, desired)] = &cluster.sent[..] else { panic!("{:?}", cluster.sent) };
    assert!(matches!(welcome.message, Some(to_agent::Message::Welcome(_))));
    assert!(matches!(&desired.message, Some(to_agent::Message::Desired(set)) if set.full && !set.more));
    assert_eq!(welcome.fence.as_ref().unwrap().node_epoch, 1);
}

#[test]
fn heartbeat_with_extreme_values_is_acknowledged() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.advance(1_000);
    let applied = Some(agent::Generation { term: u64::MAX, index: u64::MAX });
    let heartbeat =
        agent::Heartbeat { boot_ms: u64::MAX, applied, time_ms: u64::MAX, maintenance_ms: u64::MAX };
    cluster.send(1, from_agent::Message::Heartbeat(heartbeat));
    assert!(matches!(cluster.sent.last().unwrap().1.message, Some(to_agent::Message::HeartbeatAck(_))));
}

#[test]
fn erasure_is_repeated_across_leaders_until_the_node_confirms_it() {
    let requested = |cluster: &mut Cluster| {
        cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        match cluster.sent.pop().unwrap().1.message {
            Some(to_agent::Message::EraseTenants(erasures)) => Some(erasures),
            _ => None,
        }
    };
    let erased = |through| from_agent::Message::TenantsErased(agent::TenantsErased { through });

    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.apply_now(Command::apply_tenant(TenantInTree::new("acme").spec));
    let id = cluster.machine.state().tenant_id("acme").unwrap();
    assert_eq!(requested(&mut cluster), None);

    cluster.apply_now(Command::delete_tenant("acme", DeleteScope::Tenant));
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.advance(1_000);
    let expected = Some(agent::EraseTenants {
        tenants: vec![agent::ErasedTenant { id: id.0, name: "acme".into() }],
        through: 1,
    });
    assert_eq!(requested(&mut cluster), expected);

    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.hello(1, |hello| hello.epoch = 1);
    cluster.send(1, erased(2));
    assert_eq!(requested(&mut cluster), expected, "a node cannot confirm future erasures");

    let index = cluster.index;
    cluster.send(1, erased(1));
    cluster.send(1, erased(1));
    assert_eq!(cluster.index, index + 1, "a repeated confirmation is not proposed");
    assert_eq!(requested(&mut cluster), None);
}

/// A request has the oldest page of erasures, and at times a later page. Over 32 minutes of heartbeats, both
/// forms must occur.
#[test]
fn unconfirmed_erasures_do_not_hold_back_later_ones() {
    let page = session::ERASURES_PER_PAGE;
    let mut cluster = Cluster::new();
    for number in 1..=page + 1 {
        let name = format!("t{number}");
        cluster.apply_now(Command::apply_tenant(TenantInTree::new(&name).spec));
        cluster.apply_now(Command::delete_tenant(&name, DeleteScope::Tenant));
    }
    assert_eq!(cluster.machine.state().last_erasure(), page + 1);

    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.hello(1, |_| {});

    let mut newest = BTreeSet::new();
    for minute in 0..32 {
        let heartbeat = agent::Heartbeat { boot_ms: minute * 60_000, ..agent::Heartbeat::default() };
        cluster.send(1, from_agent::Message::Heartbeat(heartbeat));
        let Some(to_agent::Message::EraseTenants(mut request)) = cluster.sent.pop().unwrap().1.message else {
            panic!("no erasure was requested");
        };

        assert_eq!(request.tenants[0].name, "t1");
        assert_eq!(request.through, page, "only the oldest page can be confirmed");
        newest.insert(request.tenants.pop().unwrap().name);
    }
    assert_eq!(newest, BTreeSet::from([page, page + 1].map(|number| format!("t{number}"))));
}

#[test]
fn reconnect_keeps_epoch_and_closes_old_session() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.hello(2, |hello| hello.epoch = 1);
    assert_eq!(cluster.index, 1, "nothing was appended to the log");
    assert_eq!(cluster.rejection(1), Some(Code::Replaced));
    assert_eq!(cluster.leader.nodes_served(), 1);
}

/// During a rolling upgrade, an agent can be older or newer than the leader.
#[test]
fn serves_agents_of_earlier_and_later_releases() {
    for agent_level in [level::MAX_SUPPORTED - 1, level::MAX_SUPPORTED, level::MAX_SUPPORTED + 1] {
        let mut cluster = Cluster::new();
        cluster.hello(1, |hello| {
            hello.version = format!("0.{agent_level}.0");
            let attributes = &mut hello.facts.as_mut().unwrap().attributes;
            attributes.insert(level::ATTRIBUTE.to_owned(), agent_level.to_string());
        });
        assert_eq!(cluster.rejection(1), None);
        assert_eq!(cluster.leader.nodes_served(), 1);

        let state = cluster.machine.state();
        assert_eq!(state.node(state.node_named("n1").unwrap()).facts.level(), agent_level);
    }
}

#[test]
fn serves_an_agent_with_unknown_executors_and_isolation_features() {
    const UNKNOWN: i32 = 999;
    let mut cluster = Cluster::new();
    cluster.hello(1, |hello| {
        let ready = v1::ExecutorStatus { ready: true, ..v1::ExecutorStatus::default() };
        let executors = &mut hello.facts.as_mut().unwrap().executors;
        executors.insert(0, v1::ExecutorStatus { kind: UNKNOWN, ..ready.clone() });
        executors.push(v1::ExecutorStatus {
            kind: v1::ExecutorKind::Exec.into(),
            missing: vec![UNKNOWN],
            ..ready
        });
    });
    assert_eq!(cluster.rejection(1), None);

    let state = cluster.machine.state();
    let executors = &state.node(state.node_named("n1").unwrap()).facts.executors;
    assert_eq!(executors.len(), 2);
    assert!(executors[&ExecutorKind::Fake].ready);
    assert!(!executors[&ExecutorKind::Exec].ready);
}

#[test]
fn rejects_wrong_cluster_and_duplicate_name() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.hello(2, |hello| hello.cluster_id = vec![9; 16].into());
    assert_eq!(cluster.rejection(2), Some(Code::WrongCluster));
    cluster.hello(3, |hello| hello.journal = vec![2; 16].into());
    assert_eq!(cluster.rejection(3), Some(Code::NameTaken));
    assert_eq!(cluster.closed, [ConnectionId(2), ConnectionId(3)]);
}

#[test]
fn node_is_lost_when_lease_expires() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});

    for _ in 0..10 {
        cluster.advance(1000);
        cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    assert_eq!(cluster.node_state(), NodeState::Ready);

    // The lease ends 5 seconds after the last heartbeat.
    cluster.advance(4999);
    assert_eq!(cluster.node_state(), NodeState::Ready);
    cluster.advance(1);
    assert!(matches!(cluster.node_state(), NodeState::Lost { .. }));
    assert_eq!(cluster.lost, 1);
    assert_eq!(cluster.rejection(1), Some(Code::StaleEpoch));
}

/// An idle node may skip three heartbeats, which extends its lease from 5 s to 8 s.
#[test]
fn idle_node_in_large_cluster_gets_longer_lease() {
    let large = Config { idle_heartbeat_above_nodes: 0, ..Config::default() };
    let heartbeat = |cluster: &mut Cluster| {
        cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        let Some(to_agent::Message::HeartbeatAck(ack)) = cluster.sent.pop().unwrap().1.message else {
            panic!()
        };
        ack.idle_delay_ms
    };
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    assert_eq!(heartbeat(&mut cluster), 0, "the cluster is small");

    cluster.leader = Leader::new(large, CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.advance(7_999);
    assert_eq!(
        cluster.node_state(),
        NodeState::Ready,
        "the previous leader may have granted the idle interval"
    );
    cluster.hello(1, |hello| hello.epoch = 1);
    assert_eq!(heartbeat(&mut cluster), 3_000);
    cluster.advance(7_999);
    assert_eq!(cluster.node_state(), NodeState::Ready);
    cluster.advance(1);
    assert_eq!(cluster.lost, 1);

    cluster.hello(1, |_| {});
    let spec = Some(Arc::new(fixtures::test_job("one", vec![test_task("work", &[])])));
    let tenant = "default".into();
    let job = "one".into();
    let start = Some(RequestId(1));
    cluster.apply_now(Command::Submit(Submit { tenant, job, spec, start, ..Submit::default() }));
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    assert_eq!(heartbeat(&mut cluster), 0, "the node has an attempt");
}

#[test]
fn new_leader_waits_a_full_lease() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.now.monotonic = Millis(1_000_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.advance(4999);
    assert_eq!(cluster.lost, 0);
    cluster.advance(1);
    assert_eq!(cluster.lost, 1);
}

/// Starts a new leader for 70 nodes, and reconnects `returning` of them at a rate of two per second. Returns
/// the number of nodes declared lost half a second after the last reconnection.
fn reconnect_slowly(cluster: &mut Cluster, returning: u8) -> usize {
    let hello = |cluster: &mut Cluster, number: u8, epoch| {
        cluster.hello(number.into(), |hello| {
            (hello.node, hello.journal, hello.epoch) = (format!("n{number}"), vec![number; 16].into(), epoch);
        });
    };
    (1..=70).for_each(|number| hello(cluster, number, 0));
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    for number in 1..=returning {
        let epoch =
            cluster.view.state.node(cluster.view.state.node_named(&format!("n{number}")).unwrap()).epoch;
        hello(cluster, number, epoch.0);
        for back in 1..=number {
            cluster.send(back.into(), from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        }
        cluster.advance(500);
    }
    cluster.lost
}

#[test]
fn new_leader_waits_while_agents_reconnect() {
    let mut cluster = Cluster::new();
    assert_eq!(reconnect_slowly(&mut cluster, 40), 0);
    cluster.advance(500);
    assert_eq!(cluster.lost, 30, "no agent has reconnected for a second");
}

/// Six leases are 30 s, which is the time that 60 reconnections take. The other 10 nodes are then lost.
#[test]
fn new_leader_waits_at_most_six_leases() {
    assert_eq!(reconnect_slowly(&mut Cluster::new(), 59), 0);
    assert_eq!(reconnect_slowly(&mut Cluster::new(), 60), 10);
}

#[test]
fn new_agent_process_gets_new_epoch() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.handle(Input::Closed(ConnectionId(1)));
    cluster.hello(2, |hello| {
        hello.epoch = 1;
        hello.incarnation = vec![2; 16].into();
    });
    let welcome = cluster.sent.iter().rfind(|(connection, _)| connection.0 == 2).unwrap();
    assert_eq!(welcome.1.fence.as_ref().unwrap().node_epoch, 2);
}

/// Returns changed facts for the node of [`Cluster::hello`].
fn changed_facts() -> from_agent::Message {
    let facts = NodeFacts { capacity: [("cpu".to_owned(), 2000)].into(), ..NodeFacts::default() };
    from_agent::Message::FactsChanged(agent::FactsChanged { facts: Some(facts::to_proto(&facts)) })
}

#[test]
fn changed_facts_renew_session_in_either_input_order() {
    for view_first in [true, false] {
        let mut cluster = Cluster::new();
        cluster.view_first = view_first;
        cluster.hello(1, |_| {});
        cluster.sent.clear();

        cluster.send(1, changed_facts());
        assert_eq!(cluster.rejection(1), None);
        let [(_, welcome), (_, desired)] = &cluster.sent[..] else { panic!("{:?}", cluster.sent) };
        assert!(matches!(welcome.message, Some(to_agent::Message::Welcome(_))));
        assert!(matches!(&desired.message, Some(to_agent::Message::Desired(set)) if set.full));
        assert_eq!(welcome.fence.as_ref().unwrap().node_epoch, 2);
        assert_eq!(cluster.leader.nodes_served(), 1);
    }
}

#[test]
fn renewing_session_uses_old_epoch_until_welcome() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.sent.clear();

    // Apply the proposal by hand, so that the leader gets its outcome but not yet the new view.
    let message = agent::FromAgent { message: Some(changed_facts()) };
    let input = Input::Message(ConnectionId(1), Box::new(message));
    let outputs = cluster.leader.handle(input, cluster.now);
    let [Output::Propose(ticket, command, proposer)] = &outputs[..] else { panic!("{outputs:?}") };
    let request = proposer.clone().request((**command).clone());
    let outcome = cluster.apply(request);
    cluster.handle(Input::Outcome(*ticket, Ok(outcome)));

    cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    // The agent sent these reports before learning its new epoch, and will resend them.
    cluster.send(1, from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![] }));
    let epochs: Vec<u64> =
        cluster.sent.iter().map(|(_, message)| message.fence.as_ref().unwrap().node_epoch).collect();
    assert_eq!(
        epochs,
        [1, 2, 2],
        "an acknowledgment, then the welcome and the desired state: {:?}",
        cluster.sent
    );
    assert_eq!(cluster.rejection(1), None);
}

/// The new leader starts from an empty state, so it learns of the node from a view and has no session with
/// it.
#[test]
fn node_gets_lease_if_session_closes_before_registration() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.handle(Input::Closed(ConnectionId(1)));
    cluster.leader = Leader::new(
        Config::default(),
        CLUSTER,
        1,
        Arc::new(View::of(&ClusterStateMachine::new(), EntryId::default())),
        cluster.now,
    );
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.advance(4999);
    assert_eq!(cluster.lost, 0);
    cluster.advance(1);
    assert_eq!(cluster.lost, 1);
}

#[test]
fn report_gap_closes_session() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let update = agent::attempt_report::Update::Started(agent::Started { at_ms: 5, ports: Vec::new() });
    let report = agent::AttemptReport { sequence: 2, attempt: 7, update: Some(update) };
    cluster.send(1, from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![report] }));
    assert_eq!(cluster.rejection(1), Some(Code::Closed));
}

/// Returns a command that submits a single-task job scheduled every second.
fn every_second(missed: Missed) -> Command {
    let mut schedule = fixtures::every(Millis(1000), Overlap::AllowAll);
    schedule.catch_up.missed = missed;
    a_job("every", Some(schedule), Some(OnDisconnect::Replace), None)
}

/// Returns a command that starts one run of a single-task job.
fn one_run(on_disconnect: OnDisconnect) -> Command {
    a_job("once", None, Some(on_disconnect), Some(RequestId(1)))
}

fn a_job(
    name: &str,
    schedule: Option<Schedule>,
    on_disconnect: Option<OnDisconnect>,
    start: Option<RequestId>,
) -> Command {
    let handling = RuntimeOptions {
        timeout: None,
        stop_grace: Millis(0),
        network: None,
        stop: Default::default(),
        api: None,
    };
    let task = TaskSpec { runtime: handling, on_disconnect, resources: [].into(), ..test_task("tick", &[]) };
    let spec = JobSpec { schedule, ..fixtures::test_job(name, vec![task]) };
    let tenant = spec.tenant.clone();
    let job = spec.name.clone();
    Command::Submit(Submit { tenant, job, spec: Some(Arc::new(spec)), start, ..Submit::default() })
}

#[test]
fn unmeasured_clock_suspends_schedules() {
    let mut cluster = Cluster::new();
    let request = Request {
        key: None,
        actor: "ann".into(),
        origin: Origin::Client,
        command: every_second(Missed::All),
        from: String::new(),
    };
    cluster.apply(request);
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.now.schedules_suspended = true;
    cluster.advance(3000);
    assert_eq!(cluster.machine.state().tables().outcomes().len(), 0);
    cluster.now.schedules_suspended = false;
    cluster.advance(1);
    assert_eq!(cluster.machine.state().tables().outcomes().len(), 3);
}

/// Cluster time moves 25 hours ahead, and then the leader's clock returns to where it was.
#[test]
fn timers_use_state_time_when_leader_clock_is_behind() {
    let mut cluster = Cluster::new();
    let keyed = |key| Request {
        key: Some(RequestId(key)),
        actor: "ann".into(),
        origin: Origin::Client,
        command: every_second(Missed::Latest),
        from: String::new(),
    };
    cluster.apply(keyed(1));
    let behind = cluster.now;
    // A single gap of more than a day would suspend retention.
    cluster.skip(13 * 3_600_000);
    cluster.apply_now(Command::Advance);
    cluster.skip(12 * 3_600_000);
    cluster.apply(keyed(2));
    cluster.now = Now { monotonic: cluster.now.monotonic, ..behind };
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    let remembered: Vec<_> =
        cluster.machine.state().tables().requests().iter().map(|(key, _)| *key).collect();
    assert_eq!(remembered, [RequestId(2)], "the first key expires after a day");
}

#[test]
fn retries_rejected_proposal() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.advance(4_900);
    cluster.skip(100);
    let lose = |outputs: &[Output]| match outputs {
        [Output::Propose(ticket, command, Proposer::Leader)]
            if matches!(**command, Command::MarkNodeLost { .. }) =>
        {
            Some(*ticket)
        }
        _ => None,
    };
    let ticket = lose(&cluster.leader.handle(Input::Tick, cluster.now)).expect("the lease has expired");
    let after = cluster.leader.handle(Input::Outcome(ticket, Err(BUSY)), cluster.now);
    assert!(after.is_empty(), "the retry is delayed");
    cluster.skip(100);
    assert!(lose(&cluster.leader.handle(Input::Tick, cluster.now)).is_some());
}

#[test]
fn queued_heartbeat_counts_before_lease_expiry() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.advance(4_900);
    cluster.skip(200);
    // The lease has expired, but the heartbeat is only being read now.
    cluster.handle(Input::Opened(ConnectionId(2)));
    cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    cluster.handle(Input::Tick);
    assert_eq!(cluster.lost, 0);
    assert_eq!(cluster.rejection(1), None);
}

#[test]
fn leader_stall_extends_leases() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.skip(20_000);
    cluster.handle(Input::Tick);
    assert_eq!(cluster.lost, 0);
    cluster.advance(4_999);
    assert_eq!(cluster.lost, 0);
    cluster.advance(1);
    assert_eq!(cluster.lost, 1);
}

#[test]
fn event_gap_closes_sessions_of_lost_nodes() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let state = cluster.machine.state();
    let node = state.node_named("n1").unwrap();
    let epoch = state.node(node).epoch;
    cluster.apply_now(Command::MarkNodeLost { node, epoch });
    cluster.handle(cluster.view_after_gap());
    assert_eq!(cluster.rejection(1), Some(Code::StaleEpoch));
    assert_eq!(cluster.leader.nodes_served(), 0);
}

#[test]
fn event_gap_preserves_proposals_in_flight() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});

    // The lease expires, and the resulting proposal is left unanswered.
    cluster.advance(4_900);
    cluster.skip(100);
    let outputs = cluster.leader.handle(Input::Tick, cluster.now);
    assert!(matches!(&outputs[..], [Output::Propose(..)]), "the node is being declared lost: {outputs:?}");

    // An unrelated change reaches the leader after a gap in the events.
    let tenant = berth_types::command::TenantSpec {
        name: "t".into(),
        weight: 1,
        limit: [].into(),
        notify: Vec::new(),
    };
    cluster.apply_now(Command::apply_tenant(tenant));
    let outputs = cluster.leader.handle(cluster.view_after_gap(), cluster.now);
    let again = outputs.iter().any(|output| matches!(output, Output::Propose(..)));
    assert!(!again, "{outputs:?}");

    cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    assert_eq!(cluster.rejection(1), Some(Code::StaleEpoch), "it is still being declared lost");
}

/// Returns the ID of the proposed report, if any.
fn report_proposed(outputs: &[Output]) -> Option<ProposalId> {
    outputs.iter().find_map(|output| match output {
        Output::Propose(ticket, command, _) if matches!(**command, Command::Report(_)) => Some(*ticket),
        _ => None,
    })
}

fn report_input() -> Input {
    let update = agent::attempt_report::Update::Started(agent::Started { at_ms: 5, ports: Vec::new() });
    let report = agent::AttemptReport { sequence: 1, attempt: 7, update: Some(update) };
    let message = from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![report] });
    Input::Message(ConnectionId(1), Box::new(agent::FromAgent { message: Some(message) }))
}

#[test]
fn retries_report_when_log_is_busy() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let outputs = cluster.leader.handle(report_input(), cluster.now);
    let ticket = report_proposed(&outputs).unwrap();
    assert!(cluster.leader.handle(Input::Outcome(ticket, Err(BUSY)), cluster.now).is_empty());
    cluster.skip(100);
    let outputs = cluster.leader.handle(Input::Tick, cluster.now);
    assert!(report_proposed(&outputs).is_some_and(|again| again != ticket), "{outputs:?}");
    assert_eq!(cluster.leader.nodes_served(), 1);
}

#[test]
fn rejects_oversized_report() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let outputs = cluster.leader.handle(report_input(), cluster.now);
    let ticket = report_proposed(&outputs).unwrap();
    cluster.handle(Input::Outcome(ticket, Err(NotApplied::TooLarge)));
    assert_eq!(cluster.rejection(1), Some(Code::Invalid));
}

impl Cluster {
    /// Returns a cluster with one task that has a disconnect timeout of 30 seconds.
    fn with_disconnect_timeout() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.hello(1, |_| {});
        cluster.apply_now(one_run(OnDisconnect::StopAfter(Millis(30_000))));
        cluster.handle(Input::View(Arc::new(cluster.view.clone())));
        assert_eq!(cluster.live(), 1);
        cluster
    }

    /// Returns a cluster whose only node is running a task with the default policy, and a timeout of 30 seconds.
    fn with_default_timeout() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.hello(1, |_| {});
        cluster.apply_now(Command::SetStopAfter { seconds: 30 });
        cluster.apply_now(a_job("once", None, None, Some(RequestId(1))));
        cluster.handle(Input::View(Arc::new(cluster.view.clone())));
        assert_eq!(cluster.live(), 1);
        cluster
    }

    /// Connects a second node, which then sends heartbeats for this many seconds. It is lost 5 seconds later.
    fn connect_other_node(&mut self, connection: u64, seconds: u64) {
        self.hello(connection, |hello| {
            hello.node = "n2".into();
            hello.journal = vec![2; 16].into();
        });
        for _ in 0..seconds {
            self.advance(1_000);
            self.send(connection, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        }
    }

    fn live_on_first_node(&self) -> usize {
        let state = self.machine.state();
        state.index().attempts_on(state.node_named("n1").unwrap()).count()
    }

    fn live(&self) -> usize {
        self.machine.state().index().live()
    }

    fn set_maintenance(&mut self, duration: Option<u64>) {
        self.apply_now(Command::SetMaintenance { duration: duration.map(Millis) });
        self.handle(Input::View(Arc::new(self.view.clone())));
    }
}

#[test]
fn abandons_attempts_after_disconnect_timeout() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.advance(5_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.now.time = cluster.now.time + Millis::from_secs(86_400);
    cluster.advance(30_029);
    assert_eq!(cluster.live(), 1, "a wall clock jump does not affect the timeout");
    cluster.advance(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn default_timeout_runs_only_while_another_node_is_connected() {
    let mut cluster = Cluster::with_default_timeout();
    cluster.advance(700_000);
    assert_eq!((cluster.lost, cluster.live_on_first_node()), (1, 1));

    // The other node is connected for 15 s until its lease expires, and later for 14 s and 2 s more.
    cluster.connect_other_node(2, 10);
    cluster.advance(700_000);
    cluster.connect_other_node(3, 14);
    assert_eq!(cluster.live_on_first_node(), 1);
    cluster.advance(2_000);
    assert_eq!(cluster.live_on_first_node(), 0);
}

#[test]
fn cancellation_during_an_outage_ends_an_attempt_that_must_have_stopped() {
    let mut cluster = Cluster::with_default_timeout();
    cluster.advance(100_000);

    let state = cluster.machine.state();
    let (_, run) = *state.index().active_runs().iter().next().unwrap();
    let run = state.run(run).id;
    cluster.apply_now(Command::CancelRun { run, skip_finally: false });
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.advance(1_000);

    assert_eq!(cluster.live(), 0);
}

#[test]
fn new_leader_restarts_disconnect_timeouts() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.advance(30_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.advance(35_029);
    assert_eq!(cluster.live(), 1);
    cluster.advance(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn node_reconnecting_in_time_keeps_its_task() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.advance(30_000);
    cluster.hello(2, |_| {});
    for _ in 0..60 {
        cluster.advance(1_000);
        cluster.send(2, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    assert_eq!(cluster.live(), 1);
    cluster.advance(35_029);
    assert_eq!(cluster.live(), 1, "the timeout restarts with each disconnection");
    cluster.advance(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn maintenance_window_suspends_disconnect_timeout() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.set_maintenance(Some(100_000));

    cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    let announced = cluster.sent.iter().any(|(_, message)| {
        matches!(&message.message, Some(to_agent::Message::HeartbeatAck(ack)) if ack.maintenance_ms == 100_000)
    });
    assert!(announced, "{:?}", cluster.sent);

    cluster.advance(100_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));

    // The timeout of 30 seconds counts from the end of the window.
    cluster.advance(29_000);
    assert_eq!(cluster.live(), 1);
    cluster.advance(2_000);
    assert_eq!(cluster.live(), 0);
}

/// The agent misses the early end, so its task may run for the announced 100 s plus the timeout of 30 s. The
/// checks are at 129 s and 131 s.
#[test]
fn disconnected_agent_keeps_announced_maintenance_window() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.set_maintenance(Some(100_000));
    cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    cluster.advance(10_000);
    cluster.set_maintenance(None);
    cluster.advance(119_000);
    assert_eq!(cluster.live(), 1);
    cluster.advance(2_000);
    assert_eq!(cluster.live(), 0);
}

/// The checks are at 190 s, within the announced 200 s, and at 250 s, when the timeout has passed too.
#[test]
fn new_leader_assumes_agent_missed_early_end_of_maintenance() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.set_maintenance(Some(200_000));
    cluster.set_maintenance(None);
    // For more than a minute there is no leader.
    cluster.now.time = cluster.now.time + Millis(70_000);
    cluster.now.monotonic = Millis(cluster.now.monotonic.0 + 70_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.advance(120_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.advance(60_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn welcome_alone_does_not_end_agent_maintenance_window() {
    let mut cluster = Cluster::with_disconnect_timeout();
    cluster.set_maintenance(Some(200_000));
    cluster.set_maintenance(None);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    // The connection drops before the agent receives the welcome message.
    cluster.hello(2, |_| {});
    cluster.handle(Input::Closed(ConnectionId(2)));
    cluster.advance(190_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.advance(60_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn maintenance_causes_no_delay_if_agent_saw_its_end_or_missed_its_start() {
    for knew in [true, false] {
        let mut cluster = Cluster::with_disconnect_timeout();
        if knew {
            cluster.set_maintenance(Some(7_200_000));
            cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
            let heartbeat = agent::Heartbeat { maintenance_ms: 7_200_000, ..agent::Heartbeat::default() };
            cluster.send(1, from_agent::Message::Heartbeat(heartbeat));
            cluster.set_maintenance(None);
            cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        } else {
            cluster.advance(6_000);
            cluster.set_maintenance(Some(7_200_000));
        }

        cluster.advance(40_000);
        assert_eq!(cluster.live(), 0, "knew: {knew}");
    }
}

#[test]
fn rejects_removed_node_until_admitted() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});

    let drain = Some(berth_types::command::DrainRequest { stop_after: None, force: false });
    cluster.apply_now(Command::DrainNode { node: "n1".into(), drain });
    cluster.apply_now(Command::RemoveNode { node: "n1".into(), dead: false });
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    assert_eq!(cluster.rejection(1), Some(Code::Removed));

    cluster.hello(2, |_| {});
    assert_eq!(cluster.rejection(2), Some(Code::Removed));

    cluster.hello(3, |hello| hello.journal = vec![2; 16].into());
    assert_eq!(cluster.rejection(3), None, "another host may take the name");

    cluster.handle(Input::Closed(ConnectionId(3)));
    cluster.advance(5_000);
    cluster.apply_now(Command::AdmitNode { node: "n1".into() });
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.hello(4, |_| {});
    assert_eq!(cluster.rejection(4), None);
}

#[test]
fn clone_is_rejected_until_the_first_agent_is_gone() {
    let mut cluster = Cluster::new();
    let process = |number| move |hello: &mut agent::Hello| hello.incarnation = vec![number; 16].into();
    cluster.hello(1, process(1));
    for connection in 2..12 {
        cluster.hello(connection, process(2));
        assert_eq!(cluster.rejection(connection), Some(Code::NameTaken));
        cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        cluster.advance(1_000);
    }
    assert_eq!(cluster.rejection(1), None);
    // The first host loses power, so its connection is never closed.
    cluster.advance(5_000);
    cluster.hello(12, process(2));
    assert_eq!(cluster.rejection(12), None);
    // An agent that is merely restarted does not have to wait.
    cluster.handle(Input::Closed(ConnectionId(12)));
    cluster.hello(13, process(3));
    assert_eq!(cluster.rejection(13), None);
}

/// The welcome lists one server, the first acknowledgment lists both, and the second has no change to report.
#[test]
fn agents_receive_server_addresses_on_change() {
    let mut cluster = Cluster::new();
    let server = |address: &str| agent::ServerAddress { address: address.into(), standby: false };
    cluster.handle(Input::Servers(vec![server("a:1")]));
    cluster.hello(1, |_| {});
    cluster.handle(Input::Servers(vec![server("a:1"), server("b:1")]));
    for _ in 0..2 {
        cluster.send(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    let address_counts: Vec<usize> = cluster
        .sent
        .iter()
        .filter_map(|(_, message)| match &message.message {
            Some(to_agent::Message::Welcome(welcome)) => Some(welcome.servers.len()),
            Some(to_agent::Message::HeartbeatAck(ack)) => Some(ack.servers.len()),
            _ => None,
        })
        .collect();
    assert_eq!(address_counts, [1, 2, 0]);
}

#[test]
fn node_has_few_reports_in_flight_even_across_sessions() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});

    let report = |cluster: &mut Cluster| report_proposed(&cluster.leader.handle(report_input(), cluster.now));
    let tickets: Vec<_> = (0..100).filter_map(|_| report(&mut cluster)).collect();
    assert_eq!(tickets.len(), node_load::REPORTS_MAX);

    // Reconnecting does not reset the limit.
    cluster.handle(Input::Closed(ConnectionId(1)));
    cluster.hello(1, |hello| hello.epoch = 1);
    assert!(report(&mut cluster).is_none());

    // The outcome of one proposal makes room for another.
    cluster.handle(Input::Outcome(tickets[0], Err(BUSY)));
    cluster.skip(100);
    assert!(report_proposed(&cluster.leader.handle(Input::Tick, cluster.now)).is_some());
}

/// The log gets two entries: the registration and the first change.
#[test]
fn unchanged_facts_are_not_proposed() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    (0..10).for_each(|_| cluster.send(1, changed_facts()));
    assert_eq!((cluster.index, cluster.rejection(1)), (2, None));
}

/// After a burst of `START_BURST` sessions, a node may start one every 500 ms.
#[test]
fn node_that_registers_too_often_has_to_wait() {
    let mut cluster = Cluster::new();
    (1..=100).for_each(|connection| cluster.hello(connection, |_| {}));
    assert_eq!((cluster.index, cluster.rejection(100)), (node_load::START_BURST, Some(Code::Closed)));
    cluster.advance(500);
    cluster.hello(101, |_| {});
    assert_eq!(cluster.rejection(101), None);
}
