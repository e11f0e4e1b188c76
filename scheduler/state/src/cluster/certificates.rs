//! Queries over node identities: which certificates are valid, and which tenants may run on a node.

use berth_types::command::UpdateMask;
use berth_types::id::{AttemptHandle, TenantHandle};
use berth_types::model::{
    CertificateSerial, DEFAULT_POOL, Node, NodeBinding, NodeCertificate, NodeFacts, NodeIdentity,
};

use crate::State;

/// Whether a certificate that the cluster's CA has signed may act for its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateStatus {
    Valid,
    /// An operator revoked it, or removed the node.
    Revoked,
    /// A newer certificate is in use under the same name.
    Superseded,
    /// The state has no record of it, possibly because the state is not up to date.
    Unknown,
}

impl State {
    pub fn identity(&self, node: &str) -> Option<&NodeIdentity> {
        self.tables.identities().get(&node.to_owned())
    }

    pub fn binding(&self, node: &str) -> Option<&NodeBinding> {
        self.identity(node)?.binding.as_ref()
    }

    /// Returns the binding that an update gives a node. An unbound node starts from its present pool.
    pub fn merged_binding(&self, node: &str, update: &NodeBinding, mask: &UpdateMask) -> NodeBinding {
        let before = self.binding(node).cloned().unwrap_or_else(|| {
            let pool = self.node_named(node).map_or(DEFAULT_POOL, |handle| self.node(handle).facts.pool());
            NodeBinding { pool: pool.to_owned(), attributes: [].into(), tenants: [].into() }
        });
        before.with_update(update, mask)
    }

    /// Iterates over the certificates that have not been revoked, with their node names.
    pub fn node_certificates(&self) -> impl Iterator<Item = (&str, NodeCertificate)> {
        let valid = self.tables.identities().iter().filter(|(_, identity)| !identity.revoked);
        valid.filter_map(|(name, identity)| Some((name.as_str(), identity.certificate?)))
    }

    /// Checks a certificate against the record of its node. Only recorded joins are valid, so forgetting a
    /// record never reinstates a certificate. The exception is a join that a restore has lost.
    pub fn certificate_status(&self, node: &str, serial: CertificateSerial) -> CertificateStatus {
        let identity = self.identity(node);
        let recorded = identity.and_then(|identity| identity.certificate).map(|recorded| recorded.serial);
        if recorded.is_none_or(|recorded| recorded.join < serial.join) && !is_lost_join(self, serial) {
            CertificateStatus::Unknown
        } else if identity.is_some_and(|identity| identity.revoked) {
            CertificateStatus::Revoked
        } else if recorded > Some(serial) {
            CertificateStatus::Superseded
        } else {
            CertificateStatus::Valid
        }
    }

    /// Returns the facts that the cluster accepts when the agent of `node` reports `facts`.
    pub fn bound_facts(&self, node: &str, mut facts: NodeFacts) -> NodeFacts {
        if let Some(binding) = self.binding(node) {
            binding.apply_to(&mut facts);
        }
        facts
    }

    /// Returns the names of a tenant and its ancestors.
    pub fn tenant_path(&self, tenant: TenantHandle) -> impl Iterator<Item = &str> {
        self.index.quotas.path(tenant).map(|(tenant, _)| self.tenant(tenant).name.as_str())
    }

    /// Returns whether a node's binding lets a tenant's tasks, and thus its secrets and files, onto it.
    pub fn may_run_on(&self, tenant: TenantHandle, node: &Node) -> bool {
        node.facts.admits_tenant(self.tenant_path(tenant))
    }
}

/// Returns whether a node joined after the backup that the cluster was restored from.
pub(super) fn is_lost_join(state: &State, serial: CertificateSerial) -> bool {
    state.restore().is_some_and(|restore| restore.lost().contains(&AttemptHandle(serial.join)))
}
