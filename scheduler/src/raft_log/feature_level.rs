//! Initializes the feature level of a new cluster, and keeps commands above that level out of the log.

use std::time::Duration;

use berth_proto::convert::status::detail;
use berth_proto::v1::{ErrorCode, ErrorDetail, MemberRelease};
use berth_raft::driver::ProposeError;
use berth_state::State;
use berth_types::command::{Command, Envelope, Submit};
use berth_types::encoding::level;
use berth_types::job_spec::JobSpec;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Log, Request};

/// How long the first leader of a new cluster waits to collect the feature levels of all initial members.
const INITIAL_LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Retry delay for a command from an agent or the leader that needs a higher feature level than the cluster
/// has.
const ABOVE_LEVEL_RETRY_MS: u64 = 5_000;

impl Log {
    /// Queries all members, including learners, for the release that they are running.
    pub async fn releases(&self) -> Vec<MemberRelease> {
        let query = async |id| MemberRelease { id, release: self.release_of(id).await };
        join_all(self.members().into_iter().map(query)).await
    }

    /// Initializes a new cluster to the highest level that all its members support. The leader of `term`
    /// calls this before proposing anything else.
    pub async fn init_feature_level(&self, term: u64) {
        let attempts = async {
            while self.needs_initial_level() && self.try_init_level(term).await.is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        if self.needs_initial_level() && timeout(INITIAL_LEVEL_TIMEOUT, Box::pin(attempts)).await.is_err() {
            tracing::warn!(
                "an initial server is not responding; run `berth operator upgrade finalize` later \
                 to raise the feature level"
            );
        }
    }

    fn needs_initial_level(&self) -> bool {
        let header = self.latest().state.tables().header;
        // Every command records its term, so a term of zero means that no leader has applied one yet.
        header.term == 0 && header.feature_level < level::MAX_SUPPORTED
    }

    /// Makes one attempt to initialize the feature level. Returns `None` if a member does not respond or the
    /// proposal fails.
    async fn try_init_level(&self, term: u64) -> Option<()> {
        let mut common = level::MAX_SUPPORTED;
        for member in self.releases().await {
            common = common.min(member.release?.feature_level);
        }
        if common == level::BASE {
            return Some(());
        }
        self.propose(term, Request::from_leader(Command::RaiseLevel(common))).await.ok().map(drop)
    }
}

/// Rejects a client's command if any part of it needs a higher feature level than the cluster has.
pub(super) fn check_command(state: &State, command: &Command) -> Option<ErrorDetail> {
    let level = state.tables().header.feature_level;
    if state.is_at_level_1()
        && let Some((change, harm)) = harm_at_level_1(state, command)
    {
        let message = format!(
            "cannot {change} until the upgrade is finalized, because {harm}; once all servers run the new release, ask an \
             operator to run `berth operator upgrade finalize`"
        );
        return Some(detail(ErrorCode::Invalid, message));
    }

    let needed = level::required_for(command).filter(|needed| *needed > level)?;
    let message = format!(
        "this request needs feature level {needed}, but the cluster is at {level}; once all servers \
         run the new release, ask an operator to run `berth operator upgrade finalize`"
    );
    Some(detail(ErrorCode::Invalid, message))
}

/// Describes a change that the rules of feature level 1 would get wrong, and what would happen.
fn harm_at_level_1(state: &State, command: &Command) -> Option<(&'static str, &'static str)> {
    if edits_inherited_dates(state, command) {
        return Some(("change the `after` of a job without a schedule", "a day could be lost"));
    }

    if let Command::DeleteSecret { tenant, name } = command
        && state.tenant_named(tenant).is_some_and(|tenant| state.is_masked_by_servers(tenant, name))
    {
        return Some(("delete this secret", "the logs of a run that has used it could then show it"));
    }

    let Command::ApplyTenants { tenants, .. } = command else { return None };
    let mut updated = tenants
        .iter()
        .map(|(update, mask)| state.tenant_in_tree(&update.spec.name).with_update(update, mask));
    let moves = updated.any(|tenant| state.moves_tenant(&tenant));
    moves.then_some(("move a tenant", "its former parent would keep its tokens and lose its usage"))
}

/// Returns true if a command changes the upstream jobs from which a job with triggers takes its dates. That needs a ledger.
fn edits_inherited_dates(state: &State, command: &Command) -> bool {
    let Command::Submit(Submit { tenant, job, spec: Some(new), .. }) = command else { return false };
    let job = state.tenant_named(tenant).and_then(|tenant| state.job_named(tenant, job));
    let Some(job) = job.map(|job| state.job(job)).filter(|job| !job.draft) else { return false };

    let old = state.spec(job.spec);
    let inherits = |spec: &JobSpec| spec.schedule.is_none() && spec.after.is_some();
    let had_triggers = old.schedule.is_some() || old.after.is_some();
    had_triggers && (inherits(old) || inherits(new)) && new.after != old.after
}

/// Encodes a log entry, omitting fields that need a higher feature level than the cluster has. Enum variants
/// cannot be omitted, so a command that uses a variant from a higher level is rejected as `Busy` until the
/// level is raised.
pub(super) fn encode_entry(envelope: &Envelope) -> Result<Vec<u8>, ProposeError> {
    envelope.encode_checked().map_err(|needed| {
        tracing::error!(
            by = envelope.actor,
            needed,
            "a command is blocked until `berth operator upgrade finalize` is run"
        );
        ProposeError::Busy { retry_after_ms: ABOVE_LEVEL_RETRY_MS }
    })
}
