//! The parts of the node policy that grant images, registries and host ports (`docs/adr/0087`).

use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Policy;
use crate::docker::Registry;
use crate::networks::DEFAULT_PORTS;

/// Default port of the web UI. Unlike [`DEFAULT_PORTS`], tasks may connect to it.
const WEB_UI_PORT: u16 = 7080;

/// Images on the node that tenants may run without being able to pull them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with the key `name`")]
pub struct ImageGrant {
    /// An image name with or without a tag, or a prefix followed by `*`.
    pub name: String,
    /// The tenants that get access, without their subtenants. `None` means all tenants.
    pub tenants: Option<Vec<String>>,
}

/// A registry that tenants may pull from, whatever its address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with the key `host`")]
pub struct RegistryGrant {
    pub host: Registry,
    /// The tenants that get access, without their subtenants. `None` means all tenants.
    pub tenants: Option<Vec<String>>,
    /// Credentials for these tenants, in the format that `docker login` writes.
    pub auth_file: Option<PathBuf>,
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

impl ImageGrant {
    fn matches(&self, spelling: &str) -> bool {
        self.name.strip_suffix('*').map_or(self.name == spelling, |prefix| spelling.starts_with(prefix))
    }
}

impl Policy {
    /// Looks up an image in `images`, given all `spellings` of its name.
    pub(crate) fn image_access(&self, spellings: &[String], tenant: &str) -> ImageAccess {
        let is_match = |grant: &&ImageGrant| spellings.iter().any(|spelling| grant.matches(spelling));
        let mut grants = self.images.iter().filter(is_match).peekable();
        if grants.peek().is_none() {
            ImageAccess::Unlisted
        } else if grants.any(|grant| includes(grant.tenants.as_deref(), tenant)) {
            ImageAccess::Offered
        } else {
            ImageAccess::Reserved
        }
    }

    /// Returns the entry of `registries` that applies to the tenant. One with credentials takes precedence.
    pub(crate) fn registry_grant(&self, registry: &Registry, tenant: &str) -> Option<&RegistryGrant> {
        let applies =
            |grant: &&RegistryGrant| grant.host == *registry && includes(grant.tenants.as_deref(), tenant);
        self.registries.iter().filter(applies).min_by_key(|grant| grant.auth_file.is_none())
    }

    /// Returns `true` if Berth may need `port`, even if nothing listens on it at the moment.
    pub(crate) fn is_berth_port(&self, port: u16) -> bool {
        DEFAULT_PORTS.contains(&port) || port == WEB_UI_PORT || self.berth_ports.contains(&port)
    }

    /// Returns `publish_ports` without Berth's own ports.
    pub fn publishable_ports(&self) -> Vec<RangeInclusive<u16>> {
        let listed = self.publish_ports.iter().flat_map(|range| range.0.clone());
        let ports: Vec<u16> = listed.filter(|port| !self.is_berth_port(*port)).collect();
        let runs = ports.chunk_by(|port, next| port.checked_add(1) == Some(*next));
        runs.map(|run| run[0]..=run[run.len() - 1]).collect()
    }

    pub(crate) fn is_static_port(&self, port: u16) -> bool {
        self.static_ports.iter().any(|range| range.0.contains(&port))
    }
}

fn includes(tenants: Option<&[String]>, tenant: &str) -> bool {
    tenants.is_none_or(|tenants| tenants.iter().any(|name| name == tenant))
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
