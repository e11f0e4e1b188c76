//! Property tests with random commands: the invariants always hold, and the same commands produce the same
//! state.
//!
//! `Cluster` checks the invariants. Steps are generated without knowing the state, so
//! their numbers select from a few names or from the records that exist. Many commands are rejected, which is
//! intended.

mod control;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{
    AttemptReport, AttemptUpdate, Command, Delivery, DeliveryResult, DrainRequest, Fire, FireDecision,
    IdentityChange, MarkTask, NodeReport, PauseRequest, Placement, Registration, RetentionUpdate, RetryRun,
    TenantInTree, TenantSpec, UpdateMask,
};
use berth_types::fixtures::{SimpleCalendar, image_report, test_job, test_node, test_task};
use berth_types::id::{
    AttemptHandle, JobHandle, JournalId, NodeEpoch, NodeHandle, NotificationHandle, RequestId, RunHandle,
    TaskHandle,
};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    AllowFailure, Count, Deadline, JobSpec, Notify, OnDisconnect, Overlap, Predicate, Retry, Schedule,
    TaskRole, TaskSpec, Trigger,
};
use berth_types::job_spec::{Control, Message, ProgramSpec};
use berth_types::model::{NodeState, Retention};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};
use proptest::prelude::*;

use crate::health;
use crate::runs::tests::job_control::deploy;
use crate::store::Limits;
use crate::testing::{Cluster, every, submit, upgraded};

const TENANT_MASKS: [&[&str]; 5] = [&["*"], &["limit", "notify"], &["limit.cpu"], &["limit.gpu"], &[]];

