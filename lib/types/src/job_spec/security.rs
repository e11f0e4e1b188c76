//! Additional privileges that a task requests. Only nodes whose policy allows them run the task.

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
        let text = match kind {
            ExecutorKind::Docker if !self.capabilities.is_empty() && self.user != Some(0) => {
                "`capabilities` requires the container to run as root: add `user: 0`"
            }
            ExecutorKind::Exec if self.privileged => "`privileged` applies only to containers",
            _ => return self.validation_error(),
        };
        Some(text.to_owned())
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
    /// The policy key for fixed host ports. It lists ranges, so a node advertises only that it has some.
    pub const STATIC_PORTS: &'static str = "static_ports";

    /// Returns the attribute that a node advertises when its policy grants this permission.
    pub fn attribute(&self) -> String {
        match &self.value {
            Some(value) if self.key != Permission::STATIC_PORTS => format!("allows.{}.{value}", self.key),
            Some(_) | None => format!("allows.{}", self.key),
        }
    }

    /// Returns the line to add to a node's policy to grant this permission.
    pub fn policy_line(&self) -> String {
        match &self.value {
            Some(number) if number.bytes().all(|digit| digit.is_ascii_digit()) => {
                format!("{} = [{number}]", self.key)
            }
            Some(value) => format!("{} = [\"{value}\"]", self.key),
            None => format!("{} = true", self.key),
        }
    }
}

impl TaskSpec {
    /// Returns the permissions that a node must grant to run the task.
    pub fn permissions(&self) -> Vec<Permission> {
        let mut permissions = self.security.permissions();
        if self.runtime.network == Some(Network::Host) {
            permissions.push(Permission { key: "host_network", value: None });
        } else if let Some(port) = self.container.ports.iter().find_map(|port| port.node) {
            permissions.push(Permission { key: Permission::STATIC_PORTS, value: Some(port.to_string()) });
        }
        permissions
    }

    /// Returns the spec's constraints, plus those implied by the permissions and the feature level that the
    /// task requires.
    pub fn effective_constraints(&self) -> Vec<Constraint> {
        let allowed = |permission: Permission| Constraint {
            attribute: permission.attribute(),
            op: ConstraintOp::Present,
            values: Vec::new(),
        };
        let level_constraint = level::required_for(self).map(|level| Constraint {
            attribute: level::ATTRIBUTE.to_owned(),
            op: ConstraintOp::AtLeast,
            values: vec![level.to_string()],
        });
        let allowed = self.permissions().into_iter().map(allowed);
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
        let lines: Vec<String> = rights.permissions().iter().map(Permission::policy_line).collect();
        let expected = [
            "users = [0]",
            "capabilities = [\"NET_RAW\"]",
            "devices = [\"/dev/fuse\"]",
            "disable_seccomp = true",
            "privileged = true",
        ];
        assert_eq!(lines, expected);
        assert!(SecurityOptions::default().permissions().is_empty());
    }

    #[test]
    fn static_port_needs_a_node_that_allows_some() {
        let permission = Permission { key: Permission::STATIC_PORTS, value: Some("8080".to_owned()) };
        assert_eq!(permission.attribute(), "allows.static_ports");
        assert_eq!(permission.policy_line(), "static_ports = [8080]");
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
