//! Lists runs, newest first, and finds a run by a prefix of its ID. Detailed runs and run summaries are
//! merged into one list.
//!
//! To save memory, the state *compacts* an old run: it replaces the detailed record with a summary in another
//! table. Detailed runs are keyed by a *handle*, which increases with each new run, and summaries have only
//! the run's ID. A listing walks both tables backwards and always takes the newer run, like a merge sort. Its
//! page token, `HANDLE/CREATED/ID`, holds the position in both.

#[cfg(test)]
mod tests;

use std::fmt;

use berth_proto::v1::{ErrorCode, RunStatus};
use berth_state::State;
use berth_types::id::{IdPrefix, JobHandle, RunHandle, RunId};
use berth_types::job_spec::Selector;
use berth_types::model::{RunCause, RunState};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use tonic::Status;

use crate::api::jobs::list::is_selected;
use crate::api::{can_see_job, error_status, invalid, missing_from};
use crate::auth::Scope;

/// A run, either in full detail or as a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum FoundRun {
    Detailed(RunHandle),
    Summary(RunId),
}

impl FoundRun {
    pub(in crate::api) fn id(self, state: &State) -> RunId {
        match self {
            FoundRun::Detailed(handle) => state.run(handle).id,
            FoundRun::Summary(id) => id,
        }
    }
}

/// The filters of a run listing.
#[derive(Debug)]
pub(in crate::api) struct RunFilter<'a> {
    pub(in crate::api) scope: &'a Scope,
    pub(in crate::api) job: Option<JobHandle>,
    /// Includes only the instances of this job template.
    pub(in crate::api) template: Option<JobHandle>,
    pub(in crate::api) selector: Option<Selector>,
    /// An empty list matches all statuses.
    pub(in crate::api) statuses: Vec<RunStatus>,
    /// Excludes runs that finished before this time.
    pub(in crate::api) since: Timestamp,
    /// Excludes runs created after this time.
    pub(in crate::api) until: Timestamp,
}

impl RunFilter<'_> {
    fn includes(&self, state: &State, job: JobHandle, cause: RunCause) -> bool {
        // The instances of a service are listed only if the filter names the service.
        if self.job.is_none() && cause.instance_index().is_some() {
            return false;
        }

        self.template.is_none_or(|template| state.is_instance_of(job, template))
            && can_see_job(self.scope, state, job)
            && is_selected(state, self.selector.as_ref(), job)
    }

    fn matches(&self, status: RunStatus, ended: Option<Timestamp>) -> bool {
        ended.is_none_or(|ended| ended >= self.since)
            && (self.statuses.is_empty() || self.statuses.contains(&status))
    }
}

/// A pagination cursor. Detailed runs are ordered by handle and summaries by creation time, so each kind has
/// its own exclusive upper bound. When listing a single job, detailed runs are ordered by creation time and
/// then handle, and their bound is `(summaries.0, detailed)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) struct Cursor {
    detailed: RunHandle,
    summaries: (Timestamp, RunId),
}

impl Cursor {
    pub(in crate::api) const START: Cursor =
        Cursor { detailed: RunHandle(u64::MAX), summaries: (Timestamp::MAX, RunId(u128::MAX)) };

    /// Parses a page token. An empty token means the first page.
    pub(in crate::api) fn from_token(token: &str) -> Option<Cursor> {
        if token.is_empty() {
            return Some(Cursor::START);
        }

        let mut parts = token.split('/');
        let detailed = RunHandle(parts.next()?.parse().ok()?);
        let created = Timestamp(parts.next()?.parse().ok()?);
        let id = parts.next()?.parse().ok()?;
        Some(Cursor { detailed, summaries: (created, id) })
    }

    /// Excludes the summaries of runs created after `created`, so that a run is not listed twice if it is
    /// compacted between pages. A run created in the same millisecond may still appear twice, because
    /// summaries have no handle to break the tie.
    fn not_after(self, created: Timestamp) -> Cursor {
        Cursor { summaries: self.summaries.min((created, RunId(u128::MAX))), ..self }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cursor { detailed, summaries: (created, id) } = self;
        write!(f, "{}/{}/{id}", detailed.0, created.0)
    }
}

/// Returns the matching runs from a cursor onward. Each run is paired with the cursor that resumes the
/// listing at that run.
pub(in crate::api) fn runs<'a>(
    state: &'a State,
    filter: &'a RunFilter<'a>,
    from: Cursor,
) -> impl Iterator<Item = (FoundRun, Cursor)> + 'a {
    let mut detailed = detailed(state, filter, from.summaries.0, from.detailed).peekable();
    let mut summaries = summaries(state, filter, from.summaries).peekable();
    let mut cursor = from;

    std::iter::from_fn(move || {
        let newest_is_detailed = match (detailed.peek(), summaries.peek()) {
            (Some((_, created)), Some((older, _))) => created >= older,
            (newest, _) => newest.is_some(),
        };

        if newest_is_detailed {
            let (handle, created) = detailed.next()?;

            // Bounds are exclusive: `here` must include this run, whereas `cursor` moves past it.
            let here = Cursor { detailed: RunHandle(handle.0 + 1), ..cursor.not_after(created) };
            cursor.detailed = handle;
            return Some((FoundRun::Detailed(handle), here));
        }

        let (created, id) = summaries.next()?;
        let here = cursor.not_after(created);
        cursor.summaries = (created, id);
        Some((FoundRun::Summary(id), here))
    })
}

