//! Applies the commands that change secrets, of which the state sees only ciphertexts.
//!
//! A task can print a file that holds a former value, so those are kept for masking. A secret has its last few, which are
//! masked in every run. Each value is also *retired* when it is replaced or deleted, and then kept until the leader finds
//! that no run can have used it.

use std::collections::BTreeMap;
use std::iter;
use std::ops::RangeInclusive;

use super::variables::{can_be_shared, pass_down_later};
use berth_types::command::ReencryptedValue;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::{Bytes, hash};
use berth_types::id::TenantHandle;
use berth_types::job_spec::CONNECTION_PREFIX;
use berth_types::model::{PREVIOUS_VALUES_MAX, RetiredKey, RetiredValues, Secret};
use berth_types::name::is_secret_name;
use berth_types::time::Timestamp;

use super::tables;
use super::tenants::deletion::keys_of;
use crate::store::{Change, Memory, SharedResource};
use crate::{State, hooks, store};

/// Of the values that a secret has retired since a run began, the oldest are masked in that run: this many records, and
/// more while they fit in [`MASKED_BYTES`]. A mask could not hold all values of a token that changes every hour.
const MASKED_RECORDS: usize = 4;
const MASKED_BYTES: u64 = 128 << 10;

type SecretKey = (TenantHandle, String);

/// When a run's tasks can have received secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsePeriod {
    pub created: Timestamp,
    /// Its latest retry, or else its creation.
    pub resumed: Timestamp,
    pub ended: Timestamp,
}

impl UsePeriod {
    pub const ALWAYS: UsePeriod =
        UsePeriod { created: Timestamp(0), resumed: Timestamp(0), ended: Timestamp::MAX };
}

fn retired_keys(secret: &SecretKey) -> RangeInclusive<RetiredKey> {
    (secret.clone(), 0)..=(secret.clone(), u64::MAX)
}

fn values_of(secret: &Secret) -> impl Iterator<Item = &Bytes> {
    iter::once(&secret.ciphertext).chain(&secret.previous)
}

impl State {
    /// Returns the first secret from this key on that has any value, even if it was deleted.
    pub fn next_sealed_secret(&self, from: SecretKey) -> Option<&SecretKey> {
        let live = self.tables.secrets().range(from.clone()..).next().map(|(key, _)| key);
        let retired = self.tables.retired_secrets().range((from, 0)..).next().map(|((key, _), _)| key);
        live.into_iter().chain(retired).min()
    }

    /// Returns all ciphertexts of a secret.
    pub fn sealed_values(&self, secret: &SecretKey) -> Vec<&Bytes> {
        let retired = self.tables.retired_secrets().range(retired_keys(secret));
        let live = self.tables.secrets().get(secret).into_iter().flat_map(values_of);
        live.chain(retired.flat_map(|(_, retired)| &retired.ciphertexts)).collect()
    }

    /// Returns the distinct ciphertexts of a secret that are masked in a run.
    pub fn masked_values(&self, secret: &SecretKey, period: UsePeriod) -> Vec<&Bytes> {
        let retired = self.masked_retirements(secret, period).into_values();
        let live = self.tables.secrets().get(secret).into_iter().flat_map(values_of);
        let mut values = Vec::from_iter(live.chain(retired.flat_map(|retired| &retired.ciphertexts)));
        values.sort_unstable_by_key(|value| &value.0);
        values.dedup();
        values
    }

    pub(crate) fn masked_retirements(
        &self,
        secret: &SecretKey,
        period: UsePeriod,
    ) -> BTreeMap<&RetiredKey, &RetiredValues> {
        let mut masked = BTreeMap::new();
        for start in [period.created, period.resumed] {
            let all = self.tables.retired_secrets().range(retired_keys(secret));
            let mut used = all.filter(|(_, retired)| retired.at >= start && retired.since <= period.ended);

            // The newest has the last values of a deleted secret.
            masked.extend(used.next_back());

            let mut bytes = 0;
            for (position, (key, retired)) in used.enumerate() {
                bytes += retired.memory();
                if position >= MASKED_RECORDS && bytes > MASKED_BYTES {
                    break;
                }
                masked.insert(key, retired);
            }
        }
        masked
    }
}

/// A new version of a secret. The API says what a connection is, because the state machine cannot decrypt it.
pub(crate) struct NewSecret {
    pub(crate) sealed: Bytes,
    /// The address of a connection's data store.
    pub(crate) store: Option<String>,
    pub(crate) is_database: bool,
    pub(crate) shared: bool,
    pub(crate) source: Option<String>,
}

