//! An immutable index of a [`Table`]. Counters, connection pools and links carry over from one to the next.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::backend::{Backend, Location};
use crate::config::Config;
use crate::control::ServiceCounters;
use crate::limits::Gauge;
use crate::link::Link;
use crate::local::LocalTasks;
use crate::table::{AttemptId, Endpoint, Port, Protocol, Service, Table};
use crate::target::{Destination, Scope, Target, TargetPort, Term};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct ServiceId {
    pub(crate) scope: Scope,
    pub(crate) name: String,
}

/// The live form of [`ServiceCounters`].
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) service: ServiceId,
    pub(crate) active: Gauge,
    pub(crate) waiting: Gauge,
    pub(crate) connections: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) rejected: AtomicU64,
}

/// One port of a service.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) protocol: Protocol,
    pub(crate) traffic: Arc<Traffic>,
    ready: Vec<Arc<Backend>>,
    fallback: Vec<Arc<Backend>>,
    turn: AtomicUsize,
}

impl Route {
    /// Returns the backends in the order in which to try them: round robin, ready ones first. Those that their own
    /// nodes find unready are last, whatever the table says.
    pub(crate) fn candidates<'a>(
        &'a self,
        tasks: &'a LocalTasks,
    ) -> impl Iterator<Item = &'a Arc<Backend>> + Send {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);

        // Unready backends lose their turns, which would otherwise all go to the next ready one.
        let skipped = rotate(&self.ready, turn).position(|backend| !backend.is_unready(tasks)).unwrap_or(0);
        if skipped > 0 {
            self.turn.fetch_add(skipped, Ordering::Relaxed);
        }

        let in_turn = || rotate(&self.ready, turn).chain(rotate(&self.fallback, turn));
        let passing = in_turn().filter(move |backend| !backend.is_unready(tasks));
        passing.chain(in_turn().filter(move |backend| backend.is_unready(tasks)))
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = &Arc<Backend>> {
        self.ready.iter().chain(&self.fallback)
    }
}

fn rotate<T>(items: &[T], turn: usize) -> impl Iterator<Item = &T> {
    let (head, tail) = items.split_at(turn.checked_rem(items.len()).unwrap_or(0));
    tail.iter().chain(head)
}

#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub(crate) table: Table,
    /// The ports that several tenants publish, which happens if a grant is widened afterwards. They stay closed, because
    /// either choice could hand one tenant's requests to another.
    pub(crate) contested_ports: BTreeSet<u16>,
    routes: HashMap<Destination, Arc<Route>>,
    instances: HashMap<(Scope, Ipv4Addr), (AttemptId, Location)>,
    traffic: HashMap<ServiceId, Arc<Traffic>>,
    terms: HashMap<ServiceId, u64>,
    backends: HashMap<Target, Arc<Backend>>,
    links: HashMap<String, Arc<Link>>,
}

impl Routes {
    /// Indexes a table for the proxy with this configuration.
    pub(crate) fn new(table: Table, config: &Config, previous: &Routes) -> Routes {
        let mut builder = Builder { next: Routes::default(), config, previous };
        for service in &table.services {
            builder.add_service(service);
        }
        for port in &builder.next.contested_ports {
            builder.next.routes.remove(&Destination::Published(*port));
        }

        for instance in &table.instances {
            let scope = Scope { tenant: instance.tenant.clone(), run: instance.run };
            let place = (instance.endpoint.attempt, builder.locate(&instance.endpoint));
            builder.next.instances.insert((scope, instance.virtual_ip), place);
        }

        Routes { table, ..builder.next }
    }

    /// Closes the connections from this node to the leaders that `next` no longer has.
    pub(crate) fn depose_leaders(&self, next: &Routes) {
        for (target, backend) in &self.backends {
            if !next.backends.contains_key(target) {
                backend.depose();
            }
        }
    }

    pub(crate) fn route(&self, destination: &Destination) -> Option<Arc<Route>> {
        self.routes.get(destination).cloned()
    }

    pub(crate) fn instance(&self, scope: Scope, address: SocketAddrV4) -> Option<(Target, Location)> {
        let (attempt, location) = self.instances.get(&(scope.clone(), *address.ip()))?.clone();
        let Scope { tenant, run } = scope;
        let target = Target { tenant, run, attempt, port: TargetPort::Direct(address.port()), term: None };
        Some((target, location))
    }

    /// Returns true if the target was found as a leader, and a later term has begun. An earlier term only means that
    /// these routes are stale.
    pub(crate) fn is_deposed(&self, target: &Target) -> bool {
        let Some(term) = &target.term else { return false };

        let scope = Scope { tenant: target.tenant.clone(), run: target.run };
        let latest = self.terms.get(&ServiceId { scope, name: term.service.clone() });
        latest.is_some_and(|latest| *latest > term.number)
    }