#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Lets this many milliseconds pass.
    Pass(u64),
    Tenant {
        name: u8,
        limit: Option<u64>,
        mask: usize,
    },
    Submit {
        tenant: u8,
        job: u8,
        shape: u8,
        start: bool,
        key: u8,
    },
    Stop {
        tenant: u8,
        job: u8,
    },
    /// `None` resumes the job, and `Some(None)` pauses it indefinitely.
    Pause {
        tenant: u8,
        job: u8,
        pause: Option<Option<u64>>,
    },
    Delete {
        tenant: u8,
        job: u8,
    },
    Cancel(u8),
    Retry {
        run: u8,
        from: Option<u8>,
        current: bool,
    },
    Mark {
        run: u8,
        task: u8,
        succeeded: bool,
    },
    Register {
        node: u8,
        journal: u8,
    },
    /// With `stale`, the command carries an outdated node epoch.
    Lose {
        node: u8,
        stale: bool,
    },
    /// `None` cancels the drain, and `Some(None)` drains without a deadline.
    Drain {
        node: u8,
        drain: Option<Option<u64>>,
    },
    Remove {
        node: u8,
        dead: bool,
    },
    Leave {
        node: u8,
        begin: Option<u64>,
    },
    Admit(u8),
    Abandon {
        node: u8,
        silent_for: u64,
    },
    Maintenance(Option<u64>),
    StopAfter(u32),
    Retention {
        succeeded: u64,
        bytes: u64,
    },
    Deliver {
        notification: u8,
        delivered: bool,
    },
    RetryNotifications {
        from: u8,
    },
    TestChannel,
    /// `None` deletes the variable.
    Variable {
        tenant: u8,
        value: Option<u8>,
    },
    StartControlTasks,
    /// Checks the health of this job. No node can admit any task.
    CheckHealth(u8),
    Dismiss {
        tenant: u8,
        job: u8,
    },
    /// Each pair selects a task and a node.
    Place(Vec<(u16, u8)>),
    /// `what` selects the content. `ahead` is 0 for a duplicate, 1 for the next report, and more for a gap.
    Report {
        attempt: u16,
        what: u8,
        stale: bool,
        ahead: u8,
    },
    PinImage {
        attempt: u8,
        content: u8,
    },
    /// Fires a schedule. If `behind` is 2, the command expects an outdated cursor.
    Fire {
        job: u8,
        behind: u64,
        skip: bool,
    },
    Advance,
    ResolveConditions,
    /// Sets cluster time back by this many milliseconds.
    ResetClock(u64),
    Control(control::Step),
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (1u64..100_000).prop_map(Step::Pass),
        1 => (0u8..3, prop::option::of(500u64..5000), 0..TENANT_MASKS.len())
            .prop_map(|(name, limit, mask)| Step::Tenant { name, limit, mask }),
        4 => (0u8..4, 0u8..4, any::<u8>(), any::<bool>(), any::<u8>())
            .prop_map(|(tenant, job, shape, start, key)| Step::Submit { tenant, job, shape, start, key }),
        1 => (0u8..4, 0u8..4).prop_map(|(tenant, job)| Step::Stop { tenant, job }),
        1 => (0u8..4, 0u8..4, prop::option::of(prop::option::of(0u64..20_000)))
            .prop_map(|(tenant, job, pause)| Step::Pause { tenant, job, pause }),
        1 => (0u8..4, 0u8..4).prop_map(|(tenant, job)| Step::Delete { tenant, job }),
        1 => any::<u8>().prop_map(Step::Cancel),
        2 => (any::<u8>(), prop::option::of(0u8..5), any::<bool>())
            .prop_map(|(run, from, current)| Step::Retry { run, from, current }),
        2 => (any::<u8>(), 0u8..5, any::<bool>())
            .prop_map(|(run, task, succeeded)| Step::Mark { run, task, succeeded }),
        2 => (0u8..4, 0u8..2).prop_map(|(node, journal)| Step::Register { node, journal }),
        1 => (0u8..4, any::<bool>()).prop_map(|(node, stale)| Step::Lose { node, stale }),
        1 => (0u8..4, prop::option::of(prop::option::of(0u64..5000)))
            .prop_map(|(node, drain)| Step::Drain { node, drain }),
        1 => (0u8..4, any::<bool>()).prop_map(|(node, dead)| Step::Remove { node, dead }),
        1 => (0u8..4, prop::option::of(0u64..3)).prop_map(|(node, begin)| Step::Leave { node, begin }),
        1 => (0u8..4).prop_map(Step::Admit),
        1 => (0u8..4, 0u64..40_000).prop_map(|(node, silent_for)| Step::Abandon { node, silent_for }),
        1 => prop::option::of(0u64..100_000).prop_map(Step::Maintenance),
        1 => (0u32..30).prop_map(Step::StopAfter),
        1 => (0u64..200_000, 0u64..5_000).prop_map(|(succeeded, bytes)| Step::Retention { succeeded, bytes }),
        1 => (any::<u8>(), any::<bool>()).prop_map(|(notification, delivered)| Step::Deliver { notification, delivered }),
        1 => any::<u8>().prop_map(|from| Step::RetryNotifications { from }),
        1 => Just(Step::TestChannel),
        4 => (0u8..4, prop::option::weighted(0.8, any::<u8>())).prop_map(|(tenant, value)| Step::Variable { tenant, value }),
        4 => Just(Step::StartControlTasks),
        2 => (0u8..8).prop_map(Step::CheckHealth),
        1 => (0u8..4, 0u8..4).prop_map(|(tenant, job)| Step::Dismiss { tenant, job }),
        6 => prop::collection::vec((any::<u16>(), 0u8..4), 1..8).prop_map(Step::Place),
        8 => (any::<u16>(), any::<u8>(), prop::bool::weighted(0.1), prop_oneof![8 => Just(1u8), 2 => 0u8..4])
            .prop_map(|(attempt, what, stale, ahead)| Step::Report { attempt, what, stale, ahead }),
        2 => (0u8..8, 0u64..3, any::<bool>()).prop_map(|(job, behind, skip)| Step::Fire { job, behind, skip }),
        3 => (any::<u8>(), 0u8..3).prop_map(|(attempt, content)| Step::PinImage { attempt, content }),
        3 => Just(Step::Advance),
        2 => Just(Step::ResolveConditions),
        1 => (0u64..200_000).prop_map(Step::ResetClock),
        8 => control::step().prop_map(Step::Control),
    ]
}

fn tenant_name(tenant: u8) -> String {
    ["default", "t0", "t1", "t2"][usize::from(tenant) % 4].to_owned()
}

