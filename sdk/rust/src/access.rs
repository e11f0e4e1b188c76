//! Tokens, secrets and the audit log.

use std::time::Duration;

use berth_api::bearer::{self, PREFIX};
use berth_api::time;
use berth_api::v1::audit_client::AuditClient;
use berth_api::v1::secrets_client::SecretsClient;
use berth_api::v1::tokens_client::TokensClient;
use berth_api::v1::{
    AuditEventView, CreateTokenRequest, DeleteSecretRequest, ListAuditEventsRequest, ListSecretsRequest,
    ListTokensRequest, NodeBinding, RevokeTokenRequest, Role, SecretView, SetSecretRequest, TokenView,
    WhoAmIReply, WhoAmIRequest,
};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::{PAGE_SIZE_MAX, Pages};
use crate::client::{Client, call};
use crate::error::Error;

/// How a secret is set. Each call replaces all of these.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecretOptions {
    /// Where nodes read the value, or a connection's credential, which is then left empty:
    /// `vault://CONNECTION/PATH#FIELD` or `keyvault://CONNECTION/NAME[/VERSION][#FIELD]`.
    pub source: Option<String>,
    /// Lets the tenant's descendants use a connection or a channel, without being able to read it.
    pub shared: bool,
    /// Stops sharing even if jobs of descendants use it.
    pub force: bool,
}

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
    generate_with_prefix(PREFIX)
}

/// Like [`generate_token`], for a secret that says which role it is for.
pub fn generate_token_for(role: Role) -> (String, Vec<u8>) {
    generate_with_prefix(&bearer::role_prefix(role))
}

fn generate_with_prefix(prefix: &str) -> (String, Vec<u8>) {
    let secret = format!("{prefix}{}{}", IdempotencyKey::random(), IdempotencyKey::random());
    let hash = bearer::hash_secret(&secret).to_vec();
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
        let (token, hash) = generate_token_for(options.role);
        let key = IdempotencyKey::random();
        let request = CreateTokenRequest {
            tenant: options.tenant,
            name: options.name,
            role: options.role.into(),
            hash: hash.into(),
            lifetime: options.lifetime.map(time::from_std),
            idempotency_key: key.wire(),
            node: terms.node,
            binding: terms.binding,
        };

        let reply = self.write(key, call!(TokensClient::create, request)).await?;
        Ok(bearer::with_fingerprint(&token, &reply.ca_fingerprint))
    }

    /// Lists a tenant's tokens, or all visible tokens if `tenant` is empty.
    pub async fn tokens(&self, tenant: &str) -> Result<Vec<TokenView>, Error> {
        let pages = Pages::new(self, tenant.to_owned(), |client, tenant, page_token| async move {
            let request = ListTokensRequest {
                tenant,
                page_size: PAGE_SIZE_MAX,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(TokensClient::list, request)).await?;
            Ok((reply.tokens, reply.next_page_token))
        });
        pages.collect().await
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
        self.set_secret_with(tenant, name, value, &SecretOptions::default()).await
    }

    /// Like [`Client::set_secret`], for a reference to another store or a shared connection.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the name, the value or the reference is rejected.
    pub async fn set_secret_with(
        &self,
        tenant: &str,
        name: &str,
        value: &str,
        options: &SecretOptions,
    ) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = SetSecretRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
            idempotency_key: key.wire(),
            shared: options.shared,
            source: options.source.clone().unwrap_or_default(),
            force: options.force,
        };
        self.write(key, call!(SecretsClient::set, request)).await.map(drop)
    }

    /// Lists a tenant's secrets without their values, or all visible secrets if `tenant` is empty.
    pub async fn secrets(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        self.list_secrets(tenant, false).await
    }

    /// Like [`Client::secrets`], and includes the connections and channels that the tenant inherits.
    pub async fn secrets_with_inherited(&self, tenant: &str) -> Result<Vec<SecretView>, Error> {
        self.list_secrets(tenant, !tenant.is_empty()).await
    }

    async fn list_secrets(&self, tenant: &str, inherited: bool) -> Result<Vec<SecretView>, Error> {
        let pages = Pages::new(self, tenant.to_owned(), move |client, tenant, page_token| async move {
            let request = ListSecretsRequest {
                tenant,
                inherited,
                page_size: PAGE_SIZE_MAX,
                page_token,
                stale_ok: client.stale_ok(),
            };
            let reply = client.read(call!(SecretsClient::list, request)).await?;
            Ok((reply.secrets, reply.next_page_token))
        });
        pages.collect().await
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
            let since = (since_ms > 0).then_some(time::timestamp(since_ms));
            let request = ListAuditEventsRequest { tenant, since, page_size: 0, page_token, stale_ok };
            let reply = client.read(call!(AuditClient::list, request)).await?;
            Ok((reply.audit_events, reply.next_page_token))
        })
    }
}
