//! Tokens, secrets and the audit log.

use std::time::Duration;

use berth_proto::bearer::{self, PREFIX};
use berth_proto::convert::ProtoEnum;
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::tokens_client::TokensClient;
use berth_proto::v1::{
    AuditEventView, CreateTokenRequest, DeleteSecretRequest, ListAuditEventsRequest, ListSecretsRequest,
    ListTokensRequest, NodeBinding, RevokeTokenRequest, SecretView, SetSecretRequest, TokenView, WhoAmIReply,
    WhoAmIRequest,
};
use berth_types::id::TokenHash;
use berth_types::model::Role;

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// The identity and permissions of a new token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenOptions {
    /// The tenant that the token is restricted to. Empty for all tenants.
    pub tenant: String,
    /// The name recorded in the audit log.
    pub name: String,
    pub role: Role,
    /// Time until the token expires. `None` means that it expires with the caller's own token, if that does.
    pub lifetime: Option<Duration>,
}

/// What an agent join token grants besides the right to join under an unused name.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct JoinTerms {
    /// The only name under which the token can join. It may be that of an existing node, whose certificate is
    /// then replaced.
    pub node: Option<String>,
    /// The binding of the nodes that join with the token.
    pub binding: Option<NodeBinding>,
}

/// What happens to the tokens that were created with a token when it is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreatedTokens {
    Revoke,
    Keep,
}

/// Generates a token secret. Returns the secret and the hash to send to the servers.
pub fn generate_token() -> (String, Vec<u8>) {
    let secret = format!("{PREFIX}{}{}", IdempotencyKey::random(), IdempotencyKey::random());
    let hash = TokenHash::of(&secret).0.to_be_bytes().to_vec();
    (secret, hash)
}

impl Client {
    /// Creates a bearer token. The secret is generated locally and the servers store only its hash, so it
    /// cannot be retrieved later.
    ///
    /// # Errors
    /// Returns [`Error::Conflict`] if a token with this name exists, or [`Error::Denied`] if it would exceed
    /// the caller's own permissions.
    pub async fn create_token(&self, options: TokenOptions) -> Result<String, Error> {
        self.create_join_token(options, JoinTerms::default()).await
    }

    /// Like [`Client::create_token`], for a token with the node role that names or binds its nodes.
    ///
    /// # Errors
    /// Also returns [`Error::NotFound`] if the binding names an unknown tenant.
    pub async fn create_join_token(&self, options: TokenOptions, terms: JoinTerms) -> Result<String, Error> {
        let (token, hash) = generate_token();
        let key = IdempotencyKey::random();
        let request = CreateTokenRequest {
            tenant: options.tenant,
            name: options.name,
            role: options.role.to_proto(),
            hash: hash.into(),
            lifetime_ms: options
                .lifetime
                .map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
            idempotency_key: key.wire(),
            node: terms.node,
            binding: terms.binding,
        };
        let reply = self.write(key, call!(TokensClient::create, request)).await?;
        Ok(bearer::with_fingerprint(&token, &reply.ca_fingerprint))
    }

    /// Lists a tenant's tokens, or all visible tokens if `tenant` is empty.
    pub async fn tokens(&self, tenant: &str) -> Result<Vec<TokenView>, Error> {
        let request = ListTokensRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(TokensClient::list, request)).await?.tokens)
    }

    /// Revokes a token. `tenant` is empty for a cluster-wide token. Returns the names of the other tokens that were
    /// revoked with it.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the token does not exist.
    pub async fn revoke_token(
        &self,
        tenant: &str,
        name: &str,
        created: CreatedTokens,
    ) -> Result<Vec<String>, Error> {
        let key = IdempotencyKey::random();
        let request = RevokeTokenRequest {
            keep_created: created == CreatedTokens::Keep,
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
        };
        Ok(self.write(key, call!(TokensClient::revoke, request)).await?.also_revoked)
    }

    /// Returns the identity that the servers associate with this client.
    pub async fn who_am_i(&self) -> Result<WhoAmIReply, Error> {
        self.read(call!(TokensClient::who_am_i, WhoAmIRequest {})).await
    }

    /// Creates or updates a tenant's secret. Specs reference it with `secret: NAME`. Its value cannot be read
    /// back.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the name or value is rejected.
    pub async fn set_secret(&self, tenant: &str, name: &str, value: &str) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetSecretRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
            idempotency_key: key.wire(),
        };
        self.write(key, call!(SecretsClient::set, request)).await.map(drop)
    }

    /// Lists a tenant's secrets without their values, or all visible secrets if `tenant` is empty.
    pub async fn secrets(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        let request = ListSecretsRequest { tenant: tenant.to_owned(), stale_ok: self.stale_ok() };
        Ok(self.read(call!(SecretsClient::list, request)).await?.secrets)
    }

    /// Deletes a secret. Tasks that need it can no longer start, so this is rejected while jobs reference it
    /// unless `force` is set.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the secret does not exist.
    pub async fn delete_secret(&self, tenant: &str, name: &str, force: bool) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeleteSecretRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
            force,
        };
        self.write(key, call!(SecretsClient::delete, request)).await.map(drop)
    }

    /// Lists audit events since `since_ms` (Unix time in milliseconds), newest first. An empty `tenant`
    /// selects all visible tenants.
    pub fn audit_events(&self, tenant: &str, since_ms: u64) -> Pages<AuditEventView> {
        Pages::new(self, tenant.to_owned(), move |client, tenant, page_token| async move {
            let stale_ok = client.stale_ok();
            let request = ListAuditEventsRequest { tenant, since_ms, page_size: 0, page_token, stale_ok };
            let reply = client.read(call!(AuditClient::list, request)).await?;
            Ok((reply.audit_events, reply.next_page_token))
        })
    }
}
