//! The commands with which a restored cluster adopts the attempts that its nodes have reported.

use berth_expression::COST_MAX;
use berth_state::State;
use berth_state::runs::{DateFormatter, conditions};
use berth_types::command::{Command, IntervalSubject};
use berth_types::job_spec::Calendar;
use berth_types::model::Restore;

use crate::due;

/// Maximum number of commands for one run's conditions. The rest are evaluated once the cluster has resumed, so that a
/// run cannot hold up the restore.
const ROUNDS_MAX: u32 = 16;
/// Maximum number of results in one command.
const RESULTS_MAX: usize = 1_000;

/// Returns the next command, or `None` if there is nothing to adopt.
pub fn adoption(state: &State, format_date: DateFormatter, calendar: &mut dyn Calendar) -> Option<Command> {
    let restore = state.restore().filter(Restore::is_adopting)?;
    let replayed = restore.replayed.filter(|replayed| replayed.rounds < ROUNDS_MAX);
    let pending = replayed.into_iter().flat_map(|replayed| conditions::pending_in(state, replayed.run));

    let mut results = Vec::new();
    let mut spent = 0;
    for (result, cost) in conditions::evaluate_each(state, pending.take(RESULTS_MAX), format_date) {
        results.push(result);
        spent += cost;
        if spent >= COST_MAX {
            break;
        }
    }

    if !results.is_empty() {
        return Some(Command::ResolveConditions(results));
    }

    if restore.is_frozen() && !state.tables().pending_joins().is_empty() {
        let mut joins = due::intervals(state, calendar);
        joins.retain(|found| matches!(found.subject, IntervalSubject::Join { .. }));
        if !joins.is_empty() {
            return Some(Command::SetIntervals(joins));
        }
    }
    Some(Command::Adopt)
}
