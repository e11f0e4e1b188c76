//! Every kind of health check, the watchdog and recycling by memory, in both executors.
//!
//! The test program fails every check while the file `sick` exists in its working directory, and leaks 24 MiB
//! once `leak` does. A service's `history` lists the instances that were replaced.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{Capability, require_variable};
use berth_types::model::ContainerRuntime;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::docker::containers::wait_for_engine;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const EXEC: &str = r#"exec: { command: ["${spec.dir}/checked"] }"#;
const CONTAINER: &str = r#"container: { image: "berth-test:local", command: ["${spec.dir}/checked"] }"#;

/// The name of a service, its check, and the reason when the check fails.
const CHECKS: [(&str, &str, &str); 5] = [
    ("http", "http: /endless, every: 200ms", "returned 503"),
    ("tcp", "tcp: tcp, every: 200ms", "connection refused"),
    ("command", "command: [sh, -c, 'test ! -e sick'], every: 500ms, failures: 1", "exited with code 1"),
    (
        "hung",
        "command: [sh, -c, 'test ! -e sick || exec sleep 999 >&- 2>&-'], every: 500ms, failures: 1",
        "timed out",
    ),
    ("notify", "notify: true, watchdog: 1s", "no WATCHDOG=1"),
];

/// Compiles `programs/checked.rs` into `dir`. It is static, so that it runs in any container.
pub(super) fn compile(dir: &Path) -> Result<()> {
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "-Ctarget-feature=+crt-static", "-Cstrip=symbols", "--out-dir"]).arg(dir);
    check_output(
        &rustc.arg(programs::repository().join("tests/cluster/programs/checked.rs")).output()?,
        exit::OK,
        &[],
    )
}

/// Writes the spec of a service that runs that program, and returns its path.
pub(super) fn write_spec(dir: &Path, name: &str, fields: &str) -> Result<String> {
    let spec = format!(
        "apiVersion: berth/v1\nkind: Service\nname: {name}\nresources: {{ cpu: 100m, memory: 96Mi }}\n\
         ports: {{ http: 8080, tcp: 8081 }}\nupdate: {{ min_healthy: 0s }}\n{fields}\n"
    );
    let path = dir.join("service.yaml");
    fs::write(&path, spec)?;
    Ok(path.display().to_string())
}

#[test]
fn checks_processes() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.wait_for_node("a").await?;
        exercise(cluster, EXEC).await
    });
}

#[test]
fn checks_containers_in_the_sandbox() {
    check_containers(ContainerRuntime::Sandbox);
}

#[test]
fn checks_containers_on_the_engine() {
    check_containers(ContainerRuntime::Engine);
}

fn check_containers(runtime: ContainerRuntime) {
    let Some(host) = require_variable("BERTH_TEST_DOCKER_HOST") else { return };
    let host = host.display().to_string();
    with_cluster(1, async |cluster| {
        let at = cluster.add_agent("a", "4")?;
        cluster.stop_agent(at).await?;
        cluster.agents[at].docker = Some(host.trim_start_matches("unix://").into());
        cluster.agents[at]
            .env
            .push(("BERTH_POLICY_DOCKER_ENGINE", (runtime == ContainerRuntime::Engine).to_string()));
        cluster.start_agent(at)?;
        wait_for_engine(cluster, true).await?;
        let result = exercise(cluster, CONTAINER).await;
        // Containers would outlive the cluster.
        for name in CHECKS.map(|(name, ..)| name).into_iter().chain(["stuck", "leaky"]) {
            cluster.berth(&["service", "stop", name])?;
        }
        result
    });
}

async fn exercise(cluster: &mut Cluster, program: &str) -> Result<()> {
    let dir = cluster.directory("program")?;
    compile(&dir)?;
    let apply = |name: &str, fields: &str| {
        let spec = write_spec(&dir, name, &format!("{program}\n{fields}"))?;
        check_output(&cluster.berth(&["service", "apply", &spec, "--upload", "--no-wait"])?, exit::OK, &[])
    };

    // A faulty instance of `stuck` or `leaky` is replaced promptly. Those of the other services only become
    // unready, because their `replace_after` outlasts the test.
    apply("stuck", "replicas: 2\nhealth: { notify: true, watchdog: 2s, replace_after: 1s }")?;
    apply("leaky", "replicas: 2\nrecycle: { memory: 16Mi }")?;
    for (name, check, _) in CHECKS {
        apply(name, &format!("health: {{ {check}, replace_after: 1h }}"))?;
    }

    // Only root can create the cgroups that measure memory.
    let leak = Capability::Cgroups.require().then_some(("leaky", "leak"));
    let faults: Vec<_> = [("stuck", "sick")].into_iter().chain(leak).collect();
    for (name, file) in &faults {
        wait_for(cluster, name, |service| service["ready"] == 2).await?;
        run_in(cluster, &format!("{name}-1"), ["touch", file])?;
    }
    for (name, ..) in CHECKS {
        wait_for(cluster, name, |service| service["ready"] == 1).await?;
        run_in(cluster, name, ["touch", "sick"])?;
    }
    for (name, _, reason) in CHECKS {
        let fails =
            |service: &Value| service["ready"] == 0 && service["instances"].to_string().contains(reason);
        wait_for(cluster, name, fails).await?;
    }

    // Only the faulty instance, index 1, was replaced, and it had not crashed.
    for (name, _) in faults {
        let service =
            wait_for(cluster, name, |service| service["ready"] == 2 && service["history"][0].is_object())
                .await?;
        let history = service["history"].as_array().context("no history")?;
        ensure!(history.len() == 1 && history[0]["index"] == 1 && history[0]["restarts"] == 0, "{service}");
    }

    // A new leader keeps the verdicts, and a new agent resumes the checks without another `READY=1`.
    cluster.kill_agent(0)?;
    cluster.kill_server(0)?;
    cluster.start_server(0)?;
    cluster.start_agent(0)?;

    for (name, ..) in CHECKS {
        let service = wait_for(cluster, name, |_| true).await?;
        ensure!(service["ready"] == 0, "{service}");
        until("the agent", TIMEOUT, async || run_in(cluster, name, ["rm", "sick"]).map(Some)).await?;
    }

    for (name, ..) in CHECKS {
        let service = wait_for(cluster, name, |service| service["ready"] == 1).await?;
        ensure!(service["instances"][0]["restarts"] == 0 && service["history"][0].is_null(), "{service}");
    }

    let service = wait_for(cluster, "stuck", |service| service["ready"] == 2).await?;
    ensure!(service["history"][1].is_null(), "the restart tripped a watchdog: {service}");
    Ok(())
}

fn run_in(cluster: &Cluster, instance: &str, command: [&str; 2]) -> Result<()> {
    check_output(&cluster.berth(&[&["exec", instance, "--"][..], &command].concat())?, exit::OK, &[])
}

async fn wait_for(cluster: &Cluster, name: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    until(&format!("service {name}"), TIMEOUT, async || {
        let service =
            serde_json::from_slice(&cluster.berth(&["service", "show", name, "-o", "json"])?.stdout)?;
        ensure!(holds(&service), "{service}");
        Ok(Some(service))
    })
    .await
}
