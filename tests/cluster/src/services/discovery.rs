//! Who can reach a service, and what the network between nodes can see.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `events()` returns the starts and stops that the
//! processes have logged. `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.
//!
//! Tasks reach a service by name, through a virtual IP address and their node's proxy. The application serves
//! HTTP on ports 8080 and 9000, and each response names the instance that sent it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use berth_test_support::{Capability, require_variable};
use nix::sys::signal::Signal;
use serde_json::json;

use super::app::{self, Event};
use super::fixture::{Tenant, merge, stdout_of, with_containers, with_tenant};
use super::lease::Lease;
use super::site::{NODES, PUBLISHED_PORTS, SERVERS};
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::{Daemon, signal};
use crate::harness::network::{BRIDGE, address};
use crate::harness::waiting::eventually;
use crate::harness::{ports, programs};
use crate::size;

/// The addresses of its node that a task can see.
const GATEWAYS: [&str; 2] = ["169.254.1.1", "198.19.0.1"];
const NAMES: [&str; 4] = ["web", "web-0", "web-1", "web-2"];

#[test]
fn processes_are_reachable_only_by_their_tenant_and_over_tls() {
    with_tenant(Lease::shared, async |tenant| check_isolation(tenant).await);
}

#[test]
fn containers_are_reachable_only_by_their_tenant_and_over_tls() {
    with_containers(Lease::shared, async |tenant| check_isolation(tenant).await);
}

async fn check_isolation(tenant: &Tenant) -> Result<()> {
    let script = "umask 0; busybox ip -o -4 addr >> $DIR/addresses; exec $APP ${instance.index} v1";
    tenant.deploy("v1", &merge(tenant.task("web", script), &json!({ "distinct": "node" })))?;
    let hosts = &tenant.site.hosts;
    let nodes = NODES.iter().map(|node| hosts.host_of(node).map(address)).collect::<Result<Vec<_>>>()?;
    let both_ports = |host: &str| [format!("{host}:8080"), format!("{host}:9000")];

    // The tenant itself reaches every name, and the traffic between the nodes contains no plaintext.
    let capture = tenant.dir.join("capture");
    let mut tcpdump = Command::new("tcpdump");
    tcpdump.args(["-i", BRIDGE, "--immediate-mode", "-U", "-w", "-"]).stdout(File::create(&capture)?);
    tcpdump.arg(format!("tcp and (src host {0}) and (dst host {0})", nodes.join(" or ")));
    let mut tcpdump = Daemon::start("tcpdump", &mut tcpdump, &capture.with_extension("log"))?;
    eventually("the capture", || Ok(tcpdump.log()?.contains("listening on"))).await?;
    let mut targets: BTreeSet<String> = NAMES.into_iter().flat_map(both_ports).collect();

    // One round of requests, each with a timeout of 60 s.
    let responses = probe(tenant, &targets, 1, 60)?;
    ensure!(responses.len() == targets.len(), "{responses:?}");
    ensure!(
        NODES.iter().all(|node| responses.iter().any(|response| response.node == *node)),
        "{responses:?}"
    );
    eventually("packets between the nodes", || Ok(capture.metadata()?.len() > 4096)).await?;
    tcpdump.stop().await?;
    let packets = String::from_utf8_lossy(&fs::read(&capture)?).into_owned();
    for plaintext in ["/probe", "response", "HTTP/1.1"] {
        ensure!(!packets.contains(plaintext), "the capture contains `{plaintext}`");
    }

    // Collect everything that an intruder could try: the virtual and real addresses of the instances, and
    // every port of the nodes that is not published on purpose.
    let known = tenant.run_script("grep web /etc/hosts; cut -d/ -f1 $DIR/addresses")?;
    let is_address = |word: &&str| word.parse::<Ipv4Addr>().is_ok_and(|address| !address.is_loopback());
    let addresses: BTreeSet<&str> = known.split_whitespace().filter(is_address).collect();
    ensure!(addresses.len() > NAMES.len(), "expected virtual and real addresses: {known}");
    targets.extend(addresses.into_iter().flat_map(both_ports));
    for (node, address) in NODES.iter().zip(&nodes) {
        for port in tenant.listeners(node)?.into_iter().filter(|port| !PUBLISHED_PORTS.contains(port)) {
            targets.extend(GATEWAYS.iter().chain([&address.as_str()]).map(|host| format!("{host}:{port}")));
        }
    }
    // With a service of its own, the intruder is known to the proxies, and may have the same virtual IPs.
    let mut intruder = Tenant::create(&tenant.site)?;
    intruder.image.clone_from(&tenant.image);
    intruder.timeout *= 10;
    intruder.deploy("own", &json!({ "replicas": 1 }))?;
    let before = tenant.events()?;
    let responses = probe(&intruder, &targets, size(1, 100), 4)?;
    ensure!(responses.iter().all(|response| response.version == "own"), "{responses:?}");
    ensure!(tenant.events()? == before, "a connection from another tenant has arrived");
    Ok(())
}

