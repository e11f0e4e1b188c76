//! Tokens, secrets and the audit log.

use std::time::Duration;

use berth_proto::bearer::{self, PREFIX};
use berth_proto::convert::Choice;
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_proto::v1::{
    CreateTokenRequest, DeedView, DeleteSecretRequest, ListDeedsRequest, ListSecretsRequest,
    ListTokensRequest, RevokeTokenRequest, SecretView, SetSecretRequest, TokenView, WhoAmIReply,
    WhoAmIRequest,
};
use berth_types::id::TokenHash;
use berth_types::model::Role;

use crate::client::pagination::Pages;
use crate::client::request_key::RequestKey;
use crate::client::{Client, call};
use crate::error::Error;

/// Access for somebody.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The only tenant that they see; empty for all.
    pub tenant: String,
    /// The name under which they are recorded.
    pub name: String,
    pub role: Role,
    /// How long it is valid; `None` for ever.
    pub lifetime: Option<Duration>,
}

/// Draws the secret of a new token. Returns it with the hash that the servers get.
pub fn draw_token() -> (String, Vec<u8>) {
    let secret = format!("{PREFIX}{}{}", RequestKey::random(), RequestKey::random());
    let hash = TokenHash::of(&secret).0.to_be_bytes().to_vec();
    (secret, hash)
}

impl Client {
    /// Gives access. Returns the token: whoever has it has that access. It is made here, and the servers keep only a hash of
    /// it, so nobody can see it again.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Conflict`] if there is a token of this name, and [`Error::Denied`] for more than the
    /// caller may do.
    pub async fn create_token(&self, access: Access) -> Result<String, Error> {
        let (token, hash) = draw_token();
        let key = RequestKey::random();
        let request = CreateTokenRequest {
            tenant: access.tenant,
            name: access.name,
            role: access.role.to_proto(),
            hash: hash.into(),
            lifetime_ms: access.lifetime.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)),
            key: key.wire(),
        };
        let reply = self.write(key, call!(TokensClient::create, request)).await?;
        Ok(bearer::trusting(&token, &reply.authority))
    }

    /// The tokens of a tenant, or all that the caller sees if `tenant` is empty.
    pub async fn tokens(&self, tenant: &str) -> Result<Vec<TokenView>, Error> {
        let request = ListTokensRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(TokensClient::list, request)).await?.tokens)
    }

    /// Takes access back. `tenant` is empty for a token of no tenant.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn revoke_token(&self, tenant: &str, name: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request =
            RevokeTokenRequest { tenant: tenant.to_owned(), name: name.to_owned(), key: key.wire() };
        self.write(key, call!(TokensClient::revoke, request)).await.map(drop)
    }

    /// Who the servers take this client for.
    pub async fn who_am_i(&self) -> Result<WhoAmIReply, Error> {
        self.read(call!(TokensClient::who_am_i, WhoAmIRequest {})).await
    }

    /// Sets a secret of a tenant. Specs name it with `secret: NAME`; nobody is shown its value.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`].
    pub async fn set_secret(&self, tenant: &str, name: &str, value: &str) -> Result<(), Error> {
        let key = RequestKey::random();
        let request = SetSecretRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
            key: key.wire(),
        };
        self.write(key, call!(SecretsClient::set, request)).await.map(drop)
    }

    /// The secrets of a tenant, or all that the caller sees if `tenant` is empty. Without their values.
    pub async fn secrets(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        let request = ListSecretsRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(SecretsClient::list, request)).await?.secrets)
    }

    /// Deletes a secret. Tasks that need it no longer start, so without `force` that is refused while jobs use it.
    ///
    /// # Errors
    /// Those of every write; also [`Error::NotFound`].
    pub async fn delete_secret(&self, tenant: &str, name: &str, force: bool) -> Result<(), Error> {
        let key = RequestKey::random();
        let request =
            DeleteSecretRequest { tenant: tenant.to_owned(), name: name.to_owned(), key: key.wire(), force };
        self.write(key, call!(SecretsClient::delete, request)).await.map(drop)
    }

    /// What people and programs have done since an instant, in milliseconds since the Unix epoch. The newest comes first. An
    /// empty `tenant` stands for all that the caller sees.
    pub fn deeds(&self, tenant: &str, since_ms: u64) -> Pages<DeedView> {
        Pages::new(self, tenant.to_owned(), move |client, tenant, page_token| async move {
            let stale_ok = client.stale_ok();
            let request = ListDeedsRequest { tenant, since_ms, page_size: 0, page_token, stale_ok };
            let reply = client.read(call!(AuditClient::list, request)).await?;
            Ok((reply.deeds, reply.next_page_token))
        })
    }
}
