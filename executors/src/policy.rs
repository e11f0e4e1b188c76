//! The node policy: privileges that the operator grants to tasks beyond the defaults.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use berth_shim::DEFAULT_PATH;
use berth_types::job_spec::{Permission, SecurityOptions};
use serde::{Deserialize, Serialize};

pub(crate) use containers::{DEFAULT_PORTS, ImageAccess};
pub use containers::{PortRange, RegistryGrant};
pub(crate) use grant::granted;
pub use grant::{Grant, Grantable, Switch, Tenants};

mod containers;
mod grant;
mod host_path;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Host files and directories that tasks can read. Each entry is a path, or has a `path` and `tenants`.
    /// `${tenant}` stands for the task's tenant.
    pub host_paths: Vec<Grant<PathBuf>>,
    /// Host directories that tasks can also write to, subject to file permissions, in the same format as
    /// `host_paths`.
    pub writable_paths: Vec<Grant<PathBuf>>,
    /// Addresses of the cloud's host endpoints that tasks can reach, such as the metadata service at
    /// `169.254.169.254`. An entry with an `address` and `tenants` does not apply to containers.
    pub cloud_endpoints: Vec<Grant<Ipv4Addr>>,
    /// Directory of images that tasks can run without a registry: archives from `docker save`, OCI image layouts or root
    /// file systems, named like `etl:3.tar` or `etl`.
    pub image_dir: Option<PathBuf>,
    /// Allows tasks to use the host network, including every service that listens on it. Either `true` or a table
    /// with `tenants`.
    pub host_network: Switch,
    /// Lets tenants share a node that has no sandbox, where they can read each other's files and secrets. Also allows
    /// a root agent to run tasks as root if it has no sandbox, and without resource limits if it has no cgroups.
    pub no_sandbox: bool,
    /// UIDs that tasks may run as. 0 is root. Each entry is a number, or has a `uid` and `tenants`.
    pub users: Vec<Grant<u32>>,
    /// Linux capabilities that tasks may request, such as `NET_BIND_SERVICE`. Each entry is a name, or has a `name`
    /// and `tenants`.
    pub capabilities: Vec<Grant<String>>,
    /// The devices that tasks may use, such as `/dev/fuse`. Each entry is a path, or has a `path` and `tenants`.
    pub devices: Vec<Grant<PathBuf>>,
    /// Allows tasks to disable the seccomp filter. Either `true` or a table with `tenants`.
    pub disable_seccomp: Switch,
    /// Runs containers on the Docker engine as `docker run` would, which amounts to root on the node. Either `true`
    /// or a table with `tenants`.
    pub docker_engine: Switch,
    /// Allows privileged containers. Either `true` or a table with `tenants`.
    pub privileged: Switch,
    /// Passes the password in the agent's proxy URL to downloads, Python builds and transfers, where a tenant's code
    /// can read it. Either `true` or a table with `tenants`.
    pub proxy_password: Switch,
    /// Passes the credentials in the URLs of `[agent.python]` to Python builds, where a tenant's code can read them.
    /// Either `true` or a table with `tenants`.
    pub index_password: Switch,
    /// Directories that the transfers of some tenants can read regardless of file permissions, for backups.
    /// Each entry has a `path` and `tenants`.
    pub read_grants: Vec<ReadGrant>,
    /// Cloud identities of the node that the transfers of some tenants can use. Each entry has a `name`,
    /// `tenants`, and the `kind`, `auth` and other settings of a connection.
    pub identities: Vec<Identity>,
    /// Images on the node that tasks may run without being able to pull them. Each entry is a name, which may end in
    /// `*`, or has a `name` and `tenants`.
    pub images: Vec<Grant<String>>,
    /// Registries that tasks may pull from even on a loopback or link-local address. Each entry has a `host`,
    /// and optionally `tenants`, `plain_http` and an `auth_file` that `docker login` wrote.
    pub registries: Vec<RegistryGrant>,
    /// Denies every registry that is not in `registries`, including public ones.
    pub listed_registries_only: bool,
    /// Vault servers that the node may ask for secrets even on a loopback or link-local address. Each entry is
    /// `HOST:PORT`, or has that as its `name`, and `tenants`.
    pub secret_stores: Vec<Grant<String>>,
    /// Host ports that containers may request, in the same format as `publish_ports`.
    pub static_ports: Vec<Grant<PortRange>>,
    /// Published ports of services that this node listens on. Each entry has a `port`, such as `443` or `"8000-8999"`,
    /// and `tenants`. A port alone is for the tenant `default`. Berth's own ports are always excluded.
    pub publish_ports: Vec<Grant<PortRange>>,
    /// The ports that the other sections of the configuration assign to Berth.
    #[serde(skip)]
    pub berth_ports: Vec<u16>,
    /// The agent's files that may hold secrets, which tasks must not read whatever their mode.
    #[serde(skip)]
    pub private_files: Vec<PathBuf>,
    /// Set only by `berth dev`.
    #[serde(skip)]
    pub workstation: Option<Workstation>,
}

