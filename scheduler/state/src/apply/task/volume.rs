//! Node-local volumes. A volume is bound to the node on which the first task that uses it is placed.
//! The first service that writes to a volume becomes its owner, and any other writer must say `shared` (ADR 148).

use std::collections::BTreeSet;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle, StepHandle, TenantHandle};
use berth_types::job_spec::{JobSpec, VolumeMount};
use berth_types::model::{FileLocation, Run, Volume};

use crate::apply::Change;
use crate::shares::SharedResource;

impl Change<'_> {
    /// Creates the volumes that a task needs on the node where it is being placed, and makes a service the owner of those
    /// that it writes to. Changes nothing if they exceed the tenant's share or have another writer.
    pub(super) fn claim_volumes(
        &mut self,
        step: StepHandle,
        attempt: AttemptHandle,
        node: NodeHandle,
    ) -> Result<(), Rejection> {
        let step = self.state.step(step);
        let mounts = &self.state.task_spec(step).volumes;
        if mounts.is_empty() {
            return Ok(());
        }
        let job = self.state.run(step.run).job;
        let tenant = self.state.job(job).tenant;
        let service = self.state.service(job).map(|_| job);
        let mut claims = Vec::new();
        for (mount, name) in mounts.iter().zip(self.state.volume_names(step)) {
            self.check_writer(tenant, &name, mount, service.map(|job| self.state.job(job).name.as_str()))?;
            let owner = service.filter(|_| mount.is_exclusive());
            if owner.is_some()
                && self.state.volume(tenant, &name).is_some_and(|volume| volume.owner.is_none())
                && let Some(Run { id: run, .. }) =
                    self.run_using_volume(tenant, &name, node, VolumeMount::is_exclusive)
            {
                return Err(Rejection::InUse(format!(
                    "cannot write to volume `{name}` until run {run} has finished with it"
                )));
            }
            claims.push((name, owner));
        }
        let new = claims.iter().filter(|(name, _)| self.state.volume(tenant, name).is_none());
        self.state.check_share(tenant, SharedResource::Volumes, new.count() as u64)?;
        for (name, owner) in claims {
            let volume = self.state.volume(tenant, &name).cloned().unwrap_or(Volume {
                files: FileLocation::Node(node),
                number: attempt.0,
                created: self.now,
                used: false,
                exists: false,
                owner: None,
                rank: None,
            });
            self.state.insert_volume(tenant, name, Volume { owner: volume.owner.or(owner), ..volume });
        }
        Ok(())
    }

    /// Rejects a second writer of a service's volume. `service` is the name of the service that mounts it, or `None` for a job.
    fn check_writer(
        &self,
        tenant: TenantHandle,
        name: &str,
        mount: &VolumeMount,
        service: Option<&str>,
    ) -> Result<(), Rejection> {
        let owner =
            self.state.volume(tenant, name).and_then(|volume| volume.owner).map(|job| self.state.job(job));
        let Some(owner) = owner.filter(|owner| mount.is_exclusive() && service != Some(&owner.name)) else {
            return Ok(());
        };
        let keys = if owner.deleted { ", which was deleted, but whose keys are kept with it" } else { "" };
        Err(Rejection::InUse(format!(
            "cannot write to volume `{name}`: it belongs to service `{}`{keys}; use another volume, mount it with `:ro`, or \
         allow a second writer with `{{ name: {}, path: {}, shared: true }}`",
            owner.name, mount.name, mount.path
        )))
    }

    /// Fails if a spec writes to another service's volumes, or needs more new ones than the tenant's share allows.
    pub(in crate::apply) fn check_volumes(
        &self,
        tenant: TenantHandle,
        spec: &JobSpec,
    ) -> Result<(), Rejection> {
        let replicas = spec.service.as_ref().map_or(1, |service| service.replicas.max());
        let mounts = spec.tasks.iter().flat_map(|task| &task.volumes);
        let service = spec.service.as_ref().map(|_| spec.name.as_str());
        let mut new = BTreeSet::new();
        for mount in mounts {
            for name in (0..replicas).map(|index| mount.name_for(index)) {
                self.check_writer(tenant, &name, mount, service)?;
                new.extend(self.state.volume(tenant, &name).is_none().then_some(name));
            }
        }
        self.state.check_share(tenant, SharedResource::Volumes, new.len() as u64)
    }

    /// Marks an attempt's volumes as used, meaning that they may contain files.
    pub(super) fn use_volumes(&mut self, handle: AttemptHandle) {
        let has_started = self.state.attempt(handle).started.is_some();
        for key in self.volumes_of(handle, |volume| !volume.exists) {
            self.state.tables.volumes.update(&key, |volume| {
                volume.used = true;
                volume.exists = has_started;
            });
        }
    }

    /// Deletes volumes that were created only for an attempt that never started, so that they can be bound to
    /// another node.
    pub(super) fn drop_unused_volumes(&mut self, handle: AttemptHandle) {
        let node = self.state.attempt(handle).node;
        for key in self.volumes_of(handle, |volume| !volume.used) {
            let is_here =
                self.state.tables.volumes.get(&key).is_some_and(|v| v.files == FileLocation::Node(node));
            if is_here && self.run_using_volume(key.0, &key.1, node, |_| true).is_none() {
                self.remove_volume(&key, node);
            }
        }
    }

    /// Returns the attempt's volumes that pass a test.
    fn volumes_of(&self, handle: AttemptHandle, test: fn(&Volume) -> bool) -> Vec<(TenantHandle, String)> {
        let step = self.state.step(self.state.task(self.state.attempt(handle).task).step);
        if self.state.task_spec(step).volumes.is_empty() {
            return Vec::new();
        }
        let tenant = self.state.job(self.state.run(step.run).job).tenant;
        let names =
            self.state.volume_names(step).filter(|name| self.state.volume(tenant, name).is_some_and(test));
        names.map(|name| (tenant, name)).collect()
    }

    /// Returns a run that has a live attempt using this volume on the node, with a mount that passes a test.
    pub(in crate::apply) fn run_using_volume(
        &self,
        tenant: TenantHandle,
        name: &str,
        node: NodeHandle,
        test: fn(&VolumeMount) -> bool,
    ) -> Option<&Run> {
        self.state.index.attempts_on(node).find_map(|attempt| {
            let step = self.state.step(self.state.task(self.state.attempt(attempt).task).step);
            let run = self.state.run(step.run);
            let is_user = self.state.job(run.job).tenant == tenant
                && self
                    .state
                    .volume_names(step)
                    .zip(&self.state.task_spec(step).volumes)
                    .any(|(used, mount)| used == name && test(mount));
            is_user.then_some(run)
        })
    }

    /// Deletes a volume that is not in use. Its node then removes the files.
    pub(in crate::apply) fn delete_volume(&mut self, tenant: &str, name: &str) -> Result<Reply, Rejection> {
        let handle = self.state.resolve_tenant(tenant)?;
        let unknown = || Rejection::UnknownVolume { tenant: tenant.to_owned(), volume: name.to_owned() };
        let FileLocation::Node(node) = self.state.volume(handle, name).ok_or_else(unknown)?.files else {
            return Err(unknown());
        };
        if let Some(Run { id: run, .. }) = self.run_using_volume(handle, name, node, |_| true) {
            return Err(Rejection::InUse(format!(
                "volume `{name}` is in use by run {run}; wait for it to finish, or run `berth run \
                 cancel {run}`"
            )));
        }
        self.remove_volume(&(handle, name.to_owned()), node);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn remove_volume(&mut self, key: &(TenantHandle, String), node: NodeHandle) {
        let owner = self.state.tables.volumes.get(key).and_then(|volume| volume.owner);
        self.state.remove_volume(key);
        self.emit(StateEvent::VolumeRemoved(node));
        if let Some(owner) = owner.filter(|owner| self.state.job(*owner).deleted) {
            self.release_service_data(owner);
            self.purge_deleted_job(owner);
        }
    }

    /// Passes a service's volumes to another service, or to none.
    pub(in crate::apply) fn transfer_volumes(&mut self, from: JobHandle, to: Option<JobHandle>) {
        let tenant = self.state.job(from).tenant;
        let owned = self.state.volume_owners(tenant).filter(|(_, owner)| *owner == from);
        let names: Vec<String> = owned.map(|(name, _)| name.to_owned()).collect();
        self.spend_saturating(names.len());
        for name in names {
            self.state.tables.volumes.update(&(tenant, name), |volume| volume.owner = to);
        }
    }

    /// Sets the rank of the volume that a service's index writes to, if it has one of its own, and returns the previous rank.
    pub(in crate::apply) fn swap_volume_rank(
        &mut self,
        job: JobHandle,
        index: u32,
        rank: Option<u32>,
    ) -> Option<u32> {
        let job = self.state.job(job);
        let mount = self.state.spec(job.spec).tasks[0]
            .volumes
            .iter()
            .find(|mount| mount.is_indexed() && mount.is_exclusive())?;
        let key = (job.tenant, mount.name_for(index));
        self.spend_on_reads(1);
        self.state.tables.volumes.update(&key, |volume| std::mem::replace(&mut volume.rank, rank))?
    }

    /// Fails if a node has volumes, because they would be lost with it.
    pub(in crate::apply) fn check_volumes_on(&self, node: NodeHandle, name: &str) -> Result<(), Rejection> {
        let on_node =
            self.state.tables.volumes.iter().filter(|(_, volume)| volume.files == FileLocation::Node(node));
        let names: Vec<String> = on_node
            .map(|((tenant, volume), _)| format!("{}/{volume}", self.state.tenant(*tenant).name))
            .take(3)
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Rejection::InUse(format!(
            "node `{name}` has volumes ({}); delete them with `berth volume delete`, or pass \
             `--dead` to discard them all",
            names.join(", ")
        )))
    }
}
