//! Renders what a run has taken from outside, the nodes of its steps with `count: per_node`, and how to retry it.

use berth_proto::{time, v1};
use berth_state::State;
use berth_types::command::RetryRun;
use berth_types::id::RunHandle;
use berth_types::model::{Run, RunState, RunValues, Step};
use berth_types::name::pluralize;
use berth_types::reason::EndReason;

/// Maximum number of unreached nodes that a step's warning names.
const NODES_NAMED_MAX: usize = 20;

/// Adds a run's variables, its previous success, and the parameters that follow from them.
pub(super) fn with_values(state: &State, handle: RunHandle, view: v1::RunView) -> v1::RunView {
    let Some(references) = state.references(state.run(handle).spec) else { return view };
    let values = state.run_values(handle);

    v1::RunView {
        variables: values.map(|values| values.variables.clone()).unwrap_or_default(),
        previous: references.uses_previous.then(|| values.map(previous).unwrap_or_default()),
        default_params: state.derived_params(handle, berth_calendar::format_date),
        ..view
    }
}

fn previous(values: &RunValues) -> v1::PreviousSuccess {
    let Some(success) = &values.previous else {
        return v1::PreviousSuccess { fixed: values.is_previous_fixed, ..Default::default() };
    };

    v1::PreviousSuccess {
        fixed: true,
        run: success.run.to_string(),
        logical_date: Some(time::timestamp(success.logical_date.0)),
        outputs: success
            .outputs
            .iter()
            .map(|((task, key), value)| (format!("{task}.{key}"), value.clone()))
            .collect(),
    }
}

pub(super) fn nodes(state: &State, step: &Step) -> Vec<String> {
    let nodes = state.step_nodes(step).into_iter().flat_map(|chosen| &chosen.nodes);
    nodes.map(|node| state.node_name(*node).to_owned()).collect()
}

pub(super) fn unreached_nodes(state: &State, step: &Step) -> Vec<v1::UnreachedNode> {
    let unreached = state.step_nodes(step).into_iter().flat_map(|chosen| &chosen.unreached);
    unreached.map(|(node, reason)| v1::UnreachedNode { node: node.clone(), reason: reason.clone() }).collect()
}

/// Warns about the matching nodes on which a step has no task.
pub(super) fn describe_unreached(state: &State, step: &Step) -> Option<String> {
    let unreached = &state.step_nodes(step)?.unreached;
    if unreached.is_empty() {
        return None;
    }

    let named = unreached.iter().take(NODES_NAMED_MAX).map(|(node, reason)| format!("{node} ({reason})"));
    let more = if unreached.len() > NODES_NAMED_MAX { ", ..." } else { "" };
    Some(format!(
        "could not reach {}: {}{more}",
        pluralize(unreached.len(), "node"),
        Vec::from_iter(named).join(", ")
    ))
}

/// Returns `None` unless the run has failed or was cancelled.
pub(in crate::api) fn retry_advice(state: &State, run: &Run) -> Option<v1::RetryAdvice> {
    let RunState::Ended { reason, .. } = &run.state else { return None };
    if matches!(reason, EndReason::Succeeded | EndReason::Skipped(_)) {
        return None;
    }

    Some(match state.suggest_retry(run) {
        Ok(retry) => {
            let retry = RetryRun { current: true, ..retry };
            let can_use_current =
                state.job(run.job).version > run.version && state.check_retry(&retry).is_ok();
            v1::RetryAdvice { from: retry.from, can_use_current, refusal: String::new() }
        }
        Err(rejection) => v1::RetryAdvice { refusal: rejection.to_string(), ..Default::default() },
    })
}