/// Builds a job whose features follow from the bits and remainders of `shape`, so that one byte covers many combinations.
fn spec(tenant: u8, job: u8, shape: u8) -> JobSpec {
    let retry = Retry { max_attempts: 1 + u32::from(shape % 3), initial: Millis(1000), ..Retry::default() };
    let mut first = TaskSpec {
        count: if shape & 4 == 0 { Count::Single } else { Count::Fixed(u32::from(shape % 5) + 1) },
        retry,
        ..test_task("a", &[])
    };

    // 68 is 64 + 4. The 4 makes the task an array, and the 64 chooses `max_parallel` instead of a gang.
    first.placement.max_parallel = (shape & 68 == 68).then_some(2);
    // A gang must fit on one node.
    first.placement.gang = shape & 68 == 4 && shape.is_multiple_of(2) && shape % 5 < 3;

    let listed = Count::LengthOf { task: 0, key: "k".into() };
    let second = TaskSpec {
        count: if shape & 8 == 0 { Count::Single } else { listed },
        env: match shape & 16 {
            0 => vec![],
            _ => vec![("D".into(), Template::parse("${run.dir}").unwrap())],
        },
        on_disconnect: match shape % 4 {
            0 => None,
            1 => Some(OnDisconnect::KeepRunning),
            2 => Some(OnDisconnect::Replace),
            _ => Some(OnDisconnect::StopAfter(Millis(7000))),
        },
        ..test_task("b", &[0])
    };

    let trigger = Trigger::ALL[usize::from(shape) % Trigger::ALL.len()];
    let third = TaskSpec { trigger, ..test_task("c", &[0, 1]) };
    let mut spec = test_job(&format!("j{job}"), vec![first, second, third, test_task("d", &[])]);

    if shape % 3 == 1 {
        let undo = TaskSpec {
            role: TaskRole::OnFailure,
            trigger: Trigger::AllDoneMinOneFailed,
            ..test_task("e", &[0, 1, 2, 3])
        };
        let clean = TaskSpec {
            name: "f".into(),
            after: vec![0, 1, 2, 3, 4],
            role: TaskRole::Finally,
            trigger: Trigger::AllDone,
            ..spec.tasks[usize::from(shape % 2)].clone()
        };
        spec.tasks.extend([undo, clean]);
        spec.cleanup_timeout = Some(Millis(20_000));
    }
    if job >= 2 {
        add_control_flow(&mut spec.tasks, shape);
    }

    spec.timeout = shape.is_multiple_of(7).then_some(Millis(9000));
    spec.queue_timeout = shape.is_multiple_of(11).then_some(Millis(6000));
    spec.tenant = tenant_name(tenant);
    spec.priority = shape % 101;
    spec.deadline = (shape & 2 != 0).then_some(Deadline { after: Millis(9000), cancel: shape & 1 != 0 });
    spec.notify = Some(vec![Notify::always("ops")]);
    spec.concurrency_limit = (shape & 128 != 0).then_some(1 + u32::from(shape % 2));

    if shape & 32 != 0 {
        let overlap =
            [Overlap::Skip, Overlap::AllowAll, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther]
                [usize::from(shape) % 5];
        let jitter = Millis(if shape & 64 == 0 { 0 } else { 5000 });
        spec.schedule = every(Millis(7000), overlap).map(|schedule| Schedule { jitter, ..schedule });
    }
    spec
}

fn add_control_flow(tasks: &mut [TaskSpec], shape: u8) {
    let condition = ["true", "tasks.a.failed", "tasks.a.outputs.k == '1 2'"][usize::from(shape / 3 % 3)];
    tasks[2].flow.condition = Predicate::parse(condition).ok();
    tasks[3].flow.skip_exit_codes = vec![1];
    tasks[0].flow.setup = shape & 4 != 0;
    tasks[0].flow.allow_failure = (shape & 16 != 0).then_some(AllowFailure::Always);

    if tasks[0].count != Count::Single {
        for position in [1, 2] {
            tasks[position].count = tasks[0].count.clone();
            tasks[position].flow.after_each =
                if shape & 8 == 0 { tasks[position].after.clone() } else { vec![0] };
            tasks[position].flow.allow_failure = Some(AllowFailure::Count(1));
        }
    }
}

