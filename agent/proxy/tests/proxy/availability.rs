//! Drains, unreachable peers, waiting, and replacing the proxy itself.
//!
//! A `Cluster` is two service proxies, `near` and `far`, and one service. `node.serve()` starts an instance
//! that echoes and counts requests, and `route(protocol, endpoints)` lists the ready instances in both
//! routing tables. `connect(&task)` connects as that task, and `connect_published()` as an outside client.
//! `post(body)` asserts that the body is echoed.
//!
//! `drain(attempt)` stops load balancing to an instance, and returns how many balanced connections or
//! requests it has left. `drain_and_stop()` returns the number of requests that an instance has received, and
//! `Load::finish` the number that the background clients have sent. If the totals agree, none was lost or
//! repeated. Waiting for 20 requests only ensures that traffic is flowing.

use std::fs;
use std::net::{TcpListener, TcpStream};

use berth_proxy::Protocol::{Http, Tcp};
use berth_proxy::{Config, Task, TaskHealth};

use crate::harness::{Cluster, Load, Node, PUBLISHED, TENANT, wait_until};

#[test]
fn updates_with_stale_tables_deliver_every_post_exactly_once() {
    let cluster = Cluster::start();
    let load = Load::start(&cluster);
    let mut old = cluster.far.serve();
    let mut received = 0;
    for node in [&cluster.near, &cluster.far].repeat(5) {
        let new = node.serve();
        // The tables list the old instance until after it has exited.
        cluster.route(Http, &[&old.endpoint, &new.endpoint]);
        wait_until(|| new.requests() > 20);
        received += old.drain_and_stop();
        old = new;
    }
    assert_eq!(load.finish(), received + old.requests());
}

#[test]
fn requests_wait_for_the_first_instance_and_for_a_replacement() {
    let cluster = Cluster::start();
    let load = Load::start(&cluster);
    let mut received = 0;
    for _ in 0..2 {
        // `Load` runs three clients per port. It uses two ports on `near`, and one on `far`.
        wait_until(|| cluster.near.counters().waiting == 6 && cluster.far.counters().waiting == 3);
        let app = cluster.far.serve();
        cluster.route(Http, &[&app.endpoint]);
        wait_until(|| app.requests() > 20);
        received += app.drain_and_stop();
    }

    let last = cluster.near.serve();
    cluster.route(Http, &[&last.endpoint]);
    let sent = load.finish();

    assert_eq!(sent, received + last.requests());
    assert_eq!(sent, cluster.near.counters().requests_total + cluster.far.counters().requests_total);
    wait_until(|| cluster.near.counters().active == 0);
}

#[test]
fn an_unready_instance_is_the_last_resort_whatever_the_table_says() {
    let cluster = Cluster::start();
    for node in [&cluster.near, &cluster.far] {
        let task = node.add_task(TENANT);
        let sick = node.serve_as(&task);
        let healthy = cluster.near.serve();
        cluster.route(Http, &[&sick.endpoint, &healthy.endpoint]);

        let health = TaskHealth { is_ready: Some(false), was_ready: true };
        node.client.add_task(Task { health, ..task.clone() }).unwrap();
        // A restarted agent announces the task without a verdict.
        node.client.add_task(task).unwrap();

        // The instance stays unready, so eventually ten requests in a row all go to the healthy one.
        let mut client = cluster.near.connect_published();
        wait_until(|| {
            let before = sick.requests();
            for _ in 0..10 {
                client.post("balanced");
            }
            sick.requests() == before
        });

        // Once no healthy instance is left, the unready one is better than none.
        let before = sick.requests();
        healthy.drain_and_stop();
        client.post("last resort");
        assert_eq!(sick.requests(), before + 1);
    }
}

#[test]
fn a_restarted_process_gets_no_traffic_that_was_meant_for_its_predecessor() {
    let cluster = Cluster::start();
    let task = Task { restarts: 1, health: TaskHealth::default(), ..cluster.far.add_task(TENANT) };
    cluster.far.client.add_task(task.clone()).unwrap();
    let app = cluster.far.serve_as(&task);
    cluster.route(Tcp, &[&app.endpoint]);

    // The table lists the instance, but its new process has never been ready, so the client has to wait.
    let mut client = cluster.near.connect_published();
    wait_until(|| cluster.near.counters().waiting == 1);
    let health = TaskHealth { is_ready: Some(true), was_ready: true };
    cluster.far.client.add_task(Task { health, ..task }).unwrap();
    client.post("ready");

    // Now the instance is the service's leader, but it was elected before its restart. The client waits until
    // the table names the current process.
    cluster.near.edit(|table| table.services[0].term = Some(1));
    let mut client = cluster.near.connect_published();
    wait_until(|| cluster.near.counters().waiting == 1);
    cluster.near.edit(|table| table.services[0].leader_restarts = 1);
    client.post("elected");
    assert_eq!(app.requests(), 2);
}

