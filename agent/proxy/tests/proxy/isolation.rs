//! Who may connect, and how often.
//!
//! A `Cluster` is two service proxies, `near` and `far`, and one service of `TENANT`. `add_task(tenant)`
//! announces a task of run 1, and `serve()` one that runs an HTTP server. `route` points the service at
//! instances, and `route_direct(tenant, run, endpoint)` replaces it with the name of a single instance.
//! `connect(&task)` connects as that task, and `connect_published()` as an outside client. `is_answered()`
//! sends a request and tells whether it succeeded. `replace()` starts a successor of a proxy.

use std::io::{ErrorKind, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, SystemTime};

use berth_proxy::Protocol::{Http, Tcp};
use berth_proxy::{AttemptId, Endpoint, Service, Task};

use crate::harness::{
    CONNECTIONS_MAX, Cluster, MEMORY_BYTES, PORT, PUBLISHED, TENANT, Wire, issue, new_address, wait_until,
};

#[test]
fn names_are_visible_only_in_their_tenant_and_run() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let app = cluster.near.serve();
    cluster.route(Http, &[&app.endpoint]);
    near.edit(|table| table.services[0].run = Some(1));

    let other_run = Task { run: 2, ..near.add_task(TENANT) };
    near.client.add_task(other_run.clone()).unwrap();
    let finished = near.add_task(TENANT);
    near.client.remove_task(finished.attempt).unwrap();
    let unknown = Task { address: Some(new_address()), ..finished.clone() };

    for mut wire in [near.add_task("other"), other_run, finished, unknown].map(|task| near.connect(&task)) {
        assert!(!wire.is_answered());
    }
    assert_eq!(app.requests(), 0);

    assert!(near.connect(&near.add_task(TENANT)).is_answered());
}

#[test]
fn the_node_of_a_task_checks_the_tenant_even_if_the_table_is_wrong() {
    let cluster = Cluster::start();
    for app in [cluster.near.serve(), cluster.far.serve()] {
        for (tenant, run, is_allowed) in [("other", 1, false), (TENANT, 2, false), (TENANT, 1, true)] {
            let caller = Task { run, ..cluster.near.add_task(tenant) };
            cluster.near.client.add_task(caller.clone()).unwrap();
            cluster.route_direct(tenant, Some(run), &app.endpoint);
            assert_eq!(cluster.near.connect(&caller).is_answered(), is_allowed);
        }
        assert_eq!(app.requests(), 1);
    }
}

#[test]
fn queued_connections_keep_their_tenant_when_an_address_is_reused() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let app = cluster.near.serve();
    cluster.route(Http, &[&app.endpoint]);
    let previous = near.add_task("other");
    let next = Task { attempt: AttemptId(1), tenant: TENANT.into(), ..previous.clone() };

    // While the proxy is suspended, the address's previous owner fills the accept queue, and then the address
    // goes to another tenant. None of the queued connections may count as the new owner's.
    thread::scope(|scope| {
        near.frozen(|| {
            for _ in 0..500 {
                near.connect(&previous);
            }
            scope.spawn(|| near.client.add_task(next.clone()).unwrap());
        });
    });
    assert!(near.connect(&next).is_answered());
    assert_eq!(near.counters().connections_total, 1);
}

#[test]
fn a_task_on_the_host_network_exposes_only_its_own_ports() {
    let mut cluster = Cluster::start();

    // The listener stands for an unrelated program on the host. A task without an address of its own shares
    // the host's network, but must not make that program reachable.
    let neighbor = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    neighbor.set_nonblocking(true).unwrap();
    let to = (cluster.near.address, neighbor.local_addr().unwrap().port()).into();
    cluster.near.config.redirect_listen = Some(to);
    cluster.near.replace();

    let task = Task { address: None, ..cluster.far.add_task(TENANT) };
    cluster.far.client.add_task(task.clone()).unwrap();
    cluster.route_direct(TENANT, None, &Endpoint { attempt: task.attempt, node: "far".into() });

    let from = cluster.near.add_task(TENANT).address.unwrap();
    assert!(!Wire::open(from, to).is_answered());
    assert!(neighbor.accept().is_err());

    // Once the task declares the port, the same connection goes through.
    cluster.far.client.add_task(Task { ports: [("own".into(), to.port())].into(), ..task }).unwrap();
    let _client = Wire::open(from, to);
    wait_until(|| neighbor.accept().is_ok());
}

