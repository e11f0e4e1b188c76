//! What the operator of a node allows its tasks beyond the default.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_types::job_spec::{Permission, Rights};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Files and directories of the machine that every task can read.
    pub host_paths: Vec<PathBuf>,
    /// Directories of the machine that every task can also change, as far as their permissions let its user.
    pub writable_paths: Vec<PathBuf>,
    /// The directory with the images that `exec` tasks can name.
    pub image_dir: Option<PathBuf>,
    /// Tasks may use the network of the machine, with everything that listens there.
    pub host_network: bool,
    /// Where an agent that is root can make no sandbox or no control groups, tasks may run without: as root, or without limits.
    pub no_sandbox: bool,
    /// The numbers of the users that tasks may be; 0 is root.
    pub users: Vec<u32>,
    /// The capabilities that tasks may have, such as `NET_BIND_SERVICE`.
    pub capabilities: Vec<String>,
    /// The devices that tasks may use, such as `/dev/fuse`.
    pub devices: Vec<String>,
    /// Tasks may make every system call.
    pub all_system_calls: bool,
    /// Containers may be privileged.
    pub privileged: bool,
}

impl Policy {
    /// The attributes by which the servers know which tasks may come here.
    pub fn attributes(&self) -> BTreeMap<String, String> {
        let network = self.host_network.then_some(Permission { key: "host_network", value: None });
        let allowed = self.rights().flat_map(|rights| rights.permissions()).chain(network);
        allowed.map(|permission| (permission.attribute(), "yes".to_owned())).collect()
    }

    /// Says why tasks with these rights are refused; `None` if they are not.
    pub fn refusal(&self, wanted: &Rights) -> Option<String> {
        let allowed: Vec<Permission> = self.rights().flat_map(|rights| rights.permissions()).collect();
        let missing = wanted.permissions().into_iter().find(|permission| !allowed.contains(permission))?;
        Some(format!(
            "these `rights` are not allowed on this node: its policy would need `{}`",
            missing.line()
        ))
    }

    /// The rights that tasks may have: everything but the user in the first one.
    fn rights(&self) -> impl Iterator<Item = Rights> + '_ {
        let rest = Rights {
            user: None,
            capabilities: self.capabilities.clone(),
            devices: self.devices.clone(),
            all_system_calls: self.all_system_calls,
            privileged: self.privileged,
        };
        let users = self.users.iter().map(|user| Rights { user: Some(*user), ..Rights::default() });
        std::iter::once(rest).chain(users)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_line_that_the_policy_needs() {
        let policy = Policy { users: vec![0], capabilities: vec!["CHOWN".into()], ..Policy::default() };
        let root = Rights { user: Some(0), ..Rights::default() };
        assert_eq!(policy.refusal(&Rights::default()), None);
        assert_eq!(policy.refusal(&root), None);
        let more = Rights { capabilities: vec!["CHOWN".into(), "SYS_ADMIN".into()], ..root };
        let refusal = policy.refusal(&more).unwrap();
        assert!(refusal.ends_with("`capabilities = [\"SYS_ADMIN\"]`"), "{refusal}");
        let known: Vec<String> = policy.attributes().into_keys().collect();
        assert_eq!(known, ["allows.capabilities.CHOWN", "allows.users.0"]);
    }
}