#[test]
fn a_drain_counts_balanced_connections_and_spares_direct_ones() {
    let cluster = Cluster::start();
    let app = cluster.far.serve();
    let unready = cluster.far.serve();
    let caller = cluster.near.add_task(TENANT);
    cluster.route(Tcp, &[&app.endpoint]);
    cluster.near.edit(|table| table.services[0].fallback = vec![unready.endpoint.clone()]);

    let mut balanced = [(); 2].map(|()| cluster.near.connect(&caller));
    assert!(balanced.iter_mut().all(|wire| wire.post("ready")));

    assert_eq!(cluster.far.client.drain(app.endpoint.attempt).unwrap(), 2);
    balanced[0].post("still open");
    cluster.near.connect(&caller).post("fallback");
    assert_eq!(unready.requests(), 1);

    cluster.route_direct(TENANT, None, &app.endpoint);
    let mut direct = cluster.near.connect(&caller);
    direct.post("direct");
    drop(balanced);

    // The direct connection does not delay the drain. The requests: "ready" twice, "still open", "direct".
    assert_eq!(app.drain_and_stop(), 4);
}

#[test]
fn a_silent_peer_gets_no_traffic_until_it_answers_again() {
    let cluster = Cluster::start();
    let near = cluster.near.serve();
    let far = cluster.far.serve();
    cluster.route(Tcp, &[&near.endpoint, &far.endpoint]);
    let post = || cluster.near.connect_published().post("x");
    wait_until(|| post() && far.requests() == 1);

    // While `far` neither answers nor refuses, every new connection must succeed through `near`.
    cluster.far.frozen(|| assert!((0..20).all(|_| post())));
    assert_eq!(far.requests(), 1);
    wait_until(|| post() && far.requests() > 1);
}

#[test]
fn takeovers_lose_no_request() {
    let mut cluster = Cluster::start();
    let first = cluster.far.serve();
    let second = cluster.near.serve();
    cluster.route(Http, &[&first.endpoint, &second.endpoint]);
    let load = Load::start(&cluster);
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    for node in [&mut cluster.near, &mut cluster.far] {
        let before = first.requests();
        wait_until(|| first.requests() > before + 20);

        // A successor that cannot bind its port fails, and must leave the running proxy undisturbed.
        assert!(
            Node::start(Config { peer_listen: occupied.local_addr().ok(), ..node.config.clone() }).is_err()
        );

        // A working successor takes over, and the old proxy exits.
        node.config.release = "2".into();
        let old = node.replace();
        assert_eq!(node.client.status().unwrap().config.release, "2");
        wait_until(|| old.running.is_finished());
    }
    let received = first.drain_and_stop();
    assert_eq!(load.finish(), received + second.requests());
}

#[test]
fn a_replaced_proxy_keeps_its_tcp_connections() {
    let mut cluster = Cluster::start();
    let app = cluster.far.serve();
    cluster.route(Tcp, &[&app.endpoint]);
    let mut wire = cluster.near.connect_published();
    wire.post("before");

    let old = [cluster.near.replace(), cluster.far.replace()];
    cluster.route(Tcp, &[]);
    wire.post("after");
    assert_eq!(cluster.near.counters().active, 1);
    assert_eq!(cluster.far.client.drain(app.endpoint.attempt).unwrap(), 1);

    drop(wire);
    wait_until(|| old.iter().all(|node| node.running.is_finished()));
}

#[test]
fn a_restart_restores_routes_and_ports_but_not_the_owners_of_addresses() {
    let cluster = Cluster::start();
    let app = cluster.far.serve();
    let caller = cluster.near.add_task(TENANT);
    cluster.route(Http, &[&app.endpoint]);
    let status = cluster.near.client.status().unwrap();
    let saved = || fs::read_to_string(status.config.dir.join("table.json")).unwrap_or_default();
    wait_until(|| saved().contains(&app.endpoint.attempt.0.to_string()));
    drop(cluster.near);
    let published = (status.config.publish_address, PUBLISHED);
    wait_until(|| TcpStream::connect(published).is_err());

    // Restart while another program has the published port. The proxy binds it once it is free.
    let occupied = TcpListener::bind(published).unwrap();
    let near = Node::start(status.config.clone()).unwrap();
    assert!(near.client.status().unwrap().unavailable_ports[&PUBLISHED].contains("in use"));
    drop(occupied);
    wait_until(|| near.client.status().unwrap() == status);
    near.connect_published().post("restored");

    // Nobody has told the new proxy which task owns the caller's address.
    assert!(!near.connect(&caller).is_answered());
}

#[test]
fn exits_on_request_or_without_its_socket() {
    let cluster = Cluster::start();
    cluster.near.client.stop().unwrap();
    fs::remove_file(cluster.far.config.dir.join("control.sock")).unwrap();
    wait_until(|| cluster.near.running.is_finished() && cluster.far.running.is_finished());
}

#[test]
fn a_published_port_closes_while_its_routes_lead_to_no_instance() {
    let cluster = Cluster::start();
    let old = cluster.far.serve();
    cluster.route(Http, &[&old.endpoint]);
    let is_open = || TcpStream::connect((cluster.near.address, PUBLISHED)).is_ok();
    assert!(cluster.near.connect_published().is_answered());
    // As on a node whose agent is down, the routes do not change.
    old.drain_and_stop();
    wait_until(|| !is_open());
    let new = cluster.far.serve();
    cluster.route(Http, &[&new.endpoint]);
    wait_until(is_open);
    assert!(cluster.near.connect_published().is_answered());
}
