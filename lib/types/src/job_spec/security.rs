//! Additional privileges that a task requests. Only nodes whose policy allows them run the task.

use super::{Constraint, ExecutorKind, Network, TaskSpec, Test};
use crate::encoding::canonical::canonical;
use crate::encoding::level;

/// The most capabilities, and the most devices, of one task.
pub const RIGHTS_MAX: usize = 64;

/// The capabilities of Linux, by their numbers.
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

/// Each of these needs a key of the same name in the policy of the node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    /// The number of the user that the task is, in place of the user of its run.
    pub user: Option<u32>,
    /// Names from [`CAPABILITIES`].
    pub capabilities: Vec<String>,
    /// Full paths of devices.
    pub devices: Vec<String>,
    /// No system call is denied.
    pub all_system_calls: bool,
    /// The container is not kept from anything.
    pub privileged: bool,
}

canonical!(Rights { 1: user, 2: capabilities, 3: devices, 4: all_system_calls, 5: privileged });

/// Something that the policy of a node has to allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The key in the policy.
    pub key: &'static str,
    /// One of the values of the key; `None` if the key is a switch.
    pub value: Option<String>,
}

impl Rights {
    pub fn is_usual(&self) -> bool {
        *self == Rights::default()
    }

    /// Says what is wrong. `None` if nothing is.
    pub fn mistake(&self) -> Option<String> {
        if self.capabilities.len() > RIGHTS_MAX || self.devices.len() > RIGHTS_MAX {
            return Some(format!("there are more than {RIGHTS_MAX}"));
        }
        if let Some(unknown) = self.capabilities.iter().find(|name| !CAPABILITIES.contains(&name.as_str())) {
            return Some(format!("there is no capability `{unknown}`; write it as in NET_BIND_SERVICE"));
        }
        let outside = |path: &&String| !path.starts_with("/dev/") || path.split('/').any(|part| part == "..");
        self.devices.iter().find(outside).map(|path| format!("`{path}` is no device below /dev"))
    }

    /// Says why a task of this kind cannot have them. `None` if it can.
    pub fn mistake_of(&self, kind: ExecutorKind) -> Option<String> {
        let text = match kind {
            ExecutorKind::Docker if !self.capabilities.is_empty() && self.user != Some(0) => {
                "a container has `capabilities` only as root: add `user: 0`"
            }
            ExecutorKind::Exec if self.privileged => "`privileged` is only for containers",
            _ => return self.mistake(),
        };
        Some(text.to_owned())
    }

    /// What the policy of a node has to allow for them.
    pub fn permissions(&self) -> Vec<Permission> {
        let switch = |on: bool, key| on.then_some(Permission { key, value: None });
        let value = |key, value: String| Permission { key, value: Some(value) };
        let user = self.user.map(|user| value("users", user.to_string()));
        let capabilities = self.capabilities.iter().map(|name| value("capabilities", name.clone()));
        let devices = self.devices.iter().map(|path| value("devices", path.clone()));
        user.into_iter()
            .chain(capabilities)
            .chain(devices)
            .chain(switch(self.all_system_calls, "all_system_calls"))
            .chain(switch(self.privileged, "privileged"))
            .collect()
    }
}

impl Permission {
    /// The attribute that a node has whose policy allows this.
    pub fn attribute(&self) -> String {
        match &self.value {
            Some(value) => format!("allows.{}.{value}", self.key),
            None => format!("allows.{}", self.key),
        }
    }

    /// The line that the policy needs.
    pub fn line(&self) -> String {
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
    /// What the policy of a node has to allow, so that it can take the task.
    pub fn permissions(&self) -> Vec<Permission> {
        let mut permissions = self.rights.permissions();
        if self.handling.network == Some(Network::Host) {
            permissions.push(Permission { key: "host_network", value: None });
        }
        permissions
    }

    /// What a node must be or have: the constraints of the spec, and those that follow from its other fields.
    pub fn demands(&self) -> Vec<Constraint> {
        let allowed = |permission: Permission| Constraint {
            attribute: permission.attribute(),
            test: Test::Present,
            values: Vec::new(),
        };
        let understood = level::needed_for(self).map(|level| Constraint {
            attribute: level::ATTRIBUTE.to_owned(),
            test: Test::AtLeast,
            values: vec![level.to_string()],
        });
        let allowed = self.permissions().into_iter().map(allowed);
        self.constraints.iter().cloned().chain(allowed).chain(understood).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_right_names_the_line_that_a_policy_needs() {
        let rights = Rights {
            user: Some(0),
            capabilities: vec!["NET_RAW".into()],
            devices: vec!["/dev/fuse".into()],
            all_system_calls: true,
            privileged: true,
        };
        assert_eq!(rights.mistake(), None);
        let lines: Vec<String> = rights.permissions().iter().map(Permission::line).collect();
        let expected = [
            "users = [0]",
            "capabilities = [\"NET_RAW\"]",
            "devices = [\"/dev/fuse\"]",
            "all_system_calls = true",
            "privileged = true",
        ];
        assert_eq!(lines, expected);
        assert!(Rights::default().permissions().is_empty());
    }

    #[test]
    fn unknown_capabilities_and_files_that_are_no_devices_are_refused() {
        for (capability, device) in
            [("CAP_CHOWN", "/dev/fuse"), ("CHOWN", "/etc/shadow"), ("CHOWN", "/dev/../x")]
        {
            let rights = Rights {
                capabilities: vec![capability.into()],
                devices: vec![device.into()],
                ..Rights::default()
            };
            assert!(rights.mistake().is_some(), "{capability} {device}");
        }
    }
}
