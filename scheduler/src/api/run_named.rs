//! Finds a run by the first digits of its id.

use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_types::id::IdPrefix;
use tonic::Status;

use super::run_list::FoundRun;
use super::{invalid, sees_job, unknown};
use crate::access::Scope;

/// The most runs that are named if an id is not clear.
const MATCHES_SHOWN: usize = 5;

/// The only run in this scope whose id begins with `prefix`.
pub(super) fn run_with_prefix(state: &State, prefix: &str, scope: &Scope) -> Result<FoundRun, Status> {
    let ids: IdPrefix =
        prefix.parse().map_err(|_| invalid("run", "is not the id of a run or the beginning of one"))?;
    let job = |known: FoundRun| match known {
        FoundRun::Kept(handle) => state.run(handle).job,
        FoundRun::Summary(id) => state.tables().summaries.get(&id).expect("it is in the range").job,
    };
    let kept = state.index().runs.range(ids.range()).map(|(_, handle)| FoundRun::Kept(*handle));
    let old = state.tables().summaries.range(ids.range()).map(|(id, _)| FoundRun::Summary(*id));
    let mut found = kept.chain(old).filter(|known| sees_job(scope, state, job(*known)));
    match (found.next(), found.next()) {
        (Some(known), None) => {
            tracing::Span::current().record("run", tracing::field::display(known.id(state)));
            Ok(known)
        }
        (None, _) => Err(unknown(ErrorCode::UnknownRun, format!("no run `{prefix}`"))),
        (Some(one), Some(other)) => {
            let id = |known: FoundRun| known.id(state).to_string();
            let shown: Vec<String> =
                [one, other].into_iter().chain(found.by_ref().take(MATCHES_SHOWN - 2)).map(id).collect();
            let more = if found.next().is_some() { " and others" } else { "" };
            let why = format!("more than one run begins with `{prefix}`: {}{more}", shown.join(", "));
            Err(unknown(ErrorCode::AmbiguousRun, why))
        }
    }
}
