//! The routes that the servers have sent, as names for hosts files and as a table for the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_executors::executor::Launch;
use berth_proto::agent::{ProxyPeer, Route, RoutePort, RouteTarget, RouteUpdate};
use berth_proxy::{AttemptId, Endpoint, Instance, Peer, Port, Protocol, Service, Table};
use berth_types::assignment::{Discovery, InstanceName};
use berth_types::id::AttemptHandle;

pub(super) type Names = BTreeMap<String, Ipv4Addr>;

/// The names that a task sees: those of its tenant, and those of its run if that has services.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub(super) tenant: String,
    pub(super) run: Option<u64>,
}

impl Scope {
    pub(super) fn of(launch: &Launch) -> Scope {
        let labels = &launch.params.labels;
        let is_run_scoped = launch.params.discovery.as_ref().is_some_and(|discovery| discovery.run_scoped);
        Scope { tenant: labels.tenant.clone(), run: is_run_scoped.then(|| Discovery::scope_of(labels.run)) }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Routes {
    routes: BTreeMap<String, Route>,
    peers: BTreeMap<String, ProxyPeer>,
}

impl Routes {
    pub(crate) fn apply(&mut self, update: RouteUpdate) {
        for key in &update.removed_routes {
            self.routes.remove(key);
        }
        for node in &update.removed_peers {
            self.peers.remove(node);
        }
        self.routes.extend(update.routes);
        self.peers.extend(update.peers);
    }

    pub(super) fn tenants(&self) -> BTreeSet<String> {
        self.routes.values().map(|route| route.tenant.clone()).collect()
    }

    fn owned_by(&self, tenant: &str, run: Option<u64>) -> impl Iterator<Item = &Route> {
        self.routes.values().filter(move |route| route.run == run && route.tenant == tenant)
    }

    /// Returns true if the scope has a route, which leads to `attempt` if that is set.
    pub(super) fn covers(&self, scope: &Scope, attempt: Option<AttemptHandle>) -> bool {
        self.owned_by(&scope.tenant, scope.run)
            .any(|route| attempt.is_none_or(|attempt| leads_to(route, attempt)))
    }

    /// Returns true if another instance of the attempt's service is ready.
    pub(super) fn has_alternative(&self, attempt: AttemptHandle) -> bool {
        let own = self.routes.values().filter(|route| leads_to(route, attempt));
        own.flat_map(|route| &route.targets).any(|target| target.ready && target.attempt != attempt.0)
    }

    /// Returns the names in a scope. A run's names hide those of its tenant.
    pub(super) fn names(&self, scope: &Scope) -> Names {
        let mut names = Names::new();
        let runs = std::iter::once(None).chain(scope.run.map(Some));
        for route in runs.flat_map(|run| self.owned_by(&scope.tenant, run)) {
            names.extend(route.virtual_ip.map(|ip| (route.name.clone(), Ipv4Addr::from_bits(ip))));
            for (index, ip) in (0..).zip(&route.instance_ips) {
                names.insert(InstanceName::format(&route.name, index), Ipv4Addr::from_bits(*ip));
            }
        }
        names
    }

    pub(super) fn table(&self) -> Table {
        Table {
            peers: self.peers.iter().map(|(node, listed)| (node.clone(), peer(listed))).collect(),
            services: self.routes.values().filter_map(service).collect(),
            instances: self.routes.values().flat_map(instances).collect(),
        }
    }
}

fn leads_to(route: &Route, attempt: AttemptHandle) -> bool {
    route.targets.iter().any(|target| target.attempt == attempt.0)
}

fn peer(peer: &ProxyPeer) -> Peer {
    Peer {
        address: peer.address.parse().ok(),
        min_serial: peer.certificate_join,
        tenants: (!peer.tenants.is_empty()).then(|| peer.tenants.iter().cloned().collect()),
    }
}

fn service(route: &Route) -> Option<Service> {
    Some(Service {
        virtual_ip: Ipv4Addr::from_bits(route.virtual_ip?),
        tenant: route.tenant.clone(),
        run: route.run,
        name: route.name.clone(),
        ports: route.ports.iter().filter_map(port).collect(),
        ready: route.targets.iter().filter(|target| target.ready).map(endpoint).collect(),
        fallback: route.targets.iter().filter(|target| target.fallback).map(endpoint).collect(),
    })
}

fn instances(route: &Route) -> impl Iterator<Item = Instance> {
    route.targets.iter().filter_map(move |target| {
        let virtual_ip = Ipv4Addr::from_bits(*route.instance_ips.get(target.index? as usize)?);
        Some(Instance {
            tenant: route.tenant.clone(),
            run: route.run,
            virtual_ip,
            endpoint: endpoint(target),
        })
    })
}

fn port(port: &RoutePort) -> Option<Port> {
    Some(Port {
        name: port.name.clone(),
        port: port.port.try_into().ok()?,
        protocol: if port.http { Protocol::Http } else { Protocol::Tcp },
        publish: port.publish.and_then(|port| port.try_into().ok()),
    })
}

fn endpoint(target: &RouteTarget) -> Endpoint {
    Endpoint { attempt: AttemptId(target.attempt), node: target.node.clone() }
}
