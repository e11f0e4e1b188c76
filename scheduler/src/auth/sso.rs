//! Single sign-on: an [`IdentityProvider`] vouches for a user and their groups, and [`GroupRule`]s turn the groups into
//! a tenant and a role. The result is an ordinary token with a short lifetime.
//!
//! A sign-in is an authorization code flow. `begin` returns the provider's URL for the user's browser, and
//! `finish` redeems the code from the redirect. Both are open to unauthenticated clients, so `Calls` limits
//! their concurrency and their rate per client network.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_listener::Source;
use berth_types::model::Role;
use berth_types::name::NameKind;
use berth_types::time::Millis;
use tokio::task::spawn_blocking;

/// Token and node names cannot contain a colon, so no user can pass for one of them, or for `root`.
const SUBJECT_PREFIX: &str = "sso:";
const NAME_BYTES_MAX: usize = 256;
/// Maximum number of concurrent calls to the provider. Unauthenticated clients cause them, and each blocks a thread.
const CALLS_MAX: usize = 32;
/// Like [`CALLS_MAX`], for one IPv4 address or IPv6 /64.
const CALLS_PER_NETWORK_MAX: usize = 4;
/// One network may start a call this often on average, and [`CALL_BURST`] at once.
const CALL_INTERVAL: Duration = Duration::from_millis(100);
const CALL_BURST: u32 = 200;

/// An external service that authenticates users. Its methods block, and their arguments are untrusted.
pub trait IdentityProvider: fmt::Debug + Send + Sync {
    /// Starts a sign-in that ends with a redirect to `redirect_uri`.
    ///
    /// # Errors
    /// Fails if the provider is unreachable or the URI is malformed.
    fn begin(&self, redirect_uri: &str) -> Result<Challenge, ProviderError>;

    /// Redeems the authorization code of a redirect, and returns the user.
    ///
    /// # Errors
    /// Fails if the provider rejects the code, or its response cannot be verified.
    fn finish(&self, proof: &Proof) -> Result<User, ProviderError>;
}

/// The failure of an [`IdentityProvider`]. Its message is shown to the client.
pub type ProviderError = Box<dyn std::error::Error + Send + Sync>;

/// A sign-in that has started. The fields are those of `BeginSsoReply`.
#[derive(Debug)]
pub struct Challenge {
    pub url: String,
    pub state: String,
    pub verifier: String,
}

/// What a client presents to finish a sign-in. The fields are those of `FinishSsoRequest`.
#[derive(Debug)]
pub struct Proof {
    pub redirect_uri: String,
    pub code: String,
    pub verifier: String,
}

/// A user whom the provider has authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The provider's permanent identifier for the user.
    pub id: String,
    pub name: String,
    pub groups: Vec<String>,
}

/// Gives the members of a group a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupRule {
    pub group: String,
    /// Empty for all tenants.
    pub tenant: String,
    pub role: Role,
}

impl GroupRule {
    /// Checks that the rule describes a token that a user can have. The tenant need not exist yet.
    ///
    /// # Errors
    /// Returns the reason why it does not.
    pub fn check(&self) -> Result<(), String> {
        if matches!(self.role, Role::Node | Role::Server) {
            return Err("the role must be viewer, submitter, admin or operator".to_owned());
        }
        if !self.tenant.is_empty() && !NameKind::Object.is_valid(&self.tenant) {
            return Err(format!("a tenant name must have {}", NameKind::Object.rule()));
        }

        self.role.check_scope(!self.tenant.is_empty())
    }
}

#[derive(Debug, Clone)]
pub struct Config {
    pub provider: Arc<dyn IdentityProvider>,
    pub rules: Vec<GroupRule>,
    pub token_lifetime: Millis,
}

/// A sign-in failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot sign in: too many sign-ins are in progress; retry later")]
    Busy,
    #[error("cannot sign in: {0}")]
    Provider(ProviderError),
    #[error("cannot sign in: the user name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    Name,
    #[error(
        "cannot sign in {name}: none of their {groups} groups has access; ask an operator to add one to \
         `server.sso.groups`"
    )]
    NoAccess { name: String, groups: usize },
    #[error("cannot sign in {name} to tenant `{tenant}`: no group rule names it; choose from: {choices}")]
    Tenant { name: String, tenant: String, choices: String },
}

