//! The parts of the node policy that grant images, registries and host ports (`docs/design/sandbox.md`).
//!
//! The node policy is the section of an agent's configuration in which the operator says what tasks may use
//! on this host. Each entry is a *grant*: a value, and the tenants that may use it.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use berth_types::image_reference::Registry;
use berth_types::model::DEFAULT_TENANT;
use serde::{Deserialize, Serialize};

use super::{Grant, Grantable, Policy, Tenants, granted};

/// Default ports of Berth's servers and agents. Tasks cannot connect to these ports on any host.
pub(crate) const DEFAULT_PORTS: RangeInclusive<u16> = 7070..=7074;
/// Default port of the web UI. Unlike [`DEFAULT_PORTS`], tasks may connect to it.
const WEB_UI_PORT: u16 = 7080;

/// A registry that tenants may pull from, whatever its address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with the key `host`")]
pub struct RegistryGrant {
    pub host: Registry,
    #[serde(default = "Tenants::all")]
    pub tenants: Tenants,
    /// Credentials for these tenants, in the format that `docker login` writes.
    pub auth_file: Option<PathBuf>,
    /// If true, Berth pulls without TLS, like the engine from one of its `insecure-registries`.
    #[serde(default)]
    pub plain_http: bool,
}

/// What the policy's `images` say about one image and one tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageAccess {
    Offered,
    /// Offered only to other tenants.
    Reserved,
    Unlisted,
}

/// Host ports, written as `80` or `"8000-8999"`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PortSetting", into = "String")]
pub struct PortRange(pub RangeInclusive<u16>);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a port or a range such as \"8000-8999\"")]
enum PortSetting {
    Number(i64),
    Text(String),
}

impl TryFrom<PortSetting> for PortRange {
    type Error = String;

    fn try_from(setting: PortSetting) -> Result<PortRange, String> {
        let text = match setting {
            PortSetting::Number(port) => port.to_string(),
            PortSetting::Text(text) => text,
        };
        let (first, last) = text.split_once('-').unwrap_or((&text, &text));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(PortRange(first..=last)),
            _ => Err(format!("invalid ports `{text}`; use a port or a range such as \"8000-8999\"")),
        }
    }
}

impl From<PortRange> for String {
    fn from(PortRange(ports): PortRange) -> String {
        format!("{}-{}", ports.start(), ports.end())
    }
}

impl Grantable for PortRange {
    const KEY: &'static str = "port";

    /// A port can serve only one tenant. If it were granted to all, the first to ask would get it.
    fn default_tenants() -> Tenants {
        Tenants::named(&[DEFAULT_TENANT])
    }
}

/// Returns whether an entry of `images` covers a spelling of an image's name.
fn covers(pattern: &str, spelling: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => spelling.starts_with(prefix),
        None => pattern == spelling,
    }
}

impl Policy {
    /// Looks up an image in `images`, given all `spellings` of its name.
    ///
    /// One image can be written in several ways, such as with or without its default registry, and an entry
    /// applies if it matches any of them.
    pub(crate) fn image_access(&self, spellings: &[String], tenant: &str) -> ImageAccess {
        let is_match =
            |grant: &&Grant<String>| spellings.iter().any(|spelling| covers(&grant.value, spelling));
        let mut grants = self.images.iter().filter(is_match).peekable();
        if grants.peek().is_none() {
            ImageAccess::Unlisted
        } else if grants.any(|grant| grant.tenants.includes(tenant)) {
            ImageAccess::Offered
        } else {
            ImageAccess::Reserved
        }
    }

    /// Returns the entry of `registries` that applies to the tenant. One with credentials takes precedence.
    pub(crate) fn registry_grant(&self, registry: &Registry, tenant: &str) -> Option<&RegistryGrant> {
        let applies = |grant: &&RegistryGrant| grant.host == *registry && grant.tenants.includes(tenant);
        self.registries.iter().filter(applies).min_by_key(|grant| grant.auth_file.is_none())
    }

    /// Returns `true` if Berth may need `port`, even if nothing listens on it at the moment.
    pub(crate) fn is_berth_port(&self, port: u16) -> bool {
        DEFAULT_PORTS.contains(&port) || port == WEB_UI_PORT || self.berth_ports.contains(&port)
    }

