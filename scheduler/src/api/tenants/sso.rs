//! The `Sso` service.

use berth_proto::convert::token::parse_hash;
use berth_proto::internal;
use berth_proto::internal::sso_server::Sso;
use berth_proto::time;
use berth_proto::v1::ErrorCode;
use berth_types::command::{Command, TokenSpec};
use berth_types::id::{RequestId, TokenHash};
use berth_types::model::JoinTerms;
use tonic::{Request, Response, Status};

use super::tokens::ca_fingerprint;
use crate::api::{Api, error_status, hash_to_key, malformed};
use crate::auth::sso::{Challenge, Error, Proof, SignIn};
use crate::auth::{ConnectionSecurity, Source};

#[tonic::async_trait]
impl Sso for Api {
    async fn begin(
        &self,
        request: Request<internal::BeginSsoRequest>,
    ) -> Result<Response<internal::BeginSsoReply>, Status> {
        let from = private_source(&request)?;
        let begun = self.auth.sso()?.begin(&from, request.into_inner().redirect_uri).await;
        let Challenge { url, state, verifier } = begun.map_err(to_status)?;
        Ok(Response::new(internal::BeginSsoReply { url, state, verifier }))
    }

    async fn finish(
        &self,
        request: Request<internal::FinishSsoRequest>,
    ) -> Result<Response<internal::FinishSsoReply>, Status> {
        let from = private_source(&request)?;
        let sso = self.auth.sso()?;
        let internal::FinishSsoRequest { redirect_uri, code, verifier, tenant, hash } = request.into_inner();
        let hash = parse_hash(&hash).map_err(malformed)?;

        let sign_in =
            sso.finish(&from, Proof { redirect_uri, code, verifier }, &tenant).await.map_err(to_status)?;
        let admitted = self.auth.admit_sign_in(&sign_in, from)?;

        let SignIn { subject, tenant, role, tenants } = sign_in;
        let lifetime = sso.token_lifetime();
        let spec = TokenSpec {
            tenant,
            name: token_name(hash),
            role,
            hash,
            lifetime: Some(lifetime),
            parent: None,
            user: Some(subject),
            join: JoinTerms::default(),
        };
        admitted.write(Some(request_key(hash)), Command::CreateToken(spec)).await?;

        let ca_fingerprint = ca_fingerprint(&admitted);
        Ok(Response::new(internal::FinishSsoReply {
            ca_fingerprint,
            lifetime: Some(time::duration(lifetime.0)),
            tenants,
        }))
    }
}

/// Returns the client's address, unless an eavesdropper could use the request to sign in.
fn private_source<T>(request: &Request<T>) -> Result<String, Status> {
    if let Some(source) = request.extensions().get::<Source>()
        && source.security != ConnectionSecurity::Plaintext
    {
        return Ok(source.from.clone());
    }

    Err(error_status(ErrorCode::Token, "cannot sign in: the connection is not encrypted; use TLS"))
}

/// Derives the idempotency key for creating a token. The client chooses `hash`, and must not be able to choose a key
/// in the operators' key space with it.
fn request_key(hash: TokenHash) -> RequestId {
    hash_to_key("sso", &hash.0.to_be_bytes())
}

/// Derives a token's name from the low 40 bits of its hash.
fn token_name(hash: TokenHash) -> String {
    format!("sso-{:010x}", hash.0 & 0xff_ffff_ffff)
}

/// Failures count as failed authentications, so the middleware logs and audits their reasons.
fn to_status(error: Error) -> Status {
    let code = if matches!(error, Error::Busy) { ErrorCode::Overloaded } else { ErrorCode::Token };
    error_status(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_choose_the_idempotency_key() {
        let [first, again, other] = [1, 1, 2].map(|hash| request_key(TokenHash(hash)).0);
        assert!(first == again && first != other && first != 1);
    }
}
