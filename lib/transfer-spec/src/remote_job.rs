//! What `berth-transfer` tells the servers about a job that it runs in another system (`docs/design/row-transfers.md`).

/// The state in which an attempt has left its remote job. It determines whether the next attempt may submit one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteJobState {
    /// The service has accepted the job.
    Submitted,
    /// The service has been asked to cancel the job, which may or may not have stopped.
    Cancelling,
    /// The attempt has cancelled the job, and has seen it stop.
    Cancelled,
}

impl RemoteJobState {
    /// Returns the value of `remote_job` in a progress update.
    pub fn as_str(self) -> &'static str {
        match self {
            RemoteJobState::Submitted => "submitted",
            RemoteJobState::Cancelling => "cancelling",
            RemoteJobState::Cancelled => "cancelled",
        }
    }

    /// The inverse of [`RemoteJobState::as_str`].
    pub fn parse(keyword: &str) -> Option<RemoteJobState> {
        [RemoteJobState::Submitted, RemoteJobState::Cancelling, RemoteJobState::Cancelled]
            .into_iter()
            .find(|state| state.as_str() == keyword)
    }
}