/// The access that a sign-in grants.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SignIn {
    /// The user's name in the audit log.
    pub(crate) subject: String,
    /// Empty for all tenants.
    pub(crate) tenant: String,
    pub(crate) role: Role,
    /// Every tenant that the user could have chosen.
    pub(crate) tenants: Vec<String>,
}

/// Runs sign-ins.
#[derive(Debug)]
pub struct Sso {
    config: Config,
    calls: Calls,
}

impl Sso {
    pub fn new(config: Config) -> Sso {
        Sso { config, calls: Calls::default() }
    }

    pub(crate) fn token_lifetime(&self) -> Millis {
        self.config.token_lifetime
    }

    /// Starts a sign-in for the client at the address `from`.
    pub(crate) async fn begin(&self, from: &str, redirect_uri: String) -> Result<Challenge, Error> {
        self.call(from, move |provider| provider.begin(&redirect_uri)).await
    }

    /// Authenticates a user, and determines their access to `tenant`, or to their default tenant if it is empty.
    pub(crate) async fn finish(&self, from: &str, proof: Proof, tenant: &str) -> Result<SignIn, Error> {
        let user = self.call(from, move |provider| provider.finish(&proof)).await?;
        let sign_in = grant(&self.config.rules, &user, tenant)?;
        tracing::info!(user = user.name, user.id, from, "the identity provider authenticated a user");
        Ok(sign_in)
    }

    async fn call<T: Send + 'static>(
        &self,
        from: &str,
        work: impl FnOnce(&dyn IdentityProvider) -> Result<T, ProviderError> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.calls.try_acquire(from, Instant::now()).ok_or(Error::Busy)?;
        let provider = Arc::clone(&self.config.provider);
        let done = spawn_blocking(move || {
            // The call continues if the client disconnects, and must count until it ends.
            let _permit = permit;
            work(&*provider)
        });

        let result = done.await.map_err(|error| Error::Provider(error.into()))?;
        result.map_err(Error::Provider)
    }
}

/// Applies the rules. The user gets the highest role that any of their groups has in the chosen tenant.
fn grant(rules: &[GroupRule], user: &User, tenant: &str) -> Result<SignIn, Error> {
    let User { name, groups, .. } = user;
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(Error::Name);
    }

    let matching: Vec<_> = rules.iter().filter(|rule| groups.contains(&rule.group)).collect();
    let Some(first) = matching.first() else {
        return Err(Error::NoAccess { name: name.clone(), groups: groups.len() });
    };
    // The first rule that matches gives the default tenant.
    let tenant = if tenant.is_empty() { &first.tenant } else { tenant };

    let mut tenants: Vec<_> = matching.iter().map(|rule| rule.tenant.clone()).collect();
    tenants.sort();
    tenants.dedup();

    let roles = matching.iter().filter(|rule| rule.tenant == tenant).map(|rule| rule.role);
    let Some(role) = roles.reduce(|best, role| if role.includes(best) { role } else { best }) else {
        let choices = tenants.iter().map(|name| if name.is_empty() { "no tenant" } else { name });
        let choices = choices.collect::<Vec<_>>().join(", ");
        return Err(Error::Tenant { name: name.clone(), tenant: tenant.to_owned(), choices });
    };

    Ok(SignIn { subject: format!("{SUBJECT_PREFIX}{name}"), tenant: tenant.to_owned(), role, tenants })
}

/// The calls to the provider, by the client's network.
#[derive(Debug, Clone, Default)]
struct Calls(Arc<Mutex<Networks>>);

#[derive(Debug, Default)]
struct Networks {
    /// One entry for each call in progress.
    running: Vec<String>,
    /// Each network's rate limit, as in the generic cell rate algorithm. A call moves this time forward by
    /// `CALL_INTERVAL`, and is refused if the result is more than `CALL_BURST` intervals in the future. A
    /// time in the past means the same as no entry, and is removed.
    paid_until: BTreeMap<String, Instant>,
}

/// One call in progress, which ends on drop.
struct Permit {
    calls: Calls,
    network: String,
}

