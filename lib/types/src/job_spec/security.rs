//! Additional privileges that a task requests. Only nodes whose policy allows them run the task.
//!
//! The scheduler treats a privilege as an ordinary placement constraint. A node advertises each `Permission`
//! that it grants as an attribute that lists tenants, such as `allows.capabilities.NET_ADMIN` with the value
//! `acme,ops`. `TaskSpec::effective_constraints` adds a constraint for each permission that a task needs,
//! which holds only where that list includes the task's tenant.

use super::{Constraint, ConstraintOp, ExecutorKind, Network, TaskSpec};
use crate::encoding::canonical::canonical;
use crate::encoding::level;

/// The maximum number of capabilities, and of devices, per task.
pub const SECURITY_ITEMS_MAX: usize = 64;

/// Linux capability names, indexed by capability number.
pub const CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// Extra privileges for a task. Each must be allowed by the corresponding key in the node's policy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecurityOptions {
    /// The UID to run as, instead of the run's UID.
    pub user: Option<u32>,
    /// Names from [`CAPABILITIES`].
    pub capabilities: Vec<String>,
    /// Absolute paths of device nodes.
    pub devices: Vec<String>,
    /// Disables the seccomp filter.
    pub disable_seccomp: bool,
    /// Runs the container in privileged mode.
    pub privileged: bool,
}

canonical!(SecurityOptions { 1: user, 2: capabilities, 3: devices, 4: disable_seccomp, 5: privileged });

/// A privilege that a node's policy must allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The key in the node's policy that grants the privilege.
    pub key: &'static str,
    /// The value that the policy must list under `key`, or `None` if the key is a boolean.
    pub value: Option<String>,
}

impl SecurityOptions {
    pub fn is_default(&self) -> bool {
        *self == SecurityOptions::default()
    }

    /// Returns an error message if the options are invalid.
    pub fn validation_error(&self) -> Option<String> {
        if self.capabilities.len() > SECURITY_ITEMS_MAX || self.devices.len() > SECURITY_ITEMS_MAX {
            return Some(format!(
                "too many capabilities or devices; the limit is {SECURITY_ITEMS_MAX} of each"
            ));
        }
        if let Some(unknown) = self.capabilities.iter().find(|name| !CAPABILITIES.contains(&name.as_str())) {
            return Some(format!("unknown capability `{unknown}`; use a name such as NET_BIND_SERVICE"));
        }
        let outside = |path: &&String| !path.starts_with("/dev/") || path.split('/').any(|part| part == "..");
        self.devices.iter().find(outside).map(|path| format!("`{path}` is not a device under /dev"))
    }

    /// Returns an error message if the options are invalid for this executor.
    pub fn validation_error_for(&self, kind: ExecutorKind) -> Option<String> {
        if matches!(kind, ExecutorKind::Exec | ExecutorKind::Transfer) && self.privileged {
            return Some("`privileged` applies only to containers".to_owned());
        }
        self.validation_error()
    }

    /// Returns the permissions that these options require.
    pub fn permissions(&self) -> Vec<Permission> {
        let switch = |on: bool, key| on.then_some(Permission { key, value: None });
        let value = |key, value: String| Permission { key, value: Some(value) };
        let user = self.user.map(|user| value("users", user.to_string()));
        let capabilities = self.capabilities.iter().map(|name| value("capabilities", name.clone()));
        let devices = self.devices.iter().map(|path| value("devices", path.clone()));
        user.into_iter()
            .chain(capabilities)
            .chain(devices)
            .chain(switch(self.disable_seccomp, "disable_seccomp"))
            .chain(switch(self.privileged, "privileged"))
            .collect()
    }
}

impl Permission {
    pub const HOST_NETWORK: &'static str = "host_network";
    pub const STATIC_PORTS: &'static str = "static_ports";
    pub const PUBLISH_PORTS: &'static str = "publish_ports";
    /// Stands for every tenant in a list of tenants.
    pub const ALL_TENANTS: &'static str = "*";

    /// Returns the permission to use a host port. `key` is [`Permission::STATIC_PORTS`] or [`Permission::PUBLISH_PORTS`].
    pub fn port(key: &'static str, port: u16) -> Permission {
        Permission { key, value: Some(port.to_string()) }
    }

    fn is_for_port(&self) -> bool {
        [Permission::STATIC_PORTS, Permission::PUBLISH_PORTS].contains(&self.key)
    }

    /// Returns the attribute in which a node lists the tenants that have this permission, as in `acme,ops` or `*`. All ports
    /// share one attribute, as in `443-443:acme 8000-8999:acme,ops`.
    pub fn attribute(&self) -> String {
        match &self.value {
            Some(value) if !self.is_for_port() => format!("allows.{}.{value}", self.key),
            Some(_) | None => format!("allows.{}", self.key),
        }
    }

