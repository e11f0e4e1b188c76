//! Joins agents and servers to a cluster.

use berth_proto::v1::entry_client::EntryClient;
use berth_proto::v1::{JoinNodeRequest, JoinServerRequest, ServerKeysRequest};
use berth_tls::{Letter, OwnKey, Statement};

use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

/// A server that the cluster expects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedServer {
    /// Base 32.
    pub cluster_id: String,
    pub id: u64,
    /// The other members, with their addresses for peers.
    pub members: Vec<(u64, String)>,
}

impl Client {
    /// Gets a certificate for the agent of a node. Also returns where agents reach the servers.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Conflict`] if the cluster has no keys.
    pub async fn join_node(&self, node: &str, key: &OwnKey) -> Result<(Letter, Vec<String>), Error> {
        let request = JoinNodeRequest { node: node.to_owned(), public_key: key.public().to_vec().into() };
        let reply = self.read(call!(EntryClient::join_node, request)).await?;
        let letter = Letter {
            authority: reply.authority.to_vec(),
            certificate: reply.certificate.to_vec(),
            secrets: None,
            statement: None,
        };
        Ok((letter, reply.servers))
    }

    /// Makes a server a member of the cluster that its peers reach at this address, and gets a certificate for it. Asked
    /// again before the member has a vote, it is the same member. A server that is a member already gives its id, and only gets
    /// the certificate.
    ///
    /// # Errors
    /// Those of [`Client::add_member`].
    pub async fn join_server(
        &self,
        address: &str,
        member: Option<u64>,
        key: &OwnKey,
    ) -> Result<(Letter, JoinedServer), Error> {
        let request = JoinServerRequest {
            address: address.to_owned(),
            public_key: key.public().to_vec().into(),
            member_id: member.unwrap_or_default(),
        };
        let reply = self.write(RequestKey::random(), call!(EntryClient::join_server, request)).await?;
        let letter = Letter {
            authority: reply.authority.to_vec(),
            certificate: reply.certificate.to_vec(),
            secrets: None,
            statement: self.config().epoch.text().as_deref().and_then(Statement::parse),
        };
        let members = reply.members.into_iter().map(|member| (member.id, member.address)).collect();
        Ok((letter, JoinedServer { cluster_id: reply.cluster_id, id: reply.id, members }))
    }

    /// Gets what every server has: the secret key of the authority, and that for secrets. This client has to have the
    /// certificate of a server.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Denied`].
    pub async fn server_keys(&self) -> Result<(Vec<u8>, Vec<u8>), Error> {
        let reply = self.read(call!(EntryClient::server_keys, ServerKeysRequest {})).await?;
        Ok((reply.authority_key.to_vec(), reply.secrets_key.to_vec()))
    }
}
