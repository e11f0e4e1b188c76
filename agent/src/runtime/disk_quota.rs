//! Measures each tenant's disk usage in the data directory, and carries out the decisions of [`quota::judge`].

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_daemon::metrics::{Gauge, Registry};
use berth_types::model::{Run, Volume};
use tokio::task::spawn_blocking;

use super::run_dirs::RunDirs;
use crate::disk::quota::{self, Holding, Owner, Pressure, Settings, Verdict};
use crate::disk::reserve::Reserve;
use crate::disk::space::Space;
use crate::disk::{TRASH, measure, trash};
use crate::journal::VOLUMES;
use crate::supervisor::DiskUsers;

/// The largest reserve, unless the operator sets one.
const RESERVE_MAX: u64 = 1 << 30;
/// How often the free space is read.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The explanations of so many tenants fit into the facts of a node.
const BARRED_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct DiskQuotas {
    settings: Settings,
    data_dir: PathBuf,
    run_dirs: RunDirs,
    /// False if the directories of runs are in a shared directory.
    counts_run_dirs: bool,
    reserve: Reserve,
    /// False once the file system has refused to hold space back.
    can_hold: bool,
    /// At the last look the disk was full although every tenant kept its budget.
    was_crowded: bool,
    barred: Gauge,
    held: Gauge,
    size: Gauge,
    free: Gauge,
}

impl DiskQuotas {
    /// Takes the reserve if there is room for it.
    pub(super) fn open(
        settings: Settings,
        data_dir: PathBuf,
        run_dirs: RunDirs,
        counts_run_dirs: bool,
        registry: &Registry,
    ) -> DiskQuotas {
        let (reserve, metrics) = (Reserve::of(&data_dir), registry.component("agent"));
        let mut budgets = DiskQuotas {
            settings,
            data_dir,
            run_dirs,
            counts_run_dirs,
            can_hold: true,
            was_crowded: false,
            reserve,
            barred: metrics.gauge("barred_tenants", "Tenants that may leave no more files on this node"),
            size: metrics.gauge("disk_bytes", "The size of the disk of the data directory"),
            free: metrics.gauge("disk_free_bytes", "What is free of that disk"),
            held: metrics
                .gauge("reserve_bytes", "Disk space that is held back; 0 while other tenants live on it"),
        };
        budgets.hold_reserve();
        budgets
    }

    /// The tenants that the last agent has kept from the reserve.
    pub(super) fn barred_before(&self) -> BTreeMap<String, String> {
        self.reserve.barred()
    }

    /// How many more bytes must be free until the disk is well; 0 if it is not full. It is well with twice the least
    /// free space, so that it does not change back and forth, and with the reserve.
    pub(super) fn missing(&self) -> u64 {
        let Some(space) = Space::of(&self.data_dir) else { return 0 };
        let wanted = match self.reserve.is_released() {
            true => self.reserve_size(space).saturating_add(2 * space.free_min()),
            false if space.free < space.free_min() => 2 * space.free_min(),
            false => 0,
        };
        wanted.saturating_sub(space.free)
    }

    /// Measures and judges. The caller has the supervisor stop and bar, and then calls [`DiskQuotas::free`].
    pub(super) fn look(&mut self, users: &DiskUsers, stop: &impl Fn() -> bool) -> Verdict {
        self.hold_reserve();
        let Some(space) = Space::of(&self.data_dir) else { return Verdict::default() };
        self.size.set(space.bytes.try_into().unwrap_or(i64::MAX));
        self.free.set(space.free.try_into().unwrap_or(i64::MAX));
        let was_crowded = std::mem::take(&mut self.was_crowded);
        let pressure = Pressure { space, missing: self.missing(), has_bars: !users.barred.is_empty() };
        let Some(budget) = self.settings.budget(pressure) else {
            return Verdict::default();
        };
        // Half of the inodes weigh as much as the budget.
        let per_file = budget.bytes.min(space.bytes).checked_div(space.inodes / 2).unwrap_or(0);
        if self.missing() == 0
            && space.bytes.saturating_sub(space.free) <= budget.bytes
            && space.free_inodes >= space.inodes / 2
        {
            // All together are within the budget of one, so nobody needs to walk through their files.
            return Verdict::default();
        }
        let mut tenants = self.volumes_and_attempts(users, per_file, stop);
        let knows_volumes = self.confirm_volumes(&mut tenants);
        let is_whole = self.add_run_dirs(&mut tenants, users, per_file, stop) && knows_volumes;
        let (mut verdict, missing) = (quota::judge(&tenants, budget), self.missing());
        self.was_crowded = is_whole && missing > 0 && verdict.is_empty();
        // One look is not enough to blame tenants that keep their budgets: the cause may be an attempt that has just
        // begun, or a volume on its way through the trash.
        if was_crowded && self.was_crowded {
            let is_used_up = self.reserve.is_released() && space.free < space.free_min();
            verdict = quota::relieve(&tenants, missing, is_used_up);
        } else if self.was_crowded || !is_whole || stop() {
            verdict.barred.extend(users.barred.clone());
        }
        Verdict { barred: verdict.barred.into_iter().take(BARRED_MAX).collect(), ..verdict }
    }

