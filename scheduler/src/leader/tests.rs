//! A leader without threads, clocks or sockets. The test applies the leader's proposals and reads its
//! messages.

use std::collections::VecDeque;

use berth_proto::agent::{from_agent, refused::Code, to_agent};
use berth_proto::convert::facts;
use berth_raft::entry::EntryId;
use berth_raft::machine::StateMachine;
use berth_types::command::reply::Applied;
use berth_types::command::{Origin, Submit};
use berth_types::fixtures::{self, a_node, a_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{Handling, JobSpec, OnDisconnect, Overlap, Schedule, TaskSpec};
use berth_types::model::{NodeFacts, NodeState};
use berth_types::time::Timestamp;

use super::*;
use crate::raft_log::Request;
use crate::raft_log::state_machine::Machine;

const CLUSTER: ClusterId = ClusterId(77);
const BUSY: NotApplied = NotApplied::Busy { retry_after: Millis(50) };

struct Cluster {
    machine: Machine,
    view: View,
    index: u64,
    now: Now,
    leader: Leader,
    sent: Vec<(ConnectionId, agent::ToAgent)>,
    closed: Vec<ConnectionId>,
    lost: usize,
    /// Whether the leader gets a view before the outcomes that the view includes.
    view_first: bool,
}

impl Cluster {
    fn new() -> Cluster {
        let machine = Machine::new();
        let view = View::of(&machine, EntryId { term: 1, index: 0 });
        let now = Now { time: Timestamp(1_000_000), steady: Millis(0), holds_fires: false };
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
                        self.lost += usize::from(matches!(*command, Command::LoseNode { .. }));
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
        let bytes = request.into_envelope(self.machine.state(), 1, self.now.time).encode();
        let applied = self.machine.apply(entry, &bytes).unwrap();
        self.view.extend(&self.machine, entry, &[(entry, Arc::clone(&applied))]);
        (entry, applied)
    }

    /// Lets time pass, with at least one tick a second for the leader.
    fn pass(&mut self, millis: u64) {
        let mut left = millis;
        while left > 0 {
            let step = left.min(1000);
            left -= step;
            self.skip(step);
            self.handle(Input::Tick);
        }
    }

    /// Lets time pass without a tick for the leader.
    fn skip(&mut self, millis: u64) {
        self.now.time = self.now.time + Millis(millis);
        self.now.steady = Millis(self.now.steady.0 + millis);
    }

    fn apply_now(&mut self, command: Command) -> EntryId {
        let request =
            Request { key: None, actor: "ann".into(), origin: Origin::Client, command, from: String::new() };
        self.apply(request).0
    }

    /// A view without its past events.
    fn view_after_a_gap(&self) -> Input {
        Input::View(Arc::new(View::of(&self.machine, EntryId { term: 1, index: self.index })))
    }

    fn hello(&mut self, connection: u64, change: impl FnOnce(&mut agent::Hello)) {
        let capacity = [("cpu".to_owned(), 1000)].into();
        let facts = NodeFacts { capacity, run_dirs: "/runs".into(), ..a_node("n1").facts };
        let mut hello = agent::Hello {
            node: "n1".into(),
            journal: vec![1; 16].into(),
            facts: Some(facts::to_proto(&facts)),
            protocol: 1,
            ..agent::Hello::default()
        };
        change(&mut hello);
        self.handle(Input::Opened(ConnectionId(connection)));
        self.say(connection, from_agent::Message::Hello(hello));
    }

    fn say(&mut self, connection: u64, message: from_agent::Message) {
        let message = agent::FromAgent { message: Some(message) };
        self.handle(Input::Message(ConnectionId(connection), Box::new(message)));
    }

    fn refusal(&self, connection: u64) -> Option<Code> {
        let of = |(id, message): &(ConnectionId, agent::ToAgent)| match &message.message {
            Some(to_agent::Message::Refused(refused)) if id.0 == connection => Some(refused.code()),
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
fn a_hello_is_registered_and_answered_by_a_welcome_and_the_whole_set() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let [(_, welcome), (_, desired)] = &cluster.sent[..] else { panic!("{:?}", cluster.sent) };
    assert!(matches!(welcome.message, Some(to_agent::Message::Welcome(_))));
    assert!(matches!(&desired.message, Some(to_agent::Message::Desired(set)) if set.full && !set.more));
    assert_eq!(welcome.fence.as_ref().unwrap().node_epoch, 1);
}

#[test]
fn an_agent_that_dials_again_keeps_its_epoch_and_the_older_session_ends() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.hello(2, |hello| hello.epoch = 1);
    assert_eq!(cluster.index, 1, "nothing new entered the log");
    assert_eq!(cluster.refusal(1), Some(Code::Replaced));
    assert_eq!(cluster.leader.nodes_served(), 1);
}

#[test]
fn agents_of_another_cluster_or_with_a_name_that_is_taken_are_refused() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.hello(2, |hello| hello.cluster_id = vec![9; 16].into());
    assert_eq!(cluster.refusal(2), Some(Code::WrongCluster));
    cluster.hello(3, |hello| hello.journal = vec![2; 16].into());
    assert_eq!(cluster.refusal(3), Some(Code::NameTaken));
    assert_eq!(cluster.closed, [ConnectionId(2), ConnectionId(3)]);
}

#[test]
fn a_silent_node_is_lost_after_its_lease_and_heartbeats_keep_it() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    for _ in 0..10 {
        cluster.pass(1000);
        cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    assert_eq!(cluster.node_state(), NodeState::Ready);
    cluster.pass(4999);
    assert_eq!(cluster.node_state(), NodeState::Ready);
    cluster.pass(1);
    assert!(matches!(cluster.node_state(), NodeState::Lost { .. }));
    assert_eq!(cluster.lost, 1);
    assert_eq!(cluster.refusal(1), Some(Code::StaleEpoch));
}

#[test]
fn in_a_large_cluster_a_node_without_attempts_rests_and_has_a_longer_lease() {
    let large = Config { rest_above_nodes: 0, ..Config::default() };
    let heartbeat = |cluster: &mut Cluster| {
        cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        let Some(to_agent::Message::HeartbeatAck(ack)) = cluster.sent.pop().unwrap().1.message else {
            panic!()
        };
        ack.rest_ms
    };
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    assert_eq!(heartbeat(&mut cluster), 0, "the cluster is small");

    cluster.leader = Leader::new(large, CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.pass(7_999);
    assert_eq!(cluster.node_state(), NodeState::Ready, "it may rest by the word of the former leader");
    cluster.hello(1, |hello| hello.epoch = 1);
    assert_eq!(heartbeat(&mut cluster), 3_000);
    cluster.pass(7_999);
    assert_eq!(cluster.node_state(), NodeState::Ready);
    cluster.pass(1);
    assert_eq!(cluster.lost, 1);

    cluster.hello(1, |_| {});
    let spec = Some(Arc::new(fixtures::a_job("one", vec![a_task("work", &[])])));
    let (tenant, job, start) = ("default".into(), "one".into(), Some(RequestId(1)));
    cluster.apply_now(Command::Submit(Submit { tenant, job, spec, start, ..Submit::default() }));
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    assert_eq!(heartbeat(&mut cluster), 0, "the node has an attempt");
}

#[test]
fn a_new_leader_waits_a_full_lease_before_it_declares_a_node_lost() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.now.steady = Millis(1_000_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.pass(4999);
    assert_eq!(cluster.lost, 0);
    cluster.pass(1);
    assert_eq!(cluster.lost, 1);
}

/// A new leader, to which one of seventy nodes after the other returns, two a second. Returns how many nodes it has
/// declared lost half a second after the last one of `returning`.
fn slow_return(cluster: &mut Cluster, returning: u8) -> usize {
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
            cluster.say(back.into(), from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        }
        cluster.pass(500);
    }
    cluster.lost
}

#[test]
fn a_new_leader_declares_no_node_lost_while_agents_keep_returning() {
    let mut cluster = Cluster::new();
    assert_eq!(slow_return(&mut cluster, 40), 0);
    cluster.pass(500);
    assert_eq!(cluster.lost, 30, "nobody has come for a second");
}

#[test]
fn a_new_leader_waits_at_most_six_leases_for_agents_to_return() {
    assert_eq!(slow_return(&mut Cluster::new(), 59), 0);
    assert_eq!(slow_return(&mut Cluster::new(), 60), 10);
}

#[test]
fn another_process_of_an_agent_gets_an_epoch_of_its_own() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.hello(2, |hello| {
        hello.epoch = 1;
        hello.incarnation = vec![2; 16].into();
    });
    let welcome = cluster.sent.iter().rfind(|(connection, _)| connection.0 == 2).unwrap();
    assert_eq!(welcome.1.fence.as_ref().unwrap().node_epoch, 2);
    assert_eq!(cluster.refusal(1), Some(Code::Replaced));
}

