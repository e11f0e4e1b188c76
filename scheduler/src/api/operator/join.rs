//! The `Join` service: servers and agents exchange a join token for a certificate, and nodes renew theirs or leave.
//!
//! A joining host sends a public key, which the server signs with the cluster's CA. A node's certificate has
//! the node's name, a *serial* that orders the certificates issued under that name, and the node's *binding*:
//! the pool, attributes and tenants that an operator has assigned to it.
//!
//! A renewed certificate supersedes the old one only when it is first used, so a lost reply does not lock the
//! node out. A server joins in two calls: `JoinServer` adds it to the cluster and issues its certificate,
//! with which it then calls `ServerKeys` for the cluster's private keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use berth_proto::convert::status::from_status;
use berth_proto::internal;
use berth_proto::internal::join_server::Join;
use berth_proto::v1::ErrorCode;
use berth_raft::driver::ChangeRequest;
use berth_raft::membership::{MemberId, Suffrage};
use berth_state::{CertificateStatus, State};
use berth_tls::{Certificate, CertificateRequest, Credentials, Identity, Keyring};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, IdentityChange, NodeJoin};
use berth_types::encoding::stored;
use berth_types::model::{CertificateClaims, CertificateSerial, JoinTerms, NodeBinding};
use berth_types::name::NameKind;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::nodes::parse_drain;
use crate::api::{Api, Subsystems, error_status, failed, invalid, unexpected};
use crate::auth::certificates::{NodeCredential, timestamp};
use crate::auth::{Peer, Resource};
use crate::formation::is_address;
use crate::raft_log::audit::audit_event;

/// The length of an uncompressed P-256 point.
const P256_POINT_BYTES: usize = 65;
/// The first byte of an uncompressed point (SEC 1, section 2.3.3).
const UNCOMPRESSED_POINT_TAG: u8 = 4;
/// How long `RenewNode` holds a long poll open, so that the agent learns of a CA rotation at once.
const RENEWAL_WAIT: Duration = Duration::from_secs(60);

#[tonic::async_trait]
impl Join for Api {
    async fn join_node(
        &self,
        request: Request<internal::JoinNodeRequest>,
    ) -> Result<Response<internal::JoinNodeReply>, Status> {
        let presented = presented_certificate(&request).and_then(NodeCredential::of);
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !NameKind::Node.is_valid(&request.node) {
            return Err(invalid("node", "must be a valid node name"));
        }

        let issuer = Issuer::new(&admitted, &request.public_key)?;
        if let Some(Identity::Node(_)) = admitted.certificate() {
            return Err(error_status(ErrorCode::Denied, JOIN_TOKEN_REQUIRED));
        }

        let state = &admitted.read(false).await?.state;
        let own = presented.filter(|own| {
            own.name == request.node
                && state.certificate_status(&own.name, own.certificate.serial) == CertificateStatus::Valid
        });

        // A node whose certificate is still valid needs no new one.
        let issued = match own {
            Some(own) if !own.is_expired(&admitted.server.log) => None,
            expired => {
                let terms = join_terms(&admitted, state, &request.node)?;

                // Decide whether the host may take the name even if a node already has it. It may if the
                // token was issued for this very name. It also may if it presents that node's expired
                // certificate, in which case the binding `None` keeps the node's current one.
                let (may_replace, binding) = match (terms.node, expired) {
                    (Some(_), _) => (true, terms.binding),
                    (None, Some(_)) => (true, None),
                    (None, None) => (may_enable_tls(admitted.server, state, &request.node), terms.binding),
                };

                let expires = timestamp(issuer.expiry());
                let authority = issuer.keyring.fingerprint().0;
                let join = NodeJoin { expires, authority, may_replace, binding, token: admitted.token() };
                Some(add_node(&admitted, &issuer, request.node, join).await?)
            }
        };

        Ok(Response::new(internal::JoinNodeReply { issued, servers: admitted.server.addresses().await }))
    }

