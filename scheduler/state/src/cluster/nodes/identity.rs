//! `ChangeIdentity`: joins, renewals, revocations, bindings and departures of nodes.
//!
//! An identity is the record of a node name. It says which client certificate may use the name, and holds the
//! name's binding: the pool, attributes and permitted tenants that an operator has set, and that override
//! what the agent reports. The record outlives the node, so that a revoked certificate stays revoked.
//!
//! A host joins with a token to get its first certificate, and only then does its agent register as a node. A
//! renewal takes two steps: `Renew` before a server issues the new certificate, and `Confirm` once the node
//! has used it. The old certificate stays valid in between.

use std::collections::BTreeSet;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{DrainRequest, IdentityChange, NodeJoin, Registration};
use berth_types::encoding::stored;
use berth_types::model::{
    CertificateSerial, NodeBinding, NodeCertificate, NodeFacts, NodeIdentity, NodeState,
};
use berth_types::time::Millis;

use super::disconnect::discard_node;
use super::{NODES_MAX, allow_journals, deny_node, drain_node, register_node, request_drain};
use crate::cluster::certificates::{CertificateStatus, is_lost_join};
use crate::cluster::tables;
use crate::hooks;
use crate::store::Change;

/// The number of records that a full table of identities loses at once, so that few joins have to scan it.
const EVICTED_AT_ONCE: usize = 5_000;

pub(crate) fn change_identity(
    cx: &mut Change<'_>,
    node: &str,
    change: IdentityChange,
) -> Result<Reply, Rejection> {
    match change {
        IdentityChange::Join(join) => return join_node(cx, node, join),
        IdentityChange::Renew => {
            check_has_certificate(cx, node)?;
            update_identity(cx, node, |identity| identity.renewing = true);
        }
        IdentityChange::Confirm { certificate, binding } => confirm(cx, node, certificate, binding)?,
        IdentityChange::Bind { binding, mask } => {
            if cx.state.node_named(node).is_none() && cx.state.identity(node).is_none() {
                return Err(Rejection::UnknownNode(node.to_owned()));
            }

            let binding = binding.map(|update| cx.state.merged_binding(node, &update, &mask));
            check_binding(cx, binding.as_ref())?;
            bind(cx, node, binding)?;
            // `join_node` discards the binding of a node that has left. This one was set deliberately, so
            // clear the flag to keep it for the next host of the name.
            tables::identities::update(cx.state, &node.to_owned(), |identity| identity.has_left = false);
        }
        IdentityChange::Revoke => revoke_and_cordon(cx, node)?,
        IdentityChange::BeginLeave(request) => return begin_leave(cx, node, request),
        IdentityChange::Leave => leave(cx, node)?,
    }
    Ok(Reply::Done)
}

/// Allocates the serial of a joining host's certificate, which invalidates the name's earlier certificates.
fn join_node(cx: &mut Change<'_>, name: &str, join: NodeJoin) -> Result<Reply, Rejection> {
    // A name is taken from the moment that a host joins, even before its agent registers. The reply can be
    // lost, so until that registration the same token may repeat the join.
    let holder = cx.state.identity(name).filter(|held| held.certificate.is_some() && !held.revoked);
    let is_retry = holder.is_some_and(|held| held.token == join.token);
    let is_taken = cx.state.node_named(name).is_some() || (holder.is_some() && !is_retry);
    if is_taken && !join.may_replace {
        return Err(Rejection::InUse(format!(
            "cannot join as `{name}`: a node has this name; choose another with --name, or replace that \
                 node's certificate with a token from `berth operator join-token agent --node {name}`"
        )));
    }

    // A host that replaces a node inherits the node's binding, unless the join brings one or the node has
    // removed itself. Any other join sets the binding, except a repeated join, which has already done so.
    let has_left = cx.state.identity(name).is_some_and(|identity| identity.has_left);
    let sets_binding = if join.may_replace { has_left || join.binding.is_some() } else { !is_retry };
    if sets_binding {
        bind(cx, name, join.binding)?;
    }
    if join.may_replace {
        allow_journals(cx, name);
    }

    // Serials come from the counter of attempts. A restore from a backup skips a known range of that counter,
    // so a serial in that range shows that the host joined after the backup.
    let serial = CertificateSerial { join: hooks::allocate_attempt_handle(cx).0, renewals: 0 };
    let certificate = Some(NodeCertificate { serial, expires: join.expires, authority: join.authority });
    update_identity(cx, name, |identity| {
        *identity = NodeIdentity {
            certificate,
            binding: identity.binding.take(),
            token: join.token,
            ..NodeIdentity::default()
        };
    });
    Ok(Reply::Joined { serial })
}

