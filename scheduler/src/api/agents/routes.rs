//! Streams the routes of services to agents (`docs/design/services.md#names`).
//!
//! One task derives a snapshot from each view. Each stream sends the difference between what its node may know of
//! the latest snapshot and what it has sent, so a slow agent skips snapshots and nothing queues up.
//!
//! A *route* tells a node's proxy which running attempts (its targets) serve a service's name and ports. A
//! *peer* is a node to whose proxy connections can be passed. An operator can restrict a node to certain
//! tenants, and the node then learns only their routes and the peers that may run them. A *view* is an
//! immutable copy of the cluster state, published as log entries are applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use berth_daemon::tasks::{OnFailure, Tasks};
use berth_proto::agent::{ProxyPeer, Route, RouteLeader, RoutePort, RouteTarget, RouteUpdate};
use berth_state::{State, discovery};
use berth_types::assignment::Discovery;
use berth_types::id::TenantHandle;
use berth_types::job_spec::Protocol;
use berth_types::model::Node;
use futures_util::{Stream, StreamExt, stream};
use tokio::sync::watch;

use crate::raft_log::Log;

/// The minimum time between two snapshots.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The pause is also this many times as long as deriving the last snapshot took, which bounds the CPU usage.
const PAUSE_FACTOR: u32 = 10;

/// The source of all route streams of a server. It starts with the first stream.
#[derive(Debug, Default)]
pub(crate) struct RouteFeed(OnceLock<watch::Receiver<Option<Arc<Snapshot>>>>);

impl RouteFeed {
    pub(super) fn subscribe(
        &self,
        log: &Log,
        tasks: &Tasks,
        node: String,
    ) -> impl Stream<Item = RouteUpdate> + use<> {
        let start = || {
            let (sender, receiver) = watch::channel(None);
            tasks.spawn_until_stop("routes", OnFailure::Log, publish(log.clone(), sender));
            receiver
        };
        let mut snapshots = self.0.get_or_init(start).clone();
        snapshots.mark_changed();

        let subscriber = Subscriber { node, sent: None };
        let changes = stream::unfold((snapshots, subscriber), |(mut snapshots, mut subscriber)| async move {
            snapshots.changed().await.ok()?;
            let latest = snapshots.borrow_and_update().clone();
            let updates = latest.map(|latest| subscriber.advance(latest)).unwrap_or_default();
            Some((stream::iter(updates), (snapshots, subscriber)))
        });
        changes.flatten()
    }
}

async fn publish(log: Log, sender: watch::Sender<Option<Arc<Snapshot>>>) {
    let mut views = log.views();
    let mut next = Some(log.latest());
    while let Some(view) = next {
        let started = Instant::now();
        let previous = sender.borrow().clone();

        // After a restore, the state is frozen and lacks the attempts that started since the backup. Publish
        // nothing meanwhile, so that the nodes keep their more recent routes.
        let derive = move || {
            if view.state.is_frozen() {
                return None;
            }

            let snapshot = Snapshot::of(&view.state, previous.as_deref());
            let has_changed = Some(&snapshot) != previous.as_deref();
            has_changed.then_some(snapshot)
        };
        if let Ok(Some(snapshot)) = tokio::task::spawn_blocking(derive).await {
            sender.send_replace(Some(Arc::new(snapshot)));
        }

        tokio::time::sleep(PAUSE_MIN.max(started.elapsed() * PAUSE_FACTOR)).await;
        next = views.changed().await;
    }
}

/// All routes of the cluster. Unchanged parts are shared with the previous snapshot, and compare by pointer.
#[derive(Debug, Default, PartialEq)]
struct Snapshot {
    routes: BTreeMap<String, Arc<Route>>,
    /// The nodes that may run a tenant with routes.
    peers: Arc<BTreeMap<String, ProxyPeer>>,
    /// The nodes on which each run with services has attempts. Only they need its routes.
    run_nodes: BTreeMap<u64, BTreeSet<String>>,
}

