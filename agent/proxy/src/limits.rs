//! Counts what is in progress, and limits each tenant's connections. A connection over the limit is reset.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::process::{Resource, getrlimit};

/// A connection has two descriptors and three origins are relayed, so this leaves other tenants about half of them.
const OPEN_FILES_PER_CONNECTION: u64 = 12;
/// All connections together leave a third of the descriptors to listeners, idle pools and calls to the servers.
const OPEN_FILES_PER_SHARED_CONNECTION: u64 = 3;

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
}

impl Limits {
    pub(crate) fn new(configured: usize) -> Limits {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let per_tenant = (configured as u64).min(open_files / OPEN_FILES_PER_CONNECTION);
        if per_tenant < configured as u64 {
            tracing::warn!(
                open_files,
                per_tenant,
                "the open file limit lowers the connection limit; raise RLIMIT_NOFILE"
            );
        }
        Limits { per_tenant, total: open_files / OPEN_FILES_PER_SHARED_CONNECTION, open: Mutex::default() }
    }

    /// A tenant may not hold more connections than remain free, so the heaviest users are refused first.
    pub(crate) fn admit(&self, tenant: &str, origin: Origin) -> Option<GaugeGuard> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let free = self.total.saturating_sub(open.values().map(Gauge::get).sum());
        let gauge = open.entry((tenant.to_owned(), origin)).or_default();
        (gauge.get() < self.per_tenant.min(free)).then(|| gauge.hold())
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
        let limits = Limits { per_tenant: 100, total: 400, open: Mutex::default() };
        let mut held = Vec::new();
        for tenant in ["a", "b"] {
            for origin in [Origin::Task, Origin::Peer, Origin::Published] {
                held.extend(std::iter::from_fn(|| limits.admit(tenant, origin)));
            }
        }
        assert!(held.len() < 400, "{} connections", held.len());
        assert!(limits.admit("c", Origin::Builtin).is_some());
        held.clear();
        assert!(limits.admit("b", Origin::Published).is_some());
    }
}
