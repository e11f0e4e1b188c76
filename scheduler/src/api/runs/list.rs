//! Lists runs, newest first, and finds a run by a prefix of its ID. Detailed runs and run summaries share one order.

#[cfg(test)]
mod tests;

use std::fmt;

use berth_proto::v1::{ErrorCode, RunStatus};
use berth_state::State;
use berth_types::id::{IdPrefix, JobHandle, RunHandle, RunId};
use berth_types::model::RunState;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use tonic::Status;

use crate::api::{invalid, sees_job, unknown};
use crate::auth::Scope;

/// A run, with its steps or only as a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum FoundRun {
    Kept(RunHandle),
    Summary(RunId),
}

impl FoundRun {
    pub(in crate::api) fn id(self, state: &State) -> RunId {
        match self {
            FoundRun::Kept(handle) => state.run(handle).id,
            FoundRun::Summary(id) => id,
        }
    }
}

/// The filters of a list.
#[derive(Debug)]
pub(in crate::api) struct Wanted<'a> {
    pub(in crate::api) scope: &'a Scope,
    pub(in crate::api) job: Option<JobHandle>,
    /// Empty for all.
    pub(in crate::api) statuses: Vec<RunStatus>,
    /// Runs that were over before this instant are left out.
    pub(in crate::api) since: Timestamp,
    /// Runs that were made after this instant are left out.
    pub(in crate::api) until: Timestamp,
}

impl Wanted<'_> {
    fn has(&self, status: RunStatus, ended: Option<Timestamp>) -> bool {
        ended.is_none_or(|ended| ended >= self.since)
            && (self.statuses.is_empty() || self.statuses.contains(&status))
    }
}

/// A place in a list. Runs with their steps are ordered by handle, and summaries by the creation of the run, so
/// each kind has its own mark. All that is left of a kind comes before its mark. In the list of one job, runs with their
/// steps are ordered by their creation first, and their mark is `(summaries.0, kept)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) struct Place {
    kept: RunHandle,
    summaries: (Timestamp, RunId),
}

impl Place {
    pub(in crate::api) const START: Place =
        Place { kept: RunHandle(u64::MAX), summaries: (Timestamp::FAR, RunId(u128::MAX)) };

    /// Reads the token of a page. An empty one means the start.
    pub(in crate::api) fn from_token(token: &str) -> Option<Place> {
        if token.is_empty() {
            return Some(Place::START);
        }
        let mut parts = token.split('/');
        let place = Place {
            kept: RunHandle(parts.next()?.parse().ok()?),
            summaries: (Timestamp(parts.next()?.parse().ok()?), parts.next()?.parse().ok()?),
        };
        Some(place)
    }

    /// Leaves out the summaries of newer runs, so that a run that was listed with its steps does not come again when it
    /// loses them. Only a run of this very millisecond still can: a summary has no handle to compare.
    fn not_after(self, created: Timestamp) -> Place {
        Place { summaries: self.summaries.min((created, RunId(u128::MAX))), ..self }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Place { kept, summaries: (created, id) } = self;
        write!(f, "{}/{}/{id}", kept.0, created.0)
    }
}

/// Returns the wanted runs from a place on. Each comes with its own place, from which a later list goes on.
pub(in crate::api) fn runs<'a>(
    state: &'a State,
    wanted: &'a Wanted<'a>,
    from: Place,
) -> impl Iterator<Item = (FoundRun, Place)> + 'a {
    let mut kept = kept(state, wanted, (from.summaries.0, from.kept)).peekable();
    let mut summaries = summaries(state, wanted, from.summaries).peekable();
    let mut place = from;
    std::iter::from_fn(move || {
        let newest_is_kept = match (kept.peek(), summaries.peek()) {
            (Some((_, created)), Some((older, _))) => created >= older,
            (newest, _) => newest.is_some(),
        };
        if newest_is_kept {
            let (handle, created) = kept.next()?;
            let here = Place { kept: RunHandle(handle.0 + 1), ..place.not_after(created) };
            place.kept = handle;
            return Some((FoundRun::Kept(handle), here));
        }
        let (created, id) = summaries.next()?;
        let here = place.not_after(created);
        place.summaries = (created, id);
        Some((FoundRun::Summary(id), here))
    })
}

/// Returns the wanted runs that have their steps, with the instants of their creation.
fn kept<'a>(
    state: &'a State,
    wanted: &'a Wanted<'a>,
    (created, below): (Timestamp, RunHandle),
) -> impl Iterator<Item = (RunHandle, Timestamp)> + 'a {
    let runs: Box<dyn Iterator<Item = _>> = match wanted.job {
        Some(job) => {
            let of_job = (job, Timestamp(0), RunHandle(0))..(job, created, below);
            let of_job = state.index().runs_of_job.range(of_job).rev();
            Box::new(of_job.map(|(_, _, handle)| (*handle, state.run(*handle))))
        }
        None => Box::new(state.tables().runs.below(below).filter(|(_, run)| !run.collapsing)),
    };
    let runs = runs.filter(|(_, run)| {
        let (status, ended) = match &run.state {
            RunState::Waiting(_) => (RunStatus::Waiting, None),
            RunState::Active | RunState::Cancelling { .. } => (RunStatus::Running, None),
            RunState::Ended { reason, at } => (status_of_end(reason), Some(*at)),
        };
        wanted.has(status, ended) && sees_job(wanted.scope, state, run.job)
    });
    runs.map(|(handle, run)| (handle, run.created)).filter(|(_, created)| *created <= wanted.until)
}

/// Returns the wanted runs of which a summary is left, with the instants of their creation.
fn summaries<'a>(
    state: &'a State,
    wanted: &'a Wanted<'a>,
    below: (Timestamp, RunId),
) -> impl Iterator<Item = (Timestamp, RunId)> + 'a {
    let (created, id) = below;
    let all: Box<dyn Iterator<Item = _>> = match wanted.job {
        Some(job) => {
            let of_job = (job, Timestamp(0), RunId(0))..(job, created, id);
            let of_job = state.index().summaries_of_job.range(of_job).rev();
            Box::new(of_job.map(|(_, created, id)| (*created, *id)))
        }
        None => Box::new(state.index().summaries_by_age.range(..below).rev().copied()),
    };
    all.filter(|(created, _)| *created <= wanted.until).filter(|(_, id)| {
        let summary = state.tables().summaries.get(id).expect("a summary that is listed exists");
        wanted.has(status_of_end(&summary.reason), Some(summary.ended))
            && sees_job(wanted.scope, state, summary.job)
    })
}

fn status_of_end(reason: &EndReason) -> RunStatus {
    if reason.is_success() {
        RunStatus::Succeeded
    } else if matches!(reason, EndReason::Cancelled(_)) {
        RunStatus::Cancelled
    } else {
        RunStatus::Failed
    }
}

/// The most runs that are named if an id is not clear.
const MATCHES_SHOWN: usize = 5;

/// The only run in this scope whose id begins with `prefix`.
pub(in crate::api) fn run_with_prefix(
    state: &State,
    prefix: &str,
    scope: &Scope,
) -> Result<FoundRun, Status> {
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
