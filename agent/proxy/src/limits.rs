//! Admission control for the service proxy, whose file descriptors and memory all tenants on a node share.
//!
//! Each connection needs a `Permit`, and is refused without one. The limits are dynamic thresholds: what a
//! user may hold depends on what remains free, so the heaviest user is refused first (`docs/design/services.md#transparency`).
//!
//! 1. A tenant may not hold more of the proxy's connections than remain free, so a lone tenant gets at most
//!    half. It also has a fixed limit for each `Origin`. Tenants such as `shop` and `shop--acme` form a
//!    group, which counts as one tenant here.
//! 2. Within the tenant's limit, a port or a client may hold a multiple of what the tenant has left.
//!
//! For example, with a limit of 1,000, one client on one port (factor 3) is refused at 750 connections, when
//! 250 are left. All clients of that port (factor 7) are refused at 875. A single client such as an external
//! load balancer thus gets most of the limit, but never all of it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use rustix::process::{Resource, getrlimit};

use crate::source::Source;
use crate::table::AttemptId;
use crate::target::{Destination, TargetPort};

/// Divides the open file limit to cap a tenant's connections per origin. A relayed connection has two
/// descriptors and three origins are relayed, so one tenant can use at most 2 * 3 / 12, or half, of them.
const OPEN_FILES_PER_CONNECTION: u64 = 12;
/// Divides the open file limit to cap all connections together. At two descriptors each, this leaves a third
/// to listeners, idle pools and calls to the servers.
const OPEN_FILES_PER_SHARED_CONNECTION: u64 = 3;
/// The size of a connection's two buffers in the proxy.
const BYTES_PER_CONNECTION: u64 = 32 << 10;
/// How long a published port is reported after it has refused a connection.
const SATURATED_FOR: Duration = Duration::from_secs(60);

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

/// How many connections a tenant may have to the servers. They come from the agent's own address, so this is half of what
/// a server keeps open without authentication.
const API_CONNECTIONS_MAX: u64 = 512;

/// Each origin has its own limit, so that a flood on a published port does not cut a tenant off from its database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Origin {
    Task,
    Peer,
    Published,
    /// From a task to the built-in service.
    Builtin,
    /// From a task to the servers.
    Api,
}

/// What a connection leads to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PortId {
    Service(Destination),
    Task(AttemptId, TargetPort),
}

/// A subset of a tenant's connections from one origin.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Share {
    Port(PortId),
    Client(IpAddr),
    ClientOnPort(IpAddr, PortId),
}

impl Share {
    /// Returns how many connections the share may hold for each one that remains free.
    fn factor(&self) -> u64 {
        match self {
            Share::Port(_) | Share::Client(_) => 7,
            // All traffic through an external load balancer looks like one client. With this lower factor, a
            // flood on one port stops before it has used up that client's share, so its other ports keep
            // working.
            Share::ClientOnPort(..) => 3,
        }
    }
}

/// A tenant's connections from one origin.
#[derive(Debug, Default)]
struct Usage {
    all: Gauge,
    shares: HashMap<Share, Gauge>,
}

/// Counts a connection toward its limits until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    _holds: Vec<GaugeGuard>,
}

