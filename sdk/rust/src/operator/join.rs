//! Adds agents and servers to a cluster, and lets nodes leave it.

use std::time::Duration;

use berth_api::internal::join_client::JoinClient;
use berth_api::internal::{
    BeginLeaveReply, BeginLeaveRequest, IssuedCertificate, JoinNodeReply, JoinNodeRequest, JoinServerRequest,
    LeaveRequest, ServerKeysRequest,
};
use berth_api::time;

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::{Client, call};
use crate::error::Error;

/// The membership assigned to a joining server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedServer {
    /// The cluster ID in base 32.
    pub cluster_id: String,
    pub id: u64,
    /// The other members, as (ID, peer address).
    pub members: Vec<(u64, String)>,
}

impl Client {
    /// Exchanges this client's join token for a node certificate. If the client also has the node's expired
    /// certificate, any agent join token will do.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the cluster does not use TLS, or if another node has the name.
    #[doc(hidden)]
    pub async fn join_node(&self, node: &str, public_key: &[u8]) -> Result<JoinNodeReply, Error> {
        let request = JoinNodeRequest { node: node.to_owned(), public_key: public_key.to_vec().into() };
        self.read(call!(JoinClient::join_node, request)).await
    }

    /// Drains the node whose certificate this client has, and returns the progress. Repeating the call never postpones
    /// the deadline. With `force`, tasks are killed at the deadline, or at once if there is none.
    ///
    /// # Errors
    /// Returns [`Error::NodeLeft`] if the node has already left, and [`Error::Token`] if the certificate is invalid
    /// for another reason.
    #[doc(hidden)]
    pub async fn begin_leave(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> Result<BeginLeaveReply, Error> {
        let request = BeginLeaveRequest { stop_after: deadline.map(time::from_std), force };
        self.read(call!(JoinClient::begin_leave, request)).await
    }

    /// Removes this client's node and revokes its certificate. Call this as soon as [`Client::begin_leave`] reports that
    /// the node is drained.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the node is not drained or has a volume.
    #[doc(hidden)]
    pub async fn leave(&self) -> Result<(), Error> {
        let request = LeaveRequest {};
        match self.read(call!(JoinClient::leave, request)).await {
            // The revocation can close the connection before the reply, and then rejects the retry.
            Err(Error::NodeLeft(_)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Adds a server with the peer address `address` to the cluster and requests its certificate. Repeating
    /// the call before the member has caught up returns the same member. A member that has no certificate yet
    /// can pass its ID to request only that. With `standby`, a new member joins the standby site.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if another membership change is in progress.
    #[doc(hidden)]
    pub async fn join_server(
        &self,
        address: &str,
        member: Option<u64>,
        standby: bool,
        public_key: &[u8],
    ) -> Result<(IssuedCertificate, JoinedServer), Error> {
        let request = JoinServerRequest {
            address: address.to_owned(),
            public_key: public_key.to_vec().into(),
            member_id: member.unwrap_or_default(),
            standby,
        };
        let reply = self.write(IdempotencyKey::random(), call!(JoinClient::join_server, request)).await?;

        let issued = reply.issued.ok_or(Error::Malformed { what: "the certificate" })?;
        let members = reply.members.into_iter().map(|member| (member.id, member.address)).collect();
        Ok((issued, JoinedServer { cluster_id: reply.cluster_id, id: reply.id, members }))
    }

    /// Fetches the keys that all servers share: the private keys of the CAs and the keys that encrypt secrets.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] unless this client has a server certificate.
    #[doc(hidden)]
    pub async fn server_keys(&self) -> Result<Vec<u8>, Error> {
        let reply = self.read(call!(JoinClient::server_keys, ServerKeysRequest {})).await?;
        Ok(reply.keyring.to_vec())
    }
}
