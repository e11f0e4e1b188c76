//! The jobs of the pipelines, and the administrative commands that are sent together with them.

use std::sync::Arc;

use berth_state::testing::lake::{HOURS, data_job, with_data};
use berth_types::command::{
    Command, DeleteScope, IdentityChange, ReencryptedValue, ResolvedData, RetentionUpdate, Submit, TokenSpec,
    UpdateMask,
};
use berth_types::encoding::{Bytes, hash, level};
use berth_types::fixtures::{every, test_job, test_task, timestamp};
use berth_types::id::TokenHash;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Approval, ApprovalTimeout, Control, Events, JobSpec, JoinPolicy, Missed, NotificationTrigger, Notify,
    Overlap, ProgramSpec, TaskSpec, UpstreamJobs,
};
use berth_types::job_spec::{Count, Message, Trigger};
use berth_types::model::{AuditEvent, JoinTerms, Packing, PoolSpec, Role, UserIds};
use berth_types::time::business::BusinessCalendar;
use berth_types::time::{Millis, Timestamp};

use super::{
    ARCHIVE, BROKEN, CLEAN, EVENT, FIRST_DAY, GATE, LOAD, LOST, RAW, RELEASE, REPORT, ROLLUP, STRANDED, TICK,
    start, tenant, windows,
};
use crate::client::workload::{CPU_MAX, FIRST_TASK, make_control_task};
use crate::client::{limit, semaphore};
use crate::runtime::random::Random;
use crate::simulation::EPOCH;

/// The name of a job, and of the variable that it uses.
const SWEEP: &str = "sweep";

/// Returns groups of commands, each of which depends on the earlier groups. All commands must be accepted.
pub(super) fn stages(random: &mut Random) -> [Vec<Command>; 3] {
    let [mut first, mut second, mut third] = administration();
    first.extend(upstream_jobs(random).map(apply));
    second.extend(downstream_jobs(random).map(apply));
    second.push(Command::Accept(windows(RAW, FIRST_DAY)));
    third.extend([Command::Accept(windows(CLEAN, FIRST_DAY)), start(random, BROKEN)]);

    if let Command::Submit(submit) = start(random, SWEEP) {
        third.push(Command::Submit(Submit { spec: Some(Arc::new(sweep(random))), ..submit }));
    }
    if let Command::Submit(submit) = start(random, LOST) {
        third.push(Command::Submit(Submit { as_of: Some(timestamp(FIRST_DAY)), ..submit }));
    }
    [first, second, third]
}

fn upstream_jobs(random: &mut Random) -> [JobSpec; 7] {
    let mut schedule = every(Millis(2_000), random.pick(&[Overlap::Skip, Overlap::AllowAll]));
    schedule.catch_up.missed = random.pick(&[Missed::All, Missed::Latest]);
    let tick = JobSpec { schedule: Some(schedule), ..job(random, TICK) };

    let events = Events {
        names: vec![EVENT.to_owned()],
        files: None,
        queue: None,
        every: Millis(1_000),
        quiet: Millis(0),
        max_wait: Millis::from_secs(300),
        max: 100,
    };
    let load = JobSpec {
        events: Some(events),
        params: vec![Events::param()],
        concurrency_limit: Some(1),
        notify: Some(vec![Notify { on: vec![NotificationTrigger::Succeeded], ..Notify::always("ops") }]),
        ..job(random, LOAD)
    };

    let mut gate = test_task(GATE, &[0]);
    let message = Template::parse("Ship it?").expect("the template is valid");
    let approval = Approval { message, role: Role::Admin, on_timeout: ApprovalTimeout::Fail };
    make_control_task(&mut gate, Control::Approval(approval));
    let release = test_job(RELEASE, vec![task(random, FIRST_TASK, &[]), gate, task(random, "ship", &[1])]);

    let mut failing = test_task(FIRST_TASK, &[]);
    if let ProgramSpec::Fake(fake) = &mut failing.program {
        fake.runs_for = Millis(3_000);
        fake.exit_code = 3;
    }
    let lost = test_job(LOST, vec![failing.clone()]);
    let broken = test_job(BROKEN, vec![failing, task(random, "next", &[0])]);

    [tick, load, release, broken, lost, job(random, ARCHIVE), dataset(random, RAW, &[])]
}

fn downstream_jobs(random: &mut Random) -> [JobSpec; 4] {
    let after = |job: &str| UpstreamJobs { jobs: vec![job.to_owned()], ..UpstreamJobs::default() };
    let report = JobSpec { after: Some(after(ARCHIVE)), ..job(random, REPORT) };
    let rollup = JobSpec {
        schedule: Some(every(Millis(6_000), Overlap::AllowAll)),
        after: Some(UpstreamJobs { join: JoinPolicy::Window, allow_gaps: true, ..after(TICK) }),
        ..job(random, ROLLUP)
    };
    let input = format!("{}/{RAW}", tenant());
    let stranded = JobSpec { after: Some(after(LOST)), ..job(random, STRANDED) };
    [report, rollup, stranded, dataset(random, CLEAN, &[(input.as_str(), HOURS)])]
}

