//! The `Tokens` service.

use berth_proto::convert::Choice;
use berth_proto::convert::token;
use berth_proto::v1::tokens_server::Tokens;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::Command;
use berth_types::model::Role;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::{Api, key, malformed, unknown};
use crate::auth::Resource;

/// The tokens of a tenant, or with an empty name those of no tenant.
fn owned_by(tenant: &str) -> Resource<'_> {
    if tenant.is_empty() { Resource::Cluster } else { Resource::Tenant(tenant) }
}

/// Nobody gives others more than they may do themselves.
fn check_gift(admitted: &Authorized<'_>, role: Role) -> Result<(), Status> {
    match admitted.role().includes(role) {
        true => Ok(()),
        false => {
            let who = admitted.subject();
            Err(unknown(
                ErrorCode::Denied,
                format!("{who} cannot give the role {role}, only their own and lower ones"),
            ))
        }
    }
}

#[tonic::async_trait]
impl Tokens for Api {
    async fn create(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| owned_by(&request.tenant))?;
        let key = key(&request.key)?;
        let spec = token::from_proto(request).map_err(malformed)?;
        check_gift(&admitted, spec.role)?;
        let (index, _) = admitted.write(key, Command::CreateToken(spec)).await?;
        let keys = admitted.behind.keys.as_ref();
        let authority = keys.map(|keys| keys.fingerprint().to_string()).unwrap_or_default();
        Ok(Response::new(v1::CreateTokenReply { index, authority }))
    }

    async fn list(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let tokens = view.state.tables().tokens.iter().filter_map(|(_, token)| {
            let tenant = token.tenant.map(|tenant| view.state.tenant(tenant).name.clone());
            let is_seen = admitted.scope().sees(tenant.as_deref().unwrap_or_default());
            is_seen.then(|| v1::TokenView {
                tenant: tenant.unwrap_or_default(),
                name: token.name.clone(),
                role: token.role.to_proto(),
                created_ms: token.created.0,
                expires_ms: token.expires.map(|at| at.0),
                by: token.by.clone(),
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
        let (index, _) = admitted.write(key(&request.key)?, command).await?;
        Ok(Response::new(v1::RevokeTokenReply { index }))
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        let (admitted, _) = self.auth.admit(request, |_| Resource::Visible)?;
        let tenant = admitted.scope().top().unwrap_or_default().to_owned();
        let (subject, role) = (admitted.subject().to_owned(), admitted.role().to_proto());
        let servers = admitted.behind.addresses().await;
        Ok(Response::new(v1::WhoAmIReply { subject, role, tenant, servers }))
    }
}
