//! Tokens, secrets and the audit log.

use std::iter;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{ReencryptedValue, TokenSpec};
use berth_types::encoding::Bytes;
use berth_types::encoding::hash;
use berth_types::id::{TenantHandle, TokenHash};
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::model::{
    AuditEvent, AuditEventKind, AuditRecord, JoinTerms, PREVIOUS_VALUES_MAX, Role, Secret, Token,
};
use berth_types::name::{NameKind, is_secret_name};
use berth_types::time::Timestamp;

use super::Change;
use crate::State;
use crate::shares::{Holder, Memory, SharedResource, store_memory};

/// Actor name recorded for requests from root on a server's host.
const ROOT: &str = "root";
/// Maximum number of cluster-wide tokens. Tenants' tokens do not count toward it.
const CLUSTER_TOKENS_MAX: u64 = 10_000;
/// Maximum number of single sign-on tokens per user. A further sign-in revokes the oldest one.
const TOKENS_PER_USER_MAX: usize = 16;

impl Change<'_> {
    pub(super) fn create_token(&mut self, spec: TokenSpec) -> Result<Reply, Rejection> {
        if !NameKind::Object.is_valid(&spec.name) {
            return Err(Rejection::Invalid(format!(
                "invalid token name: expected {}",
                NameKind::Object.rule()
            )));
        }
        if spec.tenant.is_empty() && spec.name == ROOT {
            return Err(Rejection::Invalid(format!(
                "token name `{ROOT}` is reserved for the superuser on a server's host"
            )));
        }
        let tenant = self.token_tenant(&spec.tenant)?;
        spec.role.check_scope(tenant.is_some()).map_err(Rejection::Invalid)?;
        if spec.role != Role::Node && spec.join != JoinTerms::default() {
            return Err(Rejection::Invalid("only an agent join token can name or bind a node".into()));
        }
        self.check_binding_tenants(spec.join.binding.as_ref())?;
        let expires = self.token_expiry(&spec)?;
        self.remove_expired_tokens();
        if self.state.token_named(tenant, &spec.name).is_some() {
            return Err(Rejection::InUse(format!(
                "token `{}` already exists; run `berth token revoke` to remove it",
                self.state.token_name(tenant, &spec.name)
            )));
        }
        self.check_room_for_token(tenant)?;
        if self.state.tables.tokens.get(&spec.hash).is_some() {
            return Err(Rejection::Invalid("another token already has the same secret value".into()));
        }
        let token = Token {
            name: spec.name,
            role: spec.role,
            tenant,
            created: self.now,
            expires,
            by: self.actor.clone(),
            join: spec.join,
            parent: spec.parent,
            last_used: None,
            user: spec.user.clone(),
        };
        self.state.insert_token(spec.hash, token);
        if let Some(user) = &spec.user {
            self.revoke_oldest_sign_in(user, spec.hash);
        }
        Ok(Reply::Done)
    }

    fn check_room_for_token(&self, tenant: Option<TenantHandle>) -> Result<(), Rejection> {
        if let Some(tenant) = tenant {
            return self.state.check_share(tenant, SharedResource::Tokens, 1);
        }
        let all = self.state.tables.tokens.len() as u64;
        if all.saturating_sub(self.state.index.ledger.tokens.total()) >= CLUSTER_TOKENS_MAX {
            return Err(Rejection::Full { what: "cluster-wide tokens".into(), limit: CLUSTER_TOKENS_MAX });
        }
        Ok(())
    }

    /// Returns when a new token expires, which is never later than its parent.
    fn token_expiry(&self, spec: &TokenSpec) -> Result<Option<Timestamp>, Rejection> {
        let requested = spec.lifetime.map(|lifetime| self.now + lifetime);
        let Some(parent) = spec.parent else { return Ok(requested) };
        let parent = self.state.tables.tokens.get(&parent);
        let parent =
            parent.filter(|parent| parent.expires.is_none_or(|at| at > self.now)).ok_or_else(|| {
                Rejection::Invalid(
                    "cannot create the token: your own token has expired or was revoked".into(),
                )
            })?;
        match (requested, parent.expires) {
            (Some(requested), Some(limit)) if requested > limit => Err(Rejection::Invalid(format!(
                "cannot create the token: it would outlive your own, which expires at {}; choose a shorter \
                 lifetime, or none to let both expire together",
                limit.rfc3339()
            ))),
            (requested, limit) => Ok(requested.or(limit)),
        }
    }

    /// Keeps a user who has just received the token `new` within [`TOKENS_PER_USER_MAX`].
    fn revoke_oldest_sign_in(&mut self, user: &str, new: TokenHash) {
        let mut others = self.state.index.tokens.sign_ins_of(user);
        others.retain(|hash| *hash != new);
        if others.len() >= TOKENS_PER_USER_MAX {
            self.remove_token_tree(others[0]);
        }
    }

    pub(super) fn revoke_token_tree(&mut self, tenant: &str, name: &str) -> Result<Reply, Rejection> {
        let hash = self.resolve_token(tenant, name)?;
        self.remove_token_tree(hash);
        Ok(Reply::Done)
    }

    /// Revokes one token. Its children pass to its parent, so they can still be revoked with that.
    pub(super) fn revoke_token_only(&mut self, tenant: &str, name: &str) -> Result<Reply, Rejection> {
        let hash = self.resolve_token(tenant, name)?;
        let parent = self.state.remove_token(hash).and_then(|token| token.parent);
        for child in self.state.index.tokens.children_of(hash) {
            if let Some(token) = self.state.remove_token(child) {
                self.state.insert_token(child, Token { parent, ..token });
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn record_token_use(&mut self, tokens: &[TokenHash]) -> Reply {
        for hash in tokens {
            self.state.tables.tokens.update(hash, |token| token.last_used = Some(self.now));
        }
        Reply::Done
    }

    fn resolve_token(&self, tenant: &str, name: &str) -> Result<TokenHash, Rejection> {
        let found = self.state.token_named(self.token_tenant(tenant)?, name);
        found.map(|(hash, _)| hash).ok_or_else(|| Rejection::UnknownToken(name.to_owned()))
    }

    fn remove_token_tree(&mut self, root: TokenHash) {
        for hash in self.state.token_descendants(root).into_iter().chain([root]) {
            self.state.remove_token(hash);
        }
    }

    pub(super) fn require_auth(&mut self) -> Reply {
        self.state.tables.header.auth_required = true;
        Reply::Done
    }

    /// Resolves a token's tenant. An empty name means a cluster-wide token.
    fn token_tenant(&self, tenant: &str) -> Result<Option<TenantHandle>, Rejection> {
        (!tenant.is_empty()).then(|| self.state.resolve_tenant(tenant)).transpose()
    }

    fn remove_expired_tokens(&mut self) {
        let now = self.state.retention_time(self.now);
        for hash in self.state.index.tokens.expired_at(now) {
            self.state.remove_token(hash);
        }
    }
}

impl Change<'_> {
    pub(super) fn set_secret(
        &mut self,
        tenant: &str,
        name: String,
        sealed: Bytes,
        store: Option<String>,
    ) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        if !is_secret_name(&name) {
            let rule = "invalid secret name: expected letters, digits, `.`, `-` and `_`, optionally separated \
             by `/`";
            return Err(Rejection::Invalid(rule.into()));
        }
        let secrets = &self.state.tables.secrets;
        let existing = secrets.get(&(tenant, name.clone()));
        let (added, charged) = (u64::from(existing.is_none()), existing.map_or(0, Secret::memory));
        self.state.check_share(tenant, SharedResource::Secrets, added)?;
        let version = existing.map_or(0, |secret| secret.version) + 1;
        let before =
            existing.into_iter().flat_map(|secret| iter::once(&secret.ciphertext).chain(&secret.previous));
        let earlier = before.take(PREVIOUS_VALUES_MAX).cloned().collect();
        let secret = Secret {
            ciphertext: sealed,
            version,
            changed: self.now,
            by: self.actor.clone(),
            previous: earlier,
        };
        self.state.check_share(tenant, SharedResource::Memory, secret.memory().saturating_sub(charged))?;
        if let Some((connection, store)) = name.strip_prefix(CONNECTION_PREFIX).zip(store) {
            self.atomically(|change| change.set_store(tenant, connection.to_owned(), store))?;
        }
        let index = &mut self.state.index;
        index.ledger.secrets.add(&index.quotas, Some(tenant), added);
        index.refund(tenant, charged);
        index.charge(tenant, secret.memory());
        self.state.tables.secrets.insert((tenant, name), secret);
        Ok(Reply::Done)
    }

    pub(super) fn delete_secret(&mut self, tenant: &str, name: String) -> Result<Reply, Rejection> {
        let tenant = self.state.resolve_tenant(tenant)?;
        let secret = self
            .state
            .tables
            .secrets
            .remove(&(tenant, name.clone()))
            .ok_or_else(|| Rejection::UnknownSecret(name.clone()))?;
        // Datasets keep the address of a deleted connection, so that their links stay as they are.
        if let Some(connection) = name.strip_prefix(CONNECTION_PREFIX)
            && self.state.datasets_of(tenant).next().is_none()
            && let Some(store) = self.state.tables.stores.remove(&(tenant, connection.to_owned()))
        {
            self.state.index.refund(tenant, store_memory(&store));
        }
        let index = &mut self.state.index;
        index.ledger.secrets.sub(&index.quotas, Some(tenant), 1);
        index.refund(tenant, secret.memory());
        Ok(Reply::Done)
    }

    pub(super) fn reencrypt_secrets(&mut self, values: Vec<ReencryptedValue>) -> Reply {
        for ReencryptedValue { tenant, name, replaces, ciphertext } in values {
            let Some(tenant) = self.state.tenant_named(&tenant) else { continue };
            self.state.tables.secrets.update(&(tenant, name), |secret| {
                self.state.index.refund(tenant, secret.memory());
                let all = iter::once(&mut secret.ciphertext).chain(&mut secret.previous);
                all.filter(|old| hash::fingerprint(&**old) == replaces)
                    .for_each(|old| old.clone_from(&ciphertext));
                self.state.index.charge(tenant, secret.memory());
            });
        }
        Reply::Done
    }

    /// Appends an audit event. If the log of its kind is full, the payer that holds the most loses its oldest events.
    pub(super) fn record_audit_event(&mut self, audit_event: AuditEvent, from: String, payer: Holder) {
        let State { tables, index, limits } = &mut *self.state;
        let log = match audit_event.kind {
            AuditEventKind::Rule => &mut tables.admin_audit_log,
            AuditEventKind::Work => &mut tables.job_audit_log,
            AuditEventKind::Run => &mut tables.run_audit_log,
            AuditEventKind::Rejection => &mut tables.rejection_audit_log,
        };
        let cache = index.ledger.audit(audit_event.kind);
        let record = AuditRecord { at: self.now, by: self.actor.clone(), from, audit_event, payer };
        cache.insert(&index.quotas, payer, self.entry.index, record.memory());
        log.insert(self.entry.index, record);
        while let Some(oldest) = cache.victim(limits.audit_bytes)
            && let Some(record) = log.remove(&oldest)
        {
            cache.remove(&index.quotas, record.payer, &oldest);
        }
    }
}
