//! Renders runs and their steps.
//!
//! A run is one execution of a job. It has a step for each entry in the spec's `tasks`, and a step has one
//! task or an array of them. Users never read the word "step", so the tables label steps as TASK.
//!
//! A step is `Waiting` for its upstream steps at first, and then `Open` until it finishes. It counts its
//! unfinished tasks as `ready` (waiting for a node), `live` (on a node) or in `backoff` (waiting for a
//! retry).

use std::collections::BTreeMap;

use berth_client::api::{
    IndexMark, RunCause, RunRetries, RunState, RunView, StepState, StepView, WaitReason, wait_reason,
};
use berth_client::api::{PreviousSuccess, RetryAdvice};
use berth_client::time;
use berth_types::name::pluralize;

use crate::output::table::{Table, key_values};
use crate::output::{labels, units};
use crate::view::task::{FailedTask, failure};

/// Maximum number of characters shown of a variable or an output. JSON has the whole value.
const VALUE_CHARS_SHOWN: usize = 80;
/// Maximum number of a step's nodes in a run's summary. `--tasks` lists all.
const NODES_SHOWN: usize = 10;

pub(crate) fn list(runs: &[RunView], now_ms: u64) -> String {
    let mut table = Table::new(["RUN", "JOB", "STATE", "TASKS", "LOGICAL DATE", "CREATED", "TOOK", "WHY"])
        .colored(2, color);
    for run in runs {
        let tasks = match run.tasks_tolerated {
            0 => format!("{}/{}", run.tasks_succeeded, run.tasks),
            tolerated => format!("{}/{}, {tolerated} tolerated", run.tasks_succeeded, run.tasks),
        };

        table.row([
            labels::short_id(&run.id).to_owned(),
            format!("{}/{}", run.tenant, run.job),
            labels::run_status(run).to_string(),
            tasks,
            units::timestamp(time::timestamp_ms(run.logical_date)),
            units::relative(now_ms, time::timestamp_ms(run.created_at)),
            elapsed(run, now_ms),
            run.failure.clone(),
        ]);
    }
    table.render()
}

/// The ANSI color for a run state.
fn color(state: &str) -> &'static str {
    match state {
        "succeeded" => "\x1b[32m",
        "failed" => "\x1b[31m",
        "running" => "\x1b[36m",
        "waiting" | "cancelling" | "stale" => "\x1b[33m",
        _ => "",
    }
}

/// Renders the fields that are shown above a run's steps. Empty ones are omitted.
fn summary(run: &RunView, now_ms: u64) -> String {
    let state = match run.state() {
        RunState::Ended => format!("ended: {}", labels::run(run)),
        RunState::Cancelling => format!("cancelling, requested by {}", run.cancelled_by),
        _ => labels::run_status(run).to_string(),
    };

    // Omit the logical date if it adds nothing, as for a manual run, where it equals the creation time.
    let logical_date = if run.logical_date == run.created_at || !run.window.is_empty() {
        String::new()
    } else {
        units::timestamp(time::timestamp_ms(run.logical_date))
    };

    let given = run.params.iter().map(|(name, value)| format!("{name}={value}"));
    let derived =
        run.default_params.iter().map(|(name, value)| format!("{name}={} (default)", abbreviate(value)));
    let params = Vec::from_iter(given.chain(derived));
    let stale = if run.stale { "a result that it has read has since been replaced or withdrawn" } else { "" };
    let created_ms = time::timestamp_ms(run.created_at);

    // The servers carry out a mark as a retry, and count it as one.
    let has_marks = run.steps.iter().any(|step| step.mark.is_some() || !step.index_marks.is_empty());
    let changed = if has_marks { "marked or retried" } else { "retried" };
    let since_retry = if run.retries.is_some() { format!(" since it was {changed}") } else { String::new() };

    let fields = [
        ("run", run.id.clone()),
        ("job", format!("{}/{}, version {}", run.tenant, run.job, run.version)),
        ("state", state),
        ("tolerated", tolerated(run)),
        ("cause", cause(run)),
        ("started by", run.started_by.clone()),
        ("window", run.window.clone()),
        ("logical date", logical_date),
        ("time zone", run.timezone.clone()),
        ("params", params.join(", ")),
        ("variables", assignments(&run.variables)),
        ("previous", run.previous.as_ref().map(previous).unwrap_or_default()),
        ("stale", stale.to_owned()),
        ("created", format!("{} ({})", units::timestamp(created_ms), units::relative(now_ms, created_ms))),
        ("took", elapsed(run, now_ms) + &since_retry),
        ("blocked jobs", run.blocked_jobs.join(", ")),
        (changed, run.retries.as_ref().map(|retries| retried(retries, now_ms)).unwrap_or_default()),
    ];

    let nodes = run.steps.iter().map(|step| ("nodes", nodes(step)));
    key_values(fields.into_iter().chain(nodes).chain(super::image::fields(&run.images)))
}