/// Lets tasks run the programs of the user who started the agent, and read their host paths as the owners of those
/// paths would (`docs/design/sandbox.md#berth-dev`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workstation {
    /// The `PATH` of tasks outside containers.
    pub search_path: String,
    /// The files and directories that those programs need.
    pub program_paths: Vec<PathBuf>,
}

/// Lets transfers read a directory regardless of file permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadGrant {
    pub path: PathBuf,
    pub tenants: Tenants,
}

/// A cloud identity of the node, which connections with `auth=node` refer to by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    pub tenants: Tenants,
    /// The kind of store, such as `az`.
    pub kind: String,
    /// The credential provider (`auth`) and its settings.
    #[serde(flatten)]
    pub settings: BTreeMap<String, String>,
}

impl Identity {
    /// Returns the settings of a connection that authenticates as this identity.
    pub fn connection(&self) -> BTreeMap<String, String> {
        let mut settings = self.settings.clone();
        settings.insert("kind".to_owned(), self.kind.clone());
        settings
    }
}

impl Policy {
    /// Returns the default `PATH` of tasks outside containers.
    pub(crate) fn search_path(&self) -> &str {
        self.workstation.as_ref().map_or(DEFAULT_PATH, |workstation| &workstation.search_path)
    }

    /// Returns the node attributes that the servers use to place tasks that need these privileges.
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let mut lists: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (permission, tenants) in self.permissions().filter(|(_, tenants)| !tenants.is_empty()) {
            lists.entry(permission.attribute()).or_default().push(tenants.to_string());
        }

        // All ranges of one kind share an attribute, such as `443-443:default 8000-8999:web`.
        let port_grants = [
            (Permission::STATIC_PORTS, &self.static_ports),
            (Permission::PUBLISH_PORTS, &self.publish_ports),
        ];
        for (key, grants) in port_grants {
            for Grant { value, tenants } in self.without_berth_ports(grants) {
                let attribute = Permission { key, value: None }.attribute();
                lists.entry(attribute).or_default().push(format!("{}:{tenants}", String::from(value)));
            }
        }