/// Returns the matching detailed runs with their creation times.
fn detailed<'a>(
    state: &'a State,
    filter: &'a RunFilter<'a>,
    created: Timestamp,
    below: RunHandle,
) -> impl Iterator<Item = (RunHandle, Timestamp)> + 'a {
    let runs: Box<dyn Iterator<Item = _>> = match filter.job {
        Some(job) => {
            let of_job = (job, Timestamp(0), RunHandle(0))..(job, created, below);
            let of_job = state.index().runs_of_job().range(of_job).rev();
            Box::new(of_job.map(|(_, _, handle)| (*handle, state.run(*handle))))
        }
        None => Box::new(state.tables().runs().below(below).filter(|(_, run)| !run.compacting)),
    };

    let runs = runs.filter(|(_, run)| {
        let (status, ended) = match &run.state {
            RunState::Waiting(_) => (RunStatus::Waiting, None),
            RunState::Active | RunState::Cancelling { .. } => (RunStatus::Running, None),
            RunState::Ended { reason, at } => (status_of_result(reason), Some(*at)),
        };
        filter.matches(status, ended) && filter.includes(state, run.job, run.cause)
    });
    runs.map(|(handle, run)| (handle, run.created)).filter(|(_, created)| *created <= filter.until)
}

/// Returns the matching run summaries with their creation times.
fn summaries<'a>(
    state: &'a State,
    filter: &'a RunFilter<'a>,
    below: (Timestamp, RunId),
) -> impl Iterator<Item = (Timestamp, RunId)> + 'a {
    let (created, id) = below;
    let all: Box<dyn Iterator<Item = _>> = match filter.job {
        Some(job) => {
            let of_job = (job, Timestamp(0), RunId(0))..(job, created, id);
            let of_job = state.index().summaries_of_job().range(of_job).rev();
            Box::new(of_job.map(|(_, created, id)| (*created, *id)))
        }
        None => Box::new(state.index().summaries_by_age().range(..below).rev().copied()),
    };

    all.filter(|(created, _)| *created <= filter.until).filter(|(_, id)| {
        let summary = state.tables().summaries().get(id).expect("an indexed summary exists");
        filter.matches(status_of_result(&summary.reason), Some(summary.ended))
            && filter.includes(state, summary.job, summary.cause)
    })
}

fn status_of_result(reason: &EndReason) -> RunStatus {
    if reason.is_success() {
        RunStatus::Succeeded
    } else if matches!(reason, EndReason::Cancelled(_)) {
        RunStatus::Cancelled
    } else if matches!(reason, EndReason::Skipped(_)) {
        RunStatus::Skipped
    } else {
        RunStatus::Failed
    }
}

/// Maximum number of matches listed for an ambiguous ID prefix.
const MATCHES_SHOWN: usize = 5;

/// Finds the unique run in this scope whose ID starts with `prefix`.
pub(in crate::api) fn find_run_by_prefix(
    state: &State,
    prefix: &str,
    scope: &Scope,
) -> Result<FoundRun, Status> {
    let ids: IdPrefix = prefix.parse().map_err(|_| invalid("run", "must be a run ID or ID prefix"))?;
    let job = |run: FoundRun| match run {
        FoundRun::Detailed(handle) => state.run(handle).job,
        FoundRun::Summary(id) => {
            state.tables().summaries().get(&id).expect("the summary was just looked up").job
        }
    };

    let detailed = state.index().run_ids().range(ids.range()).map(|(_, handle)| FoundRun::Detailed(*handle));
    let compacted = state.tables().summaries().range(ids.range()).map(|(id, _)| FoundRun::Summary(*id));
    let mut found = detailed.chain(compacted).filter(|run| can_see_job(scope, state, job(*run)));

    let Some(first) = found.next() else {
        return Err(missing_from(state, ErrorCode::UnknownRun, format!("run `{prefix}` not found")));
    };
    let Some(second) = found.next() else {
        tracing::Span::current().record("run", tracing::field::display(first.id(state)));
        return Ok(first);
    };

    let shown = [first, second].into_iter().chain(found.by_ref().take(MATCHES_SHOWN - 2));
    let shown: Vec<String> = shown.map(|run| run.id(state).to_string()).collect();
    let more = if found.next().is_some() { " and others" } else { "" };
    let message = format!("run ID prefix `{prefix}` is ambiguous: {}{more}", shown.join(", "));
    Err(error_status(ErrorCode::AmbiguousRun, message))
}