/// Shortens a value that would not fit on a line.
pub(crate) fn abbreviate(value: &str) -> String {
    match value.char_indices().nth(VALUE_CHARS_SHOWN) {
        Some((end, _)) => format!("{}...", &value[..end]),
        None => value.to_owned(),
    }
}

/// Formats values as `a=1, b=2`.
pub(super) fn assignments(values: &BTreeMap<String, String>) -> String {
    Vec::from_iter(values.iter().map(|(name, value)| format!("{name}={}", abbreviate(value)))).join(", ")
}

fn previous(success: &PreviousSuccess) -> String {
    if !success.fixed {
        return "looked up when the run starts".to_owned();
    }
    if success.run.is_empty() {
        return "none: defaults apply".to_owned();
    }

    let date = units::timestamp(time::timestamp_ms(success.logical_date));
    let with = if success.outputs.is_empty() { "" } else { ", with " };
    format!("run {} for {date}{with}{}", labels::short_id(&success.run), assignments(&success.outputs))
}

/// Names the node of each index of a step with `count: per_node`. Empty for any other step.
fn nodes(step: &StepView) -> String {
    let shown = step.nodes.iter().take(NODES_SHOWN).enumerate();
    let shown =
        Vec::from_iter(shown.map(|(index, node)| format!("{}[{index}] on {node}", step.name))).join(", ");
    match step.nodes.len().saturating_sub(NODES_SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Returns the command that retries a run, or the reason why there is none.
pub(crate) fn retry_advice(run: &RunView, advice: &RetryAdvice) -> String {
    if !advice.refusal.is_empty() {
        return berth_spec::escape(&advice.refusal);
    }

    let mut text = "to retry the failed tasks".to_owned();
    if !advice.from.is_empty() {
        text.push_str(&format!(", and repeat all of {}", advice.from.join(", ")));
    }
    text.push_str(&format!(": berth run retry {}", labels::short_id(&run.id)));
    text.extend(advice.from.iter().map(|task| format!(" --from {task}")));
    if advice.can_use_current {
        text.push_str(&format!("   (add --current to use version {} of the job)", run.newer_version));
    }
    berth_spec::escape(&text)
}

pub(crate) fn show(run: &RunView, failed: &[FailedTask], now_ms: u64) -> String {
    let mut text = summary(run, now_ms);

    if run.compacted {
        text.push_str(&format!(
            "\nThis run has been compacted to a summary: {} of {} tasks succeeded.\n",
            run.tasks_succeeded, run.tasks
        ));
    } else {
        text.push('\n');
        match run.state() {
            RunState::Ended => text.push_str(&finished_steps(&run.steps, now_ms)),
            RunState::Unspecified | RunState::Waiting | RunState::Active | RunState::Cancelling => {
                text.push_str(&steps(&run.steps, now_ms));
            }
        }
    }

    text.push_str(&warnings(&run.steps));
    for warning in run.retries.iter().flat_map(|retries| &retries.warnings) {
        text.push_str(&format!("\nwarning: {}\n", berth_spec::escape(warning)));
    }
    text.push_str(&super::control::paragraphs(run, now_ms));

    // A failure with log lines is a paragraph of its own. Those without are listed together.
    let mut after_lines = true;
    for failed in failed {
        if after_lines || failed.lines.is_some() {
            text.push('\n');
        }
        text.push_str(&failure(failed));
        after_lines = failed.lines.is_some();
    }

    let more = run.tasks_failed.saturating_sub(failed.len() as u64);
    if !failed.is_empty() && more > 0 {
        let id = labels::short_id(&run.id);
        if after_lines {
            text.push('\n');
        }
        text.push_str(&format!("and {more} more: berth run show {id} --tasks=failed\n"));
    }
    text
}

/// Renders the warnings of steps, each as a paragraph.
pub(crate) fn warnings<'a>(steps: impl IntoIterator<Item = &'a StepView>) -> String {
    steps.into_iter().filter_map(warning).map(|text| format!("\nwarning: {text}\n")).collect()
}

/// Returns a step's warning as a sentence that names the step.
pub(crate) fn warning(step: &StepView) -> Option<String> {
    if step.warning.is_empty() {
        return None;
    }
    Some(berth_spec::escape(&format!("`{}` {}", step.name, step.warning)))
}

/// Counts the failures that `allow_failure` tolerated. Empty if there are none.
fn tolerated(run: &RunView) -> String {
    if run.tasks_tolerated == 0 { String::new() } else { pluralize(run.tasks_tolerated, "failed task") }
}

/// Describes what started a run, such as `schedule` or `after run ID (backfill)`.
fn cause(run: &RunView) -> String {
    let source = [&run.upstream_run, &run.parent_run].into_iter().find(|id| !id.is_empty());
    let upstream = source.map(|id| format!(" run {id}")).unwrap_or_default();
    let root = if matches!(run.cause(), RunCause::After | RunCause::Parent) {
        format!(" ({})", run.root_cause())
    } else {
        String::new()
    };
    format!("{}{upstream}{root}", run.cause())
}

/// Returns the reason why a run has not started, or `None` if it has.
pub(crate) fn wait_reason(run: &RunView) -> Option<&WaitReason> {
    if run.state() != RunState::Waiting {
        return None;
    }

    let mut reasons = run.steps.iter().filter_map(|step| step.wait.as_ref());
    reasons.find(|wait| wait.kind() != wait_reason::Kind::Dependency)
}

/// Renders one row per step, with its task counts and why it is waiting or has failed.
pub(crate) fn steps(steps: &[StepView], now_ms: u64) -> String {
    let mut table = Table::new(["TASK", "STATE", "DONE", "RUNNING", "READY", "RETRY", "FAILED", "WHY"])
        .right([2, 3, 4, 5, 6]);
    for step in steps {
        let number = |n: u32| if n == 0 { "-".to_owned() } else { n.to_string() };
        table.row([
            if step.array { format!("{}[]", step.name) } else { step.name.clone() },
            step_state(step),
            done(step),
            number(step.live),
            number(step.ready),
            number(step.backoff),
            failures(step),
            why(step, now_ms),
        ]);
    }
    table.render()
}

/// Renders one row per step of a finished run, without the counts of running and waiting tasks.
fn finished_steps(steps: &[StepView], now_ms: u64) -> String {
    let mut table = Table::new(["TASK", "STATE", "DONE", "FAILED", "WHY"]).right([2, 3]);
    for step in steps {
        table.row([
            if step.array { format!("{}[]", step.name) } else { step.name.clone() },
            step_state(step),
            done(step),
            failures(step),
            why(step, now_ms),
        ]);
    }
    table.render()
}

/// Formats how many of a step's tasks are done, such as `3/8`, or `0/?` while the total is unknown.
pub(crate) fn done(step: &StepView) -> String {
    let size = step.size.map_or_else(|| "?".to_owned(), |size| size.to_string());
    format!("{}/{size}", step.succeeded)
}

/// Formats how many of a step's tasks have failed, such as `1 (3 not run)` if the failure has stopped other items.
fn failures(step: &StepView) -> String {
    match (step.failed, step.not_run) {
        (0, _) => "-".to_owned(),
        (failed, 0) => failed.to_string(),
        (failed, not_run) => format!("{failed} ({not_run} not run)"),
    }
}

/// Returns the state of a step. For an unfinished step, it is derived from the step's tasks.
pub(crate) fn step_state(step: &StepView) -> String {
    let awaits_approval = step.wait.as_ref().is_some_and(|wait| wait.kind() == wait_reason::Kind::Approval);
    let derived = match step.state() {
        StepState::Open if awaits_approval => "waiting",
        StepState::Open if step.live > 0 => "running",
        StepState::Open if step.backoff > 0 && step.ready == 0 => "retrying",
        StepState::Open => "waiting",
        StepState::Failed if step.tolerated => "tolerated",
        StepState::Failed if never_ran(step) => "not run",
        state => return state.to_string(),
    };
    derived.to_owned()
}

pub(crate) fn is_unfinished(step: &StepView) -> bool {
    matches!(step.state(), StepState::Waiting | StepState::Open)
}

/// Returns true if upstream steps caused this step to finish before any of its tasks started.
fn never_ran(step: &StepView) -> bool {
    step.succeeded == 0 && failed_upstream(step)
}

fn failed_upstream(step: &StepView) -> bool {
    step.first_failure.as_ref().map(labels::reason_kind) == Some("upstream_failed")
}

/// Explains why a step is waiting and what would unblock it, or why it failed, and says who has marked it.
pub(crate) fn why(step: &StepView, now_ms: u64) -> String {
    if let Some(mark) = &step.mark {
        return format!("marked by {}: {}", mark.by, mark.note);
    }

    let marks = step.index_marks.iter().filter_map(|IndexMark { index, mark }| {
        let mark = mark.as_ref()?;
        Some(format!("index {index} marked by {}: {}", mark.by, mark.note))
    });
    let parts = std::iter::once(explain_state(step, now_ms)).chain(marks);
    Vec::from_iter(parts.filter(|part| !part.is_empty())).join("; ")
}

fn explain_state(step: &StepView, now_ms: u64) -> String {
    match step.state() {
        StepState::Succeeded if step.skipped > 0 => format!("{} skipped: {}", step.skipped, step.skip_cause),
        StepState::Skipped if step.note.is_empty() => step.skip_cause.clone(),
        StepState::Succeeded | StepState::Skipped => step.note.clone(),
        StepState::Waiting
        | StepState::Open
        | StepState::Failed
        | StepState::Cancelled
        | StepState::Unspecified => {
            let failure = labels::reason(step.first_failure.as_ref());
            let disconnection = labels::disconnection(step.disconnection.as_ref(), now_ms);
            let wait = labels::wait(step.wait.as_ref(), now_ms);
            let separator = if failure.is_empty() || step.note.is_empty() { "" } else { ": " };
            let failure = format!("{failure}{separator}{}", step.note);
            [disconnection, wait, failure].into_iter().find(|text| !text.is_empty()).unwrap_or_default()
        }
    }
}

/// Like [`why`], but without relative times. Those change constantly, so append-only output would keep
/// repeating the line.
pub(crate) fn why_without_times(step: &StepView) -> String {
    if let Some(disconnection) = &step.disconnection {
        return format!("node {} is disconnected", disconnection.node);
    }

    let mut step = step.clone();
    if let Some(wait) = &mut step.wait {
        wait.until = None;
    }
    why(&step, 0)
}

fn retried(retries: &RunRetries, now_ms: u64) -> String {
    let times = if retries.count == 1 { "once".to_owned() } else { format!("{} times, last", retries.count) };
    format!("{times} by {} ({})", retries.by, units::relative(now_ms, time::timestamp_ms(retries.time)))
}

/// The run's duration. For a retried run, this is measured from the retry, because the earlier end time is
/// not recorded.
pub(crate) fn elapsed(run: &RunView, now_ms: u64) -> String {
    let started = time::timestamp_ms(run.retries.as_ref().map_or(run.created_at, |retries| retries.time));
    let ended = run.ended_at.map_or(now_ms, time::timestamp_ms);
    units::duration(ended.saturating_sub(started))
}

#[cfg(test)]
mod tests;