/// Other facts for the node of [`Cluster::hello`].
fn other_facts() -> from_agent::Message {
    let facts = NodeFacts { capacity: [("cpu".to_owned(), 2000)].into(), ..NodeFacts::default() };
    from_agent::Message::FactsChanged(agent::FactsChanged { facts: Some(facts::to_proto(&facts)) })
}

#[test]
fn a_session_whose_facts_change_is_welcomed_again_whichever_of_view_and_outcome_is_first() {
    for view_first in [true, false] {
        let mut cluster = Cluster::new();
        cluster.view_first = view_first;
        cluster.hello(1, |_| {});
        cluster.sent.clear();
        cluster.say(1, other_facts());
        assert_eq!(cluster.refusal(1), None);
        let [(_, welcome), (_, desired)] = &cluster.sent[..] else { panic!("{:?}", cluster.sent) };
        assert!(matches!(welcome.message, Some(to_agent::Message::Welcome(_))));
        assert!(matches!(&desired.message, Some(to_agent::Message::Desired(set)) if set.full));
        assert_eq!(welcome.fence.as_ref().unwrap().node_epoch, 2);
        assert_eq!(cluster.leader.nodes_served(), 1);
    }
}

#[test]
fn while_a_session_is_renewed_its_agent_is_answered_under_the_epoch_that_it_knows() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.sent.clear();
    let message = agent::FromAgent { message: Some(other_facts()) };
    let said = Input::Message(ConnectionId(1), Box::new(message));
    let outputs = cluster.leader.handle(said, cluster.now);
    let [Output::Propose(ticket, command, proposer)] = &outputs[..] else { panic!("{outputs:?}") };
    let request = proposer.clone().request((**command).clone());
    let outcome = cluster.apply(request);
    cluster.handle(Input::Outcome(*ticket, Ok(outcome)));
    cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    // The agent sent these before it could know its new epoch. It sends them again.
    cluster.say(1, from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![] }));
    let epochs: Vec<u64> =
        cluster.sent.iter().map(|(_, message)| message.fence.as_ref().unwrap().node_epoch).collect();
    assert_eq!(epochs, [1, 2, 2], "an answer, then the welcome and the set: {:?}", cluster.sent);
    assert_eq!(cluster.refusal(1), None);
}