impl Snapshot {
    fn of(state: &State, previous: Option<&Snapshot>) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let mut tenants = BTreeSet::new();
        for route in state.routes() {
            tenants.insert(route.tenant);
            let mut route = render_route(state, &route);
            if let Some(run) = route.run {
                let nodes = route.targets.iter().map(|target| target.node.clone());
                snapshot.run_nodes.entry(run).or_default().extend(nodes);

                // Only the first tasks of an array have a name and an address. The others cannot be reached,
                // so they are dropped as targets. Their nodes were recorded above, and still receive the
                // route.
                let named = route.instance_ips.len();
                route.targets.retain(|target| target.index.is_some_and(|index| (index as usize) < named));
            }

            let key = format!("{}/{:x}/{}", route.tenant, route.run.unwrap_or(0), route.name);
            let route = share(route, previous.and_then(|previous| previous.routes.get(&key)));
            snapshot.routes.insert(key, route);
        }

        if !tenants.is_empty() {
            let nodes = state.index().nodes().values().map(|node| state.node(*node));
            let peers =
                nodes.filter_map(|node| Some((node.name.clone(), render_peer(state, node, &tenants)?)));
            snapshot.peers = share(peers.collect(), previous.map(|previous| &previous.peers));
        }

        snapshot
    }

    /// Returns the routes that a node may know.
    fn routes_for(&self, node: &str) -> BTreeMap<&String, &Arc<Route>> {
        let Some(own) = self.peers.get(node) else { return BTreeMap::new() };
        let has_run = |run: u64| self.run_nodes.get(&run).is_some_and(|nodes| nodes.contains(node));
        self.routes
            .iter()
            .filter(|(_, route)| admits(own, &route.tenant) && route.run.is_none_or(has_run))
            .collect()
    }

    /// Returns the nodes that have a tenant in common with `node`, without their other tenants.
    fn peers_for(&self, node: &str) -> BTreeMap<String, ProxyPeer> {
        let Some(own) = self.peers.get(node) else { return BTreeMap::new() };
        let restrict = |(name, peer): (&String, &ProxyPeer)| {
            let mut common = peer.clone();
            common.tenants.retain(|tenant| admits(own, tenant));
            (peer.tenants.is_empty() || !common.tenants.is_empty()).then(|| (name.clone(), common))
        };
        self.peers.iter().filter_map(restrict).collect()
    }
}

struct Subscriber {
    node: String,
    sent: Option<Arc<Snapshot>>,
}

impl Subscriber {
    /// Returns the messages that bring the node up to date. Each has at most one route, which bounds its size.
    fn advance(&mut self, latest: Arc<Snapshot>) -> Vec<RouteUpdate> {
        let is_first = self.sent.is_none();
        let sent = self.sent.replace(Arc::clone(&latest)).unwrap_or_default();

        // Send the new and changed routes. Each current route is taken out of `before`, which leaves the
        // deleted ones.
        let mut updates = Vec::new();
        let mut before = sent.routes_for(&self.node);
        for (key, route) in latest.routes_for(&self.node) {
            if before.remove(&key).is_none_or(|old| !Arc::ptr_eq(old, route)) {
                let routes = BTreeMap::from([(key.clone(), Route::clone(route))]);
                updates.push(RouteUpdate { routes, more: true, ..RouteUpdate::default() });
            }
        }

        // The last message has the removals and the peers, and completes the update.
        let mut last =
            RouteUpdate { removed_routes: before.into_keys().cloned().collect(), ..RouteUpdate::default() };
        if !Arc::ptr_eq(&sent.peers, &latest.peers) {
            let mut before = sent.peers_for(&self.node);
            last.peers = latest.peers_for(&self.node);
            last.peers.retain(|name, peer| before.remove(name).is_none_or(|old| old != *peer));
            last.removed_peers = before.into_keys().collect();
        }

        if is_first || !updates.is_empty() || last != RouteUpdate::default() {
            updates.push(last);
        }
        updates
    }
}

/// Returns whether a node may run a tenant's tasks. An empty list of tenants means that it is unrestricted.
fn admits(peer: &ProxyPeer, tenant: &str) -> bool {
    peer.tenants.is_empty() || peer.tenants.iter().any(|own| own == tenant)
}

/// Reuses the previous allocation if the value has not changed.
fn share<T: PartialEq>(value: T, previous: Option<&Arc<T>>) -> Arc<T> {
    match previous {
        Some(previous) if **previous == value => Arc::clone(previous),
        _ => Arc::new(value),
    }
}

