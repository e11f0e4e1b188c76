//! What arrives at the other end, byte for byte.

use std::io::ErrorKind;
use std::net::{Shutdown, TcpListener};
use std::time::Duration;

use berth_proxy::Protocol::{self, Http, Tcp};
use socket2::SockRef;

use crate::harness::{Cluster, TENANT, Wire, wait_until};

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
    for (method, deliveries) in [("POST", 1), ("POST", 1), ("DELETE", 1), ("GET", 2)] {
        let mut client = cluster.near.connect_published();
        assert!(client.post("fills one pool") && client.post("and the other"));
        let before = received();
        client.send(&format!("{method} /crash HTTP/1.1\r\nHost: web\r\n\r\n"));
        assert!(client.head().starts_with("http/1.1 502"));
        assert_eq!(received() - before, deliveries, "{method}");
    }
    assert_eq!(cluster.near.counters().failures_total, 4);
}

#[test]
fn upgrades_pass_with_the_bytes_that_follow_the_response() {
    on_both_paths(Http, |cluster, listener| {
        let mut client = cluster.near.connect_published();
        client.send("GET / HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
        let mut server = Wire::accept(listener);
        let head = server.head();
        assert!(head.contains("connection: upgrade") && head.contains("upgrade: websocket"), "{head}");
        server.send(
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello\n",
        );
        assert!(client.head().contains("upgrade: websocket"));
        assert_eq!(client.read_through("\n"), "hello\n");
        client.send("bye");
        drop(client);
        assert_eq!(server.rest().unwrap(), "bye");
    });
}

#[test]
fn bodies_stream_in_both_directions_and_truncation_shows() {
    on_both_paths(Http, |cluster, listener| {
        let mut client = cluster.near.connect_published();
        client.send(
            "POST / HTTP/1.1\r\nHost: web\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n",
        );
        assert!(client.head().starts_with("http/1.1 100"));
        let mut server = Wire::accept(listener);
        server.head();
        server.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
        for _ in 0..2 {
            client.send("4\r\nping\r\n");
            server.read_through("ping\r\n");
            server.send("4\r\npong\r\n");
            client.read_through("pong\r\n");
        }
        drop(server);
        assert_eq!(client.rest().unwrap(), "", "there must be no last chunk");
    });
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
fn a_client_that_leaves_cancels_its_request() {
    on_both_paths(Http, |cluster, listener| {
        for response in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"] {
            let mut client = cluster.near.connect_published();
            client.send("GET / HTTP/1.1\r\nHost: web\r\n\r\n");
            let mut server = Wire::accept(listener);
            server.head();
            if !response.is_empty() {
                server.send(response);
                client.head();
            }
            drop(client);
            assert_ne!(server.rest().map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        }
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
        SockRef::from(server.0.get_ref()).set_linger(Some(Duration::ZERO)).unwrap();
        drop(server);
        assert_eq!(client.rest().unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}
