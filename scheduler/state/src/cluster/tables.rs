//! The tables that only `cluster` writes, with the indexes and charges that follow from their records.

use std::sync::Arc;

use crate::store::Counter;
use berth_types::blob::{BlobKey, Digest};
use berth_types::id::{JournalId, NodeHandle, ResourceHandle, TenantHandle, TokenHash};
use berth_types::model::TenantVariable;
use berth_types::model::{
    AuditRecord, BlobHolder, BlobRecord, DataHost, Instance, Node, NodeIdentity, NodeState, Pool,
    RemovedNode, RetiredKey, RetiredValues, Secret, Tenant, Token,
};
use berth_types::time::Timestamp;
use imbl::{OrdMap, OrdSet};

use super::blobs::{HOLD_MEMORY, RECORD_MEMORY, disk_bytes, manifest_memory};
use crate::store::{ColdTable, HotTable, Memory, tables};

tables! {
    owner: cluster;

    2: resources: ColdTable<ResourceHandle, String> {
        index pub resources: OrdMap<String, ResourceHandle> = |&handle, name| Some((name.clone(), handle));
    },
    4: tenants: ColdTable<TenantHandle, Tenant> {
        index pub tenants: OrdMap<String, TenantHandle> =
            |&handle, tenant| (!tenant.is_deleted()).then(|| (tenant.name.clone(), handle));
        /// Like `tenants`, but includes the deleted tenants whose names are still reserved.
        index pub tenant_names: OrdMap<String, TenantHandle> =
            |&handle, tenant| tenant.holds_name().then(|| (tenant.name.clone(), handle));
        index pub(crate) deleted_tenants: OrdSet<(String, TenantHandle)> =
            |&handle, tenant| tenant.is_deleted().then(|| (tenant.name.clone(), handle));
        /// Deleted tenants, by their parent and by whether their records have been removed.
        index pub(crate) deleted_children: OrdSet<(Option<TenantHandle>, bool, TenantHandle)> =
            |&handle, tenant| tenant.deletion.map(|deletion| (tenant.parent, deletion.number.is_some(), handle));
        /// Deleted tenants, by the number of their erasure.
        index pub(crate) erasures: OrdMap<u64, TenantHandle> =
            |&handle, tenant| tenant.erasure_number().map(|number| (number, handle));
        charge descendants = |_, tenant| payer_of(tenant).map(|payer| (payer, u64::from(tenant.holds_name())));
        charge memory = |_, tenant| payer_of(tenant).map(|payer| (payer, tenant.memory()));
    },
    /// The number of the last erasure that each host has carried out.
    79: confirmed_erasures: ColdTable<DataHost, u64>,
    /// The nodes. Wrapped in `Arc` because node records are large and every agent report modifies one.
    14: nodes: HotTable<NodeHandle, Arc<Node>> {
        /// Nodes by name, excluding those whose name was taken over by another host.
        index pub nodes: OrdMap<String, NodeHandle> =
            |&handle, node| node.owns_name().then(|| (node.name.clone(), handle));
        /// Lost nodes whose name was taken over by another host.
        index pub replaced: OrdSet<(String, NodeHandle)> = |&handle, node|
            matches!(node.state, NodeState::Replaced { .. }).then(|| (node.name.clone(), handle));
        /// Disconnected nodes that may still have running attempts.
        index pub disconnected: OrdSet<NodeHandle> =
            |&handle, node| node.disconnected_since().map(|_| handle);
        index pub(crate) draining: OrdSet<NodeHandle> = |&handle, node| node.is_draining().then_some(handle);
        charge node_bytes = |_, node| Some(node.facts.memory());
    },
    /// The names of deleted nodes, to which finished attempts still refer.
    24: past_node_names: ColdTable<NodeHandle, String>,
    /// Deny list of agents that an operator has removed, by journal ID.
    18: removed: ColdTable<JournalId, RemovedNode>,
    63: blobs: ColdTable<BlobKey, BlobRecord> {
        /// The blobs without users, by the start of their lease.
        index pub(crate) unused_blobs: OrdSet<(Timestamp, BlobKey)> =
            |&key, blob| (blob.users == 0).then_some((blob.leased, key));
        index pub(crate) unused_blobs_by_tenant: OrdSet<BlobKey> = |&key, blob| (blob.users == 0).then_some(key);
        charge blobs = |&(tenant, _), blob| Some((tenant, disk_bytes(blob.size)));
        charge memory = |&(tenant, _), _| Some((tenant, RECORD_MEMORY));
    },
    /// The distinct files of each committed manifest, sorted.
    64: manifests: ColdTable<BlobKey, Arc<Vec<Digest>>> {
        charge memory = |&(tenant, _), files| Some((tenant, manifest_memory(files)));
    },
    65: blob_holds: ColdTable<(BlobHolder, BlobKey), ()> {
        charge memory = |&(_, (tenant, _)), ()| Some((tenant, HOLD_MEMORY));
    },
    33: tokens: ColdTable<TokenHash, Token> {
        index pub(crate) token_names: OrdMap<(Option<TenantHandle>, String), TokenHash> =
            |&hash, token| Some(((token.tenant, token.name.clone()), hash));
        index pub(crate) token_expiries: OrdSet<(Timestamp, TokenHash)> =
            |&hash, token| token.expires.map(|at| (at, hash));
        /// Pairs of a parent and its child.
        index pub(crate) token_children: OrdSet<(TokenHash, TokenHash)> =
            |&hash, token| token.parent.map(|parent| (parent, hash));
        /// Single sign-on tokens, by user and creation time.
        index pub(crate) sign_ins: OrdSet<(String, Timestamp, TokenHash)> =
            |&hash, token| token.user.clone().map(|user| (user, token.created, hash));
        charge tokens = |_, token| token.tenant.map(|tenant| (tenant, 1));
    },
    34: secrets: ColdTable<(TenantHandle, String), Secret> {
        /// The number of each tenant's secrets that are references to another store.
        index pub(crate) secret_references: Counter<TenantHandle> =
            |&(tenant, _), secret| secret.source.as_ref().map(|_| (tenant, 1));
        charge secrets = |&(tenant, _), _| Some((tenant, 1));
        charge memory = |&(tenant, _), secret| Some((tenant, secret.memory()));
    },
    87: retired_secrets: ColdTable<RetiredKey, RetiredValues> {
        charge memory = |&((tenant, _), _), retired| Some((tenant, retired.memory()));
    },
    88: variables: ColdTable<(TenantHandle, String), TenantVariable> {
        charge memory = |&(tenant, _), variable| Some((tenant, variable.memory()));
    },

    /// Audit events by log index, in one table per kind.
    35: admin_audit_log: ColdTable<u64, AuditRecord> {
        charge admin_audit = |&index, record| Some((record.payer, index, record.memory()));
    },
    36: job_audit_log: ColdTable<u64, AuditRecord> {
        charge job_audit = |&index, record| Some((record.payer, index, record.memory()));
    },
    37: run_audit_log: ColdTable<u64, AuditRecord> {
        charge run_audit = |&index, record| Some((record.payer, index, record.memory()));
    },
    38: rejection_audit_log: ColdTable<u64, AuditRecord> {
        charge rejection_audit = |&index, record| Some((record.payer, index, record.memory()));
    },
    /// The certificate and binding of each node name.
    39: identities: ColdTable<String, NodeIdentity>,
    45: pools: ColdTable<String, Pool>,
    /// Instances requested by pools, by node name.
    46: instances: ColdTable<String, Instance>,

    joins {
        /// The number of classes, nodes, guarantees and daily usage records that refer to each resource name.
        pub(crate) resource_users: OrdMap<ResourceHandle, u64>,
    }
}

/// Returns the tenant that pays for another's record. Those that only an operator can create are free.
fn payer_of(tenant: &Tenant) -> Option<TenantHandle> {
    berth_shares::prefix(&tenant.name).and(tenant.parent)
}
