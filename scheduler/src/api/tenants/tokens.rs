//! The `Tokens` service.

use berth_proto::convert::ProtoEnum;
use berth_proto::convert::{binding, token};
use berth_proto::time;
use berth_proto::v1::tokens_server::Tokens;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::command::{Command, TokenSpec};
use berth_types::model::Role;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::{Api, error_status, malformed, pagination, parse_idempotency_key};
use crate::auth::Resource;
use crate::raft_log::audit::tokens_created_by;

/// Returns the resource that owns a token: the tenant, or the cluster if the name is empty.
fn owned_by(tenant: &str) -> Resource<'_> {
    if tenant.is_empty() { Resource::Cluster } else { Resource::Tenant(tenant) }
}

/// Prevents privilege escalation: callers cannot grant a role above their own.
fn check_grantable(admitted: &Authorized<'_>, role: Role) -> Result<(), Status> {
    if admitted.role().includes(role) {
        return Ok(());
    }

    let subject = admitted.subject();
    let message = format!("{subject} cannot grant the role {role}, which is higher than their own");
    Err(error_status(ErrorCode::Denied, message))
}

/// Returns the fingerprint that a new token must pin, or an empty string if the cluster has no CA.
pub(super) fn ca_fingerprint(admitted: &Authorized<'_>) -> String {
    admitted.server.keys.as_ref().map(|keys| keys.fingerprint().to_string()).unwrap_or_default()
}

#[tonic::async_trait]
impl Tokens for Api {
    async fn create(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| owned_by(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let spec = TokenSpec { parent: admitted.token(), ..token::from_proto(request).map_err(malformed)? };
        check_grantable(&admitted, spec.role)?;

        let (index, _) = admitted.write(key, Command::CreateToken(spec)).await?;
        Ok(Response::new(v1::CreateTokenReply { index, ca_fingerprint: ca_fingerprint(&admitted) }))
    }

    async fn list(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let state = &view.state;
        let tokens = state.tables().tokens().iter().map(|(hash, token)| {
            let tenant = token.tenant.map_or("", |tenant| state.tenant(tenant).name.as_str());
            (tenant, token.name.as_str(), (*hash, token))
        });

        let (tokens, next_page_token) = pagination::by_tenant_and_name(
            tokens.filter(|(tenant, ..)| admitted.scope().includes(tenant)),
            pagination::size(request.page_size),
            &request.page_token,
            |tenant, name, &(hash, token)| v1::TokenView {
                tenant: tenant.to_owned(),
                name: name.to_owned(),
                role: token.role.to_proto(),
                created_at: Some(time::timestamp(token.created.0)),
                expires_at: token.expires.map(|at| time::timestamp(at.0)),
                by: token.by.clone(),
                node: token.join.node.clone(),
                binding: token.join.binding.as_ref().map(binding::to_proto),
                last_used_at: admitted.server.token_use.last(hash, token).map(|at| time::timestamp(at.0)),
            },
        )?;
        Ok(Response::new(v1::ListTokensReply { tokens, next_page_token, as_of_index: view.applied.index }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| owned_by(&request.tenant))?;
        let v1::RevokeTokenRequest { tenant, name, idempotency_key, keep_created } = request;

        let view = admitted.read(false).await?;
        let created = tokens_created_by(&view.state, &tenant, &name);
        let mut tree = created.iter().map(|(hash, _)| *hash).chain(view.state.find_token(&tenant, &name));

        // A thief must not be able to create a token with a stolen one and then cut the link between them.
        if keep_created && tree.any(|hash| Some(hash) == admitted.token()) {
            let message = "cannot keep the created tokens: your own token is the revoked one or descends from it; \
                           ask another admin or an operator";
            return Err(error_status(ErrorCode::Denied, message));
        }

        // A user's two logins are unrelated tokens, so either could cut the links of the other.
        if keep_created && descends_from_login(&view.state, &tenant, &name) {
            let message =
                "cannot keep the created tokens: they come from a single sign-on, and must end with it";
            return Err(error_status(ErrorCode::Denied, message));
        }

        let command = Command::RevokeToken { tenant, name, keep_created };
        let (index, _) = admitted.write(parse_idempotency_key(&idempotency_key)?, command).await?;

        let also_revoked =
            if keep_created { Vec::new() } else { created.into_iter().map(|(_, name)| name).collect() };
        Ok(Response::new(v1::RevokeTokenReply { index, also_revoked }))
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Visible)?;

        let tenant = admitted.scope().top().unwrap_or_default().to_owned();
        let subject = admitted.subject().to_owned();
        let role = admitted.role().to_proto();
        let servers = admitted.server.addresses().await;
        let ca_certificate =
            admitted.server.keys.as_ref().map(|keys| keys.keyring().ca_pem()).unwrap_or_default();
        Ok(Response::new(v1::WhoAmIReply { subject, role, tenant, servers, ca_certificate }))
    }
}

/// Returns true if a token, or one of the tokens that led to it, was issued through single sign-on.
fn descends_from_login(state: &State, tenant: &str, name: &str) -> bool {
    let find = |hash: Option<_>| state.tables().tokens().get(&hash?);
    std::iter::successors(find(state.find_token(tenant, name)), |token| find(token.parent))
        .any(|token| token.user.is_some())
}