    /// Deletes what the verdict names. Releases the reserve if the disk is full and those who filled it cannot take it.
    pub(super) fn free(&self, verdict: &Verdict, users: &DiskUsers, stop: &impl Fn() -> bool) {
        self.barred.set(verdict.barred.len().try_into().unwrap_or(i64::MAX));
        self.delete(verdict.delete.iter().map(|name| self.run_dirs.path().join(name)), stop);
        let bars_hold = !users.barred_still_write && verdict.barred.keys().eq(users.barred.keys());
        if bars_hold && self.missing() > 0 && self.reserve.barred() != verdict.barred {
            match self.reserve.release(&verdict.barred) {
                Ok(()) => {
                    tracing::error!("the disk is full: tenants that are not barred work on its reserve")
                }
                Err(error) => tracing::error!(%error, "the disk is full, and its reserve cannot be released"),
            }
        }
    }

    fn delete(&self, dirs: impl Iterator<Item = PathBuf>, stop: &impl Fn() -> bool) {
        let bin = self.data_dir.join(TRASH);
        for dir in dirs {
            tracing::warn!(dir = %dir.display(), "the directory of a run that is over is deleted to make room");
            // After a move, a retry finds all files or none. But a move can need space.
            if trash::discard(&dir, &bin).is_err() {
                trash::empty(&dir, stop);
                let _ = fs::remove_dir(&dir);
            }
        }
        trash::empty(&bin, stop);
    }

    fn volumes_and_attempts(
        &self,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
    ) -> BTreeMap<Owner, Holding> {
        let mut tenants: BTreeMap<Owner, Holding> = BTreeMap::new();
        let volumes = self.data_dir.join(VOLUMES);
        for dir in names_in(&volumes) {
            let Some((tenant, ..)) = Volume::of_dir(&dir) else { continue };
            let bytes = measure::weigh(&volumes.join(&dir), per_file, stop);
            tenants.entry(Owner::Tenant(tenant.to_owned())).or_default().unknown_volumes.push((bytes, dir));
        }
        for (attempt, bytes) in measure::of_live(&users.attempts, per_file, stop) {
            let Some((tenant, _)) = users.owners.get(&attempt) else { continue };
            tenants.entry(Owner::Tenant(tenant.clone())).or_default().attempts.push((bytes, attempt));
        }
        tenants
    }

    /// Asks the servers which directories are their volumes. Returns false if they do not answer.
    fn confirm_volumes(&self, tenants: &mut BTreeMap<Owner, Holding>) -> bool {
        let dirs = tenants.values().flat_map(|holding| &holding.unknown_volumes).map(|(_, dir)| dir.clone());
        let Some(owners) = self.run_dirs.owners(&dirs.collect::<Vec<_>>()) else { return false };
        for holding in tenants.values_mut() {
            let known = holding.unknown_volumes.extract_if(.., |(_, dir)| owners.contains_key(dir));
            holding
                .volumes
                .extend(known.filter_map(|(bytes, dir)| Some((bytes, Volume::of_dir(&dir)?.1.to_owned()))));
        }
        true
    }

    /// Returns false if the servers do not answer. Then only the directories count that attempts use.
    fn add_run_dirs(
        &self,
        tenants: &mut BTreeMap<Owner, Holding>,
        users: &DiskUsers,
        per_file: u64,
        stop: &impl Fn() -> bool,
    ) -> bool {
        if !self.counts_run_dirs {
            return true;
        }
        let run_dirs = &self.run_dirs;
        let names: Vec<String> =
            names_in(run_dirs.path()).filter(|name| Run::id_of_dir(name).is_some()).collect();
        let sizes: Vec<u64> =
            names.iter().map(|name| measure::weigh(&run_dirs.path().join(name), per_file, stop)).collect();
        // The question comes after the long walk, so that its answer is fresh when something is deleted.
        let owners = run_dirs.owners(&names);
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
            let holding = tenants.entry(owner).or_default();
            if in_use { &mut holding.active } else { &mut holding.finished }.push((bytes, name));
        }
        owners.is_some()
    }

    fn reserve_size(&self, space: Space) -> u64 {
        let size = self.settings.reserve.unwrap_or((space.bytes / 10).min(RESERVE_MAX));
        if self.can_hold { size } else { 0 }
    }

    fn hold_reserve(&mut self) {
        let Some(space) = Space::of(&self.data_dir) else { return };
        let (size, held) = (self.reserve_size(space), self.reserve.bytes());
        let has_room = space.free + held >= size.saturating_add(2 * space.free_min());
        if has_room
            && (held != size || self.reserve.is_released())
            && let Err(error) = self.reserve.hold(size)
        {
            tracing::warn!(%error, "no disk space can be held back, so one tenant can close this node");
            self.can_hold = error.kind() != std::io::ErrorKind::Unsupported;
        }
        self.held.set(self.reserve.bytes().try_into().unwrap_or(i64::MAX));
    }
}

/// Calls `look` whenever the free space has shrunk notably, and never ends.
pub(super) async fn watch(data_dir: PathBuf, look: impl Fn()) {
    let mut before: Option<Space> = None;
    loop {
        let dir = data_dir.clone();
        if let Ok(Some(now)) = spawn_blocking(move || Space::of(&dir)).await {
            let most = before.get_or_insert(now);
            if now.has_shrunk(*most) {
                *most = now;
                look();
            }
            (most.free, most.free_inodes) = (most.free.max(now.free), most.free_inodes.max(now.free_inodes));
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

fn names_in(dir: &Path) -> impl Iterator<Item = String> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}