fn render_route(state: &State, route: &discovery::Route<'_>) -> Route {
    let ports = route.ports.iter().map(|port| RoutePort {
        name: port.spec.name.clone(),
        port: port.spec.port.into(),
        http: port.spec.protocol == Protocol::Http,
        publish: port.spec.publish.map(u32::from),
        publish_leader: port.publish_leader.map(u32::from),
        publish_replicas: port.publish_replicas.map(u32::from),
        other_names: port
            .other_names
            .iter()
            .map(|(attempt, name)| (attempt.0, name.clone().unwrap_or_default()))
            .collect(),
    });
    let targets = route.targets.iter().map(|target| RouteTarget {
        attempt: target.attempt.0,
        node: state.node(target.node).name.clone(),
        index: target.index,
        ready: target.ready,
        fallback: target.fallback,
    });

    Route {
        tenant: state.tenant(route.tenant).name.clone(),
        tenant_id: state.tenant(route.tenant).id.0,
        run: route.run.map(Discovery::scope_of),
        name: route.name.to_owned(),
        virtual_ip: route.virtual_ip.map(|ip| ip.address().to_bits()),
        ports: ports.collect(),
        instance_ips: route.instance_ips.iter().map(|ip| ip.address().to_bits()).collect(),
        targets: targets.collect(),
        leader: route.leader.map(|leader| RouteLeader {
            leader_ip: leader.leader_ip.address().to_bits(),
            replicas_ip: leader.replicas_ip.address().to_bits(),
            holder: leader.leadership.holder.map(|attempt| attempt.0),
            term: leader.leadership.since.0,
            holder_restarts: leader.holder_restarts,
        }),
    }
}

/// Returns `None` if the node is revoked, or may run none of the `tenants` that have routes.
fn render_peer(state: &State, node: &Node, tenants: &BTreeSet<TenantHandle>) -> Option<ProxyPeer> {
    let identity = state.identity(&node.name);
    if identity.is_some_and(|identity| identity.revoked) {
        return None;
    }

    // An empty list means that the node may run every tenant.
    let mut names = Vec::new();
    let is_bound = !node.facts.tenants.is_empty();
    if is_bound {
        let admitted = tenants.iter().filter(|tenant| state.may_run_on(**tenant, node));
        names.extend(admitted.map(|tenant| state.tenant(*tenant).name.clone()));
        if names.is_empty() {
            return None;
        }
    }

    let serial = identity.and_then(|identity| identity.certificate).map(|certificate| certificate.serial);
    Some(ProxyPeer {
        address: node.facts.attributes.get(Discovery::PROXY_ATTRIBUTE).cloned().unwrap_or_default(),
        certificate_join: serial.map_or(0, |serial| serial.join),
        tenants: names,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a snapshot with one route each for the tenants `a` and `b`, and nodes with these bindings.
    fn snapshot(nodes: &[(&str, &[&str])]) -> Snapshot {
        let route = |tenant: &str| {
            (tenant.to_owned(), Arc::new(Route { tenant: tenant.to_owned(), ..Route::default() }))
        };
        let peers = nodes.iter().map(|&(name, tenants)| {
            let tenants = tenants.iter().copied().map(str::to_owned).collect();
            (name.to_owned(), ProxyPeer { tenants, ..ProxyPeer::default() })
        });
        Snapshot {
            routes: ["a", "b"].map(route).into(),
            peers: Arc::new(peers.collect()),
            ..Snapshot::default()
        }
    }

    #[test]
    fn a_bound_node_learns_only_of_its_tenants() {
        let first = Arc::new(snapshot(&[("n1", &["a"]), ("n2", &["b"]), ("n3", &["a", "b"]), ("n4", &[])]));
        let mut subscriber = Subscriber { node: "n1".to_owned(), sent: None };
        let updates = subscriber.advance(Arc::clone(&first));

        assert_eq!(Vec::from_iter(updates.iter().flat_map(|update| update.routes.keys())), ["a"]);
        assert_eq!(Vec::from_iter(updates[1].peers.keys()), ["n1", "n3", "n4"]);
        assert_eq!(updates[1].peers["n3"].tenants, ["a"]);
        assert!(subscriber.advance(first).is_empty());

        let rebound = subscriber.advance(Arc::new(snapshot(&[("n1", &["b"]), ("n3", &["a"])])));
        assert_eq!(rebound[1].removed_routes, ["a"]);
        assert_eq!(rebound[1].removed_peers, ["n3", "n4"]);
    }
}
