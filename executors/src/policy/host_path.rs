//! The host paths that a node's policy mounts into tasks: `host_paths` read-only, and `writable_paths`
//! writable.
//!
//! An entry is for all tenants or for some, and may contain `${tenant}`: `/data/${tenant}` gives the tenant
//! `shop` the directory `/data/shop`. This module resolves the entries when a task is launched, and validates
//! that their nesting does not let one tenant read or redirect the path of another.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, lchown};
use std::path::{Component, PathBuf};

use berth_shim::fault;
use berth_types::name::NameKind;

use super::{Grant, Policy};
use crate::executor::Launch;

/// Stands for the name of the task's tenant in a path.
const TENANT: &str = "${tenant}";

/// A host path that tasks can access. `${tenant}` in it stands for the name of the task's tenant.
type HostPath = Grant<PathBuf>;

impl HostPath {
    /// Returns the path for a tenant, or `None` if the tenant has no access.
    fn resolve(&self, tenant: &str) -> Option<PathBuf> {
        if !self.tenants.includes(tenant) {
            return None;
        }
        if !self.has_placeholder() {
            return Some(self.value.clone());
        }

        // The name comes from a server, which must not be able to escape the granted path with one like
        // `../etc`.
        if !NameKind::Object.is_valid(tenant) {
            return None;
        }
        Some(self.value.to_string_lossy().replace(TENANT, tenant).into())
    }

    fn has_placeholder(&self) -> bool {
        self.value.to_string_lossy().contains(TENANT)
    }

    fn is_per_tenant(&self) -> bool {
        self.has_placeholder() || !self.tenants.is_all()
    }

    /// Returns true if this path can be strictly below `outer` for some tenants.
    ///
    /// The check is conservative: a component with `${tenant}` is taken to match any name, so
    /// `/data/${tenant}/in` can be below `/data/shop`.
    fn can_be_below(&self, outer: &HostPath) -> bool {
        let is_variable = |name: Component<'_>| name.as_os_str().to_string_lossy().contains(TENANT);
        let mut names = self.value.components();
        for outer_name in outer.value.components() {
            let Some(name) = names.next() else { return false };
            let can_match = name == outer_name || is_variable(name) || is_variable(outer_name);
            if !can_match {
                return false;
            }
        }

        names.next().is_some()
    }
}

impl Policy {
    /// Returns the host paths that a task can read.
    pub(crate) fn host_paths_for(&self, launch: &Launch) -> Vec<PathBuf> {
        self.host_paths.iter().filter_map(|entry| entry.resolve(&launch.params.labels.tenant)).collect()
    }

    /// Returns the host directories that a task can write to.
    pub(crate) fn writable_paths_for(&self, launch: &Launch) -> Vec<PathBuf> {
        self.writable_paths.iter().filter_map(|entry| entry.resolve(&launch.params.labels.tenant)).collect()
    }

    /// Returns true if a task can write to a host directory that other tenants have too.
    pub(crate) fn shares_files(&self, launch: &Launch) -> bool {
        let is_exclusive = |entry: &HostPath| {
            entry.has_placeholder() || entry.tenants.names().is_some_and(|names| names.len() == 1)
        };
        self.writable_paths
            .iter()
            .any(|entry| entry.tenants.includes(&launch.params.labels.tenant) && !is_exclusive(entry))
    }

