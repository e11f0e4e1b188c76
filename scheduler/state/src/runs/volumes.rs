//! Node-local volumes. A volume is bound to the node on which the first task that uses it is placed.
//! The first service that writes to a volume becomes its owner, and any other writer must say `shared`.
//!
//! A volume is a tenant's named directory that outlives runs. Its record is created at placement, before the
//! directory is, and two flags track what has happened since. `used` means that a task may have written to
//! it. Until then, a failed start deletes the record, so that the volume is not stuck on a node where its
//! task cannot run. `exists` means that a task is known to have started with it, so the node must not replace
//! a missing directory with an empty one.
//!
//! A mount is "exclusive" if it is neither read-only nor `shared`.

use std::collections::BTreeSet;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, StepHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, VolumeMount};
use berth_types::model::{FileLocation, Run, Volume};

use super::affinity::{volume_names, volume_owners};
use super::job::control::purge_deleted_job;
use super::tables;
use crate::store::{Change, SharedResource};
use crate::{hooks, store};

/// Maximum number of volumes listed in an error message.
const LISTED_VOLUMES_MAX: usize = 3;

/// Creates the volumes that a task needs on the node where it is being placed, and makes a service the owner of those
/// that it writes to. Changes nothing if they exceed the tenant's share or have another writer.
pub(super) fn claim_volumes(
    cx: &mut Change<'_>,
    step: StepHandle,
    attempt: AttemptHandle,
    node: NodeHandle,
) -> Result<(), Rejection> {
    let step = cx.state.step(step);
    let mounts = &cx.state.task_spec(step).volumes;
    if mounts.is_empty() {
        return Ok(());
    }

    let job = cx.state.run(step.run).job;
    let tenant = cx.state.job(job).tenant;
    let service = cx.state.service(job).map(|_| job);

    let mut claims = Vec::new();
    for (mount, name) in mounts.iter().zip(volume_names(cx.state, step)) {
        check_writer(cx, tenant, &name, mount, service.map(|job| cx.state.job(job).name.as_str()))?;

        let owner = if mount.is_exclusive() { service } else { None };
        let takes_ownership =
            owner.is_some() && cx.state.volume(tenant, &name).is_some_and(|volume| volume.owner.is_none());
        if takes_ownership
            && let Some(Run { id: run, .. }) =
                run_using_volume(cx, tenant, &name, node, VolumeMount::is_exclusive)
        {
            return Err(Rejection::InUse(format!(
                "cannot write to volume `{name}` until run {run} has finished with it"
            )));
        }
        claims.push((name, owner));
    }

    let new = claims.iter().filter(|(name, _)| cx.state.volume(tenant, name).is_none());
    store::check_share(cx.state, tenant, SharedResource::Volumes, new.count() as u64)?;

    for (name, owner) in claims {
        let volume = cx.state.volume(tenant, &name).cloned().unwrap_or(Volume {
            files: FileLocation::Node(node),
            number: attempt.0,
            created: cx.now,
            used: false,
            exists: false,
            owner: None,
            rank: None,
        });
        tables::volumes::insert(cx.state, (tenant, name), Volume { owner: volume.owner.or(owner), ..volume });
    }
    Ok(())
}

/// Rejects a second writer of a service's volume. `service` is the name of the service that mounts it, or `None` for a job.
fn check_writer(
    cx: &Change<'_>,
    tenant: TenantHandle,
    name: &str,
    mount: &VolumeMount,
    service: Option<&str>,
) -> Result<(), Rejection> {
    let Some(owner) = cx.state.volume(tenant, name).and_then(|volume| volume.owner) else { return Ok(()) };
    let owner = cx.state.job(owner);
    let is_owner = service == Some(owner.name.as_str());
    if is_owner || !mount.is_exclusive() {
        return Ok(());
    }

    let keys = if owner.deleted { ", which was deleted, but whose keys are kept with it" } else { "" };
    Err(Rejection::InUse(format!(
        "cannot write to volume `{name}`: it belongs to service `{}`{keys}; use another volume, mount it with `:ro`, or \
         allow a second writer with `{{ name: '{}', path: {}, shared: true }}`",
        owner.name, mount.name, mount.path
    )))
}

