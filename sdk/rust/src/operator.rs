//! Cluster administration: members, health, settings and upgrades.

pub(crate) mod join;
mod keys;
pub(crate) mod recovery;

use std::time::Duration;

use berth_api::time;
use berth_api::v1::operator_client::OperatorClient;
use berth_api::v1::upgrades_client::UpgradesClient;
use berth_api::v1::{
    FinalizeRequest, MemberView, MembersRequest, MetricsRequest, RemoveMemberRequest, RequireAuthRequest,
    ResetClockReply, ResetClockRequest, SetBlobSpaceRequest, SetMaintenanceRequest, SetRetentionRequest,
    SetStateMemoryRequest, SetStopAfterRequest, SetUserIdsRequest, StandbysReply, StandbysRequest,
    StatusReply, StatusRequest, SwitchOverReply, SwitchOverRequest, UpgradeStatusReply, UpgradeStatusRequest,
    UserIds,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::PAGE_SIZE_MAX;
use crate::client::status::{Verdict, classify};
use crate::client::{Client, call};
use crate::error::{Error, ServerFailure};

/// Retention settings for the details of finished runs: steps, tasks, attempts, outputs and parameters.
/// Summaries are not affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetentionUpdate {
    /// Retention for successful runs. At least one minute.
    pub succeeded: Option<Duration>,
    /// Retention for unsuccessful runs. At least one minute.
    pub failed: Option<Duration>,
    /// Memory limit in bytes for the details of all finished runs.
    pub bytes: Option<u64>,
}

impl Client {
    /// Lists the cluster's members.
    pub async fn members(&self) -> Result<Vec<MemberView>, Error> {
        let request = MembersRequest { stale_ok: self.stale_ok() };
        let reply = self.read(call!(OperatorClient::members, request)).await?;
        Ok(reply.members)
    }

