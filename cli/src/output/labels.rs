//! Display text for states, wait reasons and run IDs.

use berth_client::api::{Disconnection, WaitReason};
use berth_client::time;
pub(crate) use berth_proto::labels::*;

use crate::output::units;

/// Length of the run ID prefix shown in lists.
const SHORT_ID_LEN: usize = 12;

/// Formats a wait reason as its kind, such as `quota`, followed by what would unblock the task. Returns an
/// empty string if the task is not waiting.
pub(crate) fn wait(wait: Option<&WaitReason>, now_ms: u64) -> String {
    let Some(wait) = wait else { return String::new() };
    let when = wait
        .until
        .map(time::timestamp_ms)
        .map(|at| format!(" {}", units::relative(now_ms, at)))
        .unwrap_or_default();
    let text = if wait.text.is_empty() { String::new() } else { format!(": {}", wait.text) };
    format!("{}{text}{when}", wait.kind())
}

/// Explains when a task on a disconnected node will be rescheduled, and how to speed that up. Empty if the
/// node is connected.
pub(crate) fn disconnection(disconnection: Option<&Disconnection>, now_ms: u64) -> String {
    let Some(Disconnection { node, since, reschedule_at, is_irreplaceable }) = disconnection else {
        return String::new();
    };
    let lost = units::relative(now_ms, time::timestamp_ms(*since));
    let dead = format!("berth node remove --dead {node}");
    match reschedule_at {
        Some(at) => {
            let at = units::relative(now_ms, time::timestamp_ms(*at).max(now_ms));
            format!(
                "node {node} was lost {lost}; the task will be rescheduled {at} at the earliest, or \
            immediately if you declare the host dead: {dead}"
            )
        }
        None if *is_irreplaceable => {
            format!(
                "node {node} was lost {lost}, and no other node is connected; the task continues when the node \
            returns, unless you declare the host dead: {dead}"
            )
        }
        None => {
            format!(
                "node {node} was lost {lost}; the task will be rescheduled only if you declare the host \
            dead: {dead}"
            )
        }
    }
}

/// A prefix of a run ID that is long enough to identify it.
pub(crate) fn short_id(run: &str) -> &str {
    run.get(..SHORT_ID_LEN).unwrap_or(run)
}