        lists.into_iter().map(|(name, list)| (name, list.join(" "))).collect()
    }

    /// Returns the reason to reject a tenant's task with these security settings, or `None` if they are allowed.
    pub fn rejection(&self, requested: &SecurityOptions, tenant: &str) -> Option<String> {
        let is_granted = |needed: &Permission| {
            self.permissions().any(|(permission, tenants)| permission == *needed && tenants.includes(tenant))
        };
        let missing = requested.permissions().into_iter().find(|needed| !is_granted(needed))?;

        Some(format!(
            "these `security` settings are not allowed on this node; its policy must set `{}`",
            missing.policy_line(tenant)
        ))
    }

    /// Returns the capabilities that defeat network isolation and are granted to every tenant.
    pub fn open_network_capabilities(&self) -> impl Iterator<Item = &str> {
        let open = self.capabilities.iter().filter(|grant| grant.tenants.is_all());
        open.map(|grant| grant.value.as_str()).filter(|name| matches!(*name, "NET_ADMIN" | "NET_RAW"))
    }

    /// Returns each permission other than ports, with the tenants that have it.
    fn permissions(&self) -> impl Iterator<Item = (Permission, &Tenants)> {
        let listed = |key, value: String| Permission { key, value: Some(value) };
        let users =
            self.users.iter().map(move |user| (listed("users", user.value.to_string()), &user.tenants));
        let capabilities = self
            .capabilities
            .iter()
            .map(move |name| (listed("capabilities", name.value.clone()), &name.tenants));
        let devices = self
            .devices
            .iter()
            .map(move |path| (listed("devices", path.value.display().to_string()), &path.tenants));

        let switches = [
            ("disable_seccomp", &self.disable_seccomp),
            ("privileged", &self.privileged),
            (Permission::HOST_NETWORK, &self.host_network),
        ];
        let switches = switches.map(|(key, switch)| (Permission { key, value: None }, &switch.tenants));

        users.chain(capabilities).chain(devices).chain(switches)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn agent_and_servers_grant_each_privilege_only_to_its_tenants() {
        let policy: Policy = from_value(json!({
            "users": [{ "uid": 0, "tenants": ["ops"] }, { "uid": 0, "tenants": ["db"] }],
            "capabilities": [{ "name": "CHOWN", "tenants": ["ops"] }],
            "devices": [{ "path": "/dev/fuse", "tenants": ["ops"] }],
            "disable_seccomp": { "tenants": ["ops"] },
            "privileged": { "tenants": ["ops"] },
        }))
        .unwrap();
        let none = SecurityOptions::default();
        assert_eq!(policy.rejection(&none, "web"), None);

        for requested in [
            SecurityOptions { user: Some(0), ..none.clone() },
            SecurityOptions { capabilities: vec!["CHOWN".into()], ..none.clone() },
            SecurityOptions { devices: vec!["/dev/fuse".into()], ..none.clone() },
            SecurityOptions { disable_seccomp: true, ..none.clone() },
            SecurityOptions { privileged: true, ..none.clone() },
        ] {
            let needed = requested.permissions().remove(0);
            let is_placed = |tenant| needed.constraint(tenant).matches("", &policy.attributes());
            assert_eq!(["ops", "web"].map(is_placed), [true, false], "{needed:?}");

            assert_eq!(policy.rejection(&requested, "ops"), None);
            let rejection = policy.rejection(&requested, "web").unwrap();
            assert!(rejection.contains(&needed.policy_line("web")), "{rejection}");
        }
    }

    #[test]
    fn network_capability_is_open_unless_it_names_its_tenants() {
        let capabilities = json!(["CHOWN", "NET_RAW", { "name": "NET_ADMIN", "tenants": ["ops"] }]);
        let policy: Policy = from_value(json!({ "capabilities": capabilities })).unwrap();
        assert_eq!(Vec::from_iter(policy.open_network_capabilities()), ["NET_RAW"]);
    }

    #[test]
    fn port_cannot_have_two_lists_of_tenants() {
        let error = |policy| from_value::<Policy>(policy).unwrap().port_overlap_error();
        let reserved = json!({ "port": 8443, "tenants": ["bank"] });
        let open = json!({ "port": "8000-8999", "tenants": ["*"] });
        assert!(error(json!({ "publish_ports": [open, reserved] })).unwrap().contains("port 8443"));
        assert!(error(json!({ "publish_ports": [reserved], "static_ports": [open] })).is_some());
        assert_eq!(error(json!({ "publish_ports": [reserved, 80], "static_ports": [reserved] })), None);
    }

    #[test]
    fn port_without_tenants_belongs_to_the_default_tenant() {
        let ports = json!([443, { "port": "7079-7081", "tenants": ["web"] }]);
        let policy: Policy = from_value(json!({ "publish_ports": ports })).unwrap();

        // Port 7080 is one of Berth's own, so it splits the range.
        let expected =
            ("allows.publish_ports".to_owned(), "443-443:default 7079-7079:web 7081-7081:web".to_owned());
        assert_eq!(policy.attributes(), [expected].into());
    }
}