/// Records that a node has used a newer certificate than the recorded one. `binding` is from that
/// certificate.
fn confirm(
    cx: &mut Change<'_>,
    name: &str,
    certificate: NodeCertificate,
    binding: Option<NodeBinding>,
) -> Result<(), Rejection> {
    if cx.state.certificate_status(name, certificate.serial) != CertificateStatus::Valid {
        return Err(Rejection::NodeRemoved(name.to_owned()));
    }

    let recorded = cx.state.identity(name).and_then(|identity| identity.certificate);
    // A join that the state does not know of happened after the backup from which the cluster was restored.
    // Only then is the certificate's binding more recent than the recorded one.
    if binding.is_some() && recorded.is_none_or(|recorded| recorded.serial.join < certificate.serial.join) {
        update_identity(cx, name, |identity| identity.binding = binding);
    }

    update_identity(cx, name, |identity| {
        identity.certificate = Some(certificate);
        identity.renewing = false;
    });
    Ok(())
}

/// Checks the size of a binding, and that its tenants exist, because a misspelled one would leave the node unused.
pub(in crate::cluster) fn check_binding(
    cx: &Change<'_>,
    binding: Option<&NodeBinding>,
) -> Result<(), Rejection> {
    let Some(binding) = binding else { return Ok(()) };
    if stored::encoded_len(binding) > NodeBinding::BYTES_MAX {
        return Err(Rejection::Invalid(format!(
            "binding: must have at most {} bytes",
            NodeBinding::BYTES_MAX
        )));
    }

    binding.tenants.iter().try_for_each(|tenant| cx.state.resolve_tenant(tenant).map(drop))
}

/// Replaces a binding. A connected node is registered again, so that the binding applies to the very next
/// placement, and its agent reconnects to report the attributes that the old binding had hidden.
fn bind(cx: &mut Change<'_>, name: &str, binding: Option<NodeBinding>) -> Result<(), Rejection> {
    if cx.state.binding(name) == binding.as_ref() {
        return Ok(());
    }
    check_no_excluded_attempts(cx, name, binding.as_ref())?;

    cx.atomically(|cx| {
        update_identity(cx, name, |identity| identity.binding = binding);

        let Some(handle) = cx.state.node_named(name) else { return Ok(()) };
        let node = cx.state.node(handle);
        if node.state != NodeState::Ready {
            return Ok(());
        }

        let facts = NodeFacts { tenants: BTreeSet::new(), ..NodeFacts::clone(&node.facts) };
        register_node(cx, Registration { name: name.to_owned(), journal: node.journal, facts }).map(drop)
    })
}

