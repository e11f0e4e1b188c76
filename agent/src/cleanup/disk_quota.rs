//! Measures each tenant's disk usage in the data directory, and carries out the decisions of [`quota::enforce`].
//!
//! Quotas are enforced after the fact. Each periodic cleanup calls `evaluate`, which measures the directories
//! and returns what to delete, which tasks to stop, and which tenants to *block* from storing more files. The
//! cleanup passes that to the supervisor, and then calls `reclaim` to delete the *leftovers*, the files that
//! no running task needs. These include the files of *forgotten* attempts, which the servers no longer track.
//!
//! A task can fill the disk between two measurements, with data that the agent must not delete. For that case
//! the agent preallocates a *reserve* of space and inodes. It releases the reserve once the culprits are
//! blocked, so that other tenants can keep working, and allocates it again when there is room.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_daemon::metrics::{Gauge, Registry};
use berth_executors::images::cache_entries;
use berth_shim::record::{LAUNCH_SPEC_FILE, LaunchSpec, Record};
use berth_shim::{TASK_DIR, cache};
use berth_types::id::AttemptHandle;
use berth_types::model::{Run, Volume, VolumeDir};
use tokio::task::spawn_blocking;

use super::run_dirs::RunDirs;
use crate::disk::quota::{self, Actions, Leftover, Owner, Pressure, Settings, TenantUsage};
use crate::disk::reserve::{InodeReserve, Reserve};
use crate::disk::space::Space;
use crate::disk::{TRASH, VOLUMES, log_failure, measure, trash};
use crate::journal::{LAYERS, UPLOADS, VENVS};
use crate::supervisor::{DiskUsers, Input};

/// Upper bound on the default amount of emergency disk space, in bytes.
const RESERVE_MAX: u64 = 1 << 30;
/// Unused layers are evicted until a tenth of the disk is free, or this many bytes.
const ROOM_FOR_PULLS_MAX: u64 = 10 << 30;
/// Interval for polling free space.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tenants blocked at once. Limited so that the reasons for blocking them fit in the node's
/// status report.
const MAX_BLOCKED: usize = 100;

#[derive(Debug)]
pub(crate) struct DiskQuotas {
    settings: Settings,
    data_dir: PathBuf,
    run_dirs: RunDirs,
    /// Whether run directories count toward the quotas. False if they are on shared storage.
    counts_run_dirs: bool,
    reserve: Reserve,
    inode_reserve: InodeReserve,
    /// The measured sizes of forgotten attempts, which change only when the agent deletes from them.
    forgotten_sizes: BTreeMap<AttemptHandle, [(u64, Leftover); 2]>,
    /// False if the file system is known not to support fallocate(2).
    can_reserve: bool,
    /// True if, at the last check, the disk was full even though every tenant was within its quota.
    was_overcommitted: bool,
    blocked: Gauge,
    reserved: Gauge,
    size: Gauge,
    free: Gauge,
}

impl DiskQuotas {
    /// Sets up disk quotas for `data_dir`. If there is enough free space, preallocates a file that can be
    /// deleted when the disk fills up.
    pub(crate) fn open(
        settings: Settings,
        data_dir: PathBuf,
        run_dirs: RunDirs,
        counts_run_dirs: bool,
        registry: &Registry,
    ) -> DiskQuotas {
        let reserve = Reserve::new(&data_dir);
        let metrics = registry.component("agent");
        let mut quotas = DiskQuotas {
            settings,
            inode_reserve: InodeReserve::new(&data_dir),
            forgotten_sizes: BTreeMap::new(),
            data_dir,
            run_dirs,
            counts_run_dirs,
            can_reserve: true,
            was_overcommitted: false,
            reserve,
            blocked: metrics
                .gauge("over_quota_tenants", "Tenants that are over their disk quota on this node"),
            size: metrics.gauge("disk_bytes", "Size of the data directory's file system, in bytes"),
            free: metrics
                .gauge("disk_free_bytes", "Free space on the data directory's file system, in bytes"),
            reserved: metrics.gauge(
                "reserve_bytes",
                "Emergency disk space currently reserved, in bytes; 0 after it has been released",
            ),
        };
        quotas.allocate_reserve();
        quotas
    }