    /// Lists the ports for which [`Policy::is_berth_port`] is true.
    pub(crate) fn all_berth_ports(&self) -> Vec<u16> {
        DEFAULT_PORTS.chain([WEB_UI_PORT]).chain(self.berth_ports.iter().copied()).collect()
    }

    /// Returns the entries of `static_ports` or `publish_ports`, split around Berth's own ports.
    ///
    /// For example, `7000-7075` becomes `7000-7069` and `7075-7075`.
    pub fn without_berth_ports(&self, grants: &[Grant<PortRange>]) -> Vec<Grant<PortRange>> {
        let mut split = Vec::new();
        for Grant { value, tenants } in grants {
            let ports: Vec<u16> = value.0.clone().filter(|port| !self.is_berth_port(*port)).collect();
            for run in ports.chunk_by(|port, next| port.checked_add(1) == Some(*next)) {
                split.push(Grant { value: PortRange(run[0]..=run[run.len() - 1]), tenants: tenants.clone() });
            }
        }
        split
    }

    /// Returns an error message if two entries of `static_ports` and `publish_ports` grant a port to different tenants. One
    /// of them would then seem to reserve a port that the tenants of the other can take.
    pub fn port_overlap_error(&self) -> Option<String> {
        let grants = || self.static_ports.iter().chain(&self.publish_ports);
        let pairs = grants().flat_map(|one| grants().map(move |other| (one, other)));
        for (one, other) in pairs {
            // If two ranges overlap, one of them starts within the other.
            let port = one.value.0.start();
            if one.tenants == other.tenants || !other.value.0.contains(port) {
                continue;
            }

            return Some(format!(
                "`static_ports` and `publish_ports` grant port {port} both to `{}` and to `{}`; split the range so that each \
                 port has one list of tenants",
                one.tenants, other.tenants
            ));
        }
        None
    }

    pub(crate) fn is_static_port(&self, port: u16, tenant: &str) -> bool {
        granted(&self.static_ports, tenant).any(|range| range.0.contains(&port))
    }

    /// Returns `true` if the policy grants a port, but not to this tenant.
    pub(crate) fn is_port_of_others(&self, port: u16, tenant: &str) -> bool {
        let all = self.static_ports.iter().chain(&self.publish_ports);
        let mut grants = all.filter(|grant| grant.value.0.contains(&port)).peekable();
        grants.peek().is_some() && !grants.any(|grant| grant.tenants.includes(tenant))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn images_are_offered_only_to_the_named_tenants() {
        let images = json!([{ "name": "tools/*" }, { "name": "model", "tenants": ["ml"] }]);
        let policy: Policy = from_value(json!({ "images": images })).unwrap();
        let access = |name: &str, tenant| policy.image_access(&[name.to_owned()], tenant);
        assert_eq!(access("tools/jq", "web"), ImageAccess::Offered);
        assert_eq!(access("model", "ml"), ImageAccess::Offered);
        assert_eq!(access("model", "web"), ImageAccess::Reserved);
        assert_eq!(access("models", "ml"), ImageAccess::Unlisted);
    }

    #[test]
    fn registry_credentials_apply_only_to_the_named_tenants() {
        let registries = json!([
            { "host": "Registry.example:5000" },
            { "host": "registry.example:5000", "tenants": ["ml"], "auth_file": "/ml.json" },
        ]);
        let policy: Policy = from_value(json!({ "registries": registries })).unwrap();
        let file = |host: &str, tenant| {
            policy.registry_grant(&host.parse().unwrap(), tenant).map(|grant| grant.auth_file.clone())
        };
        assert_eq!(file("registry.example:5000", "ml"), Some(Some("/ml.json".into())));
        assert_eq!(file("registry.example:5000", "web"), Some(None));
        assert_eq!(file("registry.example:5001", "ml"), None);
    }

    #[test]
    fn parses_ports_and_ranges() {
        let parse = |value| from_value::<PortRange>(value).ok().map(|range| range.0);
        assert_eq!(parse(json!(80)), Some(80..=80));
        assert_eq!(parse(json!("8000-8999")), Some(8000..=8999));
        for invalid in [json!(0), json!(-1), json!(70_000), json!("9-8"), json!("1-"), json!(true)] {
            assert_eq!(parse(invalid), None);
        }
    }
}