#[test]
fn both_peers_need_their_own_valid_certificates() {
    let mut cluster = Cluster::start();
    let foreign = Cluster::start();
    let app = cluster.far.serve();
    let caller = cluster.near.add_task(TENANT);
    cluster.route_direct(TENANT, None, &app.endpoint);
    let now = SystemTime::now();
    let year = Duration::from_secs(365 * 24 * 3600);
    for own in ["near", "far"] {
        // Invalid certificates: one from another cluster, an expired one, and one for another node.
        for (authority, name, issued) in [
            (&foreign.authority, own, now),
            (&cluster.authority, own, now - year),
            (&cluster.authority, "third", now),
        ] {
            let node = if own == "near" { &mut cluster.near } else { &mut cluster.far };
            issue(authority, &node.config, name, issued);
            node.replace();
            assert!(!cluster.near.connect(&caller).is_answered(), "{own} as {name}");
        }
        // A renewal needs no restart.
        issue(
            &cluster.authority,
            if own == "near" { &cluster.near.config } else { &cluster.far.config },
            own,
            now,
        );
        wait_until(|| cluster.near.connect(&caller).is_answered());
    }

    // A proxy without TLS cannot reach one with TLS. Only the request after each renewal has arrived.
    cluster.near.config.keys = None;
    cluster.near.replace();
    assert!(!cluster.near.connect(&caller).is_answered());
    assert_eq!(app.requests(), 2);

    // If neither has keys, they connect without TLS.
    cluster.far.config.keys = None;
    cluster.far.replace();
    wait_until(|| cluster.near.connect(&caller).is_answered());
}

#[test]
fn revoking_a_node_closes_its_tunnels() {
    let mut cluster = Cluster::start();
    let app = cluster.far.serve();
    let caller = cluster.near.add_task(TENANT);
    cluster.route_direct(TENANT, None, &app.endpoint);

    // `inherited` stays with the proxy that is replaced, and `open` goes through its successor.
    let mut inherited = cluster.near.connect(&caller);
    assert!(inherited.is_answered());
    let _replaced = cluster.far.replace();
    cluster.far.client.status().unwrap();
    assert!(inherited.is_answered());
    let mut open = cluster.near.connect(&caller);
    assert!(open.is_answered());

    // The certificate of `near` has serial 1, so this revokes it.
    cluster.far.edit(|table| table.peers.get_mut("near").unwrap().min_serial = 2);
    wait_until(|| !open.is_answered() && !inherited.is_answered());
    assert!(!cluster.near.connect(&caller).is_answered());
}

#[test]
fn a_bound_node_reaches_only_its_tenants() {
    let cluster = Cluster::start();
    let app = cluster.far.serve();
    let caller = cluster.near.add_task(TENANT);
    cluster.route_direct(TENANT, None, &app.endpoint);
    for tenant in [TENANT, "other"] {
        cluster.far.edit(|table| table.peers.get_mut("near").unwrap().tenants = Some([tenant.into()].into()));
        assert_eq!(cluster.near.connect(&caller).is_answered(), tenant == TENANT);
    }
}

#[test]
fn only_allowed_ports_are_published() {
    let cluster = Cluster::start();
    cluster.near.edit(|table| table.services[0].ports[0].publish = Some(PORT - 1));
    assert!(TcpStream::connect((cluster.near.address, PORT - 1)).is_err());
    wait_until(|| TcpStream::connect((cluster.near.address, PUBLISHED)).is_err());
}

#[test]
fn a_tenant_at_its_limit_affects_neither_others_nor_its_published_ports() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let app = cluster.near.serve();
    cluster.route(Http, &[&app.endpoint]);
    near.edit(|table| {
        let mut other = Service { tenant: "other".into(), ready: Vec::new(), ..table.services[0].clone() };
        other.ports[0].publish = None;
        table.services.push(other);
    });

    let caller = near.add_task(TENANT);
    let other = near.add_task("other");
    let _flood = [(); CONNECTIONS_MAX + 1].map(|()| near.connect(&other));

    // A single client may hold three quarters of its tenant's connections.
    let mut held = [(); CONNECTIONS_MAX * 3 / 4].map(|()| near.connect(&caller));
    assert!(held.iter_mut().all(Wire::is_answered));
    assert!(!near.connect(&caller).is_answered());
    assert_eq!(near.counters().rejected_total, 1);
    assert!(near.connect_published().is_answered());
    drop(held);
    wait_until(|| near.connect(&caller).is_answered());
}