#[test]
fn a_node_whose_session_ends_before_its_registration_is_known_has_a_lease_all_the_same() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.handle(Input::Closed(ConnectionId(1)));
    cluster.leader = Leader::new(
        Config::default(),
        CLUSTER,
        1,
        Arc::new(View::of(&Machine::new(), EntryId::default())),
        cluster.now,
    );
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.pass(4999);
    assert_eq!(cluster.lost, 0);
    cluster.pass(1);
    assert_eq!(cluster.lost, 1);
}

#[test]
fn reports_behind_a_missing_one_end_the_session_so_that_the_agent_sends_from_there() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let update = agent::attempt_report::Update::Started(agent::Started { at_ms: 5, ports: Vec::new() });
    let report = agent::AttemptReport { sequence: 2, attempt: 7, update: Some(update) };
    cluster.say(1, from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![report] }));
    assert_eq!(cluster.refusal(1), Some(Code::Closed));
}

/// A job of one task that fires every second.
fn every_second() -> Command {
    let schedule = fixtures::every(Millis(1000), Overlap::AllowAll);
    a_job("every", Some(schedule), Some(OnDisconnect::Replace), None)
}

/// A run of a job of one task.
fn a_run(on_disconnect: OnDisconnect) -> Command {
    a_job("once", None, Some(on_disconnect), Some(RequestId(1)))
}