    async fn renew_node(
        &self,
        request: Request<internal::RenewNodeRequest>,
    ) -> Result<Response<internal::RenewNodeReply>, Status> {
        let presented = presented_certificate(&request).cloned();
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let mut keys = admitted.server.credentials()?.live();
        let issuer = Issuer::new(&admitted, &request.public_key)?;

        // A node renews the certificate of its connection. A caller with the operator role has no node
        // certificate there, and passes one in the request instead.
        let certificate = presented.filter(|certificate| matches!(certificate.identity, Identity::Node(_)));
        let certificate = certificate.or_else(|| issuer.keyring.verify(&request.certificate));
        let Some((node, certificate)) = certificate.as_ref().and_then(NodeCredential::of).zip(certificate)
        else {
            return Err(invalid("certificate", "must be a node certificate from a trusted CA"));
        };

        node.check(&admitted.server.log).map_err(|error| failed(&error.detail()))?;
        record_certificate(&admitted, &node).await?;

        let is_due = issuer.keyring.is_due_for_renewal(&certificate, issuer.now);
        let issued = if is_due { Some(renew(&admitted, &issuer, node).await?) } else { None };

        if request.wait && !is_due {
            // The agent asks again, whether the keys change or the wait times out.
            let _ = tokio::time::timeout(RENEWAL_WAIT, keys.changed()).await;
        }

        Ok(Response::new(internal::RenewNodeReply { issued }))
    }

    async fn begin_leave(
        &self,
        request: Request<internal::BeginLeaveRequest>,
    ) -> Result<Response<internal::BeginLeaveReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let name = calling_node(&admitted)?;
        let drain = parse_drain(request.stop_after, request.force)?;

        // The node repeats this call until it is drained. Write to the log only if the request would stop the
        // node's work sooner than its current drain does.
        let mut view = admitted.read(false).await?;
        let node = view.state.node_named(name).map(|node| view.state.node(node));
        if node.is_some_and(|node| drain.tightens(node.drain.as_ref(), view.state.time())) {
            let change = IdentityChange::BeginLeave(drain);
            admitted.write(None, Command::ChangeIdentity { node: name.to_owned(), change }).await?;
            view = admitted.read(false).await?;
        }

        let state = &view.state;
        Ok(Response::new(match state.node_named(name) {
            Some(node) => internal::BeginLeaveReply {
                drained: state.is_drained(node),
                attempts: state.index().attempts_on(node).count() as u64,
                runs: state.runs_held_by(node).count() as u64,
            },
            None => internal::BeginLeaveReply { drained: true, attempts: 0, runs: 0 },
        }))
    }

    async fn leave(
        &self,
        request: Request<internal::LeaveRequest>,
    ) -> Result<Response<internal::LeaveReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let node = calling_node(&admitted)?.to_owned();
        admitted.write(None, Command::ChangeIdentity { node, change: IdentityChange::Leave }).await?;
        Ok(Response::new(internal::LeaveReply {}))
    }

    async fn join_server(
        &self,
        request: Request<internal::JoinServerRequest>,
    ) -> Result<Response<internal::JoinServerReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        if !is_address(&request.address) {
            return Err(invalid("address", "must be a host:port that the other servers can reach"));
        }

        let server = admitted.server;
        let issuer = Issuer::new(&admitted, &request.public_key)?;
        let id = match request.member_id {
            // A new server has no ID yet.
            0 => {
                let address = request.address.clone();
                let (change, action) = if request.standby {
                    (ChangeRequest::AddStandby { address }, "add standby")
                } else {
                    (ChangeRequest::Add { address }, "add server")
                };
                let added = server.change_membership(change).await?;
                admitted.audit_completed(audit_event("", action, &request.address, [])).await;
                added.id
            }
            known => {
                check_needs_certificate(server, known, &request.address)?;
                admitted.audit(audit_event("", "issue server certificate", &known.to_string(), [])).await?;
                known
            }
        };

        let node = server.log.node();
        let members = node.status().borrow().membership.clone();
        let others = members.members().filter(|member| member.id != id);
        let others =
            others.map(|member| internal::JoinedMember { id: member.id, address: member.address.clone() });

        Ok(Response::new(internal::JoinServerReply {
            issued: Some(issuer.issue(&Identity::Server(id), &[])?),
            cluster_id: node.identity().cluster.to_string(),
            id,
            members: others.collect(),
        }))
    }

    async fn server_keys(
        &self,
        request: Request<internal::ServerKeysRequest>,
    ) -> Result<Response<internal::ServerKeysReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Cluster)?;
        let Some(Identity::Server(member)) = admitted.certificate() else {
            let message = "only a server with a certificate can fetch the cluster's private keys";
            return Err(error_status(ErrorCode::Denied, message));
        };

        // The member may have been added a moment ago, through another server.
        admitted.read(false).await?;
        if admitted.server.log.node().status().borrow().membership.get(*member).is_none() {
            let message =
                format!("cannot send the cluster's private keys: server {member} is not in the cluster");
            return Err(error_status(ErrorCode::Denied, message));
        }

        admitted.audit(audit_event("", "send keys to server", &member.to_string(), [])).await?;
        let keyring = admitted.server.credentials()?.keyring().encode().into();
        Ok(Response::new(internal::ServerKeysReply { keyring }))
    }
}

