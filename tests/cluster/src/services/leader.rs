//! The addresses that follow a service's lock, and the leader's place in an update.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `events()` returns the starts and stops that the
//! processes have logged.
//!
//! The leader is the instance that holds the lock. One published port leads to it, and another to all other
//! instances, the replicas. `recorded` is the name of a port of the test application.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::app::Event;
use super::fixture::{Tenant, unused_port, with_tenant};
use super::lease::Lease;
use super::site::NODES;
use crate::harness::waiting::{TIMEOUT, eventually};

/// Competes for the lock while the file `candidates` has the instance's index, and otherwise releases it.
const CAMPAIGN: &str = r#"
put() { curl -sS --noproxy '*' -X PUT -d "$2" "http://berth:8500/v1/$1"; }
session=$(put session/create '{"TTL": "300s"}' | cut -d '"' -f 4)
state=release
while sleep 0.2; do
  grep -qs ${instance.index} $DIR/candidates && wanted=acquire || wanted=release
  [ $wanted != $state ] && put "kv/primary?$wanted=$session" me | grep -q true && state=$wanted
done &
"#;

/// A TCP connection through a published port.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(tenant: &Tenant, node: &str, port: u16) -> Result<Connection> {
        let stream = TcpStream::connect((tenant.published(node)?.parse::<SocketAddr>()?.ip(), port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Returns the index of the instance that answers.
    fn index(&mut self) -> Result<u32> {
        self.0.get_mut().write_all(b"GET / HTTP/1.1\r\n\r\n")?;
        let mut lines = (&mut self.0).lines().map_while(Result::ok);
        Ok(Event::parse(&lines.find(|line| line.starts_with("response")).context("closed")?)?.index)
    }
}

fn fields(version: &str, leader_port: u16, replicas_port: u16) -> Value {
    json!({
        "exec": { "command": ["sh", "-c", format!("{CAMPAIGN}exec $APP ${{instance.index}} {version}")] },
        "update": { "overlap": false },
        "leader": {
            "lock": "primary",
            "publish": { "recorded": leader_port },
            "publish_replicas": { "recorded": replicas_port },
        },
    })
}

#[test]
fn addresses_follow_the_lock_and_an_update_moves_it_once() {
    with_tenant(Lease::shared, async |tenant| {
        let tenant = &*tenant;
        let leader_port = unused_port();
        let replicas_port = unused_port();

        // Sets which instances compete for the lock. The rename keeps them from reading an incomplete file.
        let nominate = |indexes: &str| {
            fs::write(tenant.dir.join("next"), indexes)?;
            fs::rename(tenant.dir.join("next"), tenant.dir.join("candidates"))
        };
        tenant.deploy("v1", &fields("v1", leader_port, replicas_port))?;
        let why = tenant.berth("why web")?;
        ensure!(why.contains("degraded") && why.contains("no instance holds the lock `primary`"), "{why}");

        // Move the lock to instance 2 and then to 0. Both ports must follow it on every node.
        let mut open: Vec<Connection> = Vec::new();
        for (leader, replicas) in [(2, [0, 1]), (0, [1, 2])] {
            nominate(&leader.to_string())?;
            // The former leader keeps running, so only a proxy can close these.
            for mut connection in std::mem::take(&mut open) {
                eventually("a closed connection", || Ok(connection.index().is_err())).await?;
            }
            for node in NODES {
                eventually("the published port", || Ok(tenant.listeners(node)?.contains(&leader_port)))
                    .await?;
                let mut connection = Connection::open(tenant, node, leader_port)?;
                ensure!(connection.index()? == leader);
                open.push(connection);
                let answers = (0..4).map(|_| Connection::open(tenant, node, replicas_port)?.index());
                let answers = answers.collect::<Result<BTreeSet<u32>>>()?;
                ensure!(answers == BTreeSet::from(replicas), "{answers:?}");
            }
        }

        // Inside the cluster, the names do the same: only `web-leader` is answered by instance 0.
        let answers = tenant.run_script("curl -sS --noproxy '*' web-leader:8080 web-replicas:8080")?;
        ensure!(answers.starts_with("response 0") && answers.matches("response 0").count() == 1, "{answers}");
        ensure!(tenant.berth("service show web")?.contains("web-0 (lock primary, changed"));

        // An update replaces the leader last, so it adds only one election to the two above.
        nominate("0 1 2")?;
        tenant.deploy("v2", &fields("v2", leader_port, replicas_port))?;
        let stopped = Vec::from_iter(tenant.events()?.of("stop").iter().map(|event| event.index));
        ensure!(stopped == [1, 2, 0], "{stopped:?}");
        let name = format!("web-{}", Connection::open(tenant, "a", leader_port)?.index()?);
        let status = tenant.status()?;
        ensure!(status["leader"]["instance"] == name && status["leader"]["elections"] == 3, "{status}");
        let is_recorded = || Ok(tenant.berth("search changed")?.matches("leader changed: web-").count() == 3);
        eventually("the events", is_recorded).await
    });
}
