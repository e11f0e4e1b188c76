//! Passes the agent's proxies and CAs to what Berth runs in a task's sandbox: downloads, builds and transfers.

use std::env;
use std::path::PathBuf;

use berth_egress::{CA_DIR_VARIABLE, CA_FILE_VARIABLE, Proxies};
use berth_shim::record::LaunchSpec;

use crate::policy::Policy;

/// The settings that this node offers to one tenant.
#[derive(Debug)]
pub(super) struct Egress {
    proxies: Proxies,
    /// True if a proxy has credentials that the tenant does not get.
    pub(super) withholds_password: bool,
    /// True if the tenant gets the credentials of the node's package indexes.
    pub(super) has_index_password: bool,
    ca_file: Option<String>,
    /// A list in the format of `PATH`.
    ca_dirs: Option<String>,
}

impl Egress {
    pub(super) fn from_env(policy: &Policy, tenant: &str) -> Egress {
        let of_agent = Proxies::from_env();
        let mut proxies = of_agent.clone();
        if !policy.proxy_password.tenants.includes(tenant) {
            proxies = proxies.without_credentials();
        }

        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        Egress {
            withholds_password: proxies != of_agent,
            has_index_password: policy.index_password.tenants.includes(tenant),
            proxies,
            ca_file: variable(CA_FILE_VARIABLE),
            ca_dirs: variable(CA_DIR_VARIABLE),
        }
    }

    pub(super) fn proxy_variables(&self) -> Vec<(String, String)> {
        self.proxies.for_task()
    }

    pub(super) fn ca_variables(&self) -> Vec<(String, String)> {
        let all = [(CA_FILE_VARIABLE, &self.ca_file), (CA_DIR_VARIABLE, &self.ca_dirs)];
        all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))).collect()
    }

    /// Returns the paths that a sandbox must see for the variables to work.
    pub(super) fn ca_paths(&self) -> Vec<PathBuf> {
        let dirs = self.ca_dirs.iter().flat_map(env::split_paths);
        self.ca_file.iter().map(PathBuf::from).chain(dirs).filter(|path| path.is_absolute()).collect()
    }

    pub(super) fn add_to_transfer(&self, spec: &mut LaunchSpec) {
        let plain = spec.environment.iter().map(|(name, _)| name.as_str());
        let mut names = plain.chain(spec.secret_environment.iter().map(|(name, _)| name.as_str()));
        let has_own_cas = names.any(|name| matches!(name, CA_FILE_VARIABLE | CA_DIR_VARIABLE));
        spec.environment.extend(self.proxy_variables());
        if !has_own_cas {
            spec.environment.extend(self.ca_variables());
        }

        let Some(sandbox) = &mut spec.sandbox else { return };
        let mut paths = self.ca_paths();
        if sandbox.minimal_root {
            // A read grant overrides file permissions, and a directory of certificates may also hold keys.
            paths.retain(|path| path.to_str() == self.ca_file.as_deref());
        }
        sandbox.read_only_paths.extend(paths);
    }
}
