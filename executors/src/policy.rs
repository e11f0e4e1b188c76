//! The node policy: privileges that the operator grants to tasks beyond the defaults.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use berth_types::job_spec::{Permission, SecurityOptions};
use berth_types::model::NodeFacts;
use serde::{Deserialize, Serialize};

pub(crate) use containers::ImageAccess;
pub use containers::{ImageGrant, PortRange, RegistryGrant};
pub use host_path::HostPath;

mod containers;
mod host_path;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Host files and directories that tasks can read. Each entry is a path, or has a `path` and `tenants`.
    /// `${tenant}` stands for the task's tenant.
    pub host_paths: Vec<HostPath>,
    /// Host directories that tasks can also write to, subject to file permissions, in the same format as
    /// `host_paths`.
    pub writable_paths: Vec<HostPath>,
    /// Addresses of the cloud's host endpoints that all tasks can reach, such as the metadata service at
    /// `169.254.169.254`.
    pub cloud_endpoints: Vec<Ipv4Addr>,
    /// Directory of the images available to `exec` tasks.
    pub image_dir: Option<PathBuf>,
    /// Allows tasks to use the host network, including every service that listens on it.
    pub host_network: bool,
    /// Allows a root agent to run tasks even if sandboxing or cgroups are unavailable. Tasks then run as root
    /// or without resource limits, respectively.
    pub no_sandbox: bool,
    /// UIDs that tasks may run as. 0 is root.
    pub users: Vec<u32>,
    /// Linux capabilities that tasks may request, such as `NET_BIND_SERVICE`.
    pub capabilities: Vec<String>,
    /// The devices that tasks may use, such as `/dev/fuse`.
    pub devices: Vec<String>,
    /// Allows tasks to disable the seccomp filter.
    pub disable_seccomp: bool,
    /// Allows privileged containers.
    pub privileged: bool,
    /// Directories that the transfers of some tenants can read regardless of file permissions, for backups.
    /// Each entry has a `path` and `tenants`.
    pub read_grants: Vec<ReadGrant>,
    /// Cloud identities of the node that the transfers of some tenants can use. Each entry has a `name`,
    /// `tenants`, and the `kind`, `auth` and other settings of a connection.
    pub identities: Vec<Identity>,
    /// Images on the node that tasks may run without being able to pull them. Each entry has a `name`, which
    /// may end in `*`, and optionally `tenants`.
    pub images: Vec<ImageGrant>,
    /// Registries that tasks may pull from even on a loopback or link-local address. Each entry has a `host`,
    /// and optionally `tenants` and an `auth_file` that `docker login` wrote.
    pub registries: Vec<RegistryGrant>,
    /// Denies every registry that is not in `registries`, including public ones.
    pub listed_registries_only: bool,
    /// Host ports that containers may request, such as `[80, "8000-8999"]`. Berth's own ports are always
    /// excluded.
    pub static_ports: Vec<PortRange>,
    /// Published ports of services that this node listens on, such as `[443, "8000-8999"]`. Berth's own ports
    /// are always excluded.
    pub publish_ports: Vec<PortRange>,
    /// The ports that the other sections of the configuration assign to Berth.
    #[serde(skip)]
    pub berth_ports: Vec<u16>,
}

/// Lets transfers read a directory regardless of file permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadGrant {
    pub path: PathBuf,
    /// The tenants that get access. Their subtenants do not.
    pub tenants: Vec<String>,
}

/// A cloud identity of the node, which connections with `auth=node` refer to by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    /// The tenants that may use the identity. Their subtenants may not.
    pub tenants: Vec<String>,
    /// The kind of store, such as `az`.
    pub kind: String,
    /// The credential provider (`auth`) and its settings.
    #[serde(flatten)]
    pub settings: BTreeMap<String, String>,
}

impl Identity {
    /// Returns the settings of a connection that authenticates as this identity.
    pub fn connection(&self) -> BTreeMap<String, String> {
        self.settings.clone().into_iter().chain([("kind".to_owned(), self.kind.clone())]).collect()
    }
}

impl Policy {
    /// Returns the node attributes that the servers use to place tasks that need these privileges.
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let network = self.host_network.then_some(Permission { key: "host_network", value: None });
        let ports = (!self.static_ports.is_empty())
            .then_some(Permission { key: Permission::STATIC_PORTS, value: None });
        let allowed = self
            .allowed_settings()
            .flat_map(|allowed_settings| allowed_settings.permissions())
            .chain(network)
            .chain(ports);
        let ranges: Vec<String> =
            self.publishable_ports().into_iter().map(|range| PortRange(range).into()).collect();
        let published = (!ranges.is_empty()).then(|| (NodeFacts::PUBLISH_PORTS.to_owned(), ranges.join(",")));
        allowed.map(|permission| (permission.attribute(), "yes".to_owned())).chain(published).collect()
    }

    /// Returns the reason to reject a task with these security settings, or `None` if they are allowed.
    pub fn rejection(&self, requested: &SecurityOptions) -> Option<String> {
        let allowed: Vec<Permission> =
            self.allowed_settings().flat_map(|allowed_settings| allowed_settings.permissions()).collect();
        let missing = requested.permissions().into_iter().find(|permission| !allowed.contains(permission))?;
        Some(format!(
            "these `security` settings are not allowed on this node; its policy must set `{}`",
            missing.policy_line()
        ))
    }

    /// Returns the security settings that the policy allows. The first item holds every setting except the
    /// user. Each further item holds one allowed user.
    fn allowed_settings(&self) -> impl Iterator<Item = SecurityOptions> + '_ {
        let rest = SecurityOptions {
            user: None,
            capabilities: self.capabilities.clone(),
            devices: self.devices.clone(),
            disable_seccomp: self.disable_seccomp,
            privileged: self.privileged,
        };
        let users =
            self.users.iter().map(|user| SecurityOptions { user: Some(*user), ..SecurityOptions::default() });
        std::iter::once(rest).chain(users)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_names_required_policy_setting() {
        let policy = Policy { users: vec![0], capabilities: vec!["CHOWN".into()], ..Policy::default() };
        let root = SecurityOptions { user: Some(0), ..SecurityOptions::default() };
        assert_eq!(policy.rejection(&SecurityOptions::default()), None);
        assert_eq!(policy.rejection(&root), None);
        let more = SecurityOptions { capabilities: vec!["CHOWN".into(), "SYS_ADMIN".into()], ..root };
        let rejection = policy.rejection(&more).unwrap();
        assert!(rejection.ends_with("`capabilities = [\"SYS_ADMIN\"]`"), "{rejection}");
        let known: Vec<String> = policy.attributes().into_keys().collect();
        assert_eq!(known, ["allows.capabilities.CHOWN", "allows.users.0"]);
    }
}
