//! Volumes: the first task that names one decides on which node it is.

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::{AttemptHandle, NodeHandle, RunId, TenantHandle};
use berth_types::job_spec::{JobSpec, TaskSpec};
use berth_types::model::{Files, Volume};

use crate::apply::Change;

/// The most volumes of a cluster. Each node hears the names of all that it has at once.
const VOLUMES_MAX: usize = 50_000;

impl Change<'_> {
    /// Makes the volumes of a task that do not exist, on the node that it was given to.
    pub(super) fn make_volumes(
        &mut self,
        tenant: TenantHandle,
        names: Vec<String>,
        attempt: AttemptHandle,
        node: NodeHandle,
    ) {
        for name in names {
            let volume =
                Volume { files: Files::Node(node), number: attempt.0, created: self.now, used: false };
            self.state.tables.volumes.insert((tenant, name), volume);
        }
    }

    /// Fails if a spec names a new volume and the cluster has the most that it can have.
    pub(in crate::apply) fn check_room_for_volumes(
        &self,
        tenant: TenantHandle,
        spec: &JobSpec,
    ) -> Result<(), Refusal> {
        let mut names = spec.tasks.iter().flat_map(|task| &task.volumes);
        let is_full = self.state.tables.volumes.len() >= VOLUMES_MAX;
        if is_full && names.any(|volume| self.state.volume(tenant, &volume.name).is_none()) {
            return Err(Refusal::Full { what: "volumes of a cluster".into(), limit: VOLUMES_MAX as u64 });
        }
        Ok(())
    }

    /// Notes that the volumes of an attempt may hold files from now on.
    pub(super) fn use_volumes(&mut self, handle: AttemptHandle) {
        for key in self.unused_volumes(handle) {
            self.state.tables.volumes.update(&key, |volume| volume.used = true);
        }
    }

    /// Forgets the volumes that were only made for an attempt which never began, so that another node can have them.
    pub(super) fn drop_unused_volumes(&mut self, handle: AttemptHandle) {
        let node = self.state.attempt(handle).node;
        for key in self.unused_volumes(handle) {
            let is_here = self.state.tables.volumes.get(&key).is_some_and(|v| v.files == Files::Node(node));
            if is_here && self.user_of_volume(key.0, &key.1, node).is_none() {
                self.state.tables.volumes.remove(&key);
                self.emit(Event::VolumeRemoved(node));
            }
        }
    }

    /// The volumes of an attempt with which no task has started yet.
    fn unused_volumes(&self, handle: AttemptHandle) -> Vec<(TenantHandle, String)> {
        let step = self.state.step(self.state.task(self.state.attempt(handle).task).step);
        let volumes = &self.state.task_spec(step).volumes;
        if volumes.is_empty() {
            return Vec::new();
        }
        let tenant = self.state.job(self.state.run(step.run).job).tenant;
        let is_unused = |name: &String| self.state.volume(tenant, name).is_some_and(|volume| !volume.used);
        let names = volumes.iter().map(|volume| volume.name.clone()).filter(is_unused);
        names.map(|name| (tenant, name)).collect()
    }

    /// Returns a run with a live attempt that uses a volume of this node.
    fn user_of_volume(&self, tenant: TenantHandle, name: &str, node: NodeHandle) -> Option<RunId> {
        let uses = |task: &TaskSpec| task.volumes.iter().any(|volume| volume.name == name);
        self.state.index.attempts_on(node).find_map(|attempt| {
            let step = self.state.step(self.state.task(self.state.attempt(attempt).task).step);
            let run = self.state.run(step.run);
            let is_user = self.state.job(run.job).tenant == tenant && uses(self.state.task_spec(step));
            is_user.then_some(run.id)
        })
    }

    /// Forgets a volume that no task uses. Its node then deletes the files.
    pub(in crate::apply) fn delete_volume(&mut self, tenant: &str, name: &str) -> Result<Reply, Refusal> {
        let handle = self.state.known_tenant(tenant)?;
        let unknown = || Refusal::UnknownVolume { tenant: tenant.to_owned(), volume: name.to_owned() };
        let Files::Node(node) = self.state.volume(handle, name).ok_or_else(unknown)?.files else {
            return Err(unknown());
        };
        if let Some(run) = self.user_of_volume(handle, name, node) {
            return Err(Refusal::InUse(format!(
                "volume `{name}` is used by run {run}; wait for its end, or end it with `berth run cancel {run}`"
            )));
        }
        self.state.tables.volumes.remove(&(handle, name.to_owned()));
        self.emit(Event::VolumeRemoved(node));
        Ok(Reply::Done)
    }

    /// Fails if a node has volumes, because they would be lost with it.
    pub(in crate::apply) fn check_volumes_on(&self, node: NodeHandle, name: &str) -> Result<(), Refusal> {
        let on_node =
            self.state.tables.volumes.iter().filter(|(_, volume)| volume.files == Files::Node(node));
        let names: Vec<String> = on_node
            .map(|((tenant, volume), _)| format!("{}/{volume}", self.state.tenant(*tenant).name))
            .take(3)
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(Refusal::InUse(format!(
            "node `{name}` has volumes ({}); `berth volume delete` deletes one, and `--dead` gives all of them up",
            names.join(", ")
        )))
    }
}