    /// Returns the tenants that were blocked when the previous agent process released the emergency disk
    /// space.
    pub(crate) fn previously_blocked(&self) -> BTreeMap<String, String> {
        self.reserve.blocked()
    }

    /// Returns the number of bytes to free before the disk is healthy again, or 0 if it is not full. To avoid
    /// flapping, a healthy disk needs twice the minimum free space, plus room for the emergency reserve file.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let Some(space) = Space::of(&self.data_dir) else { return 0 };
        let Ok(is_released) = self.reserve.is_released() else { return 0 };
        let target = if is_released {
            self.reserve_size(space).saturating_add(2 * space.free_min())
        } else if space.free < space.free_min() {
            2 * space.free_min()
        } else {
            0
        };
        target.saturating_sub(space.free)
    }

    /// Measures disk usage and returns the actions that enforce the quotas. The caller passes them to the
    /// supervisor, which stops tasks and blocks tenants. The caller then calls [`DiskQuotas::reclaim`].
    pub(crate) fn evaluate(&mut self, users: &DiskUsers, stop: &impl Fn() -> bool) -> Actions {
        self.evict_layers(stop);
        self.allocate_reserve();
        let Some(space) = Space::of(&self.data_dir) else {
            return Actions { blocked: users.blocked.clone(), ..Actions::default() };
        };
        if self.settings.reserve != Some(0) && users.blocked.is_empty() {
            self.inode_reserve.allocate(space);
        }

        self.size.set(space.bytes.try_into().unwrap_or(i64::MAX));
        self.free.set(space.free.try_into().unwrap_or(i64::MAX));

        // Clear the flag now, so that an early return below also ends a series of overcommitted checks.
        let was_overcommitted = std::mem::take(&mut self.was_overcommitted);
        let pressure =
            Pressure { space, missing: self.missing_bytes(), has_blocked_tenants: !users.blocked.is_empty() };
        let Some(quota) = self.settings.quota(pressure) else {
            return Actions::default();
        };

        // Charge a minimum size per file, so that a tenant that uses half of all inodes reaches its quota.
        let per_file = quota.bytes.min(space.bytes).checked_div(space.inodes / 2).unwrap_or(0);
        if self.missing_bytes() == 0
            && space.bytes.saturating_sub(space.free) <= quota.bytes
            && space.free_inodes >= space.inodes / 2
        {
            // Total usage is within a single tenant's quota, so skip the directory walk.
            return Actions::default();
        }

        // Attribute all files to tenants. The result is incomplete if a directory cannot be listed, or if the
        // servers cannot be asked for the owners.
        let mut tenants = BTreeMap::new();
        let is_listed = self.add_volumes_and_attempts(&mut tenants, users, per_file, stop);
        self.add_forgotten(&mut tenants, users, per_file, stop);
        let volumes_confirmed = self.confirm_volumes(&mut tenants);
        let run_dirs_confirmed = self.add_run_dirs(&mut tenants, users, per_file, stop);
        let is_complete = is_listed && volumes_confirmed && run_dirs_confirmed;

        let mut actions = quota::enforce(&tenants, quota);
        let missing_bytes = self.missing_bytes();
        self.was_overcommitted = is_complete && missing_bytes > 0 && actions.is_empty();

        // Penalize tenants that are within their quota only if the disk is full at two consecutive checks.
        // The cause may be temporary, such as an attempt that just started or a volume that is still in the
        // trash.
        if was_overcommitted && self.was_overcommitted {
            let is_used_up = matches!(self.reserve.is_released(), Ok(true)) && space.free < space.free_min();
            actions = quota::relieve_full_disk(&tenants, missing_bytes, is_used_up);
        } else if self.was_overcommitted || !is_complete || stop() {
            // This check is inconclusive, so it unblocks nobody.
            actions.blocked.extend(users.blocked.clone());
        }

        Actions { blocked: actions.blocked.into_iter().take(MAX_BLOCKED).collect(), ..actions }
    }

    /// Makes the next evaluation measure all forgotten attempts again.
    pub(crate) fn clear_sizes(&mut self) {
        self.forgotten_sizes.clear();
    }

    /// Deletes the leftovers listed in `actions`, except for those in [`evictions`]. Also releases the emergency
    /// disk space or inodes if the disk is full and the tenants that filled it can no longer write.
    pub(crate) fn reclaim(&mut self, actions: &Actions, users: &DiskUsers, stop: &impl Fn() -> bool) {
        self.blocked.set(actions.blocked.len().try_into().unwrap_or(i64::MAX));

        for leftover in &actions.delete {
            self.delete(leftover, users, stop);
        }
        if let Some(retention) = self.settings.venv_retention {
            let venvs = self.data_dir.join(VENVS);
            for name in names_in(&venvs).unwrap_or_default() {
                self.evict(&venvs.join(name), retention);
            }
        }
        trash::empty(&self.data_dir.join(TRASH), stop);

        // Unless they are blocked, the tenants that filled the disk would use up whatever is released.
        // `users` is the supervisor's state from before this cleanup, so a new block counts as in effect only
        // in a later one.
        let blocks_in_effect =
            !users.blocked_still_writing && actions.blocked.keys().eq(users.blocked.keys());
        if blocks_in_effect
            && actions.stop.is_empty()
            && Space::of(&self.data_dir).is_some_and(Space::lacks_inodes)
        {
            self.inode_reserve.release();
        }

        // The reserve records who was blocked when it was released, so this runs again only if that has
        // changed.
        if blocks_in_effect && self.missing_bytes() > 0 && self.reserve.blocked() != actions.blocked {
            match self.reserve.release(&actions.blocked) {
                Ok(()) => {
                    tracing::error!(
                        "the disk is full: releasing reserved space for tenants within their quota"
                    )
                }
                Err(error) => {
                    tracing::error!(%error, "the disk is full, and the reserved space cannot be released")
                }
            }
        }
    }

    fn delete(&mut self, leftover: &Leftover, users: &DiskUsers, stop: &impl Fn() -> bool) {
        match leftover {
            Leftover::RunDir(name) => {
                let dir = self.run_dirs.path().join(name);
                tracing::warn!(dir = %dir.display(), "deleting the directory of a finished run to free space");
                // Prefer renaming the directory into the trash, so that a retry of the run sees either all
                // files or none. The rename can fail on a full disk, in which case delete in place.
                if trash::discard(&dir, &self.data_dir.join(TRASH)).is_err() {
                    trash::empty(&dir, stop);
                    if let Err(error) = fs::remove_dir(&dir) {
                        tracing::debug!(dir = %dir.display(), %error, "cannot delete the directory of a finished run");
                    }
                }
            }
            Leftover::WorkFiles(attempt) => {
                self.forgotten_sizes.remove(attempt);
                if let Some((dir, _)) = users.forgotten.get(attempt) {
                    trash::empty(&dir.join(TASK_DIR), stop);
                }
            }
            Leftover::Venv(name) => _ = self.evict(&self.data_dir.join(VENVS).join(name), Duration::ZERO),
            Leftover::Layer(entry) => _ = self.evict(entry, Duration::ZERO),
            // The supervisor deletes these; see `evictions`.
            Leftover::Logs(_) | Leftover::Upload(_) => {}
        }
    }

    /// Moves a cache entry to the trash if no task has used it for `min_age`. Returns true if it did.
    fn evict(&self, entry: &Path, min_age: Duration) -> bool {
        let Some(lock) = cache::lock_unused(entry) else { return false };
        let last_use = lock.metadata().and_then(|metadata| metadata.modified());
        if !last_use.is_ok_and(|time| time.elapsed().unwrap_or_default() >= min_age) {
            return false;
        }

        if let Err(error) = trash::discard(entry, &self.data_dir.join(TRASH)) {
            tracing::warn!(entry = %entry.display(), %error, "cannot evict a cache entry");
            return false;
        }
        true
    }

    /// Deletes the expired layers, and the least recently used ones while the cache is too large or the disk is
    /// nearly full. They can be pulled again, so they go before anything of a tenant's.
    fn evict_layers(&self, stop: &impl Fn() -> bool) {
        let layers = self.data_dir.join(LAYERS);
        let Some(entries) = log_failure(cache_entries(&layers), "list", &layers) else { return };
        let total = entries.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add);
        let over_limit = total.saturating_sub(self.settings.image_bytes_max.unwrap_or(u64::MAX));
        let wanted_space =
            |space: Space| (space.bytes / 10).min(ROOM_FOR_PULLS_MAX).saturating_sub(space.free);
        let mut excess =
            over_limit.max(self.missing_bytes()).max(Space::of(&self.data_dir).map_or(0, wanted_space));

        let retention = self.settings.image_retention.unwrap_or(Duration::MAX);
        for entry in entries {
            let min_age = if excess > 0 { Duration::ZERO } else { retention };
            if self.evict(&entry.path, min_age) {
                excess = excess.saturating_sub(entry.bytes);
                trash::empty(&self.data_dir.join(TRASH), stop);
            }
        }
    }

    /// Measures volumes, tracked attempts and caches. Returns false if a directory cannot be listed.
    fn add_volumes_and_attempts(
        &self,
        tenants: &mut BTreeMap<Owner, TenantUsage>,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
    ) -> bool {
        let volumes = self.data_dir.join(VOLUMES);
        let dirs = names_in(&volumes);
        let has_volumes = dirs.is_some();
        for dir in dirs.unwrap_or_default() {
            let Some(VolumeDir { tenant, .. }) = Volume::parse_dir_name(&dir) else { continue };
            let bytes = measure::charged_bytes(&volumes.join(&dir), per_file, stop);
            tenants.entry(Owner::Tenant(tenant.to_owned())).or_default().unknown_volumes.push((bytes, dir));
        }

        let mut attempts = measure::attempt_usage(&users.attempts, per_file, stop);
        let mut charge = |attempt: AttemptHandle, bytes: u64| {
            if let Some(sum) = attempts.get_mut(&attempt) {
                *sum = sum.saturating_add(bytes);
            }
        };
        for (attempt, dir) in &users.attempts {
            charge(*attempt, measure::log_usage(dir, per_file, stop));
        }

        let has_caches = self.add_caches(tenants, users, per_file, stop, charge);

        for (attempt, bytes) in attempts {
            let Some((tenant, _)) = users.owners.get(&attempt) else { continue };
            tenants.entry(Owner::Tenant(tenant.clone())).or_default().attempts.push((bytes, attempt));
        }
        has_volumes && has_caches
    }

    /// Measures the cached uploads, Python environments and image layers. An entry in use is passed to `charge`
    /// with an attempt that uses it, and any other counts as a leftover of its tenant. Returns false if a cache
    /// cannot be listed.
    fn add_caches(
        &self,
        tenants: &mut BTreeMap<Owner, TenantUsage>,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
        mut charge: impl FnMut(AttemptHandle, u64),
    ) -> bool {
        let [uploads, venvs, layers] = [UPLOADS, VENVS, LAYERS].map(|name| self.data_dir.join(name));
        let upload_names = names_in(&uploads);
        let venv_names = names_in(&venvs);
        let layer_entries = log_failure(cache_entries(&layers), "list", &layers);
        let is_listed = upload_names.is_some() && venv_names.is_some() && layer_entries.is_some();

        // The name of an upload or an environment starts with its tenant and a dot.
        for name in upload_names.unwrap_or_default() {
            let bytes = measure::charged_bytes(&uploads.join(&name), per_file, stop);
            match (users.uploads.get(&name), name.split_once('.')) {
                (Some(attempt), _) => charge(*attempt, bytes),
                (None, Some((tenant, _))) if bytes > 0 => {
                    let usage = tenants.entry(Owner::Tenant(tenant.to_owned())).or_default();
                    usage.finished.push((bytes, Leftover::Upload(name)));
                }
                (None, _) => {}
            }
        }

        let cache_users = LazyCell::new(|| cache_users(users));
        for name in venv_names.unwrap_or_default() {
            let bytes = measure::charged_bytes(&venvs.join(&name), per_file, stop);
            if let Some(attempt) = cache_users.get(OsStr::new(&name)) {
                charge(*attempt, bytes);
            } else if let Some((tenant, _)) = name.split_once('.') {
                let usage = tenants.entry(Owner::Tenant(tenant.to_owned())).or_default();
                usage.finished.push((bytes, Leftover::Venv(name)));
            }
        }

        for entry in layer_entries.unwrap_or_default() {
            let bytes = entry.bytes.max(entry.files.saturating_mul(per_file));
            if let Some(attempt) = cache_users.get(entry.path.file_name().unwrap_or_default()) {
                charge(*attempt, bytes);
            } else {
                let usage = tenants.entry(Owner::Tenant(entry.tenant)).or_default();
                usage.finished.push((bytes, Leftover::Layer(entry.path)));
            }
        }
        is_listed
    }

    /// Adds the working files and logs of the attempts that the servers no longer track.
    fn add_forgotten(
        &mut self,
        tenants: &mut BTreeMap<Owner, TenantUsage>,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
    ) {
        self.forgotten_sizes.retain(|attempt, _| users.forgotten.contains_key(attempt));
        for (&attempt, (dir, tenant)) in &users.forgotten {
            let sizes = self.forgotten_sizes.entry(attempt).or_insert_with(|| {
                let work_bytes = measure::charged_bytes(&dir.join(TASK_DIR), per_file, stop);
                let log_bytes = measure::log_usage(dir, per_file, stop);
                [(work_bytes, Leftover::WorkFiles(attempt)), (log_bytes, Leftover::Logs(attempt))]
            });
            tenants.entry(Owner::Tenant(tenant.clone())).or_default().finished.extend_from_slice(sizes);
        }
    }

    /// Asks the servers which volume directories belong to existing volumes. Returns false if they do not
    /// respond.
    fn confirm_volumes(&self, tenants: &mut BTreeMap<Owner, TenantUsage>) -> bool {
        let dirs = tenants.values().flat_map(|usage| &usage.unknown_volumes).map(|(_, dir)| dir.clone());
        let Some(reply) = self.run_dirs.owners(&dirs.collect::<Vec<_>>()) else { return false };

        // Every directory starts out in `unknown_volumes`. Those of existing volumes move to `volumes`, and
        // ownerless ones to `Owner::UnknownRuns`, which has no quota. The rest stay charged to the tenant in
        // their name.
        let mut ownerless = Vec::new();
        for usage in tenants.values_mut() {
            ownerless.extend(
                usage.unknown_volumes.extract_if(.., |(_, dir)| reply.ownerless_volumes.contains(dir)),
            );
            let known = usage.unknown_volumes.extract_if(.., |(_, dir)| reply.owners.contains_key(dir));
            usage.volumes.extend(
                known.filter_map(|(bytes, dir)| Some((bytes, Volume::parse_dir_name(&dir)?.name.to_owned()))),
            );
        }
        tenants.entry(Owner::UnknownRuns).or_default().unknown_volumes = ownerless;
        true
    }

    /// Adds the size of each run directory to its tenant's usage. Returns false if the servers do not
    /// respond, in which case only directories in use by attempts are counted, or if none can be listed.
    fn add_run_dirs(
        &self,
        tenants: &mut BTreeMap<Owner, TenantUsage>,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
    ) -> bool {
        if !self.counts_run_dirs {
            return true;
        }

        let run_dirs = &self.run_dirs;
        let Some(mut names) = names_in(run_dirs.path()) else { return false };
        names.retain(|name| Run::id_of_dir(name).is_some());
        let sizes: Vec<u64> = names
            .iter()
            .map(|name| measure::charged_bytes(&run_dirs.path().join(name), per_file, stop))
            .collect();

        // Look up the owners after the slow directory walk, so that deletions are based on fresh data.
        let owners = run_dirs.owners(&names).map(|reply| reply.owners);
        let used: BTreeMap<_, _> =
            users.owners.values().filter_map(|(tenant, dir)| Some((dir.as_ref()?, tenant))).collect();

        for (name, bytes) in names.into_iter().zip(sizes) {
            let (owner, in_use) = match (used.get(&run_dirs.path().join(&name)), &owners) {
                (Some(&tenant), _) => (Owner::Tenant(tenant.clone()), true),
                (None, Some(owners)) => match owners.get(&name) {
                    Some(owner) => (Owner::Tenant(owner.tenant.clone()), owner.in_use),
                    None => (Owner::UnknownRuns, false),
                },
                (None, None) => continue,
            };

            let usage = tenants.entry(owner).or_default();
            if in_use {
                usage.active.push((bytes, name));
            } else {
                usage.finished.push((bytes, Leftover::RunDir(name)));
            }
        }
        owners.is_some()
    }

    fn reserve_size(&self, space: Space) -> u64 {
        let size = self.settings.reserve.unwrap_or((space.bytes / 10).min(RESERVE_MAX));
        if self.can_reserve { size } else { 0 }
    }

    /// Creates, resizes or restores the reserve file, provided that twice the minimum free space remains
    /// afterward.
    fn allocate_reserve(&mut self) {
        let Some(space) = Space::of(&self.data_dir) else { return };
        let size = self.reserve_size(space);
        let reserved = self.reserve.bytes();
        let has_space = space.free + reserved >= size.saturating_add(2 * space.free_min());

        if has_space
            && (reserved != size || matches!(self.reserve.is_released(), Ok(true)))
            && let Err(error) = self.reserve.allocate(size)
        {
            tracing::warn!(%error, "cannot reserve emergency disk space; a single tenant can make this node unavailable by \
            filling the disk");
            self.can_reserve = error.kind() != std::io::ErrorKind::Unsupported;
        }

        self.reserved.set(self.reserve.bytes().try_into().unwrap_or(i64::MAX));
    }
}

