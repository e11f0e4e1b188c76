//! Cluster administration: members, health, settings and upgrades.

pub(crate) mod join;
pub(crate) mod recovery;

use std::time::Duration;

use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::upgrades_client::UpgradesClient;
use berth_proto::v1::{
    AddMemberRequest, CloseRequest, FinalizeRequest, HoldRequest, MemberView, MembersRequest, MetricsRequest,
    RemoveMemberRequest, SetKeepRequest, SetStopAfterRequest, SetUserIdsRequest, StatusReply, StatusRequest,
    UpgradeStatusReply, UpgradeStatusRequest, UserIds,
};

use crate::client::request_key::RequestKey;
use crate::client::status::{Verdict, judge};
use crate::client::{Client, call};
use crate::error::{Error, Tried};

/// A member that was added but not yet started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddedMember {
    pub id: u64,
    /// The cluster's id, in base 32. The new member needs both ids for its start.
    pub cluster_id: String,
}

/// How much is kept of runs that are over, beside a summary: steps, tasks, attempts, outputs and parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeepChange {
    /// How long runs that succeeded keep them; at least a minute.
    pub succeeded: Option<Duration>,
    /// How long runs that did not succeed keep them; at least a minute.
    pub failed: Option<Duration>,
    /// The most memory that they may need for all these runs.
    pub bytes: Option<u64>,
}

impl Client {
    /// The members of the cluster.
    pub async fn members(&self) -> Result<Vec<MemberView>, Error> {
        let request = MembersRequest { stale_ok: self.stale_ok() };
        let reply = self.read(call!(OperatorClient::members, request)).await?;
        Ok(reply.members)
    }

    /// Adds a member. `address` is its address for peers, as `host:port`. The member receives the log, and
    /// may vote once it has caught up.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] while another change of members is under way.
    pub async fn add_member(&self, address: &str) -> Result<AddedMember, Error> {
        // Safe to repeat without a key, because the same address gets the same id.
        let key = RequestKey::random();
        let request = AddMemberRequest { address: address.to_owned() };
        let reply = self.write(key, call!(OperatorClient::add_member, request)).await?;
        Ok(AddedMember { id: reply.id, cluster_id: reply.cluster_id })
    }

    /// Removes a member. Succeeds again for a member that is already removed.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`] for an id that no member had, and [`Error::Conflict`]
    /// when the quorum would be lost.
    pub async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = RemoveMemberRequest { id };
        self.write(key, call!(OperatorClient::remove_member, request)).await.map(drop)
    }

    /// Lets nobody in any more without a certificate or token. With `force` also if agents would lose contact.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] if agents would lose contact.
    pub async fn close(&self, force: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = CloseRequest { key: key.wire(), force };
        self.write(key, call!(OperatorClient::close, request)).await.map(drop)
    }

    /// Announces a planned outage that begins now and lasts for `span`. `None` ends the outage. During the
    /// outage, tasks continue without contact to the servers.
    pub async fn hold(&self, span: Option<Duration>) -> Result<(), Error> {
        let key = RequestKey::random();
        let span_ms = span.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        let request = HoldRequest { span_ms, key: key.wire() };
        self.write(key, call!(OperatorClient::hold, request)).await.map(drop)
    }

    /// Sets how long tasks may continue without contact to the servers, if their specs do not say it. In
    /// whole seconds, at least 5. Applies to tasks that are placed from now on.
    pub async fn set_stop_after(&self, span: Duration) -> Result<(), Error> {
        let key = RequestKey::random();
        let seconds = u32::try_from(span.as_secs()).unwrap_or(u32::MAX);
        let request = SetStopAfterRequest { seconds, key: key.wire() };
        self.write(key, call!(OperatorClient::set_stop_after, request)).await.map(drop)
    }

    /// Sets how much is kept of runs that are over. What is `None` stays as it is.
    pub async fn set_keep(&self, keep: KeepChange) -> Result<(), Error> {
        let key = RequestKey::random();
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let request = SetKeepRequest {
            succeeded_ms: keep.succeeded.map(millis),
            failed_ms: keep.failed.map(millis),
            bytes: keep.bytes,
            key: key.wire(),
        };
        self.write(key, call!(OperatorClient::set_keep, request)).await.map(drop)
    }

    /// Sets the range from which runs get their user ids, for runs that are made from now on.
    ///
    /// # Errors
    /// Those of every write; the servers refuse ranges that are too small or belong to the system.
    pub async fn set_user_ids(&self, first: u32, count: u32) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = SetUserIdsRequest { ids: Some(UserIds { first, count }), key: key.wire() };
        self.write(key, call!(OperatorClient::set_user_ids, request)).await.map(drop)
    }

    /// The metrics of the server that answers, in the format of OpenMetrics.
    pub async fn metrics(&self) -> Result<String, Error> {
        let request = MetricsRequest {};
        Ok(self.read(call!(OperatorClient::metrics, request)).await?.text)
    }

    /// Asks each configured server once for its status. Returns the answers or errors in the order of the
    /// configuration.
    pub async fn status_of_each(&self) -> Vec<(String, Result<StatusReply, Error>)> {
        let mut answers = Vec::new();
        for endpoint in self.endpoints().configured() {
            let mut server = OperatorClient::new(self.connection(endpoint));
            let asked =
                tokio::time::timeout(self.config().attempt_timeout, server.status(StatusRequest {})).await;
            let silent = |answer: String| Error::Unreachable {
                tried: vec![Tried { endpoint: endpoint.name().to_owned(), answer }],
            };
            let answer = match asked {
                Ok(Ok(reply)) => Ok(reply.into_inner()),
                Err(_) => Err(silent("no answer in time".to_owned())),
                Ok(Err(status)) => Err(match judge(&status) {
                    Verdict::Refused(error) => *error,
                    Verdict::Elsewhere(why) => silent(why.answer),
                    Verdict::Later { message, after } => Error::Overloaded { message, retry_after: after },
                }),
            };
            answers.push((endpoint.name().to_owned(), answer));
        }
        answers
    }

    /// The feature level of the cluster, and those that its servers and agents know.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatusReply, Error> {
        let request = UpgradeStatusRequest {};
        self.read(call!(UpgradesClient::status, request)).await
    }

    /// Raises the cluster's feature level to the one that all servers know, and returns it. Afterwards no server can go
    /// back to a release that knows less.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] while a server is silent, or older than another.
    pub async fn finalize_upgrade(&self) -> Result<u32, Error> {
        // Safe to repeat without a key, because the level only rises.
        let request = FinalizeRequest {};
        Ok(self.write(RequestKey::random(), call!(UpgradesClient::finalize, request)).await?.feature_level)
    }
}