fn a_job(
    name: &str,
    schedule: Option<Schedule>,
    on_disconnect: Option<OnDisconnect>,
    start: Option<RequestId>,
) -> Command {
    let handling = Handling { timeout: None, stop_grace: Millis(0), network: None };
    let task = TaskSpec { handling, on_disconnect, resources: [].into(), ..a_task("tick", &[]) };
    let spec = JobSpec { schedule, ..fixtures::a_job(name, vec![task]) };
    let (tenant, job) = (spec.tenant.clone(), spec.name.clone());
    Command::Submit(Submit { tenant, job, spec: Some(Arc::new(spec)), start, ..Submit::default() })
}

#[test]
fn while_the_clock_is_doubted_nothing_fires_and_afterwards_everything_that_is_due_does() {
    let mut cluster = Cluster::new();
    let request = Request {
        key: None,
        actor: "ann".into(),
        origin: Origin::Client,
        command: every_second(),
        from: String::new(),
    };
    cluster.apply(request);
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.now.holds_fires = true;
    cluster.pass(3000);
    assert_eq!(cluster.machine.state().tables().outcomes.len(), 0);
    cluster.now.holds_fires = false;
    cluster.pass(1);
    assert_eq!(cluster.machine.state().tables().outcomes.len(), 3);
}

#[test]
fn what_is_due_by_the_time_of_the_state_goes_on_under_a_leader_whose_clock_is_behind() {
    let mut cluster = Cluster::new();
    let keyed = |key| Request {
        key: Some(RequestId(key)),
        actor: "ann".into(),
        origin: Origin::Client,
        command: every_second(),
        from: String::new(),
    };
    cluster.apply(keyed(1));
    let behind = cluster.now;
    cluster.skip(25 * 3_600_000);
    cluster.apply(keyed(2));
    cluster.now = Now { steady: cluster.now.steady, ..behind };
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    let remembered: Vec<_> = cluster.machine.state().tables().requests.iter().map(|(key, _)| *key).collect();
    assert_eq!(remembered, [RequestId(2)], "the first is forgotten after a day");
}

#[test]
fn a_proposal_that_is_not_taken_is_made_again() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.pass(4_900);
    cluster.skip(100);
    let lose = |outputs: &[Output]| match outputs {
        [Output::Propose(ticket, command, Proposer::Leader)]
            if matches!(**command, Command::LoseNode { .. }) =>
        {
            Some(*ticket)
        }
        _ => None,
    };
    let ticket = lose(&cluster.leader.handle(Input::Tick, cluster.now)).expect("the lease is over");
    let after = cluster.leader.handle(Input::Outcome(ticket, Err(BUSY)), cluster.now);
    assert!(after.is_empty(), "it waits a moment");
    cluster.skip(100);
    assert!(lose(&cluster.leader.handle(Input::Tick, cluster.now)).is_some());
}

#[test]
fn what_an_agent_has_said_counts_before_its_lease_is_judged() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.pass(4_900);
    cluster.skip(200);
    // The lease has expired, but the heartbeat is only being read now.
    cluster.handle(Input::Opened(ConnectionId(2)));
    cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    cluster.handle(Input::Tick);
    assert_eq!(cluster.lost, 0);
    assert_eq!(cluster.refusal(1), None);
}

#[test]
fn a_leader_that_stood_still_blames_no_node_for_that_time() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.skip(20_000);
    cluster.handle(Input::Tick);
    assert_eq!(cluster.lost, 0);
    cluster.pass(4_999);
    assert_eq!(cluster.lost, 0);
    cluster.pass(1);
    assert_eq!(cluster.lost, 1);
}

#[test]
fn after_a_gap_the_sessions_of_nodes_that_were_lost_in_it_end() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let state = cluster.machine.state();
    let node = state.node_named("n1").unwrap();
    let epoch = state.node(node).epoch;
    cluster.apply_now(Command::LoseNode { node, epoch });
    cluster.handle(cluster.view_after_a_gap());
    assert_eq!(cluster.refusal(1), Some(Code::StaleEpoch));
    assert_eq!(cluster.leader.nodes_served(), 0);
}