    /// Returns whether the value of an [attribute](Permission::attribute) includes a tenant, for a port if it lists ports.
    ///
    /// `grants` is a space-separated list of `TENANTS` or `FIRST-LAST:TENANTS`, where `TENANTS` is
    /// comma-separated.
    pub(super) fn is_granted(grants: &str, tenant: &str, port: Option<u16>) -> bool {
        let has_port = |range: &str| {
            let (first, last) = range.split_once('-')?;
            Some((first.parse().ok()?..=last.parse().ok()?).contains(&port?))
        };
        grants.split(' ').any(|grant| {
            let tenants = match grant.split_once(':') {
                Some((range, tenants)) if has_port(range) == Some(true) => tenants,
                Some(_) => return false,
                None => grant,
            };
            tenants.split(',').any(|name| name == tenant || name == Permission::ALL_TENANTS)
        })
    }

    /// Returns the constraint that a node meets if it grants this permission to a tenant.
    pub fn constraint(&self, tenant: &str) -> Constraint {
        let port = if self.is_for_port() { self.value.clone() } else { None };
        let values = std::iter::once(tenant.to_owned()).chain(port).collect();
        Constraint { attribute: self.attribute(), op: ConstraintOp::Grants, values }
    }

    /// Returns the line to add to a node's policy to grant this permission to a tenant.
    pub fn policy_line(&self, tenant: &str) -> String {
        let key = self.key;
        let tenants = format!("tenants = [\"{tenant}\"]");
        let Some(value) = &self.value else { return format!("{key} = {{ {tenants} }}") };
        let grant = match key {
            "users" => format!("uid = {value}"),
            "capabilities" => format!("name = \"{value}\""),
            "devices" => format!("path = \"{value}\""),
            _ => format!("port = {value}"),
        };
        format!("{key} = [{{ {grant}, {tenants} }}]")
    }
}

impl TaskSpec {
    /// Returns the permissions that a node must grant to run the task.
    pub fn permissions(&self) -> Vec<Permission> {
        let mut permissions = self.security.permissions();
        if self.runtime.network == Some(Network::Host) {
            permissions.push(Permission { key: Permission::HOST_NETWORK, value: None });
        } else {
            let ports = self.container.ports.iter().filter_map(|port| port.node);
            permissions.extend(ports.map(|port| Permission::port(Permission::STATIC_PORTS, port)));
        }
        permissions
    }

    /// Returns the spec's constraints, plus those implied by the permissions and the feature level that the
    /// task requires when `tenant` runs it.
    pub fn effective_constraints(&self, tenant: &str) -> Vec<Constraint> {
        let level_constraint = level::required_for(self).map(|level| Constraint {
            attribute: level::ATTRIBUTE.to_owned(),
            op: ConstraintOp::AtLeast,
            values: vec![level.to_string()],
        });
        let allowed = self.permissions().into_iter().map(|permission| permission.constraint(tenant));
        self.constraints.iter().cloned().chain(allowed).chain(level_constraint).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_permission_has_a_policy_line() {
        let rights = SecurityOptions {
            user: Some(0),
            capabilities: vec!["NET_RAW".into()],
            devices: vec!["/dev/fuse".into()],
            disable_seccomp: true,
            privileged: true,
        };
        assert_eq!(rights.validation_error(), None);
        let lines: Vec<String> = rights.permissions().iter().map(|needed| needed.policy_line("a")).collect();
        let expected = [
            r#"users = [{ uid = 0, tenants = ["a"] }]"#,
            r#"capabilities = [{ name = "NET_RAW", tenants = ["a"] }]"#,
            r#"devices = [{ path = "/dev/fuse", tenants = ["a"] }]"#,
            r#"disable_seccomp = { tenants = ["a"] }"#,
            r#"privileged = { tenants = ["a"] }"#,
        ];
        assert_eq!(lines, expected);
        assert!(SecurityOptions::default().permissions().is_empty());
    }

    #[test]
    fn node_grants_a_permission_only_to_the_tenants_that_it_lists() {
        let root = Permission { key: "users", value: Some("0".to_owned()) };
        let grants = [None, Some("ab,c"), Some("b,a"), Some("*")];
        assert_eq!(grants.map(|value| root.constraint("a").accepts(value)), [false, false, true, true]);

        let ports = Some("80-80:a 8000-8999:b,c 9000-9000:*");
        let allows =
            |tenant, port| Permission::port(Permission::STATIC_PORTS, port).constraint(tenant).accepts(ports);
        assert_eq!([80, 8000, 9000].map(|port| allows("a", port)), [true, false, true]);
        assert_eq!([80, 8999, 9001].map(|port| allows("c", port)), [false, true, false]);
    }

    #[test]
    fn rejects_unknown_capabilities_and_non_devices() {
        for (capability, device) in
            [("CAP_CHOWN", "/dev/fuse"), ("CHOWN", "/etc/shadow"), ("CHOWN", "/dev/../x")]
        {
            let rights = SecurityOptions {
                capabilities: vec![capability.into()],
                devices: vec![device.into()],
                ..SecurityOptions::default()
            };
            assert!(rights.validation_error().is_some(), "{capability} {device}");
        }
    }
}
