use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle};
use berth_types::time::Timestamp;

/// The silence of a node that may still run an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Silence {
    pub node: NodeHandle,
    /// When the silence began.
    pub since: Timestamp,
    /// The earliest time at which the task starts elsewhere. `None` if it starts elsewhere only after an
    /// operator declares the machine dead.
    pub elsewhere: Option<Timestamp>,
}

/// Returns the silence of an attempt's node, or `None` if the attempt is over or its node is in contact.
pub fn silence_of(state: &State, handle: AttemptHandle) -> Option<Silence> {
    let attempt = state.tables().attempts.get(handle).filter(|attempt| attempt.is_live())?;
    let since = state.tables().nodes.get(attempt.node)?.silent_since()?;
    // An announced outage counts as contact until it is over, if the node was in contact when it began.
    let hold = state.tables().header.hold.filter(|hold| since >= hold.begun).map_or(since, |hold| hold.until);
    let elsewhere = state.give_up_after(attempt).map(|span| since.max(hold) + span);
    Some(Silence { node: attempt.node, since, elsewhere })
}

/// Looks at the tasks of a step that silent nodes may still run. Returns the silence of the one that starts
/// elsewhere first.
pub fn silence_of_step(state: &State, handle: StepHandle) -> Option<Silence> {
    if state.step(handle).live == 0 {
        return None;
    }
    let index = state.index();
    let attempts = index.silent.iter().flat_map(|node| index.attempts_on(*node));
    let of_step = attempts.filter(|attempt| state.task(state.attempt(*attempt).task).step == handle);
    let silences = of_step.filter_map(|attempt| silence_of(state, attempt));
    silences.min_by_key(|silence| silence.elsewhere.unwrap_or(Timestamp::FAR))
}
