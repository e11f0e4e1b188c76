//! Counts what is in progress, and limits each tenant's connections. A connection over the limit is reset.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use rustix::process::{Resource, getrlimit};

/// A connection has two descriptors and three origins are relayed, so this leaves other tenants about half of them.
const OPEN_FILES_PER_CONNECTION: u64 = 12;
/// All connections together leave a third of the descriptors to listeners, idle pools and calls to the servers.
const OPEN_FILES_PER_SHARED_CONNECTION: u64 = 3;
/// The size of a connection's two buffers in the proxy.
const BYTES_PER_CONNECTION: u64 = 32 << 10;

/// Counts its live [`GaugeGuard`]s.
#[derive(Debug, Default)]
pub(crate) struct Gauge(Arc<()>);

#[derive(Debug)]
pub(crate) struct GaugeGuard {
    _count: Arc<()>,
}

impl Gauge {
    pub(crate) fn hold(&self) -> GaugeGuard {
        GaugeGuard { _count: Arc::clone(&self.0) }
    }

    pub(crate) fn get(&self) -> u64 {
        Arc::strong_count(&self.0) as u64 - 1
    }
}

/// Each origin has its own limit, so that a flood on a published port does not cut a tenant off from its database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    Task,
    Peer,
    Published,
    /// From a task to the built-in service.
    Builtin,
}

#[derive(Debug)]
pub(crate) struct Limits {
    per_tenant: u64,
    total: u64,
    open: Mutex<HashMap<(String, Origin), Gauge>>,
    /// The tenants that get no new connections, because they are over their share of [`crate::memory`].
    pub(crate) suspended: ArcSwap<BTreeSet<String>>,
}

impl Limits {
    /// `configured` is the limit for each tenant and origin. All connections together must fit in `memory_bytes`.
    pub(crate) fn new(configured: usize, memory_bytes: u64) -> Limits {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let per_tenant = (configured as u64).min(open_files / OPEN_FILES_PER_CONNECTION);
        if per_tenant < configured as u64 {
            tracing::warn!(
                open_files,
                per_tenant,
                "the open file limit lowers the connection limit; raise RLIMIT_NOFILE"
            );
        }
        let total = (open_files / OPEN_FILES_PER_SHARED_CONNECTION).min(memory_bytes / BYTES_PER_CONNECTION);
        Limits { per_tenant, total, open: Mutex::default(), suspended: ArcSwap::default() }
    }

    /// A tenant may not hold more connections than remain free, so the heaviest users are refused first.
    pub(crate) fn admit(&self, tenant: &str, origin: Origin) -> Option<GaugeGuard> {
        // A leader that cannot renew its lock is killed, and these connections hold little memory.
        if origin != Origin::Builtin && self.suspended.load().contains(tenant) {
            return None;
        }
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.total.saturating_sub(open.values().map(Gauge::get).sum());
        let held = |origin| open.get(&(tenant.to_owned(), origin)).map_or(0, Gauge::get);
        let has_room = match origin {
            // Anyone can connect to the published ports of all tenants, so they never get the last third.
            Origin::Published => held(origin) + self.total / 3 < free,
            Origin::Task | Origin::Peer => held(Origin::Task) + held(Origin::Peer) + self.total / 16 < free,
            Origin::Builtin => held(origin) < free,
        };
        let gauge = open.entry((tenant.to_owned(), origin)).or_default();
        (has_room && gauge.get() < self.per_tenant).then(|| gauge.hold())
    }

    pub(crate) fn forget_idle_tenants(&self) {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).retain(|_, gauge| gauge.get() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_tenants_leave_room_for_others() {
        let limits = Limits { per_tenant: 100, total: 400, ..Limits::new(100, u64::MAX) };
        let mut held = Vec::new();
        for tenant in ["a", "b"] {
            for origin in [Origin::Task, Origin::Peer, Origin::Published] {
                held.extend(std::iter::from_fn(|| limits.admit(tenant, origin)));
            }
        }
        assert!(held.len() <= 330, "{} connections", held.len());
        assert!(limits.admit("c", Origin::Task).is_some());
        held.clear();
        assert!(limits.admit("b", Origin::Published).is_some());
    }

    #[test]
    fn floods_from_many_tenants_leave_room_for_more_urgent_origins() {
        let limits = Limits { per_tenant: 100, total: 400, ..Limits::new(100, u64::MAX) };
        let mut held = Vec::new();
        for (flooded, spared) in [(Origin::Published, Origin::Task), (Origin::Task, Origin::Builtin)] {
            for tenant in (0..50).map(|number| number.to_string()) {
                held.extend(std::iter::from_fn(|| limits.admit(&tenant, flooded)));
            }
            assert!(limits.admit("new", flooded).is_none());
            assert!(limits.admit("0", spared).is_some());
        }
    }
}
