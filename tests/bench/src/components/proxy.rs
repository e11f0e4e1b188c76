//! Sends POST requests over keep-alive connections with `wrk`, through the service proxy and through HAProxy. Both
//! have one thread per core, and forward to a second HAProxy that answers every request itself.
//!
//! The node `near` hosts the backend, so its requests cross one proxy. Those to `far` cross both.
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use berth_proxy::{
    AttemptId, CONNECTIONS_PER_TENANT, Client, Config, Endpoint, Peer, Port, Protocol, Server, Service,
    Table, Task,
};
use berth_tls::{CertificateRequest, CredentialBundle, Credentials, HostKey, Identity};
use tokio::runtime::Runtime;

use crate::baseline::Baseline;
use crate::report::row::{Kind, Row};
use crate::report::{Report, Size};

const RATE_RATIO_TARGET: f64 = 0.7;
const ADDED_SECONDS_MAX: f64 = 0.001;
const CONNECTIONS: u32 = 32;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Ends the output with a line of JSON: requests per second, the median in seconds, and the number of errors.
const SCRIPT: &str = r#"
wrk.method = "POST"
wrk.body = string.rep("x", 100)
function done(summary, latency)
  local e = summary.errors
  local errors = e.connect + e.read + e.write + e.status + e.timeout
  print(string.format("[%f, %f, %d]", summary.requests / summary.duration * 1e6, latency:percentile(50) / 1e6, errors))
end
"#;

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = dir.path().join("post.lua");
    fs::write(&script, SCRIPT)?;

    let answer =
        "option http-buffer-request\nhttp-request return status 200 content-type text/plain string ok";
    let backend = Haproxy::start(dir.path(), answer)?;
    let forward = format!("option forwardfor\nhttp-reuse always\nserver web 127.0.0.1:{}", backend.port);
    let haproxy = Haproxy::start(dir.path(), &forward)?;

    let authority = Credentials::bootstrap(&dir.path().join("server"), 1)?;
    let nodes = [Node::start(dir.path(), "near", &authority)?, Node::start(dir.path(), "far", &authority)?];
    publish(&nodes, backend.port)?;

    // Alternate, so that a change in the host's load affects all four.
    let mut all =
        [backend.port, haproxy.port, nodes[0].port, nodes[1].port].map(|port| (port, Vec::new(), Vec::new()));
    for _ in 0..size.pick(7, 3) {
        for (port, rates, latencies) in &mut all {
            // Measure throughput under load, and then latency on one connection for one second.
            rates.push(wrk(&script, *port, CONNECTIONS, size.pick(2, 1))?.rate);
            latencies.push(wrk(&script, *port, 1, 1)?.latency);
        }
    }
    let [direct, haproxy, near, far] =
        all.map(|(_, rates, latencies)| Speed { rate: median(rates), latency: median(latencies) });

    report.section(&format!("requests on {CONNECTIONS} connections"));
    report.note("without a proxy", &Kind::Rate.format(direct.rate));
    let baseline = Baseline { name: "HAProxy", value: haproxy.rate };
    report.target(Row::rate("requests, same node", near.rate, &baseline), RATE_RATIO_TARGET);
    report.row(Row::rate("requests, two proxies with mTLS", far.rate, &baseline));

    report.section("median latency on one connection");
    report.note("added by HAProxy", &Kind::Time.format(haproxy.latency - direct.latency));
    let baseline = Baseline::from_seconds("request through HAProxy", haproxy.latency);
    for (name, speed) in [("added latency, same node", near), ("added latency, two proxies with mTLS", far)] {
        report.limit(Row::time(name, speed.latency - direct.latency, &baseline), ADDED_SECONDS_MAX);
    }
    Ok(())
}

struct Speed {
    /// Requests per second.
    rate: f64,
    /// The median, in seconds.
    latency: f64,
}

fn wrk(script: &Path, port: u16, connections: u32, seconds: u32) -> Result<Speed> {
    let output = Command::new("wrk")
        .args(["-t1", &format!("-c{connections}"), &format!("-d{seconds}"), "-s"])
        .arg(script)
        .arg(format!("http://127.0.0.1:{port}/"))
        .output()
        .context("cannot run wrk; install the package `wrk`")?;
    ensure!(output.status.success(), "wrk failed: {}", String::from_utf8_lossy(&output.stderr));

    let text = String::from_utf8(output.stdout)?;
    let (rate, latency, errors): (f64, f64, u64) =
        serde_json::from_str(text.lines().last().unwrap_or_default())?;
    ensure!(errors == 0 && rate > 0.0, "requests failed:\n{text}");
    Ok(Speed { rate, latency })
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn free_port() -> Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}

