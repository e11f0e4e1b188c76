//! Deleted tenants: their records, their reserved names, and the hosts that have erased their files (`docs/design/placement.md`).
//! `apply/erasure.rs` removes what they own in the state.
//!
//! A deletion goes through these stages:
//!
//! 1. `mark_deleted` reduces the tenant's record to a tombstone, which keeps its ID, name and parent.
//! 2. Once its jobs, runs and other records are gone, `mark_erased` gives the erasure the next sequence
//!    number.
//! 3. Each server and node deletes the tenant's files, and confirms the highest number that it has completed.
//!    A host that has confirmed 7 has carried out erasures 1 to 7, so one number per host is enough.
//!
//! Specs and node bindings grant access to tenants by name, and a new tenant of the same name would inherit
//! that access. The name therefore stays reserved until an operator releases it, which requires that no such
//! grant is left.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use berth_types::blob::Digest;
use berth_types::command::DeleteScope;
use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, NodeHandle, TenantHandle, TenantId};
use berth_types::job_spec::JobSpec;
use berth_types::model::{DEFAULT_TENANT, DataHost, Deletion, Node, NodeBinding, Tenant, TenantContents};

use super::{checks, delegation, release_guarantee};
use crate::State;
use crate::cluster::tables;
use crate::store::Change;

const FIRST_TENANT: TenantHandle = TenantHandle(0);
const LAST_TENANT: TenantHandle = TenantHandle(u32::MAX);

/// Returns the keys that a tenant can have in a table that is keyed by tenant and name.
pub(crate) fn keys_of(tenant: TenantHandle) -> Range<(TenantHandle, String)> {
    (tenant, String::new())..(TenantHandle(tenant.0 + 1), String::new())
}

/// Marks tenants as deleted, so that no request finds them by name. They keep their parents, whose shares they count toward.
pub(crate) fn mark_deleted(cx: &mut Change<'_>, handles: &[TenantHandle]) {
    let had_guarantee = handles.iter().any(|handle| !cx.state.tenant(*handle).policy.guarantee.is_empty());
    let deletion = Some(Deletion { at: cx.now, number: None, name_released: false });
    for &handle in handles {
        release_guarantee(cx, handle);

        let tenant = cx.state.tenant(handle);
        let tombstone =
            Tenant { parent: tenant.parent, deletion, ..Tenant::new(tenant.id, tenant.name.clone()) };
        tables::tenants::insert(cx.state, handle, tombstone);
        cx.state.index.quotas.delete_tenant(handle);
        cx.emit(StateEvent::TenantApplied(handle));
    }

    cx.spend_saturating(handles.len());
    if had_guarantee {
        cx.state.index.rebuild_quotas(&cx.state.tables);
    }
}

/// Numbers the erasure of a tenant that has no records left, which makes servers and nodes delete its files.
pub(crate) fn mark_erased(cx: &mut Change<'_>, handle: TenantHandle) {
    let number = cx.state.last_erasure() + 1;
    update_deletion(cx, handle, |deletion| Deletion { number: Some(number), ..deletion });
}

fn update_deletion(cx: &mut Change<'_>, handle: TenantHandle, change: impl FnOnce(Deletion) -> Deletion) {
    tables::tenants::update(cx.state, &handle, |tenant| tenant.deletion = tenant.deletion.map(change));
    cx.emit(StateEvent::TenantApplied(handle));
}

/// Attaches the erased tenants that a move has made too deep to their nearest live ancestors. The tree must have no cycle.
pub(super) fn lift_deep_tombstones(state: &mut State) {
    let before = state.clone();
    for handle in before.index.erasures().values() {
        let ancestors =
            || iter::successors(before.tenant(*handle).parent, |above| before.tenant(*above).parent);
        if ancestors().count() >= checks::DEPTH_MAX {
            let parent = ancestors().find(|above| !before.tenant(*above).is_deleted());
            tables::tenants::update(state, handle, |tenant| tenant.parent = parent);
        }
    }
}

/// Returns true if one of a tenant's deleted children still has records.
pub(crate) fn has_unerased_children(state: &State, tenant: TenantHandle) -> bool {
    // The index is keyed by parent, whether the child has been erased, and child.
    let unerased = (Some(tenant), false, FIRST_TENANT)..=(Some(tenant), false, LAST_TENANT);
    state.index.deleted_children().range(unerased).next().is_some()
}

pub(crate) fn release_name(cx: &mut Change<'_>, name: &str) -> Result<Reply, Rejection> {
    let handle = cx.state.name_holder(name).ok_or_else(|| Rejection::UnknownTenant(name.to_owned()))?;
    let refusal = |cause: &str| Rejection::InUse(format!("cannot release the name `{name}`: {cause}"));

    let Some(deletion) = cx.state.tenant(handle).deletion else {
        return Err(refusal("the tenant exists; delete or erase it first"));
    };
    if deletion.number.is_none() {
        return Err(refusal("the tenant's records are still being erased; try again shortly"));
    }
    if let Some(grant) = find_grant(cx.state, name) {
        return Err(refusal(&grant));
    }

    update_deletion(cx, handle, |deletion| Deletion { name_released: true, ..deletion });
    Ok(Reply::Done)
}

