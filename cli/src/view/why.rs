//! Renders wait reasons, the queue and run plans.

use berth_client::api::{PlanReply, QueuedStep, WaitingStep, WhyReply};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;

use crate::output::table::Table;
use crate::output::{labels, units};

/// Maximum number of plan rows in text output.
const ROWS_MAX: usize = 20;

pub(crate) fn why(why: &WhyReply) -> String {
    let quota = why.steps.iter().any(|step| step.ready > 0).then(|| quota(why, "USED"));
    paragraphs(steps(why, "is waiting").chain(preemptions(why, false)).chain(quota))
}

pub(crate) fn plan(plan: &PlanReply) -> String {
    let Some(then) = &plan.then else {
        return format!("a run would currently be rejected: {}\n", escape(&plan.rejection));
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
    let mut table = Table::new(["JOB", "RUN", "TASK", "READY", "PRIORITY", "AGE", "WHY"]).right([3, 4, 5]);
    for step in steps {
        table.row([
            format!("{}/{}", step.tenant, step.job),
            labels::short_id(&step.run).to_owned(),
            step.task.clone(),
            step.ready.to_string(),
            step.priority.to_string(),
            units::duration(now_ms.saturating_sub(time::timestamp_ms(step.created_at))),
            labels::wait(step.wait.as_ref(), now_ms),
        ]);
    }
    table.render()
}

fn steps(why: &WhyReply, verb: &str) -> impl Iterator<Item = String> {
    let omitted = more(u64::from(why.waiting_steps).saturating_sub(why.steps.len() as u64));
    let shown = why
        .steps
        .iter()
        .map(move |step| format!("{} {verb}: {}\n{}", step.task, escape(&step.text), details(step)));
    shown.chain(Some(omitted).filter(|text| !text.is_empty()))
}

fn details(step: &WaitingStep) -> String {
    if step.ready == 0 {
        return String::new();
    }
    let nodes = step.excluded.iter().map(|excluded| {
        let others = if excluded.count > excluded.nodes.len() as u64 { ", ..." } else { "" };
        format!("{}: {}{others}", excluded.text, excluded.nodes.join(", "))
    });
    let holders = step.holders.iter().map(|holder| {
        let who = if holder.tenant.is_empty() { "other tenants" } else { &holder.tenant };
        format!("{who}: {} in {}", units::amounts(&holder.used), pluralize(holder.tasks, "task"))
    });
    let position = match (step.tasks_ahead, step.tenants_ahead) {
        (0, 0) => "first".to_owned(),
        (tasks, tenants) => format!(
            "behind {} of the same tenant and {}",
            pluralize(tasks, "task"),
            pluralize(tenants, "other tenant")
        ),
    };
    let rows = [
        (
            "requests",
            vec![format!("{} with {}", pluralize(step.ready, "task"), units::amounts(&step.requests))],
        ),
        ("position", vec![position]),
        ("shares", step.shares.clone()),
        ("nodes", nodes.collect()),
        ("used by", holders.collect()),
        ("pools", step.pools.lines().map(str::to_owned).collect()),
        ("suggestion", step.advice.clone()),
    ];
    let lines =
        rows.iter().flat_map(|(name, lines)| [*name].into_iter().chain(std::iter::repeat("")).zip(lines));
    lines.map(|(name, line)| format!("  {name:<10}  {}\n", escape(line))).collect()
}

fn preemptions(why: &WhyReply, is_plan: bool) -> Option<String> {
    let describe_run = |tenant: &str, run| {
        if tenant.is_empty() {
            "another tenant".to_owned()
        } else {
            format!("{tenant}, run {}", labels::short_id(run))
        }
    };
    let mut table =
        Table::new([if is_plan { "WOULD STOP" } else { "PREEMPTED" }, "OF", "NODE", "FOR", "WHY", "WHEN"]);
    for preemption in why.preemptions.iter().rev().take(ROWS_MAX) {
        table.row([
            if preemption.task.is_empty() {
                "a task".to_owned()
            } else {
                labels::task(&preemption.task, preemption.index, "", true)
            },
            describe_run(&preemption.tenant, &preemption.run),
            preemption.node.clone(),
            if is_plan {
                "this job".to_owned()
            } else {
                describe_run(&preemption.for_tenant, &preemption.for_run)
            },
            if preemption.guarantor.is_empty() {
                preemption.cause().to_string()
            } else {
                format!("{} (guarantee of {})", preemption.cause(), preemption.guarantor)
            },
            if is_plan {
                "immediately".to_owned()
            } else {
                units::timestamp(time::timestamp_ms(preemption.time))
            },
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
