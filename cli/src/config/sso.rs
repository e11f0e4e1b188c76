//! The `[server.sso]` section.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_oidc::Provider;
use berth_scheduler::auth::sso::{self, GroupRule};
use berth_types::model::ParseRoleError;
use serde::{Deserialize, Serialize};

use crate::args::duration::DurationArg;
use crate::failure::Failure;

/// A token keeps its role after the user has left the group, so its lifetime must be short.
const TOKEN_LIFETIMES: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sso {
    /// Issuer URL of the OpenID Connect provider. Setting it enables single sign-on.
    pub(crate) issuer: Option<String>,
    /// Client ID of Berth at the provider.
    pub(crate) client_id: Option<String>,
    /// File that contains the client secret. Omit it for a public client.
    pub(crate) client_secret_file: Option<PathBuf>,
    /// CA certificates (PEM) to trust for the provider, instead of the host's.
    pub(crate) ca_file: Option<PathBuf>,
    /// Scopes to request in addition to `openid`.
    pub(crate) scopes: Vec<String>,
    /// ID token claim with the user's name for the audit log.
    pub(crate) username_claim: String,
    /// ID token claim with the user's groups.
    pub(crate) groups_claim: String,
    /// Time until a user must sign in again, from 1m to 24h.
    pub(crate) token_lifetime: DurationArg,
    /// Rules with `group`, `role` and optionally `tenant`. A user's first matching rule selects the default tenant.
    pub(crate) groups: Vec<Group>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Group {
    group: String,
    tenant: Option<String>,
    role: String,
}

impl Default for Sso {
    fn default() -> Sso {
        Sso {
            issuer: None,
            client_id: None,
            client_secret_file: None,
            ca_file: None,
            scopes: vec!["profile".to_owned()],
            username_claim: "preferred_username".to_owned(),
            groups_claim: "groups".to_owned(),
            token_lifetime: DurationArg::from_secs(8 * 3600),
            groups: Vec::new(),
        }
    }
}

impl Sso {
    /// Checks the settings without reading any file. On failure, returns the invalid key and the reason.
    pub(crate) fn check(&self) -> Result<(), (&'static str, String)> {
        if *self == Sso::default() {
            return Ok(());
        }
        for (key, is_set) in [
            ("server.sso.issuer", self.issuer.is_some()),
            ("server.sso.client_id", self.client_id.is_some()),
            ("server.sso.groups", !self.groups.is_empty()),
        ] {
            if !is_set {
                return Err((key, "single sign-on requires this setting".to_owned()));
            }
        }
        if !TOKEN_LIFETIMES.contains(&self.token_lifetime.get()) {
            return Err(("server.sso.token_lifetime", "use a value from 1m to 24h".to_owned()));
        }
        self.rules().map(drop).map_err(|reason| ("server.sso.groups", reason))
    }

    /// Returns the server's configuration, or `None` if single sign-on is disabled.
    pub(crate) fn load(&self) -> Result<Option<sso::Config>, Failure> {
        let Some((issuer, client_id)) = self.issuer.clone().zip(self.client_id.clone()) else {
            return Ok(None);
        };
        let failed = |reason: String| Failure::other(format!("cannot set up single sign-on: {reason}"));
        let provider = Provider::new(berth_oidc::Config {
            issuer,
            client_id,
            client_secret_file: self.client_secret_file.clone(),
            ca_file: self.ca_file.clone(),
            scopes: self.scopes.clone(),
            username_claim: self.username_claim.clone(),
            groups_claim: self.groups_claim.clone(),
        });
        Ok(Some(sso::Config {
            provider: Arc::new(provider.map_err(|error| failed(error.to_string()))?),
            rules: self.rules().map_err(failed)?,
            token_lifetime: self.token_lifetime.millis(),
        }))
    }

    fn rules(&self) -> Result<Vec<GroupRule>, String> {
        let rules = self.groups.iter().map(|group| {
            group.rule().map_err(|reason| format!("invalid rule for group `{}`: {reason}", group.group))
        });
        rules.collect()
    }
}

impl Group {
    fn rule(&self) -> Result<GroupRule, String> {
        let role = self.role.parse().map_err(|error: ParseRoleError| error.to_string())?;
        let rule =
            GroupRule { group: self.group.clone(), tenant: self.tenant.clone().unwrap_or_default(), role };
        rule.check().map(|()| rule)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_incomplete_or_unusable_settings() {
        let provider = "issuer = 'https://a'\nclient_id = 'b'\n";
        let valid = format!("{provider}groups = [{{ group = 'g', role = 'viewer' }}]\n");
        for (text, expected) in [
            (String::new(), None),
            (valid.clone(), None),
            ("client_id = 'b'".to_owned(), Some("server.sso.issuer")),
            (provider.to_owned(), Some("server.sso.groups")),
            (valid.replace("viewer", "admin"), Some("server.sso.groups")),
            (format!("{valid}token_lifetime = '30d'"), Some("server.sso.token_lifetime")),
        ] {
            let checked = toml::from_str::<Sso>(&text).unwrap().check();
            assert_eq!(checked.err().map(|(key, _)| key), expected, "{text}");
        }
    }
}
