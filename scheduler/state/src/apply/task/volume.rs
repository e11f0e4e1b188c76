//! Node-local volumes. A volume is bound to the node on which the first task that uses it is placed.

use std::collections::BTreeSet;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, NodeHandle, RunId, TenantHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::{FileLocation, Volume};

use crate::apply::Change;
use crate::shares::SharedResource;

impl Change<'_> {
    /// Creates the volumes that a task needs and that do not exist yet, on the node where the task was
    /// placed. Creates none if they exceed the tenant's share.
    pub(super) fn create_volumes(
        &mut self,
        tenant: TenantHandle,
        names: Vec<String>,
        attempt: AttemptHandle,
        node: NodeHandle,
    ) -> Result<(), Rejection> {
        self.state.check_share(tenant, SharedResource::Volumes, names.len() as u64)?;
        for name in names {
            let volume =
                Volume { files: FileLocation::Node(node), number: attempt.0, created: self.now, used: false };
            self.state.insert_volume(tenant, name, volume);
        }
        Ok(())
    }

    /// Fails if a spec needs more new volumes than the tenant's share allows.
    pub(in crate::apply) fn check_volume_limit(
        &self,
        tenant: TenantHandle,
        spec: &JobSpec,
    ) -> Result<(), Rejection> {
        let replicas = spec.service.as_ref().map_or(1, |service| service.replicas.max());
        let mounts = spec.tasks.iter().flat_map(|task| &task.volumes);
        let names = mounts.flat_map(|mount| (0..replicas).map(|index| mount.name_for(index)));
        let new: BTreeSet<_> = names.filter(|name| self.state.volume(tenant, name).is_none()).collect();
        self.state.check_share(tenant, SharedResource::Volumes, new.len() as u64)
    }

    /// Marks an attempt's volumes as used, meaning that they may contain files.
    pub(super) fn use_volumes(&mut self, handle: AttemptHandle) {
        for key in self.unused_volumes(handle) {
            self.state.tables.volumes.update(&key, |volume| volume.used = true);
        }
    }

    /// Deletes volumes that were created only for an attempt that never started, so that they can be bound to
    /// another node.
    pub(super) fn drop_unused_volumes(&mut self, handle: AttemptHandle) {
        let node = self.state.attempt(handle).node;
        for key in self.unused_volumes(handle) {
            let is_here =
                self.state.tables.volumes.get(&key).is_some_and(|v| v.files == FileLocation::Node(node));
            if is_here && self.run_using_volume(key.0, &key.1, node).is_none() {
                self.state.remove_volume(&key);
                self.emit(StateEvent::VolumeRemoved(node));
            }
        }
    }

    /// Returns the attempt's volumes that no started task has used yet.
    fn unused_volumes(&self, handle: AttemptHandle) -> Vec<(TenantHandle, String)> {
        let step = self.state.step(self.state.task(self.state.attempt(handle).task).step);
        if self.state.task_spec(step).volumes.is_empty() {
            return Vec::new();
        }
        let tenant = self.state.job(self.state.run(step.run).job).tenant;
        let is_unused = |name: &String| self.state.volume(tenant, name).is_some_and(|volume| !volume.used);
        let names = self.state.volume_names(step).filter(is_unused);
        names.map(|name| (tenant, name)).collect()
    }

    /// Returns a run that has a live attempt using this volume on the node.
    fn run_using_volume(&self, tenant: TenantHandle, name: &str, node: NodeHandle) -> Option<RunId> {
        self.state.index.attempts_on(node).find_map(|attempt| {
            let step = self.state.step(self.state.task(self.state.attempt(attempt).task).step);
            let run = self.state.run(step.run);
            let is_user = self.state.job(run.job).tenant == tenant
                && self.state.volume_names(step).any(|used| used == name);
            is_user.then_some(run.id)
        })
    }

    /// Deletes a volume that is not in use. Its node then removes the files.
    pub(in crate::apply) fn delete_volume(&mut self, tenant: &str, name: &str) -> Result<Reply, Rejection> {
        let handle = self.state.resolve_tenant(tenant)?;
        let unknown = || Rejection::UnknownVolume { tenant: tenant.to_owned(), volume: name.to_owned() };
        let FileLocation::Node(node) = self.state.volume(handle, name).ok_or_else(unknown)?.files else {
            return Err(unknown());
        };
        if let Some(run) = self.run_using_volume(handle, name, node) {
            return Err(Rejection::InUse(format!(
                "volume `{name}` is in use by run {run}; wait for it to finish, or run `berth run \
                 cancel {run}`"
            )));
        }
        self.state.remove_volume(&(handle, name.to_owned()));
        self.emit(StateEvent::VolumeRemoved(node));
        Ok(Reply::Done)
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
