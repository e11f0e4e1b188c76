//! The one JSON form of the API's answers. Fields are only added, never removed or given another meaning: a test keeps a list
//! of them. As in the messages, times are milliseconds since the Unix epoch (`_ms`), CPU is in thousandths of a core, and memory
//! is in bytes. Missing values are null.
//!
//! Most forms begin with the fields of their message, less those that `build.rs` leaves out, and then set what differs.

use serde_json::{Value, json};

use crate::convert::job_spec::schedule_from_proto;
use crate::v1::{
    AttemptView, DeedView, EndReason, FindReply, JobView, MachineView, MemberView, NodeView, NoticeView,
    Notify, OutcomeView, Pattern, Pause, PoolView, Progress, QueuedStep, Release, RunView, Schedule,
    SecretView, StatusReply, StepView, TaskUsage, TaskView, TenantView, TokenView, UpgradeStatusReply,
    VolumeView, WaitReason, WhoAmIReply, end_reason, pattern,
};
use crate::words;

pub fn run(run: &RunView) -> Value {
    let mut json = json!(run);
    json["state"] = words::run_state(run.state()).into();
    json["status"] = words::run_status(run).into();
    json["reason"] = run.reason.as_ref().map(reason).into();
    json["cancelled_by"] = some(&run.cancelled_by).into();
    json["window"] = some(&run.window).into();
    json["follows"] = some(&run.follows).into();
    json["newer_version"] = Some(run.newer_version).filter(|version| *version > 0).into();
    json["steps"] = run.steps.iter().map(step).collect();
    json
}

fn step(step: &StepView) -> Value {
    let mut json = json!(step);
    json["state"] = words::step_state(step.state()).into();
    json["wait"] = step.wait.as_ref().map(wait).into();
    json["first_failure"] = step.first_failure.as_ref().map(reason).into();
    json
}

pub fn task(task: &TaskView) -> Value {
    let outputs: serde_json::Map<String, Value> =
        task.outputs.iter().map(|(key, values)| (key.clone(), json!(values.values))).collect();
    json!({
        "name": task.name,
        "index": task.index,
        "array": task.array,
        "state": words::task_state(task.state()),
        "wait": task.wait.as_ref().map(wait),
        "silence": task.silence,
        "reason": task.reason.as_ref().map(reason),
        "attempts": task.attempts.iter().map(attempt).collect::<Vec<_>>(),
        "outputs": outputs,
    })
}

fn attempt(attempt: &AttemptView) -> Value {
    let mut json = json!(attempt);
    json["state"] = words::attempt_state(attempt.state()).into();
    json["reason"] = attempt.reason.as_ref().map(reason).into();
    json["preemption"] = some(&attempt.preemption).into();
    json["progress"] = attempt.progress.as_ref().map(progress).into();
    json["ports"] = attempt.ports.iter().map(|port| (port.name.clone(), port.port)).collect();
    json
}

fn progress(said: &Progress) -> Value {
    let mut json = json!(said);
    json["unit"] = some(&said.unit).into();
    json["note"] = some(&said.note).into();
    json
}

pub fn reason(reason: &EndReason) -> Value {
    let number = |kind| (reason.kind() == kind).then_some(reason.number);
    json!({
        "word": words::reason_word(reason),
        "text": words::reason(Some(reason)),
        "exit_code": number(end_reason::Kind::FailedExit),
        "signal": number(end_reason::Kind::FailedSignal),
    })
}

fn wait(wait: &WaitReason) -> Value {
    json!({ "word": words::wait_word(wait), "text": wait.text, "tasks": wait.tasks, "at_ms": wait.at_ms })
}

pub fn queued(step: &QueuedStep) -> Value {
    let mut json = json!(step);
    json["wait"] = step.wait.as_ref().map(wait).into();
    json
}

/// A message to people.
pub fn notice(notice: &NoticeView) -> Value {
    let mut json = json!(notice);
    json["on"] = words::news(notice).into();
    json["tenant"] = some(&notice.tenant).into();
    json["job"] = some(&notice.job).into();
    json["run"] = some(&notice.run).into();
    json["state"] = words::notice_state(notice.state()).into();
    json["error"] = some(&notice.error).into();
    json
}

/// What was decided about due instants.
pub fn outcomes(outcomes: &[OutcomeView]) -> Vec<Value> {
    outcomes.iter().map(outcome).collect()
}

fn outcome(due: &OutcomeView) -> Value {
    let mut json = json!(due);
    json["run"] = some(&due.run).into();
    json["skipped"] = some(&due.skipped).into();
    json["state"] = some(&due.state).into();
    json
}

pub fn job(job: &JobView) -> Value {
    let mut json = json!(job);
    json["kind"] = words::job_kind(job.kind()).into();
    json["schedule"] = job.schedule.as_ref().map(|when| schedule_json(when, &job.schedule_text)).into();
    json["starts"] = some(&job.schedule_text).into();
    json["runs"] = job.runs.iter().map(run).collect();
    json["outcomes"] = outcomes(&job.outcomes).into();
    json["pause"] = job.pause.as_ref().map(pause).into();
    json
}

fn pause(pause: &Pause) -> Value {
    let mut json = json!(pause);
    json["note"] = some(&pause.note).into();
    json
}