/// Returns a job that runs on every node with a variable and its previous success, and then sends a message.
fn sweep(random: &mut Random) -> JobSpec {
    let text = Template::parse("${vars.sweep} since ${previous.date:-never}").expect("the template is valid");
    let env = vec![("WHAT".to_owned(), text.clone())];
    let each = TaskSpec { count: Count::PerNode, env, ..task(random, FIRST_TASK, &[]) };

    let mut tell = TaskSpec { trigger: Trigger::AllDone, ..test_task("tell", &[0]) };
    let message = Message { channel: "ops".to_owned(), to: Vec::new(), subject: Template::default(), text };
    make_control_task(&mut tell, Control::Message(message));
    test_job(SWEEP, vec![each, tell])
}

/// Returns a task that succeeds eventually, even if faults end several of its attempts.
fn task(random: &mut Random, name: &str, after: &[u16]) -> TaskSpec {
    let mut task = TaskSpec { on_disconnect: None, ..test_task(name, after) };
    if let ProgramSpec::Fake(fake) = &mut task.program {
        fake.runs_for = Millis(random.between(500, 2_500));
    }
    task.retry.max_attempts = 10;
    task.retry.initial = Millis(200);
    task.runtime.stop_grace = Millis(500);
    task
}

fn job(random: &mut Random, name: &str) -> JobSpec {
    test_job(name, vec![task(random, FIRST_TASK, &[])])
}

fn dataset(random: &mut Random, name: &str, inputs: &[(&str, &str)]) -> JobSpec {
    let data = data_job(&format!("{}/{name}", tenant()), HOURS, inputs).data;
    with_data(JobSpec { data, ..job(random, name) }, |data| data.outputs[0].readers.clear())
}

fn apply(spec: JobSpec) -> Command {
    let facts = spec.data.is_some().then(ResolvedData::default);
    let job = spec.name.clone();
    Command::Submit(Submit { tenant: tenant(), job, facts, spec: Some(Arc::new(spec)), ..Submit::default() })
}

/// Creates, uses and deletes one object of each kind. A command that is lost or repeated causes a rejection.
fn administration() -> [Vec<Command>; 3] {
    let name = || "temporary".to_owned();
    let node = || "node-0".to_owned();
    let token = TokenSpec {
        tenant: tenant(),
        name: name(),
        role: Role::Viewer,
        hash: TokenHash(1),
        lifetime: None,
        join: JoinTerms::default(),
        parent: None,
        user: None,
    };
    let calendar = BusinessCalendar::parse(&["sun".to_owned()], &[]).expect("the calendar is valid");
    let ciphertext = Bytes(vec![1]);
    let replaces = hash::fingerprint(&ciphertext);
    let reencrypted =
        ReencryptedValue { tenant: tenant(), name: name(), replaces, ciphertext: Bytes(vec![2]) };
    [
        vec![
            limit(&name(), CPU_MAX),
            semaphore(&tenant(), &name(), 1),
            Command::CreateToken(token),
            Command::SetSecret {
                tenant: tenant(),
                name: name(),
                ciphertext,
                store: None,
                is_database: false,
                shared: false,
                source: None,
            },
            Command::SetCalendar {
                tenant: tenant(),
                name: name(),
                calendar,
                mask: UpdateMask::of(&["weekdays"]),
            },
            Command::ApplyPool {
                spec: PoolSpec { name: name(), packing: Packing::Spread, scaling: None },
                mask: UpdateMask::of(&["policy"]),
            },
            Command::CordonNode { node: node() },
            Command::StartBackups,
            Command::SetStopAfter { seconds: 7 },
            Command::SetStateMemory { bytes: 1 << 30 },
            Command::SetBlobSpace { bytes: 1 << 30 },
            Command::SetUserIds(UserIds { first: UserIds::FIRST_MIN, count: UserIds::COUNT_MIN }),
            Command::SetRetention(RetentionUpdate { bytes: Some(1 << 28), ..RetentionUpdate::default() }),
            Command::RaiseLevel(level::MAX_SUPPORTED),
        ],
        vec![
            Command::RequireAuth,
            Command::RecordTokenUse(vec![TokenHash(1)]),
            Command::ReencryptSecrets(vec![reencrypted]),
            Command::ForgetSecretValues(Vec::new()),
            Command::SetVariable { tenant: tenant(), name: name(), value: name(), shared: true },
            Command::SetVariable { tenant: tenant(), name: SWEEP.to_owned(), value: name(), shared: false },
            Command::ChangeIdentity {
                node: node(),
                change: IdentityChange::Bind { binding: None, mask: UpdateMask::all() },
            },
            Command::RecordBackup(Timestamp(EPOCH)),
            Command::RecordAudit(AuditEvent::default()),
            Command::TestChannel { channel: "ops".to_owned(), tenant: tenant() },
        ],
        vec![
            Command::delete_tenant(&name(), DeleteScope::IfEmpty),
            Command::DeleteSemaphore { tenant: tenant(), name: name() },
            Command::RevokeToken { tenant: tenant(), name: name(), keep_created: false },
            Command::DeleteSecret { tenant: tenant(), name: name() },
            Command::DeleteVariable { tenant: tenant(), name: name() },
            Command::DeleteCalendar { tenant: tenant(), name: name() },
            Command::DeletePool { pool: name() },
            Command::DrainNode { node: node(), drain: None },
        ],
    ]
}
