//! Names, virtual IP addresses and routes.
//!
//! - `World::new(3, web("v1", 2))` deploys 2 instances of the version `v1` on 3 nodes. Four instances fill a
//!   node.
//! - The version `exits` crashes at once, and `hangs` never becomes ready.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - No instance becomes ready while `is_backend_down` is set.
//! - `created()` counts all instances that the service has ever had.
//! - Besides its own name, the service `web` has `web-0` and so on for its instances. With a leader, it also
//!   has `web-leader` and `web-replicas`.

use std::collections::BTreeSet;

use berth_types::assignment::VirtualIp;
use berth_types::command::TenantInTree;
use berth_types::fixtures::test_node;
use berth_types::id::RequestId;
use berth_types::job_spec::{Protocol, ServicePort};

use super::leader;
use super::*;
use crate::services::discovery::discovery;
use crate::testing::parse_job;

pub(super) fn named(name: &str, mut spec: JobSpec) -> JobSpec {
    (spec.name, spec.tasks[0].name) = (name.to_owned(), name.to_owned());
    spec
}

/// Adds the port `http`, on which instances listen at 80, and publishes it as 8443.
fn published(mut spec: JobSpec) -> JobSpec {
    let port = ServicePort {
        name: "http".into(),
        port: 80,
        protocol: Protocol::Http,
        publish: Some(8443),
        proxy_protocol: false,
    };
    Arc::make_mut(spec.tasks[0].service.as_mut().unwrap()).ports.push(port);
    spec
}

pub(super) fn assert_rejected(world: &mut World, spec: JobSpec, expected: &str) {
    let reply = world.cluster.execute(submit(spec, None));
    assert!(matches!(&reply, Reply::Rejected(error) if error.to_string().contains(expected)), "{reply:?}");
}

fn addresses(world: &World) -> Vec<VirtualIp> {
    world
        .cluster
        .state
        .routes()
        .flat_map(|route| route.virtual_ip.into_iter().chain(route.instance_ips))
        .collect()
}

#[test]
fn addresses_are_unique_and_survive_updates_and_scaling() {
    let mut world = World::new(1, web("v1", 2));
    let before = addresses(&world);
    world.deploy(web("v2", 2));
    world.apply(named("worker", web("v1", 0)));
    world.control(ServiceAction::Scale { replicas: 20 });
    let after = addresses(&world);

    // At first, `web` and its 2 instances had addresses. Now `web`, its 20 instances and `worker` have.
    assert_eq!(after[..3], before);
    assert_eq!(BTreeSet::from_iter(after).len(), 22);
}

#[test]
fn names_and_published_ports_must_not_collide() {
    let mut world = World::new(1, published(web("v1", 1)));
    assert_rejected(&mut world, named("web-7", web("v1", 0)), "`web-7` is also");
    world.apply(named("db-0", web("v1", 0)));
    assert_rejected(&mut world, named("db", web("v1", 0)), "`db-0` is also");
    // The port stays reserved for as long as the update that drops it can be reverted.
    world.apply(web("v2", 1));

    // Because of its leading zero, `web-07` is not the name of an instance.
    let other = named("web-07", published(web("v1", 0)));
    assert_rejected(&mut world, other.clone(), "service `web` already publishes");
    world.run_for(600);
    world.apply(other);
}

#[test]
fn tenant_without_a_grant_cannot_keep_a_port_from_another() {
    let mut world = World::new(0, web("v1", 0));
    let tenants = ["evil", "good"].map(TenantInTree::new).into();
    world.cluster.execute(Command::replace_tenants(tenants, false));

    let of = |tenant: &str, name| JobSpec { tenant: tenant.into(), ..named(name, published(web("v1", 0))) };
    let grant = |world: &mut World, tenants: &str| {
        let mut node = test_node("n1");
        node.facts.attributes.insert("allows.publish_ports".into(), format!("8443-8443:{tenants}"));
        world.cluster.execute(Command::RegisterNode(node));
    };

    grant(&mut world, "good");
    world.apply(of("evil", "squat"));
    world.apply(of("good", "shop"));

    // Tenants that are granted the same port get it in the order in which they ask.
    grant(&mut world, "default,good");
    assert_rejected(&mut world, of("default", "late"), "another tenant that is granted it too");
}

#[test]
fn the_names_and_published_ports_of_a_leader_must_not_collide() {
    let mut world = World::new(1, web("v1", 1));
    let before = addresses(&world);

    let mut spec = published(leader::with_leader(web("v1", 1)));
    Arc::make_mut(spec.tasks[0].service.as_mut().unwrap()).ports[0].publish = None;
    world.deploy(with(spec, |service| {
        service.leader.as_mut().unwrap().publish = [("http".into(), 8443)].into()
    }));
    assert_eq!(addresses(&world), before);

    assert_rejected(&mut world, named("api", published(web("v1", 0))), "service `web` already publishes");
    assert_rejected(&mut world, named("web-replicas", web("v1", 0)), "also a name of service `web`");

    world.apply(named("db-leader", web("v1", 0)));
    world.apply(named("db", web("v1", 0)));
    assert_rejected(&mut world, named("db", leader::with_leader(web("v1", 0))), "service `db-leader` has");
}