/// Lets a job use a variable and its previous success, and makes its last main task a message or one for each node.
fn add_outside_values(tasks: &mut [TaskSpec], shape: u8) {
    let text = Template::parse(
        ["${previous.tasks.c.outputs.k:-0}", "${vars.x} ${previous.date:-}"][usize::from(shape % 2)],
    )
    .unwrap();
    tasks[2].env.push(("SINCE".into(), text.clone()));
    if shape % 5 < 2 {
        tasks[3].count = Count::PerNode;
    } else {
        let message = Message { channel: "ops".into(), to: Vec::new(), subject: Template::default(), text };
        tasks[3].program = ProgramSpec::Control(Control::Message(message));
        tasks[3].resources.clear();
    }
}

fn update_tenant(name: u8, limit: Option<u64>, paths: &[&str]) -> Command {
    let is_gpu = paths.contains(&"limit.gpu");
    let resource = if is_gpu { "gpu" } else { "cpu" };

    let mut tenant = TenantInTree::new(&format!("t{name}"));
    tenant.spec.limit.extend(limit.map(|limit| (resource.to_owned(), limit)));
    tenant.spec.notify = vec![Notify::always("ops")];

    // A limit on a resource that no node has needs `force`.
    Command::ApplyTenants { tenants: vec![(tenant, UpdateMask::of(paths))], force: is_gpu, admin: None }
}

/// Chooses an item with an arbitrary number. Returns `None` if there are no items.
fn choose<T: Copy>(items: &[T], pick: usize) -> Option<T> {
    if items.is_empty() {
        return None;
    }

    Some(items[pick % items.len()])
}