    /// Removes a member. Succeeds if the member has already been removed.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the ID was never a member, or [`Error::Conflict`] if the cluster would
    /// lose its quorum.
    pub async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = RemoveMemberRequest { id };
        self.write(key, call!(OperatorClient::remove_member, request)).await.map(drop)
    }

    /// Lists the standbys with their lag. With stale reads, it works without a leader.
    pub async fn standbys(&self) -> Result<StandbysReply, Error> {
        let request = StandbysRequest { stale_ok: self.stale_ok() };
        self.read(call!(OperatorClient::standbys, request)).await
    }

    /// Starts a switchover, after which the members `to` vote and all others are standbys. To follow it, repeat the
    /// call with the last reply's `progress_token` until `waiting_for` is empty.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] unless `to` is a whole site whose members have caught up.
    pub async fn switch_over(
        &self,
        to: &[u64],
        progress_token: Option<u64>,
    ) -> Result<SwitchOverReply, Error> {
        let request = SwitchOverRequest { to: to.to_vec(), progress_token };
        self.write(IdempotencyKey::random(), call!(OperatorClient::switch_over, request)).await
    }

    /// Enables mandatory authentication, so that every request needs a certificate or token. A cluster that was open
    /// also revokes its join tokens, and replaces its keys in the background.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if this would disconnect agents, unless `force` is set.
    pub async fn require_auth(&self, force: bool) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = RequireAuthRequest { idempotency_key: key.wire(), force };
        self.write(key, call!(OperatorClient::require_auth, request)).await.map(drop)
    }

    /// Starts a maintenance window of the given duration, or ends it if `None`. During the window, tasks keep
    /// running while disconnected from the servers.
    pub async fn set_maintenance(&self, duration: Option<Duration>) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetMaintenanceRequest {
            duration: duration.map(time::from_std),
            clear: duration.is_none(),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(OperatorClient::set_maintenance, request)).await.map(drop)
    }

    /// Sets the default disconnect timeout, in whole seconds (at least 5). It applies to tasks placed from
    /// now on.
    pub async fn set_stop_after(&self, duration: Duration) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request =
            SetStopAfterRequest { stop_after: Some(time::from_std(duration)), idempotency_key: key.wire() };
        self.write(key, call!(OperatorClient::set_stop_after, request)).await.map(drop)
    }

    /// Updates the retention of finished runs. Fields that are `None` are left unchanged.
    pub async fn set_retention(&self, retention: RetentionUpdate) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetRetentionRequest {
            succeeded: retention.succeeded.map(time::from_std),
            failed: retention.failed.map(time::from_std),
            bytes: retention.bytes,
            idempotency_key: key.wire(),
        };
        self.write(key, call!(OperatorClient::set_retention, request)).await.map(drop)
    }

    /// Sets the range of user IDs that is allocated to new runs.
    ///
    /// # Errors
    /// Returns an error if the range is too small or includes system IDs.
    pub async fn set_user_ids(&self, first: u32, count: u32) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetUserIdsRequest { ids: Some(UserIds { first, count }), idempotency_key: key.wire() };
        self.write(key, call!(OperatorClient::set_user_ids, request)).await.map(drop)
    }

    /// Sets cluster time to the servers' wall-clock time. Backoffs and timeouts keep their remaining time if
    /// this moves it back, and no scheduled time fires twice.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] unless the wall clocks of a majority of the servers agree.
    pub async fn reset_clock(&self) -> Result<ResetClockReply, Error> {
        // Safe to retry without an idempotency key, because a second reset changes nothing.
        let request = ResetClockRequest {};
        self.write(IdempotencyKey::random(), call!(OperatorClient::reset_clock, request)).await
    }

    /// Sets the disk space in bytes that all tenants' uploads and large outputs may use on each server.
    ///
    /// # Errors
    /// Returns an error if `bytes` is less than 1 MiB.
    pub async fn set_blob_space(&self, bytes: u64) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetBlobSpaceRequest { bytes, idempotency_key: key.wire() };
        self.write(key, call!(OperatorClient::set_blob_space, request)).await.map(drop)
    }

    /// Sets the memory in bytes that all tenants' jobs and unfinished runs may use on each server.
    ///
    /// # Errors
    /// Returns an error if `bytes` is less than 1 MiB.
    pub async fn set_state_memory(&self, bytes: u64) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetStateMemoryRequest { bytes, idempotency_key: key.wire() };
        self.write(key, call!(OperatorClient::set_state_memory, request)).await.map(drop)
    }

    /// Returns the responding server's metrics in OpenMetrics format.
    pub async fn metrics(&self) -> Result<String, Error> {
        let request = MetricsRequest {};
        Ok(self.read(call!(OperatorClient::metrics, request)).await?.text)
    }

    /// Requests the status of each configured server, without retries. Results are in configuration order.
    pub async fn server_statuses(&self) -> Vec<(String, Result<StatusReply, Error>)> {
        let mut results = Vec::new();
        for endpoint in self.endpoints().configured() {
            let mut server = OperatorClient::new(self.connection(endpoint));
            let response =
                tokio::time::timeout(self.config().attempt_timeout, server.status(StatusRequest {})).await;

            let unreachable = |reason: String| Error::Unreachable {
                tried: vec![ServerFailure { endpoint: endpoint.name().to_owned(), reason }],
            };
            let result = match response {
                Ok(Ok(reply)) => Ok(reply.into_inner()),
                Err(_) => Err(unreachable("request timed out".to_owned())),
                Ok(Err(status)) => Err(match classify(&status) {
                    Verdict::Rejected(error) => *error,
                    Verdict::Failover(why) => unreachable(why.reason),
                    Verdict::RetryLater { message, after } => {
                        Error::Overloaded { message, retry_after: after }
                    }
                }),
            };
            results.push((endpoint.name().to_owned(), result));
        }
        results
    }

    /// Returns the cluster's feature level and the levels that its servers and agents support.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatusReply, Error> {
        let mut request = UpgradeStatusRequest { page_size: PAGE_SIZE_MAX, page_token: String::new() };
        let mut status = self.read(call!(UpgradesClient::status, request)).await?;

        while !status.next_page_token.is_empty() {
            request.page_token.clone_from(&status.next_page_token);
            let page = self.read(call!(UpgradesClient::status, request)).await?;
            status.nodes.extend(page.nodes);
            status.next_page_token = page.next_page_token;
        }
        Ok(status)
    }

    /// Raises the cluster's feature level to the highest one that all servers support, and returns it.
    /// Afterward, servers cannot be downgraded below that level.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a server is unreachable or older than the others.
    pub async fn finalize_upgrade(&self) -> Result<u32, Error> {
        // Safe to retry without an idempotency key, because the feature level only increases.
        let request = FinalizeRequest {};
        let reply = self.write(IdempotencyKey::random(), call!(UpgradesClient::finalize, request)).await?;
        Ok(reply.feature_level)
    }
}