fn check_no_excluded_attempts(
    cx: &Change<'_>,
    name: &str,
    binding: Option<&NodeBinding>,
) -> Result<(), Rejection> {
    let state = &*cx.state;
    let Some(node) = state.node_named(name) else { return Ok(()) };
    let Some(binding) = binding else { return Ok(()) };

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

fn revoke_and_cordon(cx: &mut Change<'_>, name: &str) -> Result<(), Rejection> {
    check_has_certificate(cx, name)?;
    revoke_certificate(cx, name);

    // The node stays ready until its lease expires, and must not be assigned tasks meanwhile.
    if cx.state.node_named(name).is_some_and(|node| cx.state.node(node).drain.is_none()) {
        drain_node(cx, name, Some(DrainRequest { stop_after: None, force: false }))?;
    }
    Ok(())
}

/// Drains a node at its own request. The request can make a drain in progress stricter, but never relax it.
fn begin_leave(cx: &mut Change<'_>, name: &str, request: DrainRequest) -> Result<Reply, Rejection> {
    let handle = cx.state.node_named(name).ok_or_else(|| Rejection::UnknownNode(name.to_owned()))?;
    let current = cx.state.node(handle).drain.as_ref();
    if !request.tightens(current, cx.now) {
        return Ok(Reply::Done);
    }

    // A cordoned node accepts no tasks, whereas a draining one accepts those of runs whose files it holds. A
    // node must not lift an operator's cordon by turning it into a drain.
    let is_cordoned = current.is_some_and(|drain| drain.cordon);
    let stops_at_once = request.stop_after == Some(Millis(0));
    if is_cordoned && !stops_at_once && cx.state.runs_held_by(handle).next().is_some() {
        return Err(Rejection::InUse(format!(
            "cannot finish the runs on node `{name}`: it is cordoned; ask an operator to drain it, or give them up with \
             `--deadline 0s`"
        )));
    }

    let force = request.force || current.is_some_and(|drain| drain.force);
    request_drain(cx, name, Some(DrainRequest { force, ..request }))
}

/// Removes a drained node. Its host is about to disappear, so the runs that have missed the deadline lose their files.
fn leave(cx: &mut Change<'_>, name: &str) -> Result<(), Rejection> {
    // A host may have joined without ever registering.
    if let Some(handle) = cx.state.node_named(name) {
        if !cx.state.is_drained(handle) {
            return Err(Rejection::NodeInService(name.to_owned()));
        }
        hooks::check_volumes_on(cx, handle, name)?;

        deny_node(cx, handle);
        discard_node(cx, handle);
    }

    revoke_certificate(cx, name);
    tables::identities::update(cx.state, &name.to_owned(), |identity| identity.has_left = true);
    Ok(())
}

fn check_has_certificate(cx: &Change<'_>, name: &str) -> Result<(), Rejection> {
    if cx.state.identity(name).is_some_and(|identity| identity.certificate.is_some()) {
        return Ok(());
    }
    if cx.state.node_named(name).is_none() {
        return Err(Rejection::UnknownNode(name.to_owned()));
    }

    Err(Rejection::Invalid(format!(
        "node `{name}` has no certificate, because its agent never joined; drain and remove it instead"
    )))
}

/// Revokes the certificate of a node name. Returns false if it has no valid one.
pub(in crate::cluster) fn revoke_certificate(cx: &mut Change<'_>, name: &str) -> bool {
    let revoke = |identity: &mut NodeIdentity| {
        if identity.certificate.is_none() || identity.revoked {
            return false;
        }
        identity.revoked = true;
        true
    };
    tables::identities::update(cx.state, &name.to_owned(), revoke).unwrap_or(false)
}

/// Deletes the record of a revoked name that will never be used again.
pub(in crate::cluster) fn forget_identity(cx: &mut Change<'_>, name: &str) {
    if cx.state.identity(name).is_some_and(|identity| may_forget(cx, name, identity)) {
        tables::identities::remove(cx.state, &name.to_owned());
    }
}

/// Modifies the record of a name, creating it if necessary.
fn update_identity(cx: &mut Change<'_>, name: &str, change: impl FnOnce(&mut NodeIdentity)) {
    let existing = tables::identities::remove(cx.state, &name.to_owned());
    let limit = NODES_MAX + cx.state.limits.removed as u64;
    if existing.is_none() && cx.state.tables.identities().len() as u64 >= limit {
        evict_identities(cx);
    }

    let mut identity = existing.unwrap_or_default();
    change(&mut identity);
    tables::identities::insert(cx.state, name.to_owned(), identity);
}

/// Evicts the oldest records that can be forgotten, preferring revoked ones.
fn evict_identities(cx: &mut Change<'_>) {
    let state = &*cx.state;
    let mut unused: Vec<_> = state
        .tables
        .identities()
        .iter()
        .filter(|(name, identity)| may_forget(cx, name, identity))
        .map(|(name, identity)| (!identity.revoked, identity.certificate.map(|own| own.serial), name))
        .collect();
    unused.sort_unstable();

    let names: Vec<String> =
        unused.into_iter().take(EVICTED_AT_ONCE).map(|(_, _, name)| name.clone()).collect();
    for name in names {
        tables::identities::remove(cx.state, &name);
    }
}

fn may_forget(cx: &Change<'_>, name: &str, identity: &NodeIdentity) -> bool {
    // After a restore, certificates from joins that the backup lacks are accepted without a record. Deleting
    // the record of such a join would make its revoked certificate valid again.
    cx.state.node_named(name).is_none()
        && !identity.certificate.is_some_and(|certificate| is_lost_join(cx.state, certificate.serial))
}