/// Sends `rounds` requests to each target from a task, and returns the responses that arrive in time.
fn probe(tenant: &Tenant, targets: &BTreeSet<String>, rounds: u64, seconds: u32) -> Result<Vec<Event>> {
    let targets = Vec::from_iter(targets.iter().map(String::as_str)).join(" ");
    let printed = tenant.run_script(&format!(
        "for round in $(seq {rounds}); do
           for target in {targets}; do busybox timeout {seconds} busybox wget -qO- http://$target/probe & done
           [ $((round % 10)) != 0 -a $round != {rounds} ] || wait
         done"
    ))?;
    printed.lines().map(Event::parse).collect()
}

#[test]
fn concurrent_runs_reach_only_their_own_services_and_release_them() {
    with_tenant(Lease::shared, async |tenant| {
        let db = json!({ "count": 2, "ports": { "http": 8080 }, "health": { "http": "/healthz", "every": "200ms" } });
        let db = merge(tenant.task("db", "exec $APP $BERTH_TASK_INDEX v1"), &db);
        // Both clients send their requests while the services of both runs are up.
        let script = "set -e; umask 0; cd $DIR
            meet() { echo >> $1; until [ $(wc -l < $1) = 2 ]; do sleep 0.1; done; }
            meet before
            for name in db-0 db-1 db db db db; do curl -fsS http://$name:8080/; done > $BERTH_RUN_ID
            meet after";
        let client = merge(tenant.task("client", script), &json!({ "after": ["db"] }));
        let first = tenant.start_job("pipeline", &json!({ "services": [db], "tasks": [client] }))?;
        for run in [first, tenant.start_run("pipeline")?] {
            tenant.berth(&format!("run wait {run}"))?;
            let lines = app::lines(&tenant.dir.join(&run));
            let responses = lines.iter().map(|line| Event::parse(line)).collect::<Result<Vec<_>>>()?;
            ensure!(
                responses.len() == 6 && responses.iter().all(|response| response.run == run),
                "{lines:?}"
            );
            ensure!((responses[0].index, responses[1].index) == (0, 1), "{lines:?}");
        }

        // Both runs have stopped their two instances.
        ensure!(tenant.events()?.of("stop").len() == 4 && tenant.processes()?.is_empty());
        Ok(())
    });
}