#[test]
fn after_a_gap_the_leader_still_knows_what_is_under_way() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    cluster.pass(4_900);
    cluster.skip(100);
    let outputs = cluster.leader.handle(Input::Tick, cluster.now);
    assert!(matches!(&outputs[..], [Output::Propose(..)]), "the node is being declared lost: {outputs:?}");
    let tenant = berth_types::command::TenantSpec {
        name: "t".into(),
        weight: 1,
        limit: [].into(),
        notify: Vec::new(),
    };
    cluster.apply_now(Command::ApplyTenant(tenant));
    let outputs = cluster.leader.handle(cluster.view_after_a_gap(), cluster.now);
    let again = outputs.iter().any(|output| matches!(output, Output::Propose(..)));
    assert!(!again, "{outputs:?}");
    cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    assert_eq!(cluster.refusal(1), Some(Code::StaleEpoch), "it is still being declared lost");
}

/// The ticket of a proposed report.
fn report_proposed(outputs: &[Output]) -> Option<Ticket> {
    outputs.iter().find_map(|output| match output {
        Output::Propose(ticket, command, _) if matches!(**command, Command::Report(_)) => Some(*ticket),
        _ => None,
    })
}

fn a_report() -> Input {
    let update = agent::attempt_report::Update::Started(agent::Started { at_ms: 5, ports: Vec::new() });
    let report = agent::AttemptReport { sequence: 1, attempt: 7, update: Some(update) };
    let message = from_agent::Message::Reports(agent::Reports { epoch: 1, reports: vec![report] });
    Input::Message(ConnectionId(1), Box::new(agent::FromAgent { message: Some(message) }))
}

#[test]
fn a_report_for_which_the_log_is_too_busy_is_proposed_again_and_the_session_goes_on() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let outputs = cluster.leader.handle(a_report(), cluster.now);
    let ticket = report_proposed(&outputs).unwrap();
    assert!(cluster.leader.handle(Input::Outcome(ticket, Err(BUSY)), cluster.now).is_empty());
    cluster.skip(100);
    let outputs = cluster.leader.handle(Input::Tick, cluster.now);
    assert!(report_proposed(&outputs).is_some_and(|again| again != ticket), "{outputs:?}");
    assert_eq!(cluster.leader.nodes_served(), 1);
}

#[test]
fn a_report_that_can_never_enter_the_log_is_refused_for_good() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let outputs = cluster.leader.handle(a_report(), cluster.now);
    let ticket = report_proposed(&outputs).unwrap();
    cluster.handle(Input::Outcome(ticket, Err(NotApplied::TooLarge)));
    assert_eq!(cluster.refusal(1), Some(Code::Invalid));
}

impl Cluster {
    /// A node with one task that may run for half a minute without contact.
    fn with_a_leashed_task() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.hello(1, |_| {});
        cluster.apply_now(a_run(OnDisconnect::StopAfter(Millis(30_000))));
        cluster.handle(Input::View(Arc::new(cluster.view.clone())));
        assert_eq!(cluster.live(), 1);
        cluster
    }

    fn live(&self) -> usize {
        self.machine.state().index().live()
    }

    fn hold(&mut self, span: Option<u64>) {
        self.apply_now(Command::Hold { span: span.map(Millis) });
        self.handle(Input::View(Arc::new(self.view.clone())));
    }
}

