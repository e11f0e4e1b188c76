//! Connections to a service's leader.
//!
//! Each change of leader begins a higher *term*. A proxy that learns of one must close the connections of
//! earlier terms, so that no client keeps talking to a deposed leader.
//!
//! A `Cluster` is two service proxies, `near` and `far`, and one service. `node.serve()` starts an instance
//! that echoes and counts requests, and `route(protocol, endpoints)` lists the ready instances in both
//! routing tables. `connect(&task)` connects as that task, and `connect_published()` as an outside client.
//! `post(body)` asserts that the body is echoed.

use berth_proxy::Endpoint;
use berth_proxy::Protocol::{Http, Tcp};

use crate::harness::{Cluster, Node, Wire, wait_until};

/// Tells one proxy about a term and its leader. `None` means that there is no leader.
fn elect(node: &Node, term: u64, leader: Option<&Endpoint>) {
    node.edit(|table| {
        table.services[0].term = Some(term);
        table.services[0].ready = Vec::from_iter(leader.cloned());
    });
}

#[test]
fn a_later_term_at_either_end_closes_connections() {
    let cluster = Cluster::start();
    let near = &cluster.near;
    let far = &cluster.far;

    // Columns: the node of the old leader, and the only node that learns that its term has ended.
    for (host, informed) in [(near, near), (far, near), (far, far)] {
        let old = host.serve();
        let new = far.serve();
        cluster.route(Tcp, &[]);
        // The leader's node need not know of the election yet.
        elect(far, 1, None);
        elect(near, 2, Some(&old.endpoint));
        let mut open = near.connect_published();
        open.post("first");

        // Changes to the tables that bring no later term leave the connection open.
        elect(far, 2, Some(&old.endpoint));
        near.edit(|table| table.peers.get_mut("far").unwrap().min_serial = 0);
        open.post("the same term");

        // A later term closes it, and new connections wait for the next leader.
        elect(informed, 3, None);
        wait_until(|| near.counters().active == 0);
        assert!(!open.is_answered());
        let mut waiting = near.connect_published();
        wait_until(|| near.counters().waiting == 1);
        elect(near, 4, Some(&new.endpoint));
        waiting.post("next");
        assert_eq!((old.requests(), new.requests()), (2, 1));
    }
}

#[test]
fn a_later_term_ends_http_requests_in_progress() {
    let cluster = Cluster::start();
    let (old, listener) = cluster.near.listen();
    let new = cluster.far.serve();
    cluster.route(Http, &[]);
    elect(&cluster.near, 1, Some(&old));

    // The old leader receives the request but never responds.
    let mut client = cluster.near.connect_published();
    client.send("POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 0\r\n\r\n");
    let mut server = Wire::accept(&listener);
    server.head();

    elect(&cluster.near, 2, Some(&new.endpoint));
    assert!(client.head().starts_with("http/1.1 502"));
    assert_eq!(new.requests(), 0);
}

#[test]
fn replaced_proxies_follow_the_leader() {
    let mut cluster = Cluster::start();
    let app = cluster.near.serve();
    cluster.route(Tcp, &[]);

    // Replace the proxy twice. Each predecessor lives on for the one connection that it holds.
    let mut generations = [(); 2].map(|()| {
        elect(&cluster.near, 1, Some(&app.endpoint));
        let mut wire = cluster.near.connect_published();
        wire.post("before");
        (wire, cluster.near.replace())
    });
    assert_eq!(cluster.near.counters().active, 2);
    elect(&cluster.near, 2, None);
    for (wire, replaced) in &mut generations {
        wait_until(|| replaced.running.is_finished());
        assert!(!wire.is_answered());
    }
}
