//! The `Entry` service: servers and agents join the cluster by exchanging a token for a certificate.

use std::time::SystemTime;

use berth_proto::v1::entry_server::Entry;
use berth_proto::v1::{self, ErrorCode};
use berth_raft::driver::ChangeRequest;
use berth_tls::{Authority, Keys, Who};
use berth_types::name::Named;
use tonic::{Request, Response, Status};

use super::is_address;
use crate::api::authorize::Authorized;
use crate::api::{Api, Parts, failed, invalid, unknown};
use crate::auth::Resource;
use crate::raft_log::audit::deed;

/// The bytes of a point on P-256, which begins with a 4.
const POINT: (usize, u8) = (65, 4);

impl Parts {
    fn authority(&self) -> Result<&Authority, Status> {
        let authority = self.keys.as_deref().and_then(Keys::signs);
        authority.ok_or_else(|| {
            let why = "this cluster was begun without keys, so it gives no certificates";
            unknown(ErrorCode::Membership, why)
        })
    }

    fn sign(&self, who: &Who, public_key: &[u8]) -> Result<Vec<u8>, Status> {
        if (public_key.len(), public_key.first()) != (POINT.0, Some(&POINT.1)) {
            return Err(invalid("public_key", "is no point on the curve P-256"));
        }
        let signed = self.authority()?.sign(who, public_key, SystemTime::now());
        let signed = signed.map_err(|error| unknown(ErrorCode::Internal, error.to_string()))?;
        Ok(signed.to_vec())
    }
}

/// Who joins shows a token or certificate, also while everybody may do everything: what it gets stays valid afterwards.
fn check_guest(admitted: &Authorized<'_>) -> Result<(), Status> {
    match admitted.is_stranger() {
        true => Err(unknown(ErrorCode::Token, "joining takes what `berth operator join-token` prints")),
        false => admitted.must_be_private(),
    }
}

#[tonic::async_trait]
impl Entry for Api {
    async fn join_node(
        &self,
        request: Request<v1::JoinNodeRequest>,
    ) -> Result<Response<v1::JoinNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !Named::Node.fits(&request.node) {
            return Err(invalid("node", "is not a legal name of a node"));
        }
        check_guest(&admitted)?;
        let who = Who::Node(request.node);
        if admitted.certificate().is_some_and(|own| *own != who) {
            return Err(unknown(ErrorCode::Denied, "a node renews only its own certificate"));
        }
        let parts = admitted.behind;
        if let (Who::Node(name), None) = (&who, admitted.certificate()) {
            // Agents speak with the leader alone, so only the leader knows them. One without keys cannot let anybody in.
            let log = &parts.log;
            let leader = log.node().status().borrow().leader;
            if let (false, Some(leader)) = (log.leads(), leader)
                && log.has_keys(leader).await == Some(true)
            {
                return Err(failed(&log.not_leader().await));
            }
            if parts.known_agents.has(name) {
                let why = format!(
                    "node `{name}` is in service; give the new one another `--name`, or stop the other agent first"
                );
                return Err(unknown(ErrorCode::NodeInService, why));
            }
        }
        let certificate = parts.sign(&who, &request.public_key)?;
        if admitted.certificate().is_none()
            && let Who::Node(name) = &who
        {
            admitted.note(deed("", "let node join", name, [])).await?;
        }
        let authority = parts.authority()?.certificate().to_vec();
        let servers = parts.addresses().await;
        Ok(Response::new(v1::JoinNodeReply {
            authority: authority.into(),
            certificate: certificate.into(),
            servers,
        }))
    }

    async fn join_server(
        &self,
        request: Request<v1::JoinServerRequest>,
    ) -> Result<Response<v1::JoinServerReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !is_address(&request.address) {
            return Err(invalid("address", "write it as host:port, as the other members reach it"));
        }
        check_guest(&admitted)?;
        let parts = admitted.behind;
        // Without an authority no server is added.
        let authority = parts.authority()?.certificate().to_vec();
        let node = parts.log.node();
        let id = match request.member_id {
            0 => {
                let address = request.address.clone();
                let added = parts.change(ChangeRequest::Add { address }).await?;
                admitted.note_done(deed("", "add server", &request.address, [])).await;
                added.id
            }
            known => {
                admitted.note(deed("", "give server keys", &known.to_string(), [])).await?;
                known
            }
        };
        let members = node.status().borrow().membership.clone();
        if members.get(id).is_none() {
            return Err(unknown(ErrorCode::UnknownMember, format!("the cluster has no member {id}")));
        }
        let certificate = parts.sign(&Who::Server(id), &request.public_key)?;
        let members = members.members().filter(|member| member.id != id);
        let members =
            members.map(|member| v1::JoinedMember { id: member.id, address: member.address.clone() });
        Ok(Response::new(v1::JoinServerReply {
            authority: authority.into(),
            certificate: certificate.into(),
            cluster_id: node.identity().cluster.to_string(),
            id,
            members: members.collect(),
        }))
    }

    async fn server_keys(
        &self,
        request: Request<v1::ServerKeysRequest>,
    ) -> Result<Response<v1::ServerKeysReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !matches!(admitted.certificate(), Some(Who::Server(_))) {
            return Err(unknown(ErrorCode::Denied, "only a server with a certificate gets these"));
        }
        let parts = admitted.behind;
        let secrets_key = parts.keys.as_deref().and_then(Keys::for_secrets).map(|key| key.to_vec());
        Ok(Response::new(v1::ServerKeysReply {
            authority_key: parts.authority()?.secret_key().into(),
            secrets_key: secrets_key.unwrap_or_default().into(),
        }))
    }
}