/// Carries out a step. Returns `None` if it applied no command.
pub(crate) fn perform(cluster: &mut Cluster, step: &Step) -> Option<Reply> {
    let node_name = |node: &u8| format!("n{node}");
    let command = match step {
        Step::Pass(duration) => {
            cluster.sleep(Millis(*duration));
            return None;
        }
        Step::Tenant { name, limit, mask } => update_tenant(*name, *limit, TENANT_MASKS[*mask]),
        Step::Submit { tenant, job, shape, start, key } => {
            let has_source = !*start && key % 4 == 3;
            let key = RequestId(u128::from(*key));
            let mut spec = spec(*tenant, *job, *shape);
            if *job == 1 && !cluster.state.is_at_level_1() {
                add_outside_values(&mut spec.tasks, *shape);
            }
            let command = if has_source { deploy(spec) } else { submit(spec, start.then_some(key)) };
            return Some(cluster.apply(Some(key), command).reply);
        }
        Step::Stop { tenant, job } => {
            Command::StopJob { tenant: tenant_name(*tenant), job: format!("j{job}") }
        }
        Step::Pause { tenant, job, pause } => Command::PauseJob {
            tenant: tenant_name(*tenant),
            job: format!("j{job}"),
            pause: pause.map(|until| PauseRequest {
                note: String::new(),
                until: until.map(|duration| cluster.now + Millis(duration)),
            }),
        },
        Step::Delete { tenant, job } => {
            Command::DeleteJob { tenant: tenant_name(*tenant), job: format!("j{job}") }
        }
        Step::Cancel(pick) => {
            let runs: Vec<_> = cluster.state.tables().runs().iter().map(|(_, run)| run.id).collect();
            Command::CancelRun { run: choose(&runs, usize::from(*pick))?, skip_finally: *pick >= 192 }
        }
        Step::Retry { run, from, current } => {
            let runs: Vec<_> = cluster.state.tables().runs().iter().map(|(_, run)| run.id).collect();
            let run = choose(&runs, usize::from(*run))?;
            let from = from.iter().map(|task| ["a", "b", "c", "d", "e"][usize::from(*task)].to_owned());
            Command::RetryRun(RetryRun {
                run,
                from: from.collect(),
                current: *current,
                downstream: *current,
                repair: None,
            })
        }
        Step::Mark { run, task, succeeded } => {
            let runs: Vec<_> = cluster.state.tables().runs().iter().map(|(_, run)| run.id).collect();
            let run = choose(&runs, usize::from(*run))?;
            let task = ["a", "b", "c", "d", "e"][usize::from(*task)].to_owned();
            Command::MarkTask(MarkTask {
                run,
                task,
                succeeded: *succeeded,
                note: String::new(),
                outputs: Vec::new(),
            })
        }
        Step::Register { node, journal } => Command::RegisterNode(Registration {
            journal: JournalId(u128::from(*node) * 2 + u128::from(*journal)),
            ..upgraded(test_node(&node_name(node)))
        }),
        Step::Lose { node, stale } => {
            let node = cluster.state.node_named(&node_name(node)).unwrap_or(NodeHandle(99));
            let epoch = cluster.state.tables().nodes().get(node).map_or(0, |node| node.epoch.0);
            Command::MarkNodeLost { node, epoch: NodeEpoch(epoch - u64::from(*stale && epoch > 0)) }
        }
        Step::Drain { node, drain } => Command::DrainNode {
            node: node_name(node),
            drain: drain.map(|stop_after| DrainRequest { stop_after: stop_after.map(Millis), force: false }),
        },
        Step::Remove { node, dead } => Command::RemoveNode { node: node_name(node), dead: *dead },
        Step::Leave { node, begin } => {
            let drain = begin
                .map(|seconds| DrainRequest { stop_after: Some(Millis::from_secs(seconds)), force: false });
            let change = drain.map_or(IdentityChange::Leave, IdentityChange::BeginLeave);
            Command::ChangeIdentity { node: node_name(node), change }
        }
        Step::Admit(node) => Command::AdmitNode { node: node_name(node) },
        Step::Abandon { node, silent_for } => {
            let disconnected =
                cluster.state.tables().nodes().iter().filter(|(_, node)| node.disconnected_since().is_some());
            let (node, epoch) =
                disconnected.map(|(handle, node)| (handle, node.epoch)).nth(usize::from(*node))?;
            Command::AbandonAttempts { node, epoch, disconnected_for: Millis(*silent_for), outage: Millis(0) }
        }
        Step::Maintenance(duration) => Command::SetMaintenance { duration: duration.map(Millis) },
        Step::StopAfter(seconds) => Command::SetStopAfter { seconds: *seconds },
        Step::Retention { succeeded, bytes } => Command::SetRetention(RetentionUpdate {
            succeeded: Some(Millis(*succeeded)),
            failed: None,
            bytes: Some(*bytes),
        }),
        Step::Deliver { notification, delivered } => {
            let result = if *delivered && notification % 4 == 3 {
                DeliveryResult::PartlyDelivered { error: "550".into() }
            } else if *delivered {
                DeliveryResult::Delivered
            } else {
                DeliveryResult::Failed { error: "500".into(), wait: Millis(0) }
            };
            Command::RecordDeliveries(vec![Delivery {
                notification: NotificationHandle((*notification).into()),
                result,
            }])
        }
        Step::RetryNotifications { from } => {
            Command::RetryNotifications((u64::from(*from)..).take(3).map(NotificationHandle).collect())
        }
        Step::Variable { .. } | Step::StartControlTasks if cluster.state.is_at_level_1() => return None,
        Step::Variable { tenant, value: None } => {
            Command::DeleteVariable { tenant: tenant_name(*tenant), name: "x".into() }
        }
        Step::Variable { tenant, value: Some(value) } => Command::SetVariable {
            tenant: tenant_name(*tenant),
            name: "x".into(),
            value: value.to_string(),
            shared: true,
        },
        Step::StartControlTasks => {
            cluster.start_control_tasks();
            return None;
        }
        Step::TestChannel => Command::TestChannel { channel: "ops".into(), tenant: String::new() },
        Step::CheckHealth(job) => {
            let job = JobHandle((*job).into());
            cluster.state.tables().jobs().get(job)?;
            let later = cluster.now + Millis::from_secs(600);
            let checked = health::check(
                &cluster.state,
                &mut SimpleCalendar,
                |_, _, _| Some("no node".into()),
                job,
                later,
            );
            Command::RecordStalls(vec![checked.report?])
        }
        Step::Dismiss { tenant, job } => Command::DismissDates {
            tenant: tenant_name(*tenant),
            job: format!("j{job}"),
            from: Timestamp(0),
            until: Timestamp::MAX,
            stall: None,
        },
        Step::Place(picks) => {
            Command::Place(picks.iter().flat_map(|(task, node)| placements(cluster, *task, *node)).collect())
        }
        Step::Report { attempt, what, stale, ahead } => {
            return send_report(cluster, report(cluster, *attempt, *what, *stale, *ahead)?);
        }
        Step::Fire { job, behind, skip } => Command::Fire(vec![make_fire(cluster, *job, *behind, *skip)?]),
        Step::PinImage { attempt, content } => {
            let attempts: Vec<_> =
                cluster.state.tables().attempts().iter().map(|(handle, _)| handle).collect();
            let attempt = choose(&attempts, usize::from(*attempt))?;
            Command::PinImage(image_report(attempt, *content))
        }
        Step::Advance => Command::Advance,
        Step::ResolveConditions => Command::ResolveConditions(cluster.evaluate_conditions()),
        Step::Control(step) => control::command(cluster, step)?,
        Step::ResetClock(lead) => {
            let reply = cluster.execute(Command::ResetClock(cluster.now - Millis(*lead)));
            cluster.now = cluster.state.time();
            return Some(reply);
        }
    };

    Some(cluster.execute(command))
}