struct Haproxy {
    process: Child,
    port: u16,
}

impl Haproxy {
    fn start(dir: &Path, rules: &str) -> Result<Haproxy> {
        let port = free_port()?;
        let config = dir.join(format!("{port}.cfg"));
        let defaults = "mode http\ntimeout connect 30s\ntimeout client 30s\ntimeout server 30s";
        fs::write(&config, format!("defaults\n{defaults}\nlisten web\nbind 127.0.0.1:{port}\n{rules}\n"))?;

        let process = Command::new("/usr/sbin/haproxy").args(["-n", "256", "-f"]).arg(config).spawn();
        let haproxy =
            Haproxy { process: process.context("cannot run HAProxy; install the package `haproxy`")?, port };

        let started = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            ensure!(started.elapsed() < START_TIMEOUT, "timed out waiting for HAProxy");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(haproxy)
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A proxy with its own threads and published port.
struct Node {
    name: &'static str,
    client: Client,
    port: u16,
    _runtime: Runtime,
}

impl Node {
    fn start(root: &Path, name: &'static str, authority: &Credentials) -> Result<Node> {
        let dir = root.join(name);
        let key = HostKey::create()?;
        let keyring = authority.keyring();
        let identity = &Identity::Node(name.into());
        let request = CertificateRequest {
            identity,
            public_key: key.public_key(),
            claims: &[0],
            issued: SystemTime::now(),
        };
        let certificate = keyring.signer().context("the CA has no key")?.sign(&request)?;
        let bundle = CredentialBundle { certificate, keyring: keyring.public(), signed_epoch: None };
        Credentials::install(&dir, &key, &bundle)?;

        let port = free_port()?;
        let runtime = Runtime::new()?;
        let config = Config {
            dir: dir.clone(),
            node: name.into(),
            release: String::new(),
            keys: Some(dir.clone()),
            redirect_listen: None,
            peer_listen: Some((Ipv4Addr::LOCALHOST, 0).into()),
            publish_address: Ipv4Addr::LOCALHOST.into(),
            publish_ports: vec![berth_proxy::PortGrant { ports: port..=port, tenants: None }],
            memory_bytes: 1 << 30,
            connections_per_tenant: CONNECTIONS_PER_TENANT,
            exit_with_stdin: false,
        };

        let server = runtime.block_on(async { Server::start(config, |_| Some(0), None) })?;
        runtime.spawn(server.run());
        Ok(Node { name, client: Client::new(dir), port, _runtime: runtime })
    }
}

/// Routes the published port of each node to an instance on the first.
fn publish(nodes: &[Node], port: u16) -> Result<()> {
    let attempt = AttemptId(1);
    let tenant = "bench";
    let ports = [("http".into(), port)].into();
    nodes[0].client.add_task(Task {
        restarts: 0,
        health: berth_proxy::TaskHealth { is_ready: None, was_ready: true },
        attempt,
        tenant: tenant.into(),
        run: 1,
        address: None,
        virtual_ip: None,
        ports,
        proxy_protocol: Default::default(),
        context: Default::default(),
        api: None,
    })?;

    let mut table = Table::default();
    for node in nodes {
        let peer = Peer { address: node.client.status()?.peer_address, min_serial: 0, tenants: None };
        table.peers.insert(node.name.into(), peer);
    }

    for node in nodes {
        table.services = vec![Service {
            tenant: tenant.into(),
            run: None,
            name: "web".into(),
            virtual_ip: Ipv4Addr::UNSPECIFIED,
            ports: vec![Port {
                name: "http".into(),
                port,
                protocol: Protocol::Http,
                other_names: [].into(),
                publish: Some(node.port),
            }],
            ready: vec![Endpoint { attempt, node: nodes[0].name.into() }],
            fallback: Vec::new(),
            term: None,
            leader_restarts: 0,
        }];
        node.client.set_table(table.clone())?;
    }
    Ok(())
}
