//! The `Tokens` service.

use berth_proto::convert::ProtoEnum;
use berth_proto::convert::{binding, token};
use berth_proto::v1::tokens_server::Tokens;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::Command;
use berth_types::model::Role;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::{Api, error_status, malformed, parse_idempotency_key};
use crate::auth::Resource;

/// Returns the resource that owns a token: the tenant, or the cluster if the name is empty.
fn owned_by(tenant: &str) -> Resource<'_> {
    if tenant.is_empty() { Resource::Cluster } else { Resource::Tenant(tenant) }
}

/// Prevents privilege escalation: callers cannot grant a role above their own.
fn check_grantable(admitted: &Authorized<'_>, role: Role) -> Result<(), Status> {
    if admitted.role().includes(role) {
        Ok(())
    } else {
        let subject = admitted.subject();
        Err(error_status(
            ErrorCode::Denied,
            format!("{subject} cannot grant the role {role}, which is higher than their own"),
        ))
    }
}

#[tonic::async_trait]
impl Tokens for Api {
    async fn create(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| owned_by(&request.tenant))?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let spec = token::from_proto(request).map_err(malformed)?;
        check_grantable(&admitted, spec.role)?;
        let (index, _) = admitted.write(key, Command::CreateToken(spec)).await?;
        let keys = admitted.server.keys.as_ref();
        let authority = keys.map(|keys| keys.fingerprint().to_string()).unwrap_or_default();
        Ok(Response::new(v1::CreateTokenReply { index, ca_fingerprint: authority }))
    }

    async fn list(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let tokens = view.state.tables().tokens.iter().filter_map(|(_, token)| {
            let tenant = token.tenant.map(|tenant| view.state.tenant(tenant).name.clone());
            let is_visible = admitted.scope().includes(tenant.as_deref().unwrap_or_default());
            is_visible.then(|| v1::TokenView {
                tenant: tenant.unwrap_or_default(),
                name: token.name.clone(),
                role: token.role.to_proto(),
                created_ms: token.created.0,
                expires_ms: token.expires.map(|at| at.0),
                by: token.by.clone(),
                node: token.join.node.clone(),
                binding: token.join.binding.as_ref().map(binding::to_proto),
            })
        });
        let mut tokens: Vec<v1::TokenView> = tokens.collect();
        tokens.sort_by(|one, other| (&one.tenant, &one.name).cmp(&(&other.tenant, &other.name)));
        Ok(Response::new(v1::ListTokensReply { tokens, as_of_index: view.applied.index }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| owned_by(&request.tenant))?;
        let command = Command::RevokeToken { tenant: request.tenant, name: request.name };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::RevokeTokenReply { index }))
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Visible)?;
        let tenant = admitted.scope().top().unwrap_or_default().to_owned();
        let (subject, role) = (admitted.subject().to_owned(), admitted.role().to_proto());
        let servers = admitted.server.addresses().await;
        Ok(Response::new(v1::WhoAmIReply { subject, role, tenant, servers }))
    }
}
