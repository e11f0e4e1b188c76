//! `ChangeIdentity`: joins, renewals, revocations and bindings of nodes (ADR 79).

use std::collections::BTreeSet;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, IdentityChange, NodeJoin, Registration};
use berth_types::model::{
    CertificateSerial, NodeBinding, NodeCertificate, NodeFacts, NodeIdentity, NodeState,
};

use super::NODES_MAX;
use crate::CertificateStatus;
use crate::apply::Change;

/// The number of records that a full table of identities loses at once, so that few joins have to scan it.
const EVICTED_AT_ONCE: usize = 5_000;

impl Change<'_> {
    pub(in crate::apply) fn change_identity(
        &mut self,
        node: &str,
        change: IdentityChange,
    ) -> Result<Reply, Rejection> {
        match change {
            IdentityChange::Join(join) => return self.join_node(node, join),
            IdentityChange::Renew => {
                self.check_has_certificate(node)?;
                self.update_identity(node, |identity| identity.renewing = true);
            }
            IdentityChange::Confirm { certificate, binding } => self.confirm(node, certificate, binding)?,
            IdentityChange::Bind { binding } => {
                if self.state.node_named(node).is_none() && self.state.identity(node).is_none() {
                    return Err(Rejection::UnknownNode(node.to_owned()));
                }
                self.check_binding_tenants(binding.as_ref())?;
                self.bind(node, binding)?;
            }
            IdentityChange::Revoke => self.revoke_and_cordon(node)?,
        }
        Ok(Reply::Done)
    }

    fn join_node(&mut self, name: &str, join: NodeJoin) -> Result<Reply, Rejection> {
        // A host holds its name from the moment that it joins. Its token may retry, because the reply can be lost.
        let holder = self.state.identity(name).filter(|held| held.certificate.is_some() && !held.revoked);
        let is_retry = holder.is_some_and(|held| held.token == join.token);
        let is_taken = self.state.node_named(name).is_some() || (holder.is_some() && !is_retry);
        if is_taken && !join.may_replace {
            return Err(Rejection::InUse(format!(
                "cannot join as `{name}`: a node has this name; choose another with --name, or replace that \
                 node's certificate with a token from `berth operator join-token agent --node {name}`"
            )));
        }
        let sets_binding = if join.may_replace { join.binding.is_some() } else { !is_retry };
        if sets_binding {
            self.bind(name, join.binding)?;
        }
        if join.may_replace {
            self.allow_journals(name);
        }
        let serial = CertificateSerial { join: self.allocate_attempt_handle().0, renewals: 0 };
        let certificate = Some(NodeCertificate { serial, expires: join.expires, authority: join.authority });
        self.update_identity(name, |identity| {
            *identity = NodeIdentity {
                certificate,
                binding: identity.binding.take(),
                token: join.token,
                ..NodeIdentity::default()
            };
        });
        Ok(Reply::Joined { serial })
    }

    fn confirm(
        &mut self,
        name: &str,
        certificate: NodeCertificate,
        binding: Option<NodeBinding>,
    ) -> Result<(), Rejection> {
        if self.state.certificate_status(name, certificate.serial) != CertificateStatus::Valid {
            return Err(Rejection::NodeRemoved(name.to_owned()));
        }
        let recorded = self.state.identity(name).and_then(|identity| identity.certificate);
        // The binding from the backup stays, unless the certificate comes from a later join and has its own.
        if binding.is_some() && recorded.is_none_or(|recorded| recorded.serial.join < certificate.serial.join)
        {
            self.update_identity(name, |identity| identity.binding = binding);
        }
        self.update_identity(name, |identity| {
            (identity.certificate, identity.renewing) = (Some(certificate), false)
        });
        Ok(())
    }

    /// Checks that the tenants of a binding exist, because a misspelled one would leave the node unused.
    pub(in crate::apply) fn check_binding_tenants(
        &self,
        binding: Option<&NodeBinding>,
    ) -> Result<(), Rejection> {
        let mut tenants = binding.into_iter().flat_map(|binding| &binding.tenants);
        tenants.try_for_each(|tenant| self.state.resolve_tenant(tenant).map(drop))
    }

    /// Replaces a binding. A connected node is registered again, so that the binding applies to the very next
    /// placement, and its agent reconnects to report the attributes that the old binding had hidden.
    fn bind(&mut self, name: &str, binding: Option<NodeBinding>) -> Result<(), Rejection> {
        if self.state.binding(name) == binding.as_ref() {
            return Ok(());
        }
        self.check_no_excluded_attempts(name, binding.as_ref())?;
        self.atomically(|change| {
            change.update_identity(name, |identity| identity.binding = binding);
            let node = change.state.node_named(name).map(|node| change.state.node(node));
            let Some(node) = node.filter(|node| node.state == NodeState::Ready) else { return Ok(()) };
            let facts = NodeFacts { tenants: BTreeSet::new(), ..NodeFacts::clone(&node.facts) };
            change
                .register_node(Registration { name: name.to_owned(), journal: node.journal, facts })
                .map(drop)
        })
    }

    fn check_no_excluded_attempts(&self, name: &str, binding: Option<&NodeBinding>) -> Result<(), Rejection> {
        let state = &*self.state;
        let Some((node, binding)) = state.node_named(name).zip(binding) else { return Ok(()) };
        let bound = NodeFacts { tenants: binding.tenants.clone(), ..NodeFacts::default() };
        let mut tenants =
            state.index.attempts_on(node).map(|attempt| state.tenant_of_step(state.step_of_attempt(attempt)));
        match tenants.find(|tenant| !bound.admits_tenant(state.tenant_path(*tenant))) {
            None => Ok(()),
            Some(tenant) => Err(Rejection::InUse(format!(
                "cannot bind node `{name}`: it is running tasks of tenant `{}`, which the binding excludes; run \
                 `berth node drain {name} --wait` first",
                state.tenant(tenant).name
            ))),
        }
    }

    fn revoke_and_cordon(&mut self, name: &str) -> Result<(), Rejection> {
        self.check_has_certificate(name)?;
        self.revoke_certificate(name);
        // The node stays ready until its lease expires, and must not be assigned tasks meanwhile.
        if self.state.node_named(name).is_some_and(|node| self.state.node(node).drain.is_none()) {
            self.drain_node(name, Some(DrainRequest { stop_after: None, force: false }))?;
        }
        Ok(())
    }

    fn check_has_certificate(&self, name: &str) -> Result<(), Rejection> {
        match (
            self.state.identity(name).and_then(|identity| identity.certificate),
            self.state.node_named(name),
        ) {
            (Some(_), _) => Ok(()),
            (None, None) => Err(Rejection::UnknownNode(name.to_owned())),
            (None, Some(_)) => Err(Rejection::Invalid(format!(
                "node `{name}` has no certificate, because its agent never joined; drain and remove it instead"
            ))),
        }
    }

    /// Revokes the certificate of a node name. Returns false if it has no valid one.
    pub(super) fn revoke_certificate(&mut self, name: &str) -> bool {
        let revoke = |identity: &mut NodeIdentity| {
            identity.certificate.is_some() && !std::mem::replace(&mut identity.revoked, true)
        };
        self.state.tables.identities.update(&name.to_owned(), revoke).unwrap_or(false)
    }

    /// Deletes the record of a revoked name that will never be used again.
    pub(super) fn forget_identity(&mut self, name: &str) {
        if self.state.identity(name).is_some_and(|identity| self.may_forget(name, identity)) {
            self.state.tables.identities.remove(&name.to_owned());
        }
    }

    /// Modifies the record of a name, creating it if necessary.
    fn update_identity(&mut self, name: &str, change: impl FnOnce(&mut NodeIdentity)) {
        let existing = self.state.tables.identities.remove(&name.to_owned());
        let limit = NODES_MAX + self.state.limits.removed as u64;
        if existing.is_none() && self.state.tables.identities.len() as u64 >= limit {
            self.evict_identities();
        }
        let mut identity = existing.unwrap_or_default();
        change(&mut identity);
        self.state.tables.identities.insert(name.to_owned(), identity);
    }

    /// Evicts the oldest records that can be forgotten, preferring revoked ones.
    fn evict_identities(&mut self) {
        let state = &*self.state;
        let mut unused: Vec<_> = state
            .tables
            .identities
            .iter()
            .filter(|(name, identity)| self.may_forget(name, identity))
            .map(|(name, identity)| (!identity.revoked, identity.certificate.map(|own| own.serial), name))
            .collect();
        unused.sort_unstable();
        let names: Vec<String> =
            unused.into_iter().take(EVICTED_AT_ONCE).map(|(_, _, name)| name.clone()).collect();
        for name in names {
            self.state.tables.identities.remove(&name);
        }
    }

    fn may_forget(&self, name: &str, identity: &NodeIdentity) -> bool {
        // Only the record keeps the certificate of a lost join from being accepted.
        self.state.node_named(name).is_none()
            && !identity.certificate.is_some_and(|certificate| self.state.is_lost_join(certificate.serial))
    }
}
