//! A snapshot of the tenants' names and parents. Taking one costs the same for any number of tenants.

use std::fmt;

use berth_state::{QuotaTree, State};
use berth_types::id::TenantHandle;
use imbl::OrdMap;

/// The tenants that existed at one time.
#[derive(PartialEq, Eq)]
pub struct TenantTree {
    names: OrdMap<String, TenantHandle>,
    quotas: QuotaTree,
}

impl TenantTree {
    pub(crate) fn of(state: &State) -> TenantTree {
        TenantTree { names: state.index().tenants().clone(), quotas: state.index().quotas.clone() }
    }

    /// Returns false if a tenant may have been created, moved or deleted since the snapshot.
    pub(crate) fn is_current(&self, state: &State) -> bool {
        self.names.ptr_eq(state.index().tenants()) && self.quotas.shares_links_with(&state.index().quotas)
    }

    pub(super) fn is_within(&self, name: &str, top: &str) -> bool {
        let (Some(tenant), Some(top)) = (self.names.get(name), self.names.get(top)) else { return false };
        self.quotas.is_within(*tenant, Some(*top))
    }

    pub(super) fn descendants(&self, top: &str) -> Vec<TenantHandle> {
        let Some(top) = self.names.get(top) else { return Vec::new() };
        self.quotas.subtree(*top).skip(1).collect()
    }
}

impl fmt::Debug for TenantTree {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("TenantTree").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use berth_state::testing::Cluster;
    use berth_types::command::reply::Reply;
    use berth_types::command::{Command, TenantInTree};

    use super::TenantTree;
    use crate::auth::Scope;

    fn apply(cluster: &mut Cluster, name: &str, parent: &str) {
        let tenant = TenantInTree { parent: parent.into(), ..TenantInTree::new(name) };
        assert_eq!(cluster.execute(Command::replace_tenants(vec![tenant], false)), Reply::Done);
    }

    #[test]
    fn snapshot_keeps_its_descendants_and_notices_changes() {
        let mut cluster = Cluster::new();
        for (name, parent) in [("shop", ""), ("acme", "shop"), ("lab", "acme")] {
            apply(&mut cluster, name, parent);
        }
        let scope = Scope::of(&cluster.state, cluster.state.tenant_named("shop"));

        for (name, parent) in [("other", ""), ("later", "shop"), ("lab", "other")] {
            let tree = TenantTree::of(&cluster.state);
            assert!(tree.is_current(&cluster.state));
            apply(&mut cluster, name, parent);
            assert!(!tree.is_current(&cluster.state));
        }

        assert_eq!(Vec::from_iter(scope.names(&cluster.state)), ["shop", "acme", "lab"]);
        assert_eq!(
            ["shop", "lab", "default", "later"].map(|name| scope.includes(name)),
            [true, true, false, false]
        );
    }
}
