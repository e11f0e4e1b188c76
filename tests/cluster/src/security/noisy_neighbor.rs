//! One tenant attacks the cluster in every way that it can, while an unrelated tenant and a sibling work.
//!
//! The test asserts that their requests and runs all succeed, and that the server and the agent survive with
//! less than 1 GiB of memory each. Latencies are only printed.
//!
//! `with_only_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

mod attacks;
mod siblings;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config};
use berth_proto::convert::job_spec;
use berth_types::job_spec::JobSpec;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_only_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::{exit, specs};
use attacks::{Attack, Attacker};

/// How long one of the good tenant's runs may take. It only keeps a stalled cluster from hanging the test.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// The parent of the hostile tenant and its sibling.
const PARENT: &str = "customers";
const REQUESTS_PER_RUN: usize = 20;
const DAEMON_MEMORY_KIB_MAX: u64 = 1 << 20;

/// It needs a secret in a file, and so the node's filesystem for secrets.
const GOOD_JOB: &str = "apiVersion: berth/v1\nkind: Job\nname: work\ntenant: good\ntasks:\n  - name: a\n    \
    files: { pw: '${secrets.pw}' }\n    exec: { command: [test, -s, pw] }\n    \
    resources: { cpu: 100m, memory: 16Mi }\n";

#[test]
fn hostile_tenant_cannot_fail_the_work_of_another() {
    // On a shared runtime, the attacker would delay the good tenant's requests before they reach the server.
    let attacker_runtime = Runtime::new().expect("cannot build the runtime");
    with_only_cluster(0, async |cluster| {
        let mut secure = SecureServer::start(cluster).await?;
        let mut node = secure.node("n1").await?;
        check_output(&secure.local(&["tenant", "apply", PARENT])?, exit::OK, &[])?;
        let limits = ["--parent", PARENT, "--limit", "cpu=1,memory=1Gi", "--max-running", "1"];
        let attacker = Attacker::new(&secure.port, add_tenant(&secure, "evil", &limits).await?)?;
        let good =
            Client::connect(Config::new([&secure.port]).token(add_tenant(&secure, "good", &[]).await?))?;
        let sibling = add_tenant(&secure, "sibling", &["--parent", PARENT]).await?;
        let sibling = Client::connect(Config::new([&secure.port]).token(sibling))?;
        let monitor = Client::connect(
            Config::new([&secure.port]).token(secure.token(&["monitor", "--role", "viewer"])?),
        )?;

        // Measure the latency without attacks, for comparison.
        let idle = Box::pin(work(&good, "good", &monitor, Duration::from_secs(2))).await;
        let idle = idle.context("before the attacks")?;

        // Try each attack once, and then repeat all of them while the other tenants work.
        attacker_runtime.spawn(attacker.clone().check_attacks()).await??;
        let mut attacks = JoinSet::new();
        for attack in Attack::ALL {
            for worker in 0..attack.workers() {
                attacks.spawn_on(attacker.clone().repeat(attack, worker), attacker_runtime.handle());
            }
        }

        let duration = Duration::from_secs(crate::size(15, 600));
        let both = async {
            tokio::try_join!(
                work(&good, "good", &monitor, duration),
                work(&sibling, "sibling", &monitor, duration)
            )
        };
        let attacked = Box::pin(both).await;

        for daemon in [&mut secure.daemon, &mut node.daemon] {
            if attacked.is_err() {
                daemon.print_log_tail();
            }
            ensure!(daemon.child().try_wait()?.is_none(), "a daemon exited: {daemon:?}");
            let peak = peak_memory_kib(daemon.pid())?;
            ensure!(peak < DAEMON_MEMORY_KIB_MAX, "{daemon:?} has used {peak} KiB");
        }

        let (attacked, _) = attacked.context("during the attacks")?;
        ensure!(attacks.try_join_next().is_none(), "an attack ended early");
        report(idle, attacked);
        Ok(())
    });
}

/// Returns the peak resident set size of a process.
fn peak_memory_kib(pid: impl std::fmt::Display) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(value.context("no VmHWM")?.trim().parse()?)
}

/// Creates a tenant with the secret `pw`, and returns a token for its admin.
async fn add_tenant(secure: &SecureServer, name: &str, flags: &[&str]) -> Result<String> {
    check_output(&secure.local(&[&["tenant", "apply", name], flags].concat())?, exit::OK, &[])?;
    let token = secure.token(&[&format!("{name}/admin"), "--role", "admin"])?;
    let client = Client::connect(Config::new([&secure.port]).token(token.clone()))?;
    client.set_secret(name, "pw", "correct-horse").await?;
    Ok(token)
}

/// Runs jobs, reads and writes as a good tenant, and returns the latency of each request. Fails if `monitor`
/// sees that the node is unhealthy or has had to register again.
async fn work(client: &Client, tenant: &str, monitor: &Client, duration: Duration) -> Result<Vec<Duration>> {
    let spec = JobSpec { tenant: tenant.to_owned(), ..specs::parse("work", GOOD_JOB)? };
    let began = Instant::now();
    let mut latencies = Vec::new();
    let epoch = monitor.node("n1").await?.epoch;

    while began.elapsed() < duration {
        let submitted =
            timed(&mut latencies, Box::pin(client.submit(specs::submit(spec.clone()).start()))).await?;

        for _ in 0..REQUESTS_PER_RUN {
            timed(&mut latencies, client.jobs(Some(tenant)).collect()).await?;
            let node = monitor.node("n1").await?;
            ensure!(node.unhealthy.is_none() && node.epoch == epoch, "{node:?}");
        }

        timed(&mut latencies, Box::pin(client.validate(&job_spec::to_proto(&spec)))).await?;
        timed(&mut latencies, client.set_secret(tenant, "new", "battery-staple")).await?;
        timed(&mut latencies, client.delete_secret(tenant, "new", false)).await?;

        let run = submitted.run.context("no run was started")?;
        let result = tokio::time::timeout(RUN_TIMEOUT, client.wait(run.as_str())).await??;
        ensure!(result.succeeded(), "run {run} ended: {:?}", result.reason);
    }
    Ok(latencies)
}

async fn timed<T>(latencies: &mut Vec<Duration>, request: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let result = request.await;
    latencies.push(began.elapsed());
    result
}

fn report(idle: Vec<Duration>, attacked: Vec<Duration>) {
    let p99 = |mut latencies: Vec<Duration>| {
        latencies.sort();
        format!("{:.1?} ({} requests)", latencies[latencies.len() * 99 / 100], latencies.len())
    };
    println!("p99 latency of the good tenant: {} under attack, {} when idle", p99(attacked), p99(idle));
}