pub(crate) fn set_secret(
    cx: &mut Change<'_>,
    tenant: &str,
    name: String,
    new: NewSecret,
) -> Result<Reply, Rejection> {
    let NewSecret { sealed, store, is_database, shared, source } = new;
    let tenant = cx.state.resolve_tenant(tenant)?;
    if !is_secret_name(&name) {
        let rule = "invalid secret name: expected letters, digits, `.`, `-` and `_`, optionally separated \
             by `/`";
        return Err(Rejection::Invalid(rule.into()));
    }

    if shared && !can_be_shared(&name) {
        return Err(Rejection::Invalid("only a connection or a channel can be shared".into()));
    }

    let secrets = cx.state.tables.secrets();
    let existing = secrets.get(&(tenant, name.clone()));
    let added = u64::from(existing.is_none());
    let charged = existing.map_or(0, Secret::memory);
    let was_shared = existing.is_some_and(|secret| secret.shared);
    let hides_inherited = existing.is_none() && cx.state.secret_for(tenant, &name).is_some();
    store::check_share(cx.state, tenant, SharedResource::Secrets, added)?;

    let version = existing.map_or(0, |secret| secret.version) + 1;
    let earlier = existing.into_iter().flat_map(values_of).take(PREVIOUS_VALUES_MAX).cloned().collect();
    let retired = existing.filter(|_| !cx.state.is_at_level_1()).map(|old| RetiredValues {
        ciphertexts: vec![old.ciphertext.clone()],
        at: cx.now,
        since: old.changed,
    });
    let secret = Secret {
        ciphertext: sealed,
        version,
        changed: cx.now,
        by: cx.actor.clone(),
        previous: earlier,
        is_database,
        shared,
        source,
    };

    let growth = (secret.memory() + retired.as_ref().map_or(0, Memory::memory)).saturating_sub(charged);
    store::check_share(cx.state, tenant, SharedResource::Memory, growth)?;

    if let Some(connection) = name.strip_prefix(CONNECTION_PREFIX)
        && let Some(store) = store
    {
        cx.atomically(|cx| hooks::set_store(cx, tenant, connection.to_owned(), store))?;
    }
    if let Some(retired) = retired {
        retire(cx, (tenant, name.clone()), retired);
    }
    tables::secrets::insert(cx.state, (tenant, name), secret);
    if hides_inherited {
        hooks::relink_inherited(cx, tenant);
    }
    if shared || was_shared {
        pass_down_later(cx, tenant);
    }
    Ok(Reply::Done)
}

pub(crate) fn delete_secret(cx: &mut Change<'_>, tenant: &str, name: String) -> Result<Reply, Rejection> {
    let tenant = cx.state.resolve_tenant(tenant)?;
    let Some(secret) = tables::secrets::remove(cx.state, &(tenant, name.clone())) else {
        return Err(Rejection::UnknownSecret(name));
    };
    if !cx.state.is_at_level_1() {
        let ciphertexts = values_of(&secret).cloned().collect();
        retire(cx, (tenant, name.clone()), RetiredValues { ciphertexts, at: cx.now, since: Timestamp(0) });
    }

    if let Some(connection) = name.strip_prefix(CONNECTION_PREFIX) {
        hooks::forget_store(cx, tenant, connection);

        // The name now means an ancestor's connection.
        if cx.state.secret_for(tenant, &name).is_some() {
            hooks::relink_inherited(cx, tenant);
        }
    }
    if secret.shared {
        pass_down_later(cx, tenant);
    }
    Ok(Reply::Done)
}

/// Removes one of a deleted tenant's secrets. Returns false if it has none.
pub(crate) fn erase_secret(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let first = cx.state.tables.secrets().range(keys_of(tenant)).next().map(|(key, _)| key.clone());
    let Some(key) = first else { return false };

    tables::secrets::remove(cx.state, &key);
    true
}

/// Replaces ciphertexts after a key rotation. They are matched by fingerprint, so a value that a user has set
/// in the meantime is not overwritten.
pub(crate) fn reencrypt_secrets(cx: &mut Change<'_>, values: Vec<ReencryptedValue>) -> Reply {
    for ReencryptedValue { tenant, name, replaces, ciphertext } in values {
        let Some(tenant) = cx.state.tenant_named(&tenant) else { continue };
        let replace = |old: &mut Bytes| {
            if hash::fingerprint(&*old) == replaces {
                old.clone_from(&ciphertext);
            }
        };

        let key = (tenant, name);
        tables::secrets::update(cx.state, &key, |secret| {
            iter::once(&mut secret.ciphertext).chain(&mut secret.previous).for_each(replace);
        });

        let mut retired = cx.state.tables.retired_secrets().range(retired_keys(&key));
        let found = retired
            .find(|(_, retired)| retired.ciphertexts.iter().any(|old| hash::fingerprint(old) == replaces));
        let found = found.map(|(key, _)| key.clone());
        drop(retired);
        if let Some(key) = found {
            tables::retired_secrets::update(cx.state, &key, |retired| {
                retired.ciphertexts.iter_mut().for_each(replace)
            });
        }
    }
    Reply::Done
}

fn retire(cx: &mut Change<'_>, secret: SecretKey, values: RetiredValues) {
    tables::retired_secrets::insert(cx.state, (secret, cx.entry.index), values);
}

pub(crate) fn forget_secret_values(cx: &mut Change<'_>, keys: &[RetiredKey]) -> Reply {
    cx.spend_saturating(keys.len());
    for key in keys {
        tables::retired_secrets::remove(cx.state, key);
    }
    Reply::Done
}

/// Removes some of a deleted tenant's retired values. Returns false if it has none.
pub(crate) fn erase_retired_values(cx: &mut Change<'_>, tenant: TenantHandle) -> bool {
    let names = keys_of(tenant);
    let first = cx.state.tables.retired_secrets().range((names.start, 0)..(names.end, 0)).next();
    let Some(key) = first.map(|(key, _)| key.clone()) else { return false };

    tables::retired_secrets::remove(cx.state, &key);
    true
}