const JOIN_TOKEN_REQUIRED: &str = "joining requires a token from `berth operator join-token`";

impl Subsystems {
    pub(super) fn credentials(&self) -> Result<&Arc<Credentials>, Status> {
        let message = "this server has no CA; see docs/guides/access-control.md to enable TLS";
        self.keys.as_ref().ok_or_else(|| error_status(ErrorCode::Membership, message))
    }
}

/// Issues one certificate. It is created before anything is written, so that a request that cannot get a
/// certificate changes nothing.
struct Issuer<'a> {
    keyring: Arc<Keyring>,
    public_key: &'a [u8],
    now: SystemTime,
}

impl<'a> Issuer<'a> {
    fn new(admitted: &Authorized<'_>, public_key: &'a [u8]) -> Result<Issuer<'a>, Status> {
        if public_key.len() != P256_POINT_BYTES || public_key[0] != UNCOMPRESSED_POINT_TAG {
            return Err(invalid("public_key", "must be a P-256 point"));
        }

        // This applies even while authentication is disabled, because the certificate stays valid afterward.
        if admitted.is_anonymous() {
            return Err(error_status(ErrorCode::Token, JOIN_TOKEN_REQUIRED));
        }
        admitted.require_encryption()?;

        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(admitted.server.log.time().time.0);
        Ok(Issuer { keyring: admitted.server.credentials()?.keyring(), public_key, now })
    }

    fn expiry(&self) -> SystemTime {
        Certificate::expiry_if_issued(self.now)
    }

    fn issue(&self, identity: &Identity, claims: &[u8]) -> Result<internal::IssuedCertificate, Status> {
        let request = CertificateRequest { identity, public_key: self.public_key, claims, issued: self.now };
        let Some(signed) = self.keyring.signer().and_then(|authority| authority.sign(&request).ok()) else {
            return Err(error_status(ErrorCode::Internal, "cannot sign the certificate"));
        };

        Ok(internal::IssuedCertificate {
            certificate: signed.into(),
            keyring: self.keyring.public().encode().into(),
        })
    }

    fn issue_to_node(
        &self,
        name: String,
        serial: CertificateSerial,
        binding: Option<&NodeBinding>,
    ) -> Result<internal::IssuedCertificate, Status> {
        let claims = CertificateClaims { serial, binding: binding.cloned() };
        self.issue(&Identity::Node(name), &stored::write(&claims, u32::MAX))
    }
}

/// Returns the name of the node whose certificate has authenticated a request.
fn calling_node<'a>(admitted: &'a Authorized<'_>) -> Result<&'a str, Status> {
    let Some(Identity::Node(name)) = admitted.certificate() else {
        let message =
            "only a node with a certificate can leave; use `berth node drain` and `berth node remove`";
        return Err(error_status(ErrorCode::Denied, message));
    };
    Ok(name)
}

/// Returns the client certificate of a request's connection, even if the request authenticates with a token.
pub(in crate::api) fn presented_certificate<T>(request: &Request<T>) -> Option<&Certificate> {
    match request.extensions().get::<Peer>()? {
        Peer::Remote(remote) => remote.certificate.as_ref(),
        Peer::Local { .. } => None,
    }
}

/// Records a node's certificate the first time that it is used, which invalidates the previous one.
pub(in crate::api) async fn record_certificate(
    admitted: &Authorized<'_>,
    node: &NodeCredential,
) -> Result<(), Status> {
    let recorded =
        admitted.server.log.latest().state.identity(&node.name).and_then(|identity| identity.certificate);
    if recorded.is_none_or(|recorded| recorded.serial < node.certificate.serial) {
        let change = IdentityChange::Confirm { certificate: node.certificate, binding: node.binding.clone() };
        admitted.write(None, Command::ChangeIdentity { node: node.name.clone(), change }).await?;
    }

    Ok(())
}

