//! Renders wait reasons, the queue and run plans.
//!
//! A `WhyReply` explains why steps (the entries of a spec's `tasks`) are waiting. It also lists preemptions,
//! which stop tasks to make room for others, and the usage of quotas. A plan is a dry run: it lists the tasks
//! that would start now, and its field `then` is the `WhyReply` for the situation after that. Both therefore
//! share the functions below, and differ in wording.

use berth_client::api::wait_reason::Kind;
use berth_client::api::{PlanReply, QueuedStep, WaitingStep, WhyReply};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;

use crate::output::table::Table;
use crate::output::{labels, units};

/// Maximum number of plan rows in text output.
const ROWS_MAX: usize = 20;

/// Renders a reply. If it `follows_health`, the causes that the health of the job has described are not repeated.
pub(crate) fn why(why: &WhyReply, follows_health: bool) -> String {
    let mut paragraphs = steps(why, "is waiting", follows_health);
    paragraphs.extend(preemptions(why, false));
    paragraphs.extend(why.losses.iter().map(|loss| format!("{}\n", escape(loss))));
    if why.steps.iter().any(|step| step.ready > 0) {
        paragraphs.push(quota(why, "USED"));
    }
    paragraphs.join("\n")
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

    let mut paragraphs = Vec::new();
    if shown > 0 {
        paragraphs.push(table.render() + &more(plan.placed_tasks - shown));
    }
    paragraphs.extend(steps(then, "would wait", false));
    paragraphs.extend(preemptions(then, true));
    paragraphs.push(quota(then, "WOULD USE"));

    format!("\nif it ran now:\n{}", paragraphs.join("\n"))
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

/// Returns a paragraph for each waiting step, and one that counts the steps that the server has omitted.
fn steps(why: &WhyReply, verb: &str, follows_health: bool) -> Vec<String> {
    let mut paragraphs = Vec::new();
    for (position, step) in why.steps.iter().enumerate() {
        // Every first task of a run that has not started waits for the same dates.
        let is_same_wait = |other: &&WaitingStep| other.kind() == Kind::Window && other.text == step.text;
        let reason = if follows_health && step.in_job_health {
            "the job is stalled, as described above".to_owned()
        } else if let Some(first) = why.steps[..position].iter().find(is_same_wait) {
            format!("the same as {}", first.task)
        } else {
            escape(&step.text)
        };
        paragraphs.push(format!("{} {verb}: {reason}\n{}", step.task, details(step)));
    }

    let omitted = u64::from(why.waiting_steps).saturating_sub(why.steps.len() as u64);
    if omitted > 0 {
        paragraphs.push(more(omitted));
    }
    paragraphs
}

/// Renders what keeps a step's tasks from being placed. Empty if none is `ready`, that is, waiting for a
/// node.
fn details(step: &WaitingStep) -> String {
    if step.ready == 0 {
        return String::new();
    }

    let nodes = step.excluded.iter().map(|excluded| {
        let others = if excluded.count > excluded.nodes.len() as u64 { ", ..." } else { "" };
        format!("{}: {}{others}", excluded.text, excluded.nodes.join(", "))
    });
    let holders = step.holders.iter().map(|holder| {
        if holder.tenant.is_empty() {
            return "other tenants".to_owned();
        }
        format!("{}: {} in {}", holder.tenant, units::amounts(&holder.used), pluralize(holder.tasks, "task"))
    });

    let position = match (step.tasks_ahead, step.tenants_ahead) {
        (0, 0) => "first".to_owned(),
        (tasks, tenants) => format!(
            "behind {} of the same tenant and {}",
            pluralize(tasks, "task"),
            pluralize(tenants, "other tenant")
        ),
    };
    let requests = format!("{} with {}", pluralize(step.ready, "task"), units::amounts(&step.requests));

    let rows = [
        ("requests", vec![requests]),
        ("position", vec![position]),
        ("shares", step.shares.clone()),
        ("nodes", nodes.collect()),
        ("used by", holders.collect()),
        ("pools", step.pools.lines().map(str::to_owned).collect()),
        ("suggestion", step.advice.clone()),
    ];

    let mut text = String::new();
    for (name, lines) in rows {
        for (number, line) in lines.iter().enumerate() {
            let label = if number == 0 { name } else { "" };
            text += &format!("  {label:<10}  {}\n", escape(line));
        }
    }
    text
}

/// Renders a table of the preempted tasks, or returns `None` if there are none.
fn preemptions(why: &WhyReply, is_plan: bool) -> Option<String> {
    if why.preempted == 0 {
        return None;
    }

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
        let task = if preemption.task.is_empty() {
            "a task".to_owned()
        } else {
            labels::task(&preemption.task, preemption.index, "", true)
        };
        let victim = describe_run(&preemption.tenant, &preemption.run);

        let cause = if preemption.guarantor.is_empty() {
            preemption.cause().to_string()
        } else {
            format!("{} (guarantee of {})", preemption.cause(), preemption.guarantor)
        };

        let (preemptor, when) = if is_plan {
            ("this job".to_owned(), "immediately".to_owned())
        } else {
            let when = units::timestamp(time::timestamp_ms(preemption.time));
            (describe_run(&preemption.for_tenant, &preemption.for_run), when)
        };

        table.row([task, victim, preemption.node.clone(), preemptor, cause, when]);
    }

    let omitted = why.preempted.saturating_sub(ROWS_MAX as u64);
    Some(table.render() + &more(omitted))
}

/// Renders each tenant's usage under the heading `used`, next to its limit and its guarantee, which is the
/// capacity that it may reclaim from tenants that have borrowed it.
fn quota(why: &WhyReply, used: &str) -> String {
    let mut table = Table::new(["TENANT", "RESOURCE", used, "GUARANTEE", "LIMIT"]).right([2, 3, 4]);
    for line in &why.quota {
        let shown = |amount: Option<u64>| {
            amount.map_or_else(|| "none".to_owned(), |amount| units::amount(&line.resource, amount))
        };
        let guarantee = if line.guarantee > 0 { Some(line.guarantee) } else { None };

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

fn more(count: u64) -> String {
    if count == 0 { String::new() } else { format!("and {count} more\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_printed_once() {
        let step = |task: &str| WaitingStep {
            task: task.into(),
            kind: Kind::Window.into(),
            text: "load has failed".into(),
            in_job_health: true,
            ..WaitingStep::default()
        };
        let reply = WhyReply { steps: vec![step("a"), step("b")], ..WhyReply::default() };

        assert_eq!(why(&reply, false), "a is waiting: load has failed\n\nb is waiting: the same as a\n");
        assert!(!why(&reply, true).contains("load has failed"));
    }
}
