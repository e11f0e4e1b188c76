//! Secrets of tenants.

use std::iter;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::job_spec::CONNECTIONS;
use berth_types::job_spec::upload::Bytes;
use berth_types::model::{EARLIER_MAX, Secret};
use berth_types::name::is_secret_name;

use super::Change;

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
}