/// Like [`placement`], but places all ready tasks of a gang.
fn placements(cluster: &Cluster, pick: u16, node: u8) -> Vec<Placement> {
    let state = &cluster.state;
    let Some(first) = placement(cluster, pick, node) else { return Vec::new() };
    let queued = state.step_of(first.task).and_then(|step| state.queue_key(step));
    let gang = queued.map(|key| state.step(key.step)).filter(|step| state.placed_together(step) > 1);
    let Some(step) = gang else { return vec![first] };

    let unopened = (step.opened..step.size).map(|index| step.task(index));
    state.index().ready_tasks_of(step).chain(unopened).map(|task| Placement { task, ..first }).collect()
}

/// Picks a queued task or an arbitrary task handle, and an arbitrary node.
pub(crate) fn placement(cluster: &Cluster, pick: u16, node: u8) -> Option<Placement> {
    let queue: Vec<_> = cluster.state.index().queue().iter().collect();
    let node = cluster.state.node_named(&format!("n{node}")).unwrap_or(NodeHandle(77));
    let epoch = cluster.state.tables().nodes().get(node).map(|node| node.epoch).unwrap_or_default();

    let task = match queue.get(usize::from(pick) % (queue.len() + 1)) {
        Some(key) => {
            let step = cluster.state.step(key.step);
            let again = cluster.state.index().ready_tasks_of(step).next();
            again.unwrap_or_else(|| step.task(step.opened))
        }
        None => TaskHandle(u64::from(pick)),
    };
    Some(Placement { task, node, epoch })
}

/// Sends a report, and asserts that it is accepted if and only if it matches the node's registration and
/// leaves no gap in the sequence numbers.
fn send_report(cluster: &mut Cluster, report: NodeReport) -> Option<Reply> {
    let node = cluster.state.node(report.node);
    let known = node.reported;
    let ready = node.state == NodeState::Ready && node.epoch == report.epoch;
    let handle = report.node;
    let sequence = report.reports[0].sequence;

    let reply = cluster.execute(Command::Report(report));

    let expected = if !ready {
        Reply::Rejected(Rejection::StaleEpoch)
    } else if sequence > known + 1 {
        Reply::Rejected(Rejection::ReportMissing { expected: known + 1 })
    } else {
        Reply::Reported { up_to: known.max(sequence) }
    };
    assert_eq!(reply, expected);
    let rejected = matches!(reply, Reply::Rejected(_));
    assert_eq!(cluster.state.node(handle).reported, if rejected { known } else { known.max(sequence) });
    Some(reply)
}

