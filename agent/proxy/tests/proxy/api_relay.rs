//! The relay from tasks to the servers, for which plain listeners stand in.

use std::net::{SocketAddrV4, TcpListener};

use berth_proxy::{ApiRelay, Task};

use crate::harness::{CONNECTIONS_MAX, Cluster, Node, PORT, TENANT, Wire, new_address};

/// Starts like a TLS handshake.
const HELLO: &str = "\x16hello\n";

/// Lets `task` use the relay, of whose addresses the harness dials the one at `position`.
fn allow(node: &Node, task: &Task, position: usize, servers: &[String]) {
    let mut addresses = vec![SocketAddrV4::new(new_address(), PORT); position];
    addresses.push(SocketAddrV4::new(node.address, PORT));
    let api = Some(ApiRelay { addresses, servers: servers.to_vec() });
    node.client.add_task(Task { api, ..task.clone() }).unwrap();
}

fn server() -> (TcpListener, String) {
    let listener = TcpListener::bind((new_address(), 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Returns both ends of a connection that has been relayed to `server`.
fn relayed(node: &Node, task: &Task, server: &TcpListener) -> (Wire, Wire) {
    let mut client = node.connect(task);
    client.send(HELLO);
    let mut accepted = Wire::accept(server);
    assert_eq!(accepted.read_through("\n"), HELLO);
    accepted.send("welcome\n");
    assert_eq!(client.read_through("\n"), "welcome\n");
    (client, accepted)
}

#[test]
fn each_address_prefers_another_server_and_skips_those_that_are_down() {
    let cluster = Cluster::start();
    let task = cluster.near.add_task(TENANT);
    let (first, first_address) = server();
    let (second, second_address) = server();
    let servers = [first_address, second_address];

    for (position, server) in [&first, &second, &first].into_iter().enumerate() {
        allow(&cluster.near, &task, position, &servers);
        relayed(&cluster.near, &task, server);
    }

    drop(first);
    relayed(&cluster.near, &task, &second);
}

#[test]
fn only_tls_from_a_task_with_api_is_relayed() {
    let cluster = Cluster::start();
    let (listener, address) = server();
    let task = cluster.near.add_task(TENANT);
    allow(&cluster.near, &task, 0, &[address]);

    // The harness gives `TENANT` a service at the same address, which would answer instead.
    let mut without_api = cluster.near.connect(&cluster.near.add_task("other"));
    without_api.send(HELLO);
    assert!(without_api.rest().is_err());
    assert!(!cluster.near.connect(&task).is_answered());

    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "a rejected connection has reached the server");
}

#[test]
fn relayed_connections_count_toward_the_tenants_limit() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let (listener, address) = server();
    let (task, neighbor) = (near.add_task(TENANT), near.add_task("other"));
    for task in [&task, &neighbor] {
        allow(near, task, 0, std::slice::from_ref(&address));
    }

    let _idle: Vec<Wire> = (0..CONNECTIONS_MAX).map(|_| near.connect(&task)).collect();
    let error = near.connect(&task).rest().err();
    assert!(error.is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
    relayed(near, &neighbor, &listener);
}