#[test]
fn what_a_silent_node_runs_is_given_up_when_its_leash_is_over_by_the_steady_clock() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.pass(5_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.now.time = cluster.now.time + Millis::from_secs(86_400);
    cluster.pass(30_029);
    assert_eq!(cluster.live(), 1, "a wall clock that jumps says nothing of the node");
    cluster.pass(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn a_new_leader_counts_every_silence_anew() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.pass(30_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.pass(35_029);
    assert_eq!(cluster.live(), 1);
    cluster.pass(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn a_node_that_comes_back_in_time_keeps_its_task() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.pass(30_000);
    cluster.hello(2, |_| {});
    for _ in 0..60 {
        cluster.pass(1_000);
        cluster.say(2, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    assert_eq!(cluster.live(), 1);
    cluster.pass(35_029);
    assert_eq!(cluster.live(), 1, "this silence has its own beginning");
    cluster.pass(1);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn while_an_outage_is_announced_silence_counts_as_contact_and_agents_are_told() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.hold(Some(100_000));
    cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    let held = cluster.sent.iter().any(|(_, message)| {
        matches!(&message.message, Some(to_agent::Message::HeartbeatAck(ack)) if ack.hold_ms == 100_000)
    });
    assert!(held, "{:?}", cluster.sent);
    cluster.pass(100_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.pass(29_000);
    assert_eq!(cluster.live(), 1);
    cluster.pass(2_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn an_agent_that_was_out_of_reach_when_an_outage_ended_early_goes_by_what_was_announced() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.hold(Some(100_000));
    cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    cluster.pass(10_000);
    cluster.hold(None);
    cluster.pass(119_000);
    assert_eq!(cluster.live(), 1);
    cluster.pass(2_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn a_new_leader_does_not_expect_a_silent_agent_to_know_of_an_early_end() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.hold(Some(200_000));
    cluster.hold(None);
    // For more than a minute there is no leader.
    cluster.now.time = cluster.now.time + Millis(70_000);
    cluster.now.steady = Millis(cluster.now.steady.0 + 70_000);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    cluster.pass(120_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.pass(60_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn an_agent_that_a_new_leader_welcomes_but_never_hears_is_not_expected_to_know_of_an_early_end() {
    let mut cluster = Cluster::with_a_leashed_task();
    cluster.hold(Some(200_000));
    cluster.hold(None);
    cluster.leader = Leader::new(Config::default(), CLUSTER, 1, Arc::new(cluster.view.clone()), cluster.now);
    // The welcome is lost with the connection.
    cluster.hello(2, |_| {});
    cluster.handle(Input::Closed(ConnectionId(2)));
    cluster.pass(190_000);
    assert_eq!((cluster.lost, cluster.live()), (1, 1));
    cluster.pass(60_000);
    assert_eq!(cluster.live(), 0);
}

#[test]
fn an_outage_that_ended_early_delays_nothing_when_the_agent_knows_that_or_never_knew_of_it() {
    for knew in [true, false] {
        let mut cluster = Cluster::with_a_leashed_task();
        if knew {
            cluster.hold(Some(7_200_000));
            cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
            let heartbeat = agent::Heartbeat { hold_ms: 7_200_000, ..agent::Heartbeat::default() };
            cluster.say(1, from_agent::Message::Heartbeat(heartbeat));
            cluster.hold(None);
            cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
        } else {
            cluster.pass(6_000);
            cluster.hold(Some(7_200_000));
        }
        cluster.pass(40_000);
        assert_eq!(cluster.live(), 0, "knew: {knew}");
    }
}

#[test]
fn the_agent_of_a_removed_node_stays_out_until_it_is_admitted() {
    let mut cluster = Cluster::new();
    cluster.hello(1, |_| {});
    let drain = Some(berth_types::command::DrainRequest { stop_after: None });
    cluster.apply_now(Command::DrainNode { node: "n1".into(), drain });
    cluster.apply_now(Command::RemoveNode { node: "n1".into(), dead: false });
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    assert_eq!(cluster.refusal(1), Some(Code::Removed));
    cluster.hello(2, |_| {});
    assert_eq!(cluster.refusal(2), Some(Code::Removed));
    cluster.hello(3, |hello| hello.journal = vec![2; 16].into());
    assert_eq!(cluster.refusal(3), None, "another machine may have the name");
    cluster.handle(Input::Closed(ConnectionId(3)));
    cluster.pass(5_000);
    cluster.apply_now(Command::AdmitNode { node: "n1".into() });
    cluster.handle(Input::View(Arc::new(cluster.view.clone())));
    cluster.hello(4, |_| {});
    assert_eq!(cluster.refusal(4), None);
}

#[test]
fn agents_are_told_where_all_servers_are_and_again_when_that_changes() {
    let mut cluster = Cluster::new();
    cluster.handle(Input::Servers(vec!["a:1".into()]));
    cluster.hello(1, |_| {});
    cluster.handle(Input::Servers(vec!["a:1".into(), "b:1".into()]));
    for _ in 0..2 {
        cluster.say(1, from_agent::Message::Heartbeat(agent::Heartbeat::default()));
    }
    let told: Vec<usize> = cluster
        .sent
        .iter()
        .filter_map(|(_, message)| match &message.message {
            Some(to_agent::Message::Welcome(welcome)) => Some(welcome.servers.len()),
            Some(to_agent::Message::HeartbeatAck(ack)) => Some(ack.servers.len()),
            _ => None,
        })
        .collect();
    assert_eq!(told, [1, 2, 0]);
}