/// Builds a report about an arbitrary attempt. Its sequence number is the last accepted one plus `ahead`.
fn report(cluster: &Cluster, pick: u16, what: u8, stale: bool, ahead: u8) -> Option<NodeReport> {
    let attempts: Vec<AttemptHandle> =
        cluster.state.tables().attempts().iter().map(|(handle, _)| handle).collect();
    let live: Vec<_> = attempts.iter().filter(|&&a| cluster.state.attempt(a).is_live()).copied().collect();
    let from = if live.is_empty() || what > 250 { attempts } else { live };
    let attempt = choose(&from, usize::from(pick))?;

    let node = cluster.state.attempt(attempt).node;
    let record = cluster.state.tables().nodes().get(node)?;
    let epoch = NodeEpoch(record.epoch.0 + u64::from(stale));
    let journal = record.journal;
    let sequence = record.reported + u64::from(ahead);

    let at = cluster.now;
    let reason = match what % 6 {
        0 => EndReason::FailedExit(1),
        1 => EndReason::OomKilled,
        2 => EndReason::NodeLost,
        _ => EndReason::Succeeded,
    };
    let output = if what & 64 == 0 { b"k=1\nk=2\n".to_vec() } else { vec![] };
    let update = match what & 128 {
        0 => AttemptUpdate::Started { at, ports: Vec::new() },
        _ => AttemptUpdate::Ended {
            reason,
            started: Some(at),
            at,
            output,
            usage: berth_types::model::Usage::new(at.0, 7),
            failure_source: [
                FailureSource::Task,
                FailureSource::Task,
                FailureSource::Node,
                FailureSource::MissingProgram,
            ][usize::from(pick) % 4],
            stopped: pick.is_multiple_of(5),
            progress: pick
                .is_multiple_of(3)
                .then(|| berth_types::model::Progress { done: at.0, ..Default::default() }),
        },
    };

    let reports = vec![AttemptReport { sequence, attempt, update }];
    Some(NodeReport { node, epoch, journal, reports })
}

fn make_fire(cluster: &Cluster, job: u8, behind: u64, skip: bool) -> Option<Fire> {
    let jobs: Vec<JobHandle> = cluster.state.tables().jobs().iter().map(|(handle, _)| handle).collect();
    let job = choose(&jobs, usize::from(job))?;
    let cursor = cluster.state.job(job).cursor?;
    let logical_date = cluster.state.job(job).next_fire().unwrap_or(cursor.last + Millis(behind + 1));

    Some(Fire {
        job,
        generation: cursor.generation,
        expected: cursor.last - Millis(behind / 2),
        decisions: vec![FireDecision {
            logical_date,
            skip: skip.then_some(berth_types::reason::SkipReason::CatchUp),
            count: 1,
            moved_to: None,
        }],
        next: Some(logical_date + Millis(7000)),
        entry: None,
    })
}

fn complete_live_attempts(cluster: &mut Cluster) {
    let first_live = |cluster: &Cluster| cluster.state.index().live_attempts().next();
    while let Some(first) = first_live(cluster) {
        let state = &cluster.state;
        let node = cluster.state.attempt(first).node;
        let update = cluster.ended(EndReason::Succeeded, "");
        let reports = (state.node(node).reported + 1..).zip(state.index().attempts_on(node));
        let reports =
            reports.map(|(sequence, attempt)| AttemptReport { sequence, attempt, update: update.clone() });
        let reports = reports.collect();
        if matches!(cluster.report_all(node, reports), Reply::Rejected(_)) {
            return;
        }
    }
}

