//! Why tasks wait, and what a run would do.

use berth_client::api::{PlanReply, QueuedStep, WaitingStep, WhyReply};
use berth_spec::escape;
use berth_types::name::counted;

use crate::output::table::Table;
use crate::output::{units, words};

/// The most rows of a plan that are shown as text.
const ROWS_MAX: usize = 20;

pub(crate) fn why(why: &WhyReply) -> String {
    let quota = why.steps.iter().any(|step| step.ready > 0).then(|| quota(why, "USED"));
    paragraphs(steps(why, "waits").chain(preemptions(why, false)).chain(quota))
}

pub(crate) fn plan(plan: &PlanReply) -> String {
    let Some(then) = &plan.then else {
        return format!("a run would be refused now: {}\n", escape(&plan.refusal));
    };
    let mut table = Table::new(["WOULD START", "TASKS", "NODE"]).right([1]);
    let mut shown = 0;
    for placed in plan.placed.iter().take(ROWS_MAX) {
        table.row([placed.task.clone(), placed.count.to_string(), placed.node.clone()]);
        shown += u64::from(placed.count);
    }
    let placed = (shown > 0).then(|| table.render() + &more(plan.placed_tasks - shown));
    let parts = placed.into_iter().chain(steps(then, "would wait")).chain(preemptions(then, true));
    format!("\nif it ran now:\n{}", paragraphs(parts.chain([quota(then, "WOULD USE")])))
}

pub(crate) fn queue(steps: &[QueuedStep], now_ms: u64) -> String {
    let mut table = Table::new(["JOB", "RUN", "TASK", "TASKS", "PRIORITY", "AGE", "WHY"]).right([3, 4, 5]);
    for step in steps {
        table.row([
            format!("{}/{}", step.tenant, step.job),
            words::short(&step.run).to_owned(),
            step.task.clone(),
            step.ready.to_string(),
            step.priority.to_string(),
            units::span(now_ms.saturating_sub(step.created_ms)),
            words::wait(step.wait.as_ref(), now_ms),
        ]);
    }
    table.render()
}

fn steps(why: &WhyReply, verb: &str) -> impl Iterator<Item = String> {
    let left_out = more(u64::from(why.waiting_steps).saturating_sub(why.steps.len() as u64));
    let shown = why
        .steps
        .iter()
        .map(move |step| format!("{} {verb}: {}\n{}", step.task, escape(&step.text), details(step)));
    shown.chain(Some(left_out).filter(|text| !text.is_empty()))
}

fn details(step: &WaitingStep) -> String {
    if step.ready == 0 {
        return String::new();
    }
    let nodes = step.ruled_out.iter().map(|out| {
        let others = if out.count > out.nodes.len() as u64 { ", ..." } else { "" };
        format!("{}: {}{others}", out.text, out.nodes.join(", "))
    });
    let holders = step.holders.iter().map(|holder| {
        let who = if holder.tenant.is_empty() { "other tenants" } else { &holder.tenant };
        format!("{who}: {} in {}", units::amounts(&holder.used), counted(holder.tasks, "task"))
    });
    let place = match (step.tasks_ahead, step.tenants_ahead) {
        (0, 0) => "first".to_owned(),
        (tasks, tenants) => format!(
            "behind {} of its tenant, and {}",
            counted(tasks, "task"),
            counted(tenants, "other tenant")
        ),
    };
    let rows = [
        ("asks", vec![format!("{} with {}", counted(step.ready, "task"), units::amounts(&step.asks))]),
        ("in line", vec![place]),
        ("shares", step.shares.clone()),
        ("nodes", nodes.collect()),
        ("held by", holders.collect()),
        ("pools", step.pools.lines().map(str::to_owned).collect()),
        ("would help", step.advice.clone()),
    ];
    let lines =
        rows.iter().flat_map(|(name, lines)| [*name].into_iter().chain(std::iter::repeat("")).zip(lines));
    lines.map(|(name, line)| format!("  {name:<10}  {}\n", escape(line))).collect()
}

fn preemptions(why: &WhyReply, is_plan: bool) -> Option<String> {
    let of = |tenant: &str, run| {
        if tenant.is_empty() {
            "another tenant".to_owned()
        } else {
            format!("{tenant}, run {}", words::short(run))
        }
    };
    let mut table =
        Table::new([if is_plan { "WOULD STOP" } else { "PREEMPTED" }, "OF", "NODE", "FOR", "WHY", "WHEN"]);
    for one in why.preemptions.iter().rev().take(ROWS_MAX) {
        table.row([
            if one.task.is_empty() { "a task".to_owned() } else { words::task(&one.task, one.index, true) },
            of(&one.tenant, &one.run),
            one.node.clone(),
            if is_plan { "this job".to_owned() } else { of(&one.for_tenant, &one.for_run) },
            one.cause.clone(),
            if is_plan { "at once".to_owned() } else { units::instant(one.at_ms) },
        ]);
    }
    (why.preempted > 0).then(|| table.render() + &more(why.preempted.saturating_sub(ROWS_MAX as u64)))
}

fn quota(why: &WhyReply, used: &str) -> String {
    let mut table = Table::new(["TENANT", "RESOURCE", used, "GUARANTEE", "LIMIT"]).right([2, 3, 4]);
    for line in &why.quota {
        let shown = |amount: Option<u64>| {
            amount.map_or_else(|| "none".to_owned(), |amount| units::amount(&line.resource, amount))
        };
        let guarantee = Some(line.guarantee).filter(|amount| *amount > 0);
        table.row([
            line.tenant.clone(),
            line.resource.clone(),
            shown(Some(line.used)),
            shown(guarantee),
            shown(line.limit),
        ]);
    }
    table.render()
}

fn paragraphs(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join("\n")
}

fn more(count: u64) -> String {
    if count == 0 { String::new() } else { format!("and {count} more\n") }
}