#[test]
fn running_tasks_learn_new_names_and_survive_a_crash_of_the_proxy() {
    with_containers(Lease::disposable, async |tenant| {
        let site = Arc::clone(&tenant.site);

        // Two clients, a container and a process, start polling `web-0` before that name exists.
        let client = "umask 0; cd $DIR; echo >> started
            while sleep 0.2; do busybox timeout 5 busybox wget -qO- http://web-0/name >> $FILE; done";
        let container = tenant.task("container", &client.replace("$FILE", "container"));
        tenant.image = None;
        let process = tenant.task("process", &client.replace("$FILE", "process"));
        tenant.start_job("clients", &json!({ "tasks": [container, process] }))?;
        let lines = |file: &str| app::lines(&tenant.dir.join(file));
        eventually("the clients", || Ok(lines("started").len() == 2)).await?;
        ensure!(proxies(&site.path(""))?.is_empty(), "a cluster without services runs a proxy");

        // The server binds to a privileged port of its virtual IP address.
        let server = tenant.task("web", "hostname > name; exec busybox httpd -f -p $(hostname -i):80");
        let changes = json!({ "replicas": 1, "ports": { "http": 80 }, "health": { "http": "/name" } });
        tenant.deploy("v1", &merge(server, &changes))?;

        // Waits for two more responses per client, because the first may already have been in flight.
        let more_responses = async || {
            for file in ["container", "process"] {
                let before = lines(file).len();
                eventually(file, || Ok(lines(file).get(before + 1).is_some_and(|line| line == "web-0")))
                    .await?;
            }
            anyhow::Ok(())
        };
        let kill_proxies = || {
            let pids = proxies(&site.path(""))?;
            ensure!(!pids.is_empty());
            pids.into_iter().try_for_each(|pid| signal(pid, Signal::SIGKILL))
        };
        more_responses().await?;
        kill_proxies()?;
        more_responses().await?;

        // Now the nodes have only their disks to recover from.
        SERVERS.into_iter().for_each(|host| site.kill_server(host));
        NODES.into_iter().for_each(|node| site.kill_agent(node));
        kill_proxies()?;
        NODES.into_iter().try_for_each(|node| site.start_agent(node))?;
        more_responses().await
    });
}

#[test]
fn rootless_dev_publishes_ports_and_leaves_no_proxy() {
    const NOBODY: &str = "65534";
    if require_variable("BERTH_TEST_SERVICE_TOOLS").is_none() || !Capability::OtherUsers.require() {
        return;
    }
    with_cluster(0, async |_| {
        let home = tempfile::tempdir()?;
        let dir = home.path();
        let published = ports::free();
        std::os::unix::fs::chown(dir, Some(NOBODY.parse()?), None)?;
        // The build directory may be inaccessible to that user.
        let program = programs::install("berth", dir)?;
        let berth = |arguments: &str| {
            let mut command = programs::command_at("setpriv".as_ref());
            command.args(["--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"]).arg(&program);
            command.args(arguments.split(' ')).current_dir(dir).env("TMPDIR", dir).env("HOME", dir);
            command.env("BERTH_SERVER", format!("unix:{}/socket", dir.display()));
            command
        };
        let mut dev =
            Daemon::start("dev", &mut berth("dev --listen 127.0.0.1:0 --socket socket"), &dir.join("log"))?;
        eventually("the server", || stdout_of(&mut berth("node show dev")).map(|_| true)).await?;

        // Each instance serves the number of its own port, which tells the two apart.
        let script = "echo $BERTH_PORT_HTTP > port; exec busybox httpd -f -p $BERTH_PORT_HTTP";
        let spec = json!({
            "apiVersion": "berth/v1", "kind": "Service", "name": "web", "replicas": 2,
            "exec": { "command": ["sh", "-c", script] },
            "resources": { "cpu": "100m" },
            "ports": { "http": { "port": 80, "publish": published.port() } },
        });
        fs::write(dir.join("web.yaml"), spec.to_string())?;
        stdout_of(&mut berth("service apply web.yaml --no-wait"))?;

        let mut seen = BTreeSet::new();
        let url = format!("http://{published}/port");
        eventually("both instances", || {
            seen.insert(stdout_of(Command::new("curl").args(["-fsS", "--noproxy", "*", &url]))?);
            Ok(seen.len() == 2)
        })
        .await?;

        // The proxy must not outlive `berth dev`.
        ensure!(proxies(dir)?.len() == 1);
        dev.kill()?;
        eventually("the proxy to exit", || Ok(proxies(dir)?.is_empty())).await
    });
}

/// Returns the PIDs of the proxies whose data is under `dir`.
fn proxies(dir: &Path) -> Result<Vec<u32>> {
    let is_proxy = |pid: &u32| {
        let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        arguments.split_once("\0proxy\0").is_some_and(|(_, config)| config.contains(&*dir.to_string_lossy()))
    };
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids.filter(is_proxy).collect())
}
