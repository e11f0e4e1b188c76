//! Lists runs, newest first. Those that have their steps and those of which a summary is left are in one order.

use std::fmt;

use berth_proto::v1::RunStatus;
use berth_state::State;
use berth_types::id::{JobHandle, RunHandle, RunId};
use berth_types::model::RunState;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::sees_job;
use crate::access::Scope;

/// A run, with its steps or only as a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FoundRun {
    Kept(RunHandle),
    Summary(RunId),
}

impl FoundRun {
    pub(super) fn id(self, state: &State) -> RunId {
        match self {
            FoundRun::Kept(handle) => state.run(handle).id,
            FoundRun::Summary(id) => id,
        }
    }
}

/// The filters of a list.
#[derive(Debug)]
pub(super) struct Wanted<'a> {
    pub(super) scope: &'a Scope,
    pub(super) job: Option<JobHandle>,
    /// Empty for all.
    pub(super) statuses: Vec<RunStatus>,
    /// Runs that were over before this instant are left out.
    pub(super) since: Timestamp,
    /// Runs that were made after this instant are left out.
    pub(super) until: Timestamp,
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
pub(super) struct Place {
    kept: RunHandle,
    summaries: (Timestamp, RunId),
}

impl Place {
    pub(super) const START: Place =
        Place { kept: RunHandle(u64::MAX), summaries: (Timestamp::FAR, RunId(u128::MAX)) };

    /// Reads the token of a page. An empty one means the start.
    pub(super) fn from_token(token: &str) -> Option<Place> {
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
pub(super) fn runs<'a>(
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

#[cfg(test)]
mod tests;