/// Drives all runs to completion: registers the nodes again, delivers messages, places ready tasks and completes live attempts.
pub(crate) fn settle(cluster: &mut Cluster) {
    for (name, limit) in [("t0", 50_000), ("t1", 50_000), ("t2", 50_000)] {
        let limit = [("cpu".to_owned(), limit)].into();
        cluster.execute(Command::apply_tenant(TenantSpec {
            name: name.into(),
            weight: 1,
            limit,
            notify: Vec::new(),
        }));
    }

    for node in 0..4u8 {
        let name = format!("n{node}");
        let journal = JournalId(100 + u128::from(node));
        cluster.execute(Command::RegisterNode(Registration { journal, ..upgraded(test_node(&name)) }));
        // Declare dead any hosts that previously had these node names.
        cluster.execute(Command::RemoveNode { node: name.clone(), dead: true });
        cluster.execute(Command::DrainNode { node: name, drain: None });
    }

    control::unblock(cluster);
    for _ in 0..500 {
        if cluster.state.index().active_runs().is_empty() {
            return;
        }

        cluster.sleep(Millis(10_000));
        cluster.start_control_tasks();
        cluster.resolve_conditions();

        let due = Vec::from_iter(cluster.state.index().notifications_due(Timestamp::MAX));
        for notification in due {
            cluster.execute(Command::RecordDeliveries(vec![Delivery {
                notification,
                result: DeliveryResult::Delivered,
            }]));
        }

        for node in 0..4 {
            let steps = (0..64).take(cluster.state.index().queue().len());
            let placements: Vec<_> = steps.flat_map(|step| placements(cluster, step, node)).collect();
            if !placements.is_empty() {
                cluster.execute(Command::Place(placements));
            }
        }
        complete_live_attempts(cluster);
    }

    let state = &cluster.state;
    let describe = |run: RunHandle| {
        let steps = state.run(run).step_handles().map(|step| format!("\n  {:?}", state.step(step)));
        format!("\n{:?}{}", state.run(run), steps.collect::<String>())
    };
    let stuck: String = state.index().active_runs().iter().map(|(_, run)| describe(*run)).collect();
    panic!("runs did not finish: {stuck}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 50, max_shrink_time: 30_000, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_preserve_invariants_and_liveness(
        steps in prop::collection::vec(step(), 1..120)
    ) {
        let mut cluster = Cluster::new();
        let mut twin = Cluster::new().without_checks();

        for step in &steps {
            let reply = perform(&mut cluster, step);
            prop_assert_eq!(reply, perform(&mut twin, step));
        }

        prop_assert_eq!(cluster.state.hash(), twin.state.hash());
        settle(&mut cluster);
    }

    /// With a tiny work budget and low record limits, most work is deferred to timers. A member restored from
    /// a snapshot between any two commands must behave exactly like one that kept running.
    #[test]
    fn restored_member_matches_others_under_tiny_limits(
        steps in prop::collection::vec(tiny_step(), 1..120)
    ) {
        let [mut cluster, mut twin] = [(); 2].map(|()| {
            let mut cluster = Cluster::new();
            cluster.state.limits = TINY;
            cluster.state.tables.header.state_memory = Some(TINY_MEMORY);
            cluster
        });

        for step in &steps {
            let reply = perform(&mut cluster, step);
            prop_assert_eq!(reply, perform(&mut twin, step));
            prop_assert_eq!(cluster.state.hash(), twin.state.hash());
            twin.restore();
        }

        settle(&mut cluster);
        cluster.sleep(Retention::DEFAULT.failed);
        cluster.advance_all();
        prop_assert!(cluster.state.tables().runs().is_empty());
        prop_assert!(cluster.state.tables().summaries().len() as u64 <= crate::store::cache_capacity(&cluster.state));
    }
}

const TINY_MEMORY: u64 = 96 << 10;
const TINY: Limits = Limits {
    time_gap: Millis(u64::MAX),
    transitions: 3,
    summaries_per_job: 2,
    outcomes_per_job: 2,
    notifications: 3,
    audit_bytes: 1 << 10,
    ..Limits::PRODUCTION
};

/// Generates a random test step, including occasional time jumps long enough for runs to be compacted.
fn tiny_step() -> impl Strategy<Value = Step> {
    let long =
        (Retention::DEFAULT.failed.0 - 10_000..Retention::DEFAULT.failed.0 + 10_000).prop_map(Step::Pass);
    prop_oneof![
        20 => step(),
        5 => Just(Step::Advance),
        3 => any::<u8>().prop_map(Step::Cancel),
        3 => (any::<u8>(), prop::option::of(0u8..4))
            .prop_map(|(run, from)| Step::Retry { run, from, current: false }),
        2 => long,
    ]
}
