//! Display text for states, wait reasons and run IDs.

use berth_client::api::{Silence, WaitReason};
pub(crate) use berth_proto::words::*;

use crate::output::units;

/// So many digits of a run's id are shown in lists.
const SHORT: usize = 12;

/// The reason for a wait, such as `quota: what would unblock it`; empty if there is no wait.
pub(crate) fn wait(wait: Option<&WaitReason>, now_ms: u64) -> String {
    let Some(wait) = wait else { return String::new() };
    let when = wait.at_ms.map(|at| format!(" {}", units::relative(now_ms, at))).unwrap_or_default();
    let text = if wait.text.is_empty() { String::new() } else { format!(": {}", wait.text) };
    format!("{}{text}{when}", wait_word(wait))
}

/// What happens to a task whose node is silent, and how to speed it up; empty if the node is not silent.
pub(crate) fn silence(silence: Option<&Silence>, now_ms: u64) -> String {
    let Some(Silence { node, since_ms, elsewhere_ms }) = silence else { return String::new() };
    let lost = units::relative(now_ms, *since_ms);
    let dead = format!("berth node remove --dead {node}");
    match elsewhere_ms {
        Some(at) => {
            let at = units::relative(now_ms, (*at).max(now_ms));
            format!(
                "node {node} was lost {lost}; it starts elsewhere {at} at the earliest, or at once if its machine is dead: {dead}"
            )
        }
        None => {
            format!("node {node} was lost {lost}; it starts elsewhere only when its machine is dead: {dead}")
        }
    }
}

/// The first digits of the id of a run, which are enough to name it.
pub(crate) fn short(run: &str) -> &str {
    run.get(..SHORT).unwrap_or(run)
}