/// Returns the request to delete those leftovers in `actions` that the supervisor keeps track of.
pub(crate) fn evictions(actions: &Actions) -> Input {
    let mut attempts = Vec::new();
    let mut uploads = Vec::new();
    for leftover in &actions.delete {
        match leftover {
            Leftover::Logs(attempt) => attempts.push(*attempt),
            Leftover::Upload(name) => uploads.push(name.clone()),
            Leftover::RunDir(_) | Leftover::Venv(_) | Leftover::Layer(_) | Leftover::WorkFiles(_) => {}
        }
    }
    Input::EvictForQuota { attempts, uploads }
}

/// Calls `on_drop` whenever free space drops significantly. Never returns.
pub(crate) async fn watch(data_dir: PathBuf, on_drop: impl Fn()) {
    let mut before: Option<Space> = None;
    loop {
        let dir = data_dir.clone();
        if let Ok(Some(now)) = spawn_blocking(move || Space::of(&dir)).await {
            // Compare with the most free space since the last call of `on_drop`, so that a slow decline adds
            // up.
            let peak = before.get_or_insert(now);
            if now.has_dropped_since(*peak) {
                *peak = now;
                on_drop();
            }
            peak.free = peak.free.max(now.free);
            peak.free_inodes = peak.free_inodes.max(now.free_inodes);
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Returns one running attempt for each Python environment and layer in use, by the name of its cache entry.
fn cache_users(users: &DiskUsers) -> BTreeMap<OsString, AttemptHandle> {
    let mut found = BTreeMap::new();
    for (attempt, dir) in users.attempts.iter().filter(|(_, dir)| measure::may_be_running(dir)) {
        let Ok(Some(spec)) = LaunchSpec::read(&dir.join(LAUNCH_SPEC_FILE)) else { continue };
        let layers = spec.container().into_iter().flat_map(|container| &container.layers);
        let entries = layers.chain(spec.venv.as_ref().map(|venv| &venv.entry));
        found.extend(entries.filter_map(|entry| Some((entry.file_name()?.to_owned(), *attempt))));
    }
    found
}

/// Returns the names in a directory, which may be missing, or `None` if they are unknown.
fn names_in(dir: &Path) -> Option<Vec<String>> {
    let list = || -> std::io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in berth_durable::if_exists(fs::read_dir(dir))?.into_iter().flatten() {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    };
    log_failure(list(), "list", dir)
}

#[cfg(test)]
mod tests {
    use berth_shim::image::{LAYER_DIR, LayerInfo};

    use super::*;

    #[test]
    fn unused_python_environments_are_evicted_by_age_and_by_quota() {
        let home = tempfile::tempdir().unwrap();
        let venvs = home.path().join(VENVS);
        let hour = Duration::from_secs(3600);
        let create = |name: &str, bytes: usize, hours: u32| {
            fs::create_dir_all(venvs.join(name)).unwrap();
            fs::write(venvs.join(name).join("file"), vec![1; bytes]).unwrap();
            let dir = fs::File::open(venvs.join(name)).unwrap();
            dir.set_modified(std::time::SystemTime::now() - hour * hours).unwrap();
            dir
        };

        create("a.recent", 1, 0);
        create("a.old", 1, 2);
        create("b.large", 2 << 20, 0);
        let in_use = create("c.used", 2 << 20, 2);
        in_use.lock_shared().unwrap();

        let settings = Settings {
            tenant: Some(1 << 20),
            reserve: Some(0),
            venv_retention: Some(hour),
            ..Settings::default()
        };
        let run_dirs = RunDirs::new(home.path().join("runs"), home.path().to_owned());
        let mut quotas = DiskQuotas::open(settings, home.path().to_owned(), run_dirs, true, &Registry::new());
        let users = DiskUsers::default();
        let actions = quotas.evaluate(&users, &|| false);
        quotas.reclaim(&actions, &users, &|| false);

        let mut left: Vec<String> = names_in(&venvs).unwrap();
        left.sort();
        assert_eq!(left, ["a.recent", "c.used"]);
    }

    #[test]
    fn unused_layers_are_evicted_by_age_and_then_by_size() {
        let home = tempfile::tempdir().unwrap();
        let layers = home.path().join(LAYERS);
        let hour = Duration::from_secs(3600);

        // The sizes are so large that the host's free space makes no difference.
        let info = LayerInfo { bytes: 1 << 40, ..LayerInfo::default() };
        let create = |name: &str, hours: u32| {
            let layer = layers.join(name).join(LAYER_DIR);
            fs::create_dir_all(&layer).unwrap();
            fs::write(layer.join("info.json"), serde_json::to_vec(&info).unwrap()).unwrap();
            let dir = fs::File::open(layers.join(name)).unwrap();
            dir.set_modified(std::time::SystemTime::now() - hour * hours).unwrap();
            dir
        };

        let remaining_with = |settings| {
            let settings = Settings { reserve: Some(0), ..settings };
            let run_dirs = RunDirs::new(home.path().join("runs"), home.path().to_owned());
            DiskQuotas::open(settings, home.path().to_owned(), run_dirs, true, &Registry::new())
                .evict_layers(&|| false);
            Vec::from_iter(cache_entries(&layers).unwrap().into_iter().map(|entry| entry.tenant))
        };

        let in_use = create("used.1", 9);
        in_use.lock_shared().unwrap();
        create("expired.1", 8);
        create("older.1", 2);
        create("newer.1", 1);

        let by_age = Settings { image_retention: Some(5 * hour), ..Settings::default() };
        assert_eq!(remaining_with(by_age), ["used", "older", "newer"]);
        let by_size = Settings { image_bytes_max: Some(3 * info.bytes - 1), ..Settings::default() };
        assert_eq!(remaining_with(by_size), ["used", "newer"]);
    }

    #[test]
    fn logs_and_unpacked_uploads_are_charged_to_their_tenant() {
        let home = tempfile::tempdir().unwrap();
        let write = |path: &str, mebibytes: usize| {
            let path = home.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![1; mebibytes << 20]).unwrap();
        };
        write("attempts/done/log/stdout.0", 2);
        write("attempts/live/log/stdout.0", 2);
        write("uploads/old.1/files/data", 2);
        write("attempts/small/log/stdout.0", 0);

        let dir = |name| home.path().join("attempts").join(name);
        let users = DiskUsers {
            attempts: vec![(AttemptHandle(1), dir("live"))],
            owners: [(AttemptHandle(1), ("noisy".into(), None))].into(),
            forgotten: [
                (AttemptHandle(2), (dir("done"), "old".into())),
                (AttemptHandle(3), (dir("small"), "good".into())),
            ]
            .into(),
            uploads: BTreeMap::new(),
            blocked: BTreeMap::new(),
            blocked_still_writing: false,
        };

        let settings = Settings { tenant: Some(1 << 20), reserve: Some(0), ..Settings::default() };
        let run_dirs = RunDirs::new(home.path().join("runs"), home.path().to_owned());
        let mut quotas = DiskQuotas::open(settings, home.path().to_owned(), run_dirs, true, &Registry::new());
        let actions = quotas.evaluate(&users, &|| false);

        assert_eq!(actions.stop, [AttemptHandle(1)]);
        let expected =
            Input::EvictForQuota { attempts: vec![AttemptHandle(2)], uploads: vec!["old.1".into()] };
        assert_eq!(evictions(&actions), expected);
    }
}