/// A `per_node` service reserves addresses for 1,000 instances, so 32 of them fit into the range of 32,768.
#[test]
fn deleting_a_service_frees_its_addresses() {
    let large =
        |number| named(&format!("s{number}"), with(web("v1", 0), |spec| spec.replicas = Replicas::PerNode));
    let mut world = World::new(0, web("v1", 0));
    (0..32).for_each(|number| world.apply(large(number)));
    assert_rejected(&mut world, large(32), "virtual IP addresses");
    world.cluster.execute(Command::StopJob { tenant: "default".into(), job: "s0".into() });
    world.cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "s0".into() });
    world.apply(large(32));
}

#[test]
fn an_unready_instance_keeps_its_name_and_becomes_a_fallback() {
    let mut world = World::new(1, web("v1", 2));
    world.set_ready(world.attempts()[0], false);
    let targets = world.cluster.state.routes().flat_map(|route| route.targets);
    let seen: Vec<_> = targets.map(|target| (target.index, target.ready, target.fallback)).collect();
    assert_eq!(seen, [(Some(0), false, true), (Some(1), true, false)]);
}

#[test]
fn every_task_of_a_run_with_services_has_a_name() {
    let mut cluster = Cluster::new();
    let text = "services: [{ name: db, count: 2, fake: {} }]\ntasks: [{ name: load, after: [db], count: 2, fake: {} }]";
    cluster.execute(submit(parse_job("etl", text), Some(RequestId(1))));
    let state = &cluster.state;
    let tasks = state.run(RunHandle(0)).step_handles().flat_map(|step| [(step, 0), (step, 1)]);
    let names = tasks.map(|(step, index)| discovery(state, state.step(step), index).unwrap().name.unwrap());
    let (hostnames, addresses): (BTreeSet<_>, BTreeSet<_>) =
        names.map(|name| (name.hostname, name.virtual_ip)).unzip();
    assert_eq!(Vec::from_iter(hostnames), ["db-0", "db-1", "load-0", "load-1"]);
    assert_eq!(addresses.len(), 4);
}

fn with_port(label: &str, change: impl FnOnce(&mut ServicePort)) -> JobSpec {
    let mut spec = published(web(label, 2));
    change(Arc::make_mut(spec.tasks[0].service.as_mut().unwrap()).ports.last_mut().unwrap());
    spec
}

/// Returns, for each ready instance that a published port leads to, the port on which that instance is called.
fn backends(world: &World, published: u16) -> Vec<u16> {
    let state = &world.cluster.state;
    let route = state.routes().next().unwrap();
    let Some(port) = route.ports.iter().find(|port| port.spec.publish == Some(published)) else {
        return Vec::new();
    };
    let ready = route.targets.iter().filter(|target| target.ready);
    ready
        .filter_map(|target| {
            let name = port.other_names.get(&target.attempt).map_or(Some(&port.spec.name), Option::as_ref)?;
            Some(
                state
                    .task_spec(state.step_of_attempt(target.attempt))
                    .service
                    .as_ref()?
                    .port(name)
                    .unwrap()
                    .port,
            )
        })
        .collect()
}

#[test]
fn ports_follow_the_instances_that_are_serving() {
    // The update changes parts of the port ("http", 80, 8443).
    for (name, number, publish) in
        [("web", 80, 8443), ("http", 81, 8443), ("web", 81, 8443), ("web", 80, 9443)]
    {
        let changed = |label| {
            let spec = with_port(label, |port| {
                port.name = name.into();
                port.port = number;
                port.publish = Some(publish);
            });
            with(spec, |service| service.update.canary = 1)
        };
        let mut world = World::new(2, published(web("v1", 2)));

        // While the canary is not ready, both old instances serve the old port.
        world.apply(changed("hangs"));
        world.run_for(60);
        assert_eq!(backends(&world, 8443), [80, 80]);

        // With one ready instance of each version, either published port reaches each on its own port number.
        world.deploy(changed("v2"));
        assert_eq!([backends(&world, 8443), backends(&world, publish)], [[number, 80]; 2]);

        // That also holds while a return to the old spec is stuck.
        world.is_backend_down = true;
        world.apply(published(web("v1", 2)));
        world.run_for(60);
        assert_eq!([backends(&world, 8443), backends(&world, publish)], [[number, 80]; 2]);
    }
}

#[test]
fn publishing_another_port_restarts_nothing() {
    let mut world = World::new(2, published(web("v1", 2)));
    world.deploy(with_port("v1", |port| port.publish = Some(9443)));
    assert_eq!((world.created(), backends(&world, 8443), backends(&world, 9443)), (2, vec![], vec![80, 80]));
}

#[test]
fn a_leader_keeps_its_address_until_the_update_that_removes_it_has_finished() {
    let holder = |world: &World| world.cluster.state.routes().next()?.leader?.leadership.holder;
    let mut world = World::new(2, leader::with_leader(web("v1", 2)));
    world.apply(web("hangs", 2));
    world.run_for(60);
    assert_eq!(holder(&world), Some(world.attempts()[0]));
    world.deploy(web("v2", 2));
    assert_eq!(holder(&world), None);
}