/// Fails if a spec writes to another service's volumes, or needs more new ones than the tenant's share allows.
pub(super) fn check_volumes(cx: &Change<'_>, tenant: TenantHandle, spec: &JobSpec) -> Result<(), Rejection> {
    let replicas = spec.service.as_ref().map_or(1, |service| service.replicas.max());
    let mounts = spec.tasks.iter().flat_map(|task| &task.volumes);
    let service = spec.service.as_ref().map(|_| spec.name.as_str());

    let mut new = BTreeSet::new();
    for mount in mounts {
        for name in (0..replicas).map(|index| mount.name_for(index)) {
            check_writer(cx, tenant, &name, mount, service)?;
            if cx.state.volume(tenant, &name).is_none() {
                new.insert(name);
            }
        }
    }

    store::check_share(cx.state, tenant, SharedResource::Volumes, new.len() as u64)
}

/// Marks an attempt's volumes as used, meaning that they may contain files.
pub(super) fn use_volumes(cx: &mut Change<'_>, handle: AttemptHandle) {
    let has_started = cx.state.attempt(handle).started.is_some();
    for key in volumes_of(cx, handle, |volume| !volume.exists) {
        tables::volumes::update(cx.state, &key, |volume| {
            volume.used = true;
            volume.exists = has_started;
        });
    }
}

/// Deletes volumes that were created only for an attempt that never started, so that they can be bound to
/// another node.
pub(super) fn drop_unused_volumes(cx: &mut Change<'_>, handle: AttemptHandle) {
    let node = cx.state.attempt(handle).node;
    for key in volumes_of(cx, handle, |volume| !volume.used) {
        let (tenant, name) = &key;
        let volume = cx.state.tables.volumes().get(&key);
        let is_here = volume.is_some_and(|volume| volume.files == FileLocation::Node(node));
        if is_here && run_using_volume(cx, *tenant, name, node, |_| true).is_none() {
            remove_volume(cx, &key, node);
        }
    }
}

/// Returns the attempt's volumes that pass a test.
fn volumes_of(
    cx: &Change<'_>,
    handle: AttemptHandle,
    test: fn(&Volume) -> bool,
) -> Vec<(TenantHandle, String)> {
    let step = cx.state.step(cx.state.task(cx.state.attempt(handle).task).step);
    if cx.state.task_spec(step).volumes.is_empty() {
        return Vec::new();
    }

    let tenant = cx.state.job(cx.state.run(step.run).job).tenant;
    let names = volume_names(cx.state, step).filter(|name| cx.state.volume(tenant, name).is_some_and(test));
    names.map(|name| (tenant, name)).collect()
}

/// Returns a run that has a live attempt using this volume on the node, with a mount that passes a test.
pub(crate) fn run_using_volume<'a>(
    cx: &'a Change<'_>,
    tenant: TenantHandle,
    name: &str,
    node: NodeHandle,
    test: fn(&VolumeMount) -> bool,
) -> Option<&'a Run> {
    cx.state.index.attempts_on(node).find_map(|attempt| {
        let step = cx.state.step(cx.state.task(cx.state.attempt(attempt).task).step);
        let run = cx.state.run(step.run);
        let is_user = cx.state.job(run.job).tenant == tenant
            && volume_names(cx.state, step)
                .zip(&cx.state.task_spec(step).volumes)
                .any(|(used, mount)| used == name && test(mount));
        is_user.then_some(run)
    })
}