fn schedule_json(schedule: &Schedule, text: &str) -> Value {
    let when = schedule.when.clone().unwrap_or_default();
    let patterns: Vec<Value> = when.patterns.iter().map(pattern).collect();
    let except: Vec<Value> = when.except.iter().map(pattern).collect();
    // A newer server may have rules without a word here.
    let known = schedule_from_proto(schedule.clone()).ok();
    let catch_up = schedule.catch_up.unwrap_or_default();
    json!({
        "text": text,
        "patterns": patterns,
        "except": except,
        "timezone": when.timezone,
        "not_before_ms": when.not_before_ms,
        "not_after_ms": when.not_after_ms,
        "dst": known.as_ref().map(|schedule| schedule.when.dst.word()),
        "count": schedule.count,
        "jitter_ms": schedule.jitter_ms,
        "overlap": known.as_ref().map(|schedule| schedule.overlap.word()),
        "max_parallel": schedule.max_parallel,
        "catch_up": {
            "policy": known.as_ref().map(|schedule| schedule.catch_up.missed.word()),
            "window_ms": catch_up.window_ms,
            "max": catch_up.max,
        },
    })
}

fn pattern(pattern: &Pattern) -> Value {
    match &pattern.pattern {
        Some(pattern::Pattern::EveryMs(every)) => json!({ "every_ms": every }),
        Some(pattern::Pattern::AtMs(at)) => json!({ "at_ms": at }),
        Some(pattern::Pattern::Cron(text)) => json!({ "cron": text }),
        Some(pattern::Pattern::Quartz(text)) => json!({ "cron": text, "dialect": "quartz" }),
        Some(pattern::Pattern::Iso(text)) => json!({ "iso": text }),
        Some(pattern::Pattern::Calendar(text)) => json!({ "calendar": text }),
        None => Value::Null,
    }
}

pub fn node(node: &NodeView) -> Value {
    let facts = node.facts.clone().unwrap_or_default();
    let executors: Vec<Value> = facts
        .executors
        .iter()
        .map(|offer| json!({ "kind": words::executor(offer.kind()), "ready": offer.ready, "detail": offer.detail }))
        .collect();
    let mut json = json!(node);
    json["state"] = words::node_state(node.state()).into();
    json["capacity"] = json!(facts.capacity);
    json["attributes"] = json!(facts.attributes);
    json["executors"] = executors.into();
    json["run_dirs"] = json!(facts.run_dirs);
    json["shared"] = json!(facts.shared);
    json
}

pub fn tenant(tenant: &TenantView) -> Value {
    let mut json = json!(tenant);
    json["weight_milli"] = tenant.weight_milli().into();
    json["parent"] = some(&tenant.parent).into();
    json["notify"] = notify(&tenant.notify);
    json
}

/// Who is told about jobs.
pub fn notify(notify: &[Notify]) -> Value {
    let one = |notify: &Notify| {
        let on: Vec<&str> = notify.on().map(words::occasion).collect();
        json!({ "channel": notify.channel, "on": on })
    };
    notify.iter().map(one).collect()
}

pub fn upgrade(status: &UpgradeStatusReply) -> Value {
    let release = |release: &Option<Release>| {
        release.as_ref().map(|of| json!({ "feature_level": of.feature_level, "version": some(&of.version) }))
    };
    let members = status.members.iter().map(|one| json!({ "id": one.id, "release": release(&one.release) }));
    let nodes = status.nodes.iter().map(|one| json!({ "name": one.name, "release": release(&one.release) }));
    json!({
        "feature_level": status.feature_level,
        "members": members.collect::<Value>(),
        "nodes": nodes.collect::<Value>(),
        "possible_level": (status.possible_level > 0).then_some(status.possible_level),
        "obstacle": some(&status.obstacle),
    })
}

pub fn member(member: &MemberView) -> Value {
    let mut json = json!(member);
    json["role"] = words::member_role(member.role()).into();
    json["client_address"] = some(&member.client_address).into();
    json
}

pub fn status(status: &StatusReply) -> Value {
    let hash: String = status.state_hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut json = json!(status);
    json["role"] = words::member_role(status.role()).into();
    json["leader_address"] = some(&status.leader_address).into();
    json["state_hash"] = hash.into();
    json
}

pub fn volume(volume: &VolumeView) -> Value {
    json!(volume)
}

pub fn secret(secret: &SecretView) -> Value {
    json!({
        "tenant": secret.tenant,
        "name": secret.name,
        "version": secret.version,
        "changed_ms": secret.changed_ms,
        "by": secret.by,
    })
}

pub fn found(reply: &FindReply) -> Value {
    json!({
        "items": reply.hits,
        "next_page_token": some(&reply.next_page_token),
        "lines": reply.lines,
        "histogram": reply.histogram,
        "bar_ms": reply.bar_ms,
        "groups": reply.groups,
        "partial": some(&reply.partial),
        "words": reply.words,
    })
}

pub fn deed(deed: &DeedView) -> Value {
    json!(deed)
}

pub fn token(token: &TokenView) -> Value {
    json!({
        "name": words::token_name(token),
        "role": words::role(token.role()),
        "created_ms": token.created_ms,
        "by": token.by,
        "expires_ms": token.expires_ms,
    })
}

pub fn caller(who: &WhoAmIReply) -> Value {
    json!({ "subject": who.subject, "role": words::role(who.role()), "tenant": some(&who.tenant) })
}

pub fn usage(task: &TaskUsage) -> Value {
    let mut json = json!(task);
    json["progress"] = task.progress.as_ref().map(progress).into();
    json
}

fn some(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub fn pool(pool: &PoolView) -> Value {
    let spec = pool.spec.clone().unwrap_or_default();
    let mut json = json!(pool);
    json["name"] = json!(spec.name);
    json["policy"] = json!(spec.policy);
    json["scaling"] = json!(spec.scaling);
    json["machines"] = pool.machines.iter().map(machine).collect();
    json
}

fn machine(machine: &MachineView) -> Value {
    let mut json = json!(machine);
    json["state"] = words::machine_state(machine.state()).into();
    json
}