    /// Returns the ports that this node publishes, each with its route.
    pub(crate) fn published(&self) -> impl Iterator<Item = (u16, &Route)> {
        self.routes.iter().filter_map(|(destination, route)| match destination {
            Destination::Published(port) => Some((*port, &**route)),
            Destination::Virtual(..) => None,
        })
    }

    /// Returns the nodes that this proxy has been unable to reach for a while.
    pub(crate) fn unreachable_peers(&self) -> BTreeSet<String> {
        self.links.iter().filter(|(_, link)| link.is_unreachable()).map(|(node, _)| node.clone()).collect()
    }

    pub(crate) fn counters(&self) -> Vec<ServiceCounters> {
        let read = |traffic: &Arc<Traffic>| ServiceCounters {
            tenant: traffic.service.scope.tenant.clone(),
            run: traffic.service.scope.run,
            name: traffic.service.name.clone(),
            active: traffic.active.get(),
            waiting: traffic.waiting.get(),
            connections_total: traffic.connections.load(Ordering::Relaxed),
            requests_total: traffic.requests.load(Ordering::Relaxed),
            failures_total: traffic.failures.load(Ordering::Relaxed),
            rejected_total: traffic.rejected.load(Ordering::Relaxed),
        };
        self.traffic.values().map(read).collect()
    }
}

struct Builder<'a> {
    next: Routes,
    config: &'a Config,
    previous: &'a Routes,
}

impl Builder<'_> {
    fn add_service(&mut self, service: &Service) {
        let scope = Scope { tenant: service.tenant.clone(), run: service.run };
        let id = ServiceId { scope: scope.clone(), name: service.name.clone() };
        let traffic = self.next.traffic.get(&id).or(self.previous.traffic.get(&id)).cloned();
        let traffic =
            traffic.unwrap_or_else(|| Arc::new(Traffic { service: id.clone(), ..Traffic::default() }));

        for port in &service.ports {
            let destination =
                Destination::Virtual(scope.clone(), SocketAddrV4::new(service.virtual_ip, port.port));
            let turn = self.previous.route(&destination).map_or(0, |old| old.turn.load(Ordering::Relaxed));
            let route = Arc::new(Route {
                protocol: port.protocol,
                traffic: Arc::clone(&traffic),
                ready: self.backends(service, port, &service.ready),
                fallback: self.backends(service, port, &service.fallback),
                turn: AtomicUsize::new(turn),
            });

            if let Some(published) = port.publish
                && self.config.publishes(published, &service.tenant)
            {
                let previous = self.next.routes.insert(Destination::Published(published), Arc::clone(&route));
                if previous.is_some_and(|other| other.traffic.service.scope.tenant != service.tenant) {
                    self.next.contested_ports.insert(published);
                }
            }
            self.next.routes.entry(destination).or_insert(route);
        }

        if let Some(term) = service.term {
            self.next.terms.insert(id.clone(), term);
        }
        self.next.traffic.insert(id, traffic);
    }

    fn backends(&mut self, service: &Service, port: &Port, endpoints: &[Endpoint]) -> Vec<Arc<Backend>> {
        endpoints.iter().filter_map(|endpoint| self.backend(service, port, endpoint)).collect()
    }

    /// Returns `None` if the instance lacks the port.
    fn backend(&mut self, service: &Service, port: &Port, endpoint: &Endpoint) -> Option<Arc<Backend>> {
        let name = match port.other_names.get(&endpoint.attempt) {
            Some(other_name) => other_name.as_ref()?,
            None => &port.name,
        };
        let target = Target {
            tenant: service.tenant.clone(),
            run: service.run,
            attempt: endpoint.attempt,
            port: TargetPort::Balanced(name.clone()),
            term: service.term.map(|number| Term {
                service: service.name.clone(),
                number,
                restarts: service.leader_restarts,
            }),
        };

        let location = self.locate(endpoint);
        let backend = self.next.backends.get(&target).or(self.previous.backends.get(&target)).cloned();
        let backend = backend.unwrap_or_else(|| Arc::new(Backend::new(target.clone(), location)));
        self.next.backends.insert(target, Arc::clone(&backend));
        Some(backend)
    }

    fn locate(&mut self, endpoint: &Endpoint) -> Location {
        if endpoint.node == self.config.node {
            return Location::Local;
        }

        let link = self.next.links.entry(endpoint.node.clone()).or_insert_with_key(|node| {
            self.previous.links.get(node).cloned().unwrap_or_else(|| Arc::new(Link::new(node.clone())))
        });
        Location::Remote(Arc::clone(link))
    }
}
