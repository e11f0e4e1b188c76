//! Tokens, secrets and the audit log.

use std::iter;

use berth_types::command::TokenSpec;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::TenantHandle;
use berth_types::job_spec::CONNECTIONS;
use berth_types::job_spec::upload::Bytes;
use berth_types::model::{Deed, DeedKind, DeedRecord, EARLIER_MAX, Role, Secret, Token};
use berth_types::name::{Named, is_secret_name};

use super::Change;

/// What root does on the machine of a server is recorded under this name.
const ROOT: &str = "root";
/// The most tokens of a cluster.
const TOKENS_MAX: usize = 10_000;

impl Change<'_> {
    pub(super) fn create_token(&mut self, spec: TokenSpec) -> Result<Reply, Refusal> {
        if !Named::Ours.fits(&spec.name) {
            return Err(Refusal::Invalid(format!("the name of a token has {}", Named::Ours.rule())));
        }
        if spec.tenant.is_empty() && spec.name == ROOT {
            return Err(Refusal::Invalid(format!("`{ROOT}` is the user of a server's machine")));
        }
        let tenant = self.tenant_of_token(&spec.tenant)?;
        match (spec.role, tenant) {
            (Role::Operator | Role::Node | Role::Server, Some(_)) => {
                return Err(Refusal::Invalid(format!("the role {} is for no single tenant", spec.role)));
            }
            (Role::Admin, None) => {
                return Err(Refusal::Invalid(
                    "an admin is one of a tenant; for all of them there is the role operator".into(),
                ));
            }
            _ => {}
        }
        self.forget_expired_tokens();
        if self.state.token_named(tenant, &spec.name).is_some() {
            return Err(Refusal::InUse(format!(
                "there is a token `{}`; `berth token revoke` removes it",
                self.state.token_name(tenant, &spec.name)
            )));
        }
        let tokens = &mut self.state.tables.tokens;
        if tokens.len() >= TOKENS_MAX {
            return Err(Refusal::Full { what: "tokens of a cluster".into(), limit: TOKENS_MAX as u64 });
        }
        if tokens.get(&spec.hash).is_some() {
            return Err(Refusal::Invalid("this secret belongs to another token".into()));
        }
        let token = Token {
            name: spec.name,
            role: spec.role,
            tenant,
            created: self.now,
            expires: spec.lifetime.map(|lifetime| self.now + lifetime),
            by: self.actor.clone(),
        };
        tokens.insert(spec.hash, token);
        Ok(Reply::Done)
    }

    pub(super) fn revoke_token(&mut self, tenant: &str, name: &str) -> Result<Reply, Refusal> {
        let handle = self.tenant_of_token(tenant)?;
        let unknown = || Refusal::UnknownToken(name.to_owned());
        let (hash, _) = self.state.token_named(handle, name).ok_or_else(unknown)?;
        self.state.tables.tokens.remove(&hash);
        Ok(Reply::Done)
    }

    pub(super) fn close(&mut self) -> Reply {
        self.state.tables.header.closed = true;
        Reply::Done
    }

    /// An empty name stands for no tenant.
    fn tenant_of_token(&self, tenant: &str) -> Result<Option<TenantHandle>, Refusal> {
        (!tenant.is_empty()).then(|| self.state.known_tenant(tenant)).transpose()
    }

    fn forget_expired_tokens(&mut self) {
        let tokens = &mut self.state.tables.tokens;
        let is_over = |token: &Token| token.expires.is_some_and(|at| at <= self.now);
        let expired: Vec<_> =
            tokens.iter().filter(|(_, token)| is_over(token)).map(|(hash, _)| *hash).collect();
        for hash in expired {
            tokens.remove(&hash);
        }
    }
}

/// The most secrets of a cluster.
const SECRETS_MAX: usize = 10_000;

impl Change<'_> {
    pub(super) fn set_secret(
        &mut self,
        tenant: &str,
        name: String,
        sealed: Bytes,
        store: Option<String>,
    ) -> Result<Reply, Refusal> {
        let tenant = self.state.known_tenant(tenant)?;
        if !is_secret_name(&name) {
            let rule = "the name of a secret has letters, digits, `.`, `-`, `_` and, between these, `/`";
            return Err(Refusal::Invalid(rule.into()));
        }
        let secrets = &self.state.tables.secrets;
        let known = secrets.get(&(tenant, name.clone()));
        if known.is_none() && secrets.len() >= SECRETS_MAX {
            return Err(Refusal::Full { what: "secrets of a cluster".into(), limit: SECRETS_MAX as u64 });
        }
        let version = known.map_or(0, |secret| secret.version) + 1;
        let before = known.into_iter().flat_map(|secret| iter::once(&secret.sealed).chain(&secret.earlier));
        let earlier = before.take(EARLIER_MAX).cloned().collect();
        let secret = Secret { sealed, version, changed: self.now, by: self.actor.clone(), earlier };
        if let Some((connection, store)) = name.strip_prefix(CONNECTIONS).zip(store) {
            self.all_or_nothing(|change| change.set_store(tenant, connection.to_owned(), store))?;
        }
        self.state.tables.secrets.insert((tenant, name), secret);
        Ok(Reply::Done)
    }

    pub(super) fn delete_secret(&mut self, tenant: &str, name: String) -> Result<Reply, Refusal> {
        let tenant = self.state.known_tenant(tenant)?;
        match self.state.tables.secrets.remove(&(tenant, name.clone())) {
            Some(_) => Ok(Reply::Done),
            None => Err(Refusal::UnknownSecret(name)),
        }
    }

    /// Adds a deed, and forgets the oldest of its kind if there are too many.
    pub(super) fn remember_deed(&mut self, deed: Deed, from: String) {
        let tables = &mut self.state.tables;
        let deeds = match deed.kind {
            DeedKind::Rule => &mut tables.deeds_of_rule,
            DeedKind::Work => &mut tables.deeds_of_work,
            DeedKind::Run => &mut tables.deeds_of_runs,
        };
        let record = DeedRecord { at: self.now, by: self.actor.clone(), from, deed };
        deeds.insert(self.entry.index, record);
        if deeds.len() > self.state.ceilings.deeds {
            let oldest = deeds.iter().next().map(|(index, _)| *index);
            oldest.and_then(|oldest| deeds.remove(&oldest));
        }
    }
}
