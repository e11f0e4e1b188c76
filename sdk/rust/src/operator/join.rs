//! Adds agents and servers to a cluster, and lets nodes leave it.

use std::time::Duration;

use berth_proto::v1::join_client::JoinClient;
use berth_proto::v1::{
    BeginLeaveReply, BeginLeaveRequest, IssuedCertificate, JoinNodeRequest, JoinServerRequest, LeaveRequest,
    ServerKeysRequest,
};
use berth_tls::{CredentialBundle, HostKey, Keyring, SignedEpoch};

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

/// The result of [`Client::join_node`].
#[derive(Debug, Clone)]
pub struct JoinedNode {
    /// `None` if the client already has a valid certificate for the node, which it should keep using.
    pub credentials: Option<CredentialBundle>,
    /// The server addresses for agents.
    pub servers: Vec<String>,
}

impl Client {
    /// Exchanges this client's join token for a node certificate. If the client also has the node's expired
    /// certificate, any agent join token will do.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the cluster does not use TLS, or if another node has the name.
    pub async fn join_node(&self, node: &str, key: &HostKey) -> Result<JoinedNode, Error> {
        let request = JoinNodeRequest { node: node.to_owned(), public_key: key.public_key().to_vec().into() };
        let reply = self.read(call!(JoinClient::join_node, request)).await?;
        Ok(JoinedNode { credentials: reply.issued.map(bundle).transpose()?, servers: reply.servers })
    }

    /// Drains the node whose certificate this client has, and returns the progress. Repeating the call never postpones
    /// the deadline. With `force`, tasks are killed at the deadline, or at once if there is none.
    ///
    /// # Errors
    /// Returns [`Error::NodeLeft`] if the node has already left, and [`Error::Token`] if the certificate is invalid
    /// for another reason.
    pub async fn begin_leave(
        &self,
        deadline: Option<Duration>,
        force: bool,
    ) -> Result<BeginLeaveReply, Error> {
        let stop_after_ms = deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX));
        let request = BeginLeaveRequest { stop_after_ms, force };
        self.read(call!(JoinClient::begin_leave, request)).await
    }

    /// Removes this client's node and revokes its certificate. Call this as soon as [`Client::begin_leave`] reports that
    /// the node is drained.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if the node is not drained or has a volume.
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
    /// See [`Client::add_member`].
    pub async fn join_server(
        &self,
        address: &str,
        member: Option<u64>,
        standby: bool,
        key: &HostKey,
    ) -> Result<(CredentialBundle, JoinedServer), Error> {
        let request = JoinServerRequest {
            address: address.to_owned(),
            public_key: key.public_key().to_vec().into(),
            member_id: member.unwrap_or_default(),
            standby,
        };
        let reply = self.write(IdempotencyKey::random(), call!(JoinClient::join_server, request)).await?;
        let credentials = CredentialBundle {
            signed_epoch: self.config().epoch.text().as_deref().and_then(SignedEpoch::parse),
            ..bundle(reply.issued.unwrap_or_default())?
        };
        let members = reply.members.into_iter().map(|member| (member.id, member.address)).collect();
        Ok((credentials, JoinedServer { cluster_id: reply.cluster_id, id: reply.id, members }))
    }

    /// Fetches the keys that all servers share: the private keys of the CAs and the keys that encrypt secrets.
    ///
    /// # Errors
    /// Returns [`Error::Denied`] unless this client has a server certificate.
    pub async fn server_keys(&self) -> Result<Keyring, Error> {
        decode_keyring(&self.read(call!(JoinClient::server_keys, ServerKeysRequest {})).await?.keyring)
    }
}

fn bundle(issued: IssuedCertificate) -> Result<CredentialBundle, Error> {
    let certificate = issued.certificate.to_vec();
    let keyring = decode_keyring(&issued.keyring)?;
    Ok(CredentialBundle { certificate, keyring, signed_epoch: None })
}

fn decode_keyring(bytes: &[u8]) -> Result<Keyring, Error> {
    Keyring::decode(bytes).map_err(|_| Error::Malformed { what: "the keyring" })
}