#[derive(Debug)]
pub(crate) struct Limits {
    per_tenant: u64,
    total: u64,
    open: Mutex<HashMap<(String, Origin), Usage>>,
    /// When each published port last refused a connection.
    refused_at: Mutex<HashMap<u16, Instant>>,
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
        Limits {
            per_tenant,
            total,
            open: Mutex::default(),
            refused_at: Mutex::default(),
            suspended: ArcSwap::default(),
        }
    }

    /// Admits a connection that the proxy itself answers or holds.
    pub(crate) fn admit(&self, tenant: &str, origin: Origin) -> Option<Permit> {
        self.admit_within(tenant, origin, Vec::new())
    }

    /// Admits a connection that is forwarded to a port.
    pub(crate) fn admit_to(
        &self,
        tenant: &str,
        origin: Origin,
        port: PortId,
        source: Source,
    ) -> Option<Permit> {
        let client = source.addresses().map(|addresses| client_of(addresses.client.ip()));
        let mut shares = vec![Share::Port(port.clone())];
        if let Some(client) = client {
            shares.extend([Share::Client(client), Share::ClientOnPort(client, port.clone())]);
        }

        let permit = self.admit_within(tenant, origin, shares);
        if permit.is_none()
            && let PortId::Service(Destination::Published(port)) = port
        {
            let was_saturated = lock(&self.refused_at).insert(port, Instant::now()).is_some();
            if !was_saturated {
                tracing::warn!(tenant, port, ?client, "refusing connections that exceed a limit");
            }
        }
        permit
    }

    /// Returns a permit if the tenant has room for another connection and none of `shares` is full.
    fn admit_within(&self, tenant: &str, origin: Origin, shares: Vec<Share>) -> Option<Permit> {
        let tenant = berth_shares::name_in(tenant);
        // The built-in service is exempt from suspension: a leader that cannot renew its lock there is killed, and
        // those connections hold little memory.
        if origin != Origin::Builtin && self.suspended.load().contains(tenant) {
            return None;
        }

        let mut open = lock(&self.open);
        let in_use: u64 = open.values().map(|usage| usage.all.get()).sum();
        let free = self.total.saturating_sub(in_use);

        // As many connections must stay free as the tenant's group holds, plus a reserve for other origins.
        let all = &*open;
        let counts = move |origin: Origin| {
            let of_origin = all.iter().filter(move |((_, other), _)| *other == origin);
            of_origin.map(|((tenant, _), usage)| (tenant.as_str(), usage.all.get()))
        };
        let held = |origin| berth_shares::held(berth_shares::holder(tenant), counts(origin));
        let must_stay_free = match origin {
            // Anyone can connect to the published ports of all tenants, so they never get the last third.
            Origin::Published => held(origin) + self.total / 3,
            // The last sixteenth is left to the built-in service.
            Origin::Task | Origin::Peer | Origin::Api => {
                held(Origin::Task) + held(Origin::Peer) + held(Origin::Api) + self.total / 16
            }
            Origin::Builtin => held(origin),
        };

        // Each further connection both takes a free one and adds one to those that must stay free, so only
        // half of the difference is usable. `room` is what the tenant may add under both this rule and its
        // fixed limit.
        let shared_room = free.saturating_sub(must_stay_free).div_ceil(2);
        let limit =
            if origin == Origin::Api { self.per_tenant.min(API_CONNECTIONS_MAX) } else { self.per_tenant };
        let room =
            berth_shares::room(tenant, counts(origin), |held| shared_room.min(limit.saturating_sub(held)));

        let usage = open.entry((tenant.to_owned(), origin)).or_default();
        let is_full = |share: &Share| {
            usage.shares.get(share).map_or(0, Gauge::get) >= room.saturating_mul(share.factor())
        };
        if room == 0 || shares.iter().any(is_full) {
            return None;
        }

        let holds = shares.into_iter().map(|share| usage.shares.entry(share).or_default().hold());
        Some(Permit { _holds: holds.chain([usage.all.hold()]).collect() })
    }

    /// Returns the published ports that have recently refused a connection.
    pub(crate) fn saturated_ports(&self) -> BTreeSet<u16> {
        lock(&self.refused_at).keys().copied().collect()
    }

    pub(crate) fn forget_idle(&self) {
        lock(&self.refused_at).retain(|_, at| at.elapsed() < SATURATED_FOR);
        lock(&self.open).retain(|_, usage| {
            usage.shares.retain(|_, gauge| gauge.get() > 0);
            usage.all.get() > 0
        });
    }
}

/// An IPv6 host can use any address of its /64 network (RFC 8981), so that network is one client.
fn client_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::Addresses;

    #[test]
    fn neither_a_client_nor_a_port_exhausts_its_tenant() {
        // The tenant's own limit binds first in one case, and the proxy's capacity in the other.
        for (per_tenant, total) in [(400, 100_000), (4_096, 1_200)] {
            let limits = Limits { per_tenant, total, ..Limits::new(1, u64::MAX) };
            let admit = |network: u16, port: u16| {
                let client = (Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, port), 1).into();
                let source = Source::Client(Addresses { client, server: client });
                limits.admit_to("a", Origin::Published, PortId::Service(Destination::Published(port)), source)
            };
            let flood = |network, port| Vec::from_iter(std::iter::from_fn(|| admit(network, port)));

            let held = flood(0, 0);
            assert_eq!(held.len(), 300);
            assert!(admit(0, 1).is_some() && admit(1, 0).is_some());
            assert_eq!(limits.saturated_ports(), [0].into());

            let on_all_ports = Vec::from_iter((0..50).map(|port| flood(0, port)));
            assert_eq!(flood(1, 1).len(), 38);
            drop(on_all_ports);

            let _from_all_clients = Vec::from_iter((0..50).map(|network| flood(network, 0)));
            assert_eq!(flood(99, 1).len(), 38);
        }
    }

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

    #[test]
    fn children_share_the_limit_of_the_tenant_after_which_they_are_named() {
        let limits = Limits { per_tenant: 16, total: 400, ..Limits::new(16, u64::MAX) };
        let held = ["a--x.2", "a--y.3", "a.1", "b.4"]
            .map(|tenant| Vec::from_iter(std::iter::from_fn(|| limits.admit(tenant, Origin::Task))));

        assert_eq!(held.map(|permits| permits.len()), [12, 3, 1, 16]);
    }
}