#[test]
fn idle_connections_of_one_client_leave_room_are_reported_and_time_out() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let app = near.serve();
    cluster.route(Http, &[&app.endpoint]);
    let mut used = near.connect_published();
    assert!(used.is_answered());
    let mut flood = [(); CONNECTIONS_MAX + 4].map(|()| near.connect_published());
    assert!(Wire::open(new_address(), (near.address, PUBLISHED).into()).is_answered());
    assert_eq!(near.client.status().unwrap().saturated_ports, [PUBLISHED].into());

    // This blocks until the proxy closes a connection that never sent a request. The used one stays open.
    assert_eq!(flood[0].rest().unwrap(), "");
    assert!(used.is_answered());
}

#[test]
fn a_published_port_leads_only_to_the_tenant_that_is_granted_it() {
    let cluster = Cluster::start();
    let app = cluster.near.serve();
    cluster.route(Http, &[&app.endpoint]);
    cluster.near.edit(|table| {
        table.services.push(Service {
            tenant: "other".into(),
            ready: Vec::new(),
            ..table.services[0].clone()
        });
    });
    assert!(cluster.near.connect_published().is_answered());
    cluster.near.edit(|table| drop(table.services.remove(0)));
    wait_until(|| TcpStream::connect((cluster.near.address, PUBLISHED)).is_err());
}

#[test]
fn a_port_that_two_tenants_publish_leads_to_neither() {
    let cluster = Cluster::start();
    let app = cluster.near.serve();
    cluster.route(Http, &[&app.endpoint]);
    cluster
        .near
        .edit(|table| table.services.push(Service { tenant: "partner".into(), ..table.services[0].clone() }));
    wait_until(|| TcpStream::connect((cluster.near.address, PUBLISHED)).is_err());
    cluster.near.edit(|table| drop(table.services.pop()));
    assert!(cluster.near.connect_published().is_answered());
}

/// Returns the bytes that `ss` shows in the queues of the sockets with this local address.
fn queued_at(address: Ipv4Addr) -> u64 {
    let output =
        std::process::Command::new("ss").args(["-Htn", "src", &address.to_string()]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .flat_map(|line| line.split_whitespace().skip(1).take(2))
        .map(|bytes| bytes.parse::<u64>().unwrap())
        .sum()
}

#[test]
fn a_tenant_that_does_not_read_holds_only_its_share_of_memory() {
    let has_ss = std::process::Command::new("ss").arg("--version").output().is_ok();
    if !berth_test_support::require(has_ss, "ss: install iproute2") {
        return;
    }

    let cluster = Cluster::start();
    let near = &cluster.near;
    let (sink, listener) = near.listen();
    cluster.route(Tcp, &[&sink]);

    let quiet = near.add_task("quiet");
    let quiet_listener = TcpListener::bind((quiet.address.unwrap(), PORT)).unwrap();
    near.edit(|table| {
        let ready = vec![Endpoint { attempt: quiet.attempt, node: "near".into() }];
        table.services.push(Service { tenant: "quiet".into(), ready, ..table.services[0].clone() });
    });

    let mut quiet_client = near.connect(&quiet);
    let mut quiet_server = Wire::accept(&quiet_listener);

    let caller = near.add_task(TENANT);
    // Both ends write. With only one, the kernel can stall the connections before they exceed the share.
    let open = |_| {
        [near.connect(&caller), Wire::accept(&listener), near.connect_published(), Wire::accept(&listener)]
    };
    let mut flood =
        Vec::from_iter((0..CONNECTIONS_MAX * 3 / 4).flat_map(open).map(|wire| wire.0.into_inner()));
    let opened = flood.len();
    for stream in &flood {
        stream.set_nonblocking(true).unwrap();
        // Otherwise the test's own sockets would hold half a gigabyte.
        socket2::SockRef::from(stream).set_send_buffer_size(64 << 10).unwrap();
    }

    // Write until the buffers are full (`WouldBlock`). Any other error means that the proxy has closed the
    // connection, which it must do until the queued bytes fit the tenant's share.
    let is_open = |stream: &mut TcpStream| loop {
        if let Err(error) = stream.write(&[0; 16 << 10]) {
            return error.kind() == ErrorKind::WouldBlock;
        }
    };
    wait_until(|| {
        flood.retain_mut(is_open);
        flood.len() < opened && queued_at(near.address) <= MEMORY_BYTES / 4
    });
    assert!(!flood.is_empty(), "the tenant keeps the connections that fit its share");
    quiet_client.send("still open\n");
    quiet_server.read_through("still open\n");
}