/// Describes a node binding, join token or job that still refers to a tenant's name, and how to change it.
///
/// Such references cannot be removed automatically. Specs are immutable, and removing the last tenant from a
/// binding would open its node to all tenants.
fn find_grant(state: &State, name: &str) -> Option<String> {
    let admits =
        |binding: Option<&NodeBinding>| binding.is_some_and(|binding| binding.tenants.contains(name));

    for (node, identity) in state.tables.identities().iter() {
        if admits(identity.binding.as_ref()) {
            return Some(format!("node `{node}` is bound to it; change that with `berth node bind`"));
        }
    }

    for (_, token) in state.tables.tokens().iter() {
        if admits(token.join.binding.as_ref()) {
            return Some(format!(
                "the join token `{}` binds nodes to it; run `berth token revoke`",
                token.name
            ));
        }
    }

    for (_, job) in state.tables.jobs().iter() {
        if let Some(field) = tenants_named_by(state.spec(job.spec)).get(name) {
            let owner = &state.tenant(job.tenant).name;
            return Some(format!("job `{owner}/{}` has it in `{field}`; remove it there", job.name));
        }
    }
    None
}

/// Returns the tenants that a spec refers to by name, each with one of the fields that name it.
fn tenants_named_by(spec: &JobSpec) -> BTreeMap<&str, &'static str> {
    let mut named = BTreeMap::new();
    if let Some(children) = spec.for_each_tenant() {
        named.extend(children.except.iter().map(|name| (name.as_str(), "for_each_tenant.except")));
        named.extend(children.params.keys().map(|name| (name.as_str(), "for_each_tenant.params")));
    }

    if let Some(data) = &spec.data {
        let readers = data.outputs.iter().flat_map(|output| &output.readers);
        named.extend(data.inputs.iter().map(|input| (input.from.as_str(), "inputs")));
        named.extend(readers.map(|name| (name.as_str(), "readers")));
    }
    named
}

pub(crate) fn confirm_erasures(
    cx: &mut Change<'_>,
    host: DataHost,
    through: u64,
) -> Result<Reply, Rejection> {
    if through > cx.state.last_erasure() {
        return Err(Rejection::Invalid(format!("cannot confirm erasure {through}: it does not exist")));
    }

    let is_removed = matches!(host, DataHost::Node(node) if cx.state.tables.nodes().get(node).is_none());
    if !is_removed && through > cx.state.confirmed_erasures(host) {
        tables::confirmed_erasures::insert(cx.state, host, through);
    }
    Ok(Reply::Done)
}

/// Forgets what a node has confirmed, because it was removed or has another data directory.
pub(in crate::cluster) fn forget_confirmations(state: &mut State, node: NodeHandle) {
    tables::confirmed_erasures::remove(state, &DataHost::Node(node));
}

impl State {
    /// Rejects a spec that adds a reference to a deleted tenant's name. A name cannot be released while a job
    /// refers to it, so any tenant could otherwise block the release forever.
    pub(crate) fn check_adds_no_reserved_name(
        &self,
        tenant: TenantHandle,
        spec: &JobSpec,
    ) -> Result<(), Rejection> {
        let job = self.job_named(tenant, &spec.name);
        let current = job.map(|job| tenants_named_by(self.spec(self.job(job).spec))).unwrap_or_default();

        for (name, field) in tenants_named_by(spec) {
            let is_reserved = self.name_holder(name).is_some_and(|holder| self.tenant(holder).is_deleted());
            if is_reserved && !current.contains_key(name) {
                return Err(Rejection::Invalid(format!(
                    "tenant `{name}` was deleted; remove it from `{field}`"
                )));
            }
        }
        Ok(())
    }

    /// Returns a tenant that was deleted after a version of a job named it, unless the current version names it too.
    /// A rollback to that version would pass its access to the next tenant of the name.
    pub fn tenant_deleted_since(&self, job: JobHandle, number: u64) -> Option<&Tenant> {
        let (_, version) = self.versions_of(job).find(|(retained, _)| *retained == number)?;
        let current = tenants_named_by(self.spec(self.job(job).spec));

        let added = tenants_named_by(&version.spec).into_keys().filter(|name| !current.contains_key(*name));
        let mut deleted = added.filter_map(|name| self.last_deleted(name)).map(|handle| self.tenant(handle));
        deleted.find(|tenant| tenant.deletion.is_some_and(|deletion| deletion.at >= version.applied))
    }

