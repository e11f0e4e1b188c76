//! The routes that the servers have sent, as names for hosts files and as a table for the proxy.
//!
//! A *route* describes one service: its ports, the attempts that serve it (its *targets*), and its virtual IP
//! addresses. A service can have one address that is load-balanced, one for each instance, and, if it elects
//! a leader, one for the leader and one for the other instances. A *peer* is the proxy of another node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_executors::executor::Launch;
use berth_proto::agent::{ProxyPeer, Route, RoutePort, RouteTarget, RouteUpdate};
use berth_proxy::{AttemptId, Endpoint, Instance, Peer, Port, Protocol, Service, Table};
use berth_types::assignment::{Discovery, InstanceName, TenantKey, VirtualIp};
use berth_types::id::{AttemptHandle, TenantId};
use berth_types::job_spec::Leader;

use crate::locks;

pub(super) type Names = BTreeMap<String, Ipv4Addr>;

/// The names that a task sees: those of its tenant, and those of its run if that has services.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    /// The text of a [`TenantKey`].
    pub(super) tenant: String,
    pub(super) run: Option<u64>,
}

impl Scope {
    pub(super) fn of(launch: &Launch) -> Scope {
        let labels = &launch.params.labels;
        let is_run_scoped = launch.params.discovery.as_ref().is_some_and(|discovery| discovery.run_scoped);
        Scope {
            tenant: labels.tenant_key().to_string(),
            run: is_run_scoped.then(|| Discovery::scope_of(labels.run)),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Routes {
    /// Their `tenant` is the text of a [`TenantKey`], so that a task never gets the routes of another tenant
    /// that had the same name.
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

        for (key, route) in update.routes {
            let owner = TenantKey { name: route.tenant.clone(), id: TenantId(route.tenant_id) };
            self.routes.insert(key, Route { tenant: owner.to_string(), ..route });
        }
        self.peers.extend(update.peers);
    }

    pub(super) fn tenants(&self) -> BTreeSet<String> {
        self.routes.values().map(|route| route.tenant.clone()).collect()
    }

    /// Returns the routes that are private to `run`, or the tenant-wide ones if that is `None`.
    fn owned_by(&self, tenant: &str, run: Option<u64>) -> impl Iterator<Item = &Route> {
        // A route's key starts with its tenant's name.
        let name = berth_shares::name_in(tenant);
        let of_tenant = self.routes.range(format!("{name}/")..).map(|(_, route)| route);
        of_tenant.take_while(move |route| route.tenant == tenant).filter(move |route| route.run == run)
    }

    /// Returns true if the scope has a route, which leads to `attempt` if that is set.
    pub(super) fn covers(&self, scope: &Scope, attempt: Option<AttemptHandle>) -> bool {
        self.owned_by(&scope.tenant, scope.run)
            .any(|route| attempt.is_none_or(|attempt| leads_to(route, attempt)))
    }

    /// Returns true if another ready instance of the attempt's service can take its traffic during a drain.
    /// That is never so for a leader: it gives up its lock only after the stop signal, which follows the
    /// drain.
    pub(super) fn has_alternative(&self, attempt: AttemptHandle) -> bool {
        let own = self.routes.values().filter(|route| leads_to(route, attempt));
        let own = own.filter(|route| route.leader.is_none_or(|leader| leader.holder != Some(attempt.0)));
        own.flat_map(|route| &route.targets).any(|target| target.ready && target.attempt != attempt.0)
    }

    /// Returns true if `other` gives a tenant, or one of its runs, the same names. This is much faster than listing them.
    pub(super) fn has_same_names(&self, other: &Routes, tenant: &str, run: Option<u64>) -> bool {
        fn names_of(route: &Route) -> impl PartialEq {
            let leader = route.leader.map(|leader| (leader.leader_ip, leader.replicas_ip));
            (&route.name, route.virtual_ip, &route.instance_ips, leader)
        }
        self.owned_by(tenant, run).map(names_of).eq(other.owned_by(tenant, run).map(names_of))
    }

    /// Returns the names in a scope. A run's names hide those of its tenant.
    pub(super) fn names(&self, scope: &Scope) -> Names {
        let mut names = Names::new();
        let runs = std::iter::once(None).chain(scope.run.map(Some));
        for route in runs.flat_map(|run| self.owned_by(&scope.tenant, run)) {
            if let Some(ip) = route.virtual_ip {
                names.insert(route.name.clone(), Ipv4Addr::from_bits(ip));
            }
            if let Some(leader) = route.leader {
                let addresses = [leader.leader_ip, leader.replicas_ip].map(Ipv4Addr::from_bits);
                names.extend(Leader::host_names(&route.name).into_iter().zip(addresses));
            }
            for (index, ip) in (0..).zip(&route.instance_ips) {
                names.insert(InstanceName::format(&route.name, index), Ipv4Addr::from_bits(*ip));
            }
        }

        // A scope with services also gets the name of the lock API, which the proxy itself serves.
        if !names.is_empty() {
            names.insert(locks::HOSTNAME.to_owned(), VirtualIp::PROXY.address());
        }
        names
    }

    pub(super) fn table(&self) -> Table {
        Table {
            peers: self.peers.iter().map(|(node, listed)| (node.clone(), peer(listed))).collect(),
            services: self.routes.values().flat_map(services).collect(),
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

/// Returns the load-balanced names of a route: its own, and those of its leader and its replicas.
fn services(route: &Route) -> Vec<Service> {
    let without_endpoints = |virtual_ip: u32, publish: fn(&RoutePort) -> Option<u32>| Service {
        virtual_ip: Ipv4Addr::from_bits(virtual_ip),
        tenant: route.tenant.clone(),
        run: route.run,
        name: route.name.clone(),
        ports: route.ports.iter().filter_map(|listed| port(listed, publish(listed))).collect(),
        ready: Vec::new(),
        fallback: Vec::new(),
        term: None,
        leader_restarts: 0,
    };

    let mut services = Vec::new();
    if let Some(virtual_ip) = route.virtual_ip {
        services.push(Service {
            ready: endpoints(route, |target| target.ready),
            fallback: endpoints(route, |target| target.fallback),
            ..without_endpoints(virtual_ip, |port| port.publish)
        });
    }

    if let Some(leader) = route.leader {
        services.push(Service {
            ready: endpoints(route, |target| leader.holder == Some(target.attempt)),
            term: Some(leader.term),
            leader_restarts: leader.holder_restarts,
            ..without_endpoints(leader.leader_ip, |port| port.publish_leader)
        });
        services.push(Service {
            ready: endpoints(route, |target| target.ready && leader.holder != Some(target.attempt)),
            ..without_endpoints(leader.replicas_ip, |port| port.publish_replicas)
        });
    }
    services
}

fn endpoints(route: &Route, is_included: impl Fn(&&RouteTarget) -> bool) -> Vec<Endpoint> {
    route.targets.iter().filter(is_included).map(endpoint).collect()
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

fn port(port: &RoutePort, publish: Option<u32>) -> Option<Port> {
    Some(Port {
        name: port.name.clone(),
        port: port.port.try_into().ok()?,
        protocol: if port.http { Protocol::Http } else { Protocol::Tcp },
        publish: publish.and_then(|port| port.try_into().ok()),
        // Attempts of other versions of the service may name the port differently. An empty name means that
        // the attempt lacks the port.
        other_names: port
            .other_names
            .iter()
            .map(|(attempt, name)| (AttemptId(*attempt), (!name.is_empty()).then(|| name.clone())))
            .collect(),
    })
}

fn endpoint(target: &RouteTarget) -> Endpoint {
    Endpoint { attempt: AttemptId(target.attempt), node: target.node.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_not_for_another_tenant_of_the_same_name() {
        let route = Route {
            tenant: "acme".into(),
            tenant_id: 2,
            name: "web".into(),
            virtual_ip: Some(1),
            ..Route::default()
        };
        let mut routes = Routes::default();
        routes.apply(RouteUpdate {
            routes: [("acme/0/web".to_owned(), route)].into(),
            ..RouteUpdate::default()
        });

        let scope =
            |id| Scope { tenant: TenantKey { name: "acme".into(), id: TenantId(id) }.to_string(), run: None };
        assert!(routes.names(&scope(1)).is_empty());
        assert!(routes.names(&scope(2)).contains_key("web"));
        assert_eq!(routes.table().services[0].tenant, scope(2).tenant);
    }
}
