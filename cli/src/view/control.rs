//! Renders the approvals and child runs of a run.

use berth_client::api::{ApprovalStatus, ApprovalView, RunView};
use berth_client::time;
use berth_spec::escape;

use crate::output::table::Table;
use crate::output::{labels, units};

/// Renders a paragraph for the approvals and one for the child runs. Empty if the run has neither.
pub(super) fn paragraphs(run: &RunView, now_ms: u64) -> String {
    let mut text = String::new();
    if !run.approvals.is_empty() {
        text.push('\n');
        text.extend(run.approvals.iter().map(|view| approval(view, now_ms)));
    }

    if !run.child_runs.is_empty() {
        let mut table = Table::new(["TASK", "CHILD RUN", "JOB", "STATE"]);
        for child in &run.child_runs {
            table.row([
                task_name(&child.task, child.index, &child.value),
                labels::short_id(&child.run).to_owned(),
                child.job.clone(),
                child.status().to_string(),
            ]);
        }
        text += &format!("\n{}", table.render());
    }
    text
}

/// Renders the status of an approval, followed by its indented message.
fn approval(view: &ApprovalView, now_ms: u64) -> String {
    let when = |at: time::Timestamp| units::relative(now_ms, time::timestamp_ms(at));
    let status = match (view.ended_at, view.expires_at) {
        (None, None) => "waiting for approval".to_owned(),
        (None, Some(at)) => format!("waiting for approval, times out {}", when(at)),
        (Some(at), _) if !view.by.is_empty() => format!("{} by {} {}", view.status(), view.by, when(at)),
        (Some(at), _) if view.status() == ApprovalStatus::Approved => {
            format!("approved automatically {}", when(at))
        }
        (Some(at), _) => format!("{} {}", view.status().to_string().replace('_', " "), when(at)),
    };

    let separator = if view.comment.is_empty() { "" } else { ": " };
    let heading =
        format!("{}: {status}{separator}{}", task_name(&view.task, view.index, &view.value), view.comment);

    let message = view.message.lines().map(|line| format!("  {line}"));
    [heading].into_iter().chain(message).map(|line| escape(&line) + "\n").collect()
}

pub(crate) fn task_name(task: &str, index: Option<u32>, value: &str) -> String {
    labels::task(task, index.unwrap_or(0), value, index.is_some())
}