/// Deletes a volume that is not in use. Its node then removes the files.
pub(crate) fn delete_volume(cx: &mut Change<'_>, tenant: &str, name: &str) -> Result<Reply, Rejection> {
    let handle = cx.state.resolve_tenant(tenant)?;
    let unknown = || Rejection::UnknownVolume { tenant: tenant.to_owned(), volume: name.to_owned() };
    let FileLocation::Node(node) = cx.state.volume(handle, name).ok_or_else(unknown)?.files else {
        return Err(unknown());
    };
    if let Some(Run { id: run, .. }) = run_using_volume(cx, handle, name, node, |_| true) {
        return Err(Rejection::InUse(format!(
            "volume `{name}` is in use by run {run}; wait for it to finish, or run `berth run \
                 cancel {run}`, or `berth service stop` if it belongs to a service"
        )));
    }

    remove_volume(cx, &(handle, name.to_owned()), node);
    Ok(Reply::Done)
}

pub(crate) fn remove_volume(cx: &mut Change<'_>, key: &(TenantHandle, String), node: NodeHandle) {
    let owner = cx.state.tables.volumes().get(key).and_then(|volume| volume.owner);
    tables::volumes::remove(cx.state, key);
    cx.emit(StateEvent::VolumeRemoved(node));

    // A deleted service keeps its record and its keys until its last volume is gone.
    if let Some(owner) = owner
        && cx.state.job(owner).deleted
    {
        hooks::release_service_data(cx, owner);
        purge_deleted_job(cx, owner);
    }
}

/// Passes a service's volumes to another service, or to none.
pub(crate) fn transfer_volumes(cx: &mut Change<'_>, from: JobHandle, to: Option<JobHandle>) {
    let tenant = cx.state.job(from).tenant;
    let owned = volume_owners(cx.state, tenant).filter(|(_, owner)| *owner == from);
    let names: Vec<String> = owned.map(|(name, _)| name.to_owned()).collect();
    cx.spend_saturating(names.len());
    for name in names {
        tables::volumes::update(cx.state, &(tenant, name), |volume| volume.owner = to);
    }
}

/// Sets the rank of the volume that a service's index writes to, if it has one of its own, and returns the previous rank.
///
/// The rank is the index's place in the order that decides which instances a service keeps when it scales
/// down. It is saved in the volume when the service is deleted.
pub(crate) fn swap_volume_rank(
    cx: &mut Change<'_>,
    job: JobHandle,
    index: u32,
    rank: Option<u32>,
) -> Option<u32> {
    let job = cx.state.job(job);
    let mounts = &cx.state.spec(job.spec).tasks[0].volumes;
    let mount = mounts.iter().find(|mount| mount.is_indexed() && mount.is_exclusive())?;

    let key = (job.tenant, mount.name_for(index));
    cx.spend_on_reads(1);
    tables::volumes::update(cx.state, &key, |volume| std::mem::replace(&mut volume.rank, rank))?
}

/// Fails if a node has volumes, because they would be lost with it.
pub(crate) fn check_volumes_on(cx: &Change<'_>, node: NodeHandle, name: &str) -> Result<(), Rejection> {
    let on_node =
        cx.state.tables.volumes().iter().filter(|(_, volume)| volume.files == FileLocation::Node(node));
    let names: Vec<String> = on_node
        .map(|((tenant, volume), _)| format!("{}/{volume}", cx.state.tenant(*tenant).name))
        .take(LISTED_VOLUMES_MAX)
        .collect();
    if names.is_empty() {
        return Ok(());
    }

    Err(Rejection::InUse(format!(
        "node `{name}` has volumes ({}); delete them with `berth volume delete`, or stop the agent and \
             discard them all with `berth node remove --dead {name}`",
        names.join(", ")
    )))
}

/// Adds a volume that a node has reported after a restore, and returns the one that had its name.
pub(crate) fn replace_volume(
    cx: &mut Change<'_>,
    tenant: TenantHandle,
    name: &str,
    volume: Volume,
) -> Option<Volume> {
    tables::volumes::insert(cx.state, (tenant, name.to_owned()), volume)
}
