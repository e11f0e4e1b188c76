//! The notification outbox: pending notifications and their delivery state.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::job_spec::Occasion;
use crate::reason::{EndReason, SkipReason};
use crate::time::Timestamp;

/// What people are told through one channel. It holds all names, because the job may be deleted before it is
/// delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    pub channel: String,
    /// The tenant of the job, or of the person who tries the channel. Empty if that person sees all tenants.
    pub tenant: String,
    /// Empty if the notice is about no job.
    pub job: String,
    pub news: News,
    pub made: Timestamp,
    /// How often the delivery was tried since a person last asked for it.
    pub tries: u32,
    /// Why the last try failed. Empty if none has.
    pub error: String,
    pub state: NoticeState,
}

canonical!(Notice { 1: channel, 2: tenant, 3: job, 4: news, 5: made, 6: tries, 7: error, 8: state });

/// What has happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    /// A run failed, and the one before had succeeded.
    Failed { run: RunId, reason: EndReason, failing: Arc<Failing> },
    /// A run succeeded after these failures.
    Recovered { run: RunId, failing: Arc<Failing> },
    /// A run has begun and is not over. It should have succeeded at `due`.
    Late { run: RunId, nominal: Timestamp, due: Timestamp },
    /// Nothing has run for the instant `nominal`. A run should have succeeded at `due`: this one, which still
    /// waits, or one that was skipped.
    NeverStarted { run: Option<RunId>, nominal: Timestamp, due: Timestamp, skipped: Option<SkipReason> },
    /// A run succeeded, as the one before.
    Succeeded { run: RunId },
    /// Something has happened to windows of the job.
    Data(Arc<DataNews>),
    /// Nothing. This person wants to know whether the channel works.
    Test { by: String },
}

canonical!(enum News {
    1: Failed { 1: run, 2: reason, 3: failing },
    2: Recovered { 1: run, 2: failing },
    3: Late { 1: run, 2: nominal, 3: due },
    4: NeverStarted { 1: run, 2: nominal, 3: due, 4: skipped },
    5: Succeeded { 1: run },
    10: Test { 1: by },
    40: Data(news),
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataNews {
    pub occasion: Occasion,
    /// All windows that it is about are between these instants.
    pub from: Timestamp,
    pub until: Timestamp,
    /// The outputs of the job, as its spec names them.
    pub outputs: Vec<String>,
    /// What has happened, in words.
    pub what: String,
    /// The command that shows more.
    pub command: String,
}

canonical!(DataNews { 1: occasion, 2: from, 3: until, 4: outputs, 5: what, 6: command });

impl News {
    /// The occasion on which rules ask for the news. `None` for a test.
    pub fn occasion(&self) -> Option<Occasion> {
        match self {
            News::Failed { .. } => Some(Occasion::Failed),
            News::Recovered { .. } => Some(Occasion::Recovered),
            News::Late { .. } => Some(Occasion::Late),
            News::NeverStarted { .. } => Some(Occasion::NeverStarted),
            News::Succeeded { .. } => Some(Occasion::Succeeded),
            News::Data(news) => Some(news.occasion),
            News::Test { .. } => None,
        }
    }

    /// The run that gave the occasion.
    pub fn run(&self) -> Option<RunId> {
        match self {
            News::Failed { run, .. }
            | News::Recovered { run, .. }
            | News::Late { run, .. }
            | News::Succeeded { run } => Some(*run),
            News::NeverStarted { run, .. } => *run,
            News::Data(_) | News::Test { .. } => None,
        }
    }

    /// The word for the news in tables and messages.
    pub fn word(&self) -> &'static str {
        self.occasion().map_or("test", Occasion::word)
    }
}

/// How far a notice has come. The order is that in which notices are forgotten when there are too many.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoticeState {
    /// The receiver has confirmed it.
    Delivered { at: Timestamp },
    /// It could not be delivered for too long.
    GivenUp { at: Timestamp },
    /// The next try is due at this instant.
    Waiting { at: Timestamp },
}

canonical!(enum NoticeState { 1: Delivered { 1: at }, 2: GivenUp { 1: at }, 3: Waiting { 1: at } });

/// The failures of a job since its last success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failing {
    /// When the first of the failed runs ended.
    pub since: Timestamp,
    /// The first of the failed runs.
    pub first: RunId,
    /// How many runs have failed.
    pub runs: u32,
    /// When the newest of them was made. The success of an older run does not say that the job works again.
    pub newest: Timestamp,
}

canonical!(Failing { 1: since, 2: first, 3: runs, 4: newest });