/// Returns the terms of the caller's token, and checks that they allow this name.
fn join_terms(admitted: &Authorized<'_>, state: &State, name: &str) -> Result<JoinTerms, Status> {
    let Some(hash) = admitted.token() else { return Ok(JoinTerms::default()) };

    // The token may have been revoked since the request was authenticated. Falling back to the default terms
    // would let the host join without the token's restrictions.
    let Some(token) = state.tables().tokens().get(&hash) else {
        return Err(error_status(ErrorCode::Token, JOIN_TOKEN_REQUIRED));
    };

    if let Some(only) = &token.join.node
        && only != name
    {
        let message = format!("cannot join as `{name}`: the token is for node `{only}`; pass --name {only}");
        return Err(error_status(ErrorCode::Denied, message));
    }

    Ok(token.join.clone())
}

/// Returns whether a node may get its first certificate without a token that names it. That is the case while
/// authentication is disabled, when any agent can use any name anyway.
fn may_enable_tls(server: &Subsystems, state: &State, name: &str) -> bool {
    let has_certificate = state.identity(name).is_some_and(|identity| identity.certificate.is_some());
    server.insecure && !state.tables().header.auth_required && !has_certificate
}

async fn add_node(
    admitted: &Authorized<'_>,
    issuer: &Issuer<'_>,
    name: String,
    join: NodeJoin,
) -> Result<internal::IssuedCertificate, Status> {
    let command = Command::ChangeIdentity { node: name.clone(), change: IdentityChange::Join(join) };
    // A name that is in use has the error code `JobBusy`. Deny the request instead, so that it is audited.
    let (_, reply) = admitted.write(None, command).await.map_err(|status| match from_status(&status) {
        Some(detail) if detail.error() == ErrorCode::JobBusy => {
            error_status(ErrorCode::Denied, detail.message)
        }
        Some(_) | None => status,
    })?;
    let Reply::Joined { serial } = reply else { return Err(unexpected(&reply)) };

    tracing::info!(node = name, by = admitted.subject(), "a node has joined");
    let view = admitted.server.log.latest();
    let binding = view.state.binding(&name);
    issuer.issue_to_node(name, serial, binding)
}

async fn renew(
    admitted: &Authorized<'_>,
    issuer: &Issuer<'_>,
    node: NodeCredential,
) -> Result<internal::IssuedCertificate, Status> {
    let state = &admitted.read(false).await?.state;
    node.check(&admitted.server.log).map_err(|error| failed(&error.detail()))?;

    // Audit each certificate's renewal only once, so that a node cannot flood the audit log.
    if !state.identity(&node.name).is_some_and(|identity| identity.renewing) {
        let command = Command::ChangeIdentity { node: node.name.clone(), change: IdentityChange::Renew };
        admitted.write(None, command).await?;
    }

    let current = node.certificate.serial;
    let serial = CertificateSerial { renewals: current.renewals.saturating_add(1), ..current };
    let binding = state.binding(&node.name);
    issuer.issue_to_node(node.name, serial, binding)
}

/// Checks that a member cannot have a certificate yet, so that a join token cannot impersonate it.
///
/// An existing member gets a certificate in only two cases: it is still a learner and repeats its join from
/// the same address, or the cluster is migrating to TLS and still accepts servers without certificates
/// (`mixed`).
fn check_needs_certificate(server: &Subsystems, id: MemberId, address: &str) -> Result<(), Status> {
    let member = server.log.node().status().borrow().membership.get(id).cloned();
    let Some(member) = member else {
        return Err(error_status(ErrorCode::UnknownMember, format!("server {id} not found")));
    };

    let is_still_joining = member.suffrage == Suffrage::Learner && member.address == address;
    if is_still_joining || server.mixed.load(Ordering::Relaxed) {
        return Ok(());
    }

    let message = format!(
        "cannot issue a certificate to server {id}: it has already joined; run `berth operator remove {id}`, and \
         join with an empty data directory"
    );
    Err(error_status(ErrorCode::Denied, message))
}