impl Calls {
    fn try_acquire(&self, from: &str, now: Instant) -> Option<Permit> {
        let network = match from.parse::<IpAddr>() {
            Ok(address) => Source::from(address).network().to_string(),
            Err(_) => from.to_owned(),
        };

        let mut calls = self.lock();
        let own = calls.running.iter().filter(|other| **other == network).count();
        let paid_until = calls.paid_until.get(&network).map_or(now, |at| now.max(*at)) + CALL_INTERVAL;
        let has_too_many_calls = calls.running.len() >= CALLS_MAX || own >= CALLS_PER_NETWORK_MAX;
        let exceeds_rate = paid_until > now + CALL_INTERVAL * CALL_BURST;
        if has_too_many_calls || exceeds_rate {
            return None;
        }

        calls.paid_until.retain(|_, at| *at > now);
        calls.paid_until.insert(network.clone(), paid_until);
        calls.running.push(network.clone());
        Some(Permit { calls: self.clone(), network })
    }

    fn lock(&self) -> MutexGuard<'_, Networks> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut calls = self.calls.lock();
        if let Some(position) = calls.running.iter().position(|network| *network == self.network) {
            calls.running.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(group: &str, tenant: &str, role: Role) -> GroupRule {
        GroupRule { group: group.into(), tenant: tenant.into(), role }
    }

    #[test]
    fn grants_highest_role_in_the_chosen_tenant_only() {
        let rules = [
            rule("ops", "", Role::Operator),
            rule("staff", "acme", Role::Viewer),
            rule("leads", "acme", Role::Admin),
            rule("devs", "acme", Role::Submitter),
            rule("devs", "lab", Role::Viewer),
        ];
        for (name, groups, tenant, expected) in [
            ("ann", "devs leads staff", "", Some(("acme", Role::Admin))),
            ("ann", "devs leads", "lab", Some(("lab", Role::Viewer))),
            ("ann", "staff ops", "", Some(("", Role::Operator))),
            ("ann", "staff ops", "acme", Some(("acme", Role::Viewer))),
            ("ann", "staff", "lab", None),
            ("ann", "Ops op", "", None),
            ("ann\nroot", "ops", "", None),
            ("", "ops", "", None),
        ] {
            let user = User {
                id: "1".into(),
                name: name.into(),
                groups: groups.split(' ').map(Into::into).collect(),
            };
            let granted = grant(&rules, &user, tenant).ok();
            assert_eq!(
                granted.as_ref().map(|granted| (&*granted.tenant, granted.role)),
                expected,
                "{user:?}"
            );
        }
    }

    #[test]
    fn rejects_rules_that_no_user_token_can_satisfy() {
        for (tenant, role) in
            [("", Role::Node), ("", Role::Admin), ("acme", Role::Operator), ("A", Role::Viewer)]
        {
            assert!(rule("group", tenant, role).check().is_err(), "{tenant} {role}");
        }
        assert_eq!(rule("group", "", Role::Viewer).check(), Ok(()));
    }

    #[test]
    fn one_address_cannot_use_up_the_calls_to_the_provider() {
        let calls = Calls::default();
        let now = Instant::now();
        let mut held: Vec<_> = (0..CALLS_MAX).filter_map(|_| calls.try_acquire("10.0.0.1", now)).collect();
        assert_eq!(held.len(), CALLS_PER_NETWORK_MAX);
        assert!(calls.try_acquire("10.0.0.2", now).is_some());
        held.pop();
        assert!(calls.try_acquire("10.0.0.1", now).is_some());
    }

    #[test]
    fn addresses_of_one_ipv6_network_share_their_limits() {
        let calls = Calls::default();
        let now = Instant::now();
        let call = |host: u32| calls.try_acquire(&format!("2001:db8::{host:x}"), now);
        let held: Vec<_> = (0..100).filter_map(call).collect();
        assert_eq!(held.len(), CALLS_PER_NETWORK_MAX);
        drop(held);
        assert_eq!((0..1_000).filter_map(call).count(), CALL_BURST as usize - CALLS_PER_NETWORK_MAX);
        assert!(calls.try_acquire("2001:db8:0:1::1", now).is_some());
        assert!(calls.try_acquire("2001:db8::1", now + CALL_INTERVAL).is_some());
    }
}