    /// Creates the missing `${tenant}` directories of a task's tenant, accessible only to that tenant. A
    /// directory whose parent is missing is skipped, like any path that this node lacks. Can block on an
    /// unresponsive mount.
    pub(crate) fn create_tenant_dirs(&self, launch: &Launch) -> io::Result<()> {
        let owner = launch.user().and(launch.params.tenant_user);
        let own = self.writable_paths.iter().filter(|entry| entry.has_placeholder());
        for dir in own.filter_map(|entry| entry.resolve(&launch.params.labels.tenant)) {
            let created = DirBuilder::new().mode(0o700).create(&dir).and_then(|()| {
                // The tenant could never write to a directory that has kept the agent as its owner.
                fault::retry_briefly(|| lchown(&dir, owner, owner)).inspect_err(|error| {
                    if fault::is_node_error(error) {
                        let _ = std::fs::remove_dir(&dir);
                    }
                })
            });
            match created {
                Err(error) if fault::is_node_error(&error) => return Err(error),
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    tracing::warn!(dir = %dir.display(), %error, "cannot create the tenant's writable directory");
                }
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns what is wrong with `entries`, which are this policy's `host_paths` or `writable_paths`.
    pub fn host_path_error(&self, entries: &[Grant<PathBuf>]) -> Option<String> {
        entries.iter().find_map(|entry| {
            let path = entry.value.to_string_lossy();
            if path.replace(TENANT, "").contains("${") {
                return Some(format!("{path} has an unknown variable; only {TENANT} is supported"));
            }
            // Component 0 is the root, so this rejects a placeholder in the top-level directory.
            if entry.value.iter().nth(1).is_some_and(|name| name.to_string_lossy().contains(TENANT)) {
                return Some(format!("{path} would give a tenant named `etc` or `root` that directory; add a parent"));
            }

            let exposes = |outer: &&HostPath| entry.is_per_tenant() && !outer.is_per_tenant() && entry.can_be_below(outer);
            if let Some(outer) = self.host_paths.iter().find(exposes) {
                let outer = outer.value.display();
                return Some(format!("{path} is inside the host path {outer}, which all tenants can read; move one of them"));
            }

            let is_outer = |outer: &&HostPath| {
                (entry.is_per_tenant() || outer.is_per_tenant()) && entry.can_be_below(outer)
            };
            let outer = self.writable_paths.iter().find(is_outer)?.value.display();
            Some(format!(
                "{path} is inside the writable path {outer}, so a task could replace it with a symlink; move one \
                 of them"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(json: &str) -> Vec<HostPath> {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn tenant_gets_shared_paths_its_own_and_those_that_list_it() {
        let all = entries(r#"["/srv", "/data/${tenant}", {"path": "/lake", "tenants": ["acme"]}]"#);
        let paths = |tenant| Vec::from_iter(all.iter().filter_map(|entry| entry.resolve(tenant)));
        assert_eq!(paths("acme"), ["/srv", "/data/acme", "/lake"].map(PathBuf::from));
        assert_eq!(paths("other"), ["/srv", "/data/other"].map(PathBuf::from));
        assert_eq!(paths("../etc"), [PathBuf::from("/srv")]);
        assert!(serde_json::from_str::<HostPath>(r#"{"path": "/lake", "tenant": ["acme"]}"#).is_err());
    }

    #[test]
    fn rejects_paths_that_a_tenant_could_redirect() {
        for (json, expected) in [
            (r#"["/data/${tenant}", "/data/shared", "/scratch", "/scratch/big"]"#, None),
            (r#"["/data", "/data/${tenant}"]"#, Some("symlink")),
            (r#"["/data/${tenant}", "/data/acme/in"]"#, Some("symlink")),
            (r#"["/data", {"path": "/data/x", "tenants": []}]"#, Some("symlink")),
            (r#"["/data/${job}"]"#, Some("unknown variable")),
            (r#"["/${tenant}"]"#, Some("add a parent")),
        ] {
            let policy = Policy { writable_paths: entries(json), ..Policy::default() };
            match (policy.host_path_error(&policy.writable_paths), expected) {
                (Some(error), Some(expected)) => assert!(error.contains(expected), "{error}"),
                (error, expected) => assert_eq!(error.as_deref(), expected, "{json}"),
            }
        }
    }

    #[test]
    fn rejects_tenant_path_inside_a_path_that_all_tenants_read() {
        for (json, is_valid) in [
            (r#"["/srv", {"path": "/srv/ledger", "tenants": ["finance"]}]"#, false),
            (r#"["/data", "/data/${tenant}"]"#, false),
            (r#"["/srv", "/srv/tools", "/data/shared", "/data/${tenant}"]"#, true),
            (r#"["/data/${tenant}", "/data/${tenant}/in"]"#, true),
        ] {
            let policy = Policy { host_paths: entries(json), ..Policy::default() };
            assert_eq!(policy.host_path_error(&policy.host_paths).is_none(), is_valid, "{json}");
        }
    }
}
