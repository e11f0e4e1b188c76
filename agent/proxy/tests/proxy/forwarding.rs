//! What arrives at the other end, byte for byte.
//!
//! A `Cluster` is two service proxies, `near` and `far`, and one service. `node.serve()` starts an instance
//! that echoes and counts requests, and `route(protocol, endpoints)` lists the ready instances in both
//! routing tables. `connect(&task)` connects as that task, and `connect_published()` as an outside client.
//! `post(body)` asserts that the body is echoed. With `node.listen()`, the test plays the instance itself.
//! `drain(attempt)` stops load balancing to an instance, and returns how many balanced connections or
//! requests it has left.

use std::io::{ErrorKind, Read as _};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::time::Duration;

use berth_proxy::Protocol::{self, Http, Tcp};
use berth_proxy::{Endpoint, Task};
use berth_test_support::forwarding;
use socket2::SockRef;

use crate::harness::{Cluster, PORT, TENANT, Wire, wait_until};

/// Runs `test` with an instance on the caller's node, and with one on another node.
fn on_both_paths(protocol: Protocol, test: impl Fn(&Cluster, &TcpListener)) {
    let cluster = Cluster::start();
    for node in [&cluster.near, &cluster.far] {
        let (endpoint, listener) = node.listen();
        cluster.route(protocol, &[&endpoint]);
        test(&cluster, &listener);
        wait_until(|| node.client.drain(endpoint.attempt).unwrap() == 0);
    }
}

#[test]
fn only_safe_requests_are_repeated_after_a_crash() {
    let cluster = Cluster::start();
    let apps = [cluster.near.serve(), cluster.far.serve()];
    cluster.route(Http, &[&apps[0].endpoint, &apps[1].endpoint]);
    let received = || apps[0].requests() + apps[1].requests();

    // `/crash` makes an instance close the connection without a response. Only the GET is sent again.
    for (method, deliveries) in [("POST", 1), ("POST", 1), ("DELETE", 1), ("GET", 2)] {
        let mut client = cluster.near.connect_published();
        assert!(client.post("fills one pool") && client.post("and the other"));
        let before = received();
        client.send(&format!("{method} /crash HTTP/1.1\r\nHost: web\r\n\r\n"));
        assert!(client.head().starts_with("http/1.1 502"));
        assert_eq!(received() - before, deliveries, "{method}");
    }

    // One failure for each client request, however often it was delivered.
    assert_eq!(cluster.near.counters().failures_total, 4);
}

#[test]
fn connection_options_stay_on_their_side() {
    on_both_paths(Http, |cluster, listener| {
        let mut client = cluster.near.connect_published();
        for _ in 0..2 {
            client.send(
                "POST / HTTP/1.1\r\nHost: web\r\nConnection: x-hop\r\nX-Hop: 1\r\nX-Forwarded-For: a\r\n\r\n",
            );
            let mut server = Wire::accept(listener);
            let head = server.head();
            assert!(!head.contains("x-hop") && head.contains("x-forwarded-for: a, 127.0.0.1\r"), "{head}");
            server.send("HTTP/1.0 200 OK\r\nConnection: close\r\n\r\nuntil the end");
            drop(server);
            assert!(!client.head().contains("close"));
            assert!(client.read_through("0\r\n\r\n").contains("until the end"));
        }
    });
}

#[test]
fn every_connection_to_a_port_with_the_proxy_protocol_names_its_client() {
    let cluster = Cluster::start();
    let caller = cluster.near.add_task(TENANT);
    for node in [&cluster.near, &cluster.far] {
        let task = Task { proxy_protocol: [PORT].into(), ..node.add_task(TENANT) };
        node.client.add_task(task.clone()).unwrap();
        let listener = TcpListener::bind((task.address.unwrap(), PORT)).unwrap();
        let endpoint = Endpoint { attempt: task.attempt, node: node.config.node.clone() };
        let check = |mut client: Wire, from: [u8; 4]| {
            let SocketAddr::V4(to) = client.0.get_ref().peer_addr().unwrap() else { panic!("not IPv4") };
            let port = client.0.get_ref().local_addr().unwrap().port();

            // The PROXY protocol's signature (12 bytes), version 2 with the command PROXY (0x21), TCP over
            // IPv4 (0x11), and the length of the addresses and ports (12). That makes 28 bytes in all.
            let start = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c";
            let expected =
                [&start[..], &from, &to.ip().octets(), &port.to_be_bytes(), &to.port().to_be_bytes()];

            let mut server = Wire::accept(&listener);
            let mut header = [0; 28];
            server.0.read_exact(&mut header).unwrap();
            assert_eq!(header[..], expected.concat());

            client.send("data\n");
            assert_eq!(server.read_through("\n"), "data\n");
        };

        cluster.route(Tcp, &[&endpoint]);
        cluster.near.wait_for_published_port();
        check(cluster.near.connect_published(), [127, 0, 0, 1]);
        check(cluster.near.connect(&caller), caller.virtual_ip.unwrap().octets());

        cluster.route_direct(TENANT, None, &endpoint);
        check(cluster.near.connect(&caller), caller.virtual_ip.unwrap().octets());
    }
}

#[test]
fn a_request_outlasts_the_replacement_of_its_proxies_and_holds_up_a_drain() {
    let mut cluster = Cluster::start();
    let (endpoint, listener) = cluster.far.listen();
    cluster.route(Http, &[&endpoint]);
    let mut client = cluster.near.connect_published();
    client.send("GET / HTTP/1.1\r\nHost: web\r\n\r\n");
    let mut server = Wire::accept(&listener);
    server.head();
    let _replaced = [cluster.near.replace(), cluster.far.replace()];
    // A successor answers only after its predecessor has retired.
    cluster.near.client.status().unwrap();
    assert_eq!(cluster.far.client.drain(endpoint.attempt).unwrap(), 1);
    server.send("HTTP/1.1 204 No Content\r\n\r\n");
    assert!(client.head().starts_with("http/1.1 204"));
}

#[test]
fn tcp_passes_the_checks_of_published_container_ports() {
    on_both_paths(Tcp, |cluster, listener| {
        let entry = (cluster.near.address, crate::harness::PUBLISHED).into();
        forwarding::check_tcp_streams(entry, listener);
        forwarding::check_tcp_resets(entry, listener);
        forwarding::check_tcp_response_before_reset(entry, listener);
    });
}

#[test]
fn tcp_keeps_the_source_address_half_closes_and_resets() {
    on_both_paths(Tcp, |cluster, listener| {
        let caller = cluster.near.add_task(TENANT);
        let mut client = cluster.near.connect(&caller);
        let mut server = Wire::accept(listener);
        assert_eq!(server.0.get_ref().peer_addr().unwrap().ip(), caller.virtual_ip.unwrap());
        client.send("question");
        client.0.get_ref().shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.rest().unwrap(), "question");
        server.send("answer\n");
        assert_eq!(client.read_through("\n"), "answer\n");

        // With a linger time of zero, closing sends a reset.
        SockRef::from(server.0.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
        drop(server);
        assert_eq!(client.rest().unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}