    /// Returns the tenants that a `DeleteTenant` command covers, beginning with the named one. That one may have been deleted
    /// already, so that a request for an erasure can be repeated.
    ///
    /// # Errors
    /// Fails if the command would be rejected.
    pub fn tenants_to_delete(
        &self,
        name: &str,
        scope: DeleteScope,
        id: Option<TenantId>,
        admin: Option<&str>,
    ) -> Result<Vec<TenantHandle>, Rejection> {
        let found = match scope {
            DeleteScope::IfEmpty => self.tenant_named(name),
            DeleteScope::Tenant | DeleteScope::Subtree => self.name_holder(name),
        };
        let handle = found.ok_or_else(|| Rejection::UnknownTenant(name.to_owned()))?;
        delegation::check_manages(self, admin, handle)?;

        let actual = self.tenant(handle).id;
        if let Some(expected) = id
            && expected != actual
        {
            return Err(Rejection::InUse(format!(
                "cannot erase tenant `{name}`: its ID is {actual}, not {expected}; the name may have been reused"
            )));
        }
        if self.index.quotas.is_within(TenantId::DEFAULT.handle(), Some(handle)) {
            return Err(Rejection::InUse(format!(
                "cannot delete tenant `{DEFAULT_TENANT}` or its ancestors: it is the default for jobs that specify no tenant"
            )));
        }

        if scope == DeleteScope::IfEmpty {
            checks::owns_nothing(self, handle)?;
        }
        if scope == DeleteScope::Tenant
            && let Some(child) = self.index.quotas.children(handle).next()
        {
            return Err(Rejection::InUse(format!(
                "cannot erase tenant `{name}`: it has the child `{}`; pass `--subtree` to erase its descendants too",
                self.tenant(child).name
            )));
        }
        Ok(self.index.quotas.subtree(handle).collect())
    }

    /// Returns true if the tenant was deleted, and false if it exists or is unknown.
    pub fn is_deleted(&self, id: TenantId) -> bool {
        self.tenant_with_id(id).is_some_and(|handle| self.tenant(handle).is_deleted())
    }

    /// Returns true if the tenant's files are to be deleted. That is never so for an unknown tenant.
    pub fn is_erased(&self, id: TenantId) -> bool {
        self.tenant_with_id(id).is_some_and(|handle| self.tenant(handle).erasure_number().is_some())
    }

    /// Returns the latest deleted tenant that had this name.
    pub fn last_deleted(&self, name: &str) -> Option<TenantHandle> {
        let (found, handle) = self.index.deleted_tenants().get_prev(&(name.to_owned(), LAST_TENANT))?;
        (found == name).then_some(*handle)
    }

    /// Returns a tenant, and then its deleted children with their descendants.
    pub fn deleted_subtree(&self, root: TenantHandle) -> Vec<TenantHandle> {
        let mut subtree = Vec::new();
        let mut unvisited = vec![root];
        while let Some(tenant) = unvisited.pop() {
            let children = (Some(tenant), false, FIRST_TENANT)..=(Some(tenant), true, LAST_TENANT);
            unvisited.extend(self.index.deleted_children().range(children).map(|(.., child)| *child));
            subtree.push(tenant);
        }
        subtree
    }

    /// Returns the number of the latest erasure, or 0 if there was none.
    pub fn last_erasure(&self) -> u64 {
        self.index.erasures().get_max().map_or(0, |(number, _)| *number)
    }

    /// Iterates over the erasures with a higher number, in ascending order.
    pub fn erasures_after(&self, number: u64) -> impl Iterator<Item = (u64, &Tenant)> {
        let later = self.index.erasures().range(number.saturating_add(1)..);
        later.map(|(number, handle)| (*number, self.tenant(*handle)))
    }

    /// Returns the number up to which a host has carried out all erasures.
    pub fn confirmed_erasures(&self, host: DataHost) -> u64 {
        self.tables.confirmed_erasures().get(&host).copied().unwrap_or(0)
    }

    /// Returns true if a host has confirmed that it has no files of a tenant or its descendants.
    pub fn has_erased(&self, host: DataHost, tenant: TenantHandle) -> bool {
        self.tenant(tenant).erasure_number().is_some_and(|number| number <= self.confirmed_erasures(host))
    }

    pub fn nodes_yet_to_erase(&self, tenant: TenantHandle) -> impl Iterator<Item = &Node> {
        let nodes = self.tables.nodes().iter();
        nodes
            .filter(move |(node, _)| !self.has_erased(DataHost::Node(*node), tenant))
            .map(|(_, node)| &**node)
    }

    /// Counts what a tenant has, without its descendants.
    pub fn tenant_contents(&self, tenant: TenantHandle) -> TenantContents {
        let mut contents = TenantContents {
            jobs: self.index.jobs().range(keys_of(tenant)).count() as u64,
            volumes: self.tables.volumes().range(keys_of(tenant)).count() as u64,
            secrets: self.tables.secrets().range(keys_of(tenant)).count() as u64,
            variables: self.tables.variables().range(keys_of(tenant)).count() as u64,
            tokens: self.index.tokens_of(tenant).count() as u64,
            ..TenantContents::default()
        };

        for job in self.index.job_records_of(tenant) {
            let active = self.index.active_runs_of(job).count();
            let all = self.index.runs_of(job).count() + self.index.summaries_of(job).count();
            contents.active_runs += active as u64;
            contents.finished_runs += (all - active) as u64;
        }

        let blobs = self.tables.blobs().range((tenant, Digest::default())..);
        for (_, blob) in blobs.take_while(|((owner, _), _)| *owner == tenant) {
            contents.blobs += 1;
            contents.blob_bytes += blob.size;
        }
        contents
    }
}
