//! Erases one of two tenants that have stored the same things, while servers and nodes are down.
//!
//! Everything that a tenant stores contains `secret-of-TENANT-KIND`. The names of objects do not, because they remain
//! in the audit log.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::ErasureState;
use berth_test_support::Capability;
use serde_json::json;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::{TIMEOUT, eventually, until};
use crate::harness::{attempts, exit, markers};

const NODES: [&str; 2] = ["a", "b"];
/// The kinds of marker in the replicated state. The next two lists are those in servers' and nodes' files.
const IN_STATE: [&str; 6] = ["spec", "param", "output", "event", "semaphore", "service"];
const ON_SERVERS: [&str; 3] = ["log", "upload", "blob"];
const ON_NODES: [&str; 6] = ["spec", "log", "upload", "volume", "run", "work"];

/// Commands whose output has this text as long as the tenant's data exists.
const READS: [(&str, &str); 14] = [
    ("job list", "report"),
    ("run list", "report"),
    ("service list", "daemon"),
    ("secret list", "password"),
    ("channel list", "chat"),
    ("connection list", "crm"),
    ("token list", "robot"),
    ("calendar list", "office"),
    ("semaphore list", "mutex"),
    ("volume list", "data-a"),
    ("logs report", "secret-of-"),
    ("run output report --task a --key value", "secret-of-"),
    ("run output report --task a --key file --file", "secret-of-"),
    ("run files cat hold-a work/note", "secret-of-"),
];

/// The markers are assembled here, so that finding one proves more than that the spec was stored.
const WRITE: &str = r#"
grep -q 'the same for both' ${spec.dir}/common
echo $MARKER-log
echo $MARKER-run > ${run.dir}/note
"#;
const REPORT: &str = r#"
echo $MARKER-blob > result
echo "file<result" >> $BERTH_OUTPUT
echo value=$MARKER-output >> $BERTH_OUTPUT
"#;
const HOLD: &str = "
echo $MARKER-volume > /data/note
echo $MARKER-work > note
exec sleep 600
";

#[test]
fn erasure_leaves_no_marker_despite_a_failover_and_absent_hosts() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(3, async |cluster| {
        // Servers store secrets only with certificates, and give them only to agents that have one.
        cluster.enable_tls().await?;
        start_nodes(cluster).await?;
        let report = populate(cluster, "acme")?;

        // A plain deletion and an unconfirmed erasure are both refused, and remove nothing.
        check_output(&cluster.berth(&["tenant", "delete", "acme"])?, exit::CONFLICT, &[])?;
        check_output(
            &cluster.berth(&["tenant", "erase", "acme"])?,
            exit::USAGE,
            &["2 volumes", "Not confirmed"],
        )?;
        check_present(cluster, "acme").await?;
        check_output(&cluster.berth(&["logs", &report])?, exit::OK, &[&marker("acme")])?;

        // Record the running processes now, while they all belong to `acme`.
        let mut tasks = Vec::new();
        for agent in &cluster.agents {
            tasks.extend(attempts::running(&agent.data_dir)?.into_values().map(|record| record.task));
        }
        ensure!(tasks.len() >= NODES.len());

        populate(cluster, "globex")?;
        check_present(cluster, "globex").await?;
        Box::pin(erase_under_faults(cluster)).await?;

        // The erasure has been reported as complete, so these checks do not wait.
        berth(cluster, "operator snapshot save state.backup")?;
        let left = markers::find(cluster.path(), &marker("acme"))?;
        ensure!(left.is_empty(), "{left:#?}");
        ensure!(!tasks.into_iter().any(attempts::is_alive), "a task has survived");

        check_present(cluster, "globex").await?;
        berth(cluster, "job run globex/report --wait")?;

        // The name stays reserved until it is released. A new tenant of that name then sees none of the old
        // data.
        check_output(&cluster.berth(&["tenant", "apply", "acme"])?, exit::CONFLICT, &["reserved"])?;
        check_output(&cluster.berth(&["tenant", "release", "acme"])?, exit::USAGE, &["Not confirmed"])?;
        check_output(
            &cluster.berth(&["tenant", "release", "acme", "--yes"])?,
            exit::OK,
            &["warning", "host paths"],
        )?;
        berth(cluster, "tenant apply acme")?;

        check_output(&cluster.berth(&["logs", &report])?, exit::NOT_FOUND, &[])?;
        for (line, text) in READS {
            let printed = read(cluster, "acme", line)?;
            ensure!(!printed.contains(text), "`{line}` printed {printed}");
        }
        for server in 0..cluster.servers.len() {
            let hits = search(cluster, server)?;
            ensure!(!hits.contains(&marker("acme")), "{hits}");
        }
        Ok(())
    });
}

/// Starts a node with a shared directory, and one without.
async fn start_nodes(cluster: &mut Cluster) -> Result<()> {
    for name in NODES {
        let at = cluster.add_agent(name, "4")?;
        cluster.kill_agent(at)?;
        cluster.agents[at].join = Some(cluster.join_token("agent")?);
    }

    cluster.agents[1].own_disk = true;
    cluster.agents[1].env.push(("BERTH_AGENT_DISK_RESERVE", "none".to_owned()));

    for (at, name) in NODES.into_iter().enumerate() {
        cluster.start_agent(at)?;
        cluster.wait_for_node(name).await?;
    }
    Ok(())
}

/// Creates a tenant with finished and running work, and returns the ID of a finished run.
fn populate(cluster: &Cluster, tenant: &str) -> Result<String> {
    let marker = marker(tenant);
    let inputs = cluster.directory("inputs")?;
    let project = cluster.directory("inputs/project")?;
    fs::write(project.join("common"), "the same for both")?;
    fs::write(project.join("own"), format!("{marker}-upload"))?;
    fs::write(inputs.join("password"), format!("{marker}-password"))?;
    fs::write(inputs.join("chat"), format!("kind = 'webhook'\nurl = 'https://example.com/{marker}'"))?;
    write_specs(&project, tenant)?;

    berth(cluster, &format!("tenant apply {tenant}"))?;
    berth(cluster, &format!("token create {tenant}/robot --role viewer"))?;

    let mut connection = cluster.command();
    connection.args("connection set crm --kind pg --endpoint db:5432/crm --account me --tenant".split(' '));
    connection.arg(tenant).stdin(fs::File::open(inputs.join("password"))?);
    check_output(&connection.output()?, exit::OK, &[])?;

    for line in [
        "secret set password --file inputs/password",
        "channel set chat --file inputs/chat",
        "calendar set office --holidays 2030-01-01",
        &format!("semaphore set mutex 1 --description {marker}-semaphore"),
        "job run inputs/project/hold-a.json --upload",
        "job run inputs/project/hold-b.json --upload",
        "service apply inputs/project/daemon.json",
        "job apply inputs/project/report.json --upload",
        &format!("event emit order --data {marker}-event"),
    ] {
        berth(cluster, &format!("{line} --tenant {tenant}"))?;
    }
    fs::remove_dir_all(inputs)?;

    let run = berth(cluster, &format!("job run {tenant}/report -p note={marker}-param"))?.trim().to_owned();
    berth(cluster, &format!("run wait {run} --timeout 90s"))?;
    Ok(run)
}

fn write_specs(project: &Path, tenant: &str) -> Result<()> {
    let marker = marker(tenant);
    let resources = json!({ "cpu": "100m", "memory": "32Mi" });
    let task = |node: &str, script: &str| {
        json!({
            "name": node,
            "constraints": format!("name == {node}"),
            "resources": resources,
            "env": { "MARKER": marker, "SPEC": format!("{marker}-spec"), "PASSWORD": "${secrets.password}" },
            "exec": { "command": ["sh", "-ec", format!("{WRITE}{script}")] },
        })
    };

    let mut specs = vec![
        json!({
            "kind": "Job",
            "name": "report",
            "params": { "note": { "default": "none" } },
            "events": { "names": ["order"] },
            "tasks": [task("a", REPORT)],
        }),
        json!({
            "kind": "Service",
            "name": "daemon",
            "resources": resources,
            "env": { "NOTE": format!("{marker}-service") },
            "exec": { "command": ["sleep", "600"] },
            "update": { "min_healthy": "1s" },
        }),
    ];
    for node in NODES {
        let mut hold = task(node, HOLD);
        hold["volumes"] = json!([format!("data-{node}:/data")]);
        specs.push(json!({ "kind": "Job", "name": format!("hold-{node}"), "tasks": [hold] }));
    }

    for mut spec in specs {
        spec["apiVersion"] = json!("berth/v1");
        spec["tenant"] = json!(tenant);
        let name = spec["name"].as_str().context("the spec has no name")?;
        fs::write(project.join(format!("{name}.json")), spec.to_string())?;
    }
    Ok(())
}

/// Waits until the API returns the tenant's data, and each kind of marker is on the disks where it belongs.
async fn check_present(cluster: &Cluster, tenant: &str) -> Result<()> {
    for (line, text) in READS {
        until(line, TIMEOUT, async || {
            let printed = read(cluster, tenant, line)?;
            ensure!(printed.contains(text), "{printed}");
            Ok(Some(()))
        })
        .await?;
    }

    // A backup shows the current state without the Raft log's history.
    berth(cluster, "operator snapshot save state.backup")?;
    let mut places = Vec::from(IN_STATE.map(|kind| (cluster.path().join("state.backup"), kind)));
    for server in &cluster.servers {
        places.extend(ON_SERVERS.map(|kind| (server.data_dir.clone(), kind)));
    }
    for agent in &cluster.agents {
        for kind in ON_NODES {
            let is_shared = kind == "run" && !agent.own_disk;
            places.push((if is_shared { cluster.shared() } else { agent.data_dir.clone() }, kind));
        }
    }

    for (path, kind) in places {
        let marker = format!("{}-{kind}", marker(tenant));
        let what = format!("{marker} in {}", path.display());
        until(&what, TIMEOUT, async || Ok(markers::find(&path, &marker)?.pop())).await?;
    }
    for server in 0..cluster.servers.len() {
        eventually("a search hit", || Ok(search(cluster, server)?.contains(&marker(tenant)))).await?;
    }
    Ok(())
}

/// Erases `acme` while a follower and a node are down. They return only under another leader.
async fn erase_under_faults(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % cluster.servers.len();
    cluster.kill_server(follower)?;
    cluster.kill_agent(1)?;

    let impatient = cluster.berth(&["tenant", "erase", "acme", "--yes", "--wait", "--timeout", "1s"])?;
    check_output(&impatient, exit::TIMED_OUT, &["continues"])?;
    cluster.kill_server(leader)?;
    cluster.start_server(follower)?;

    let client = cluster.client()?;
    until("the erasure to wait for the absent node", TIMEOUT, async || {
        let erasure = client.erasure("acme").await?;
        ensure!(
            erasure.state() == ErasureState::DeletingFiles && erasure.pending_nodes == ["b"],
            "{erasure:?}"
        );
        Ok(Some(()))
    })
    .await?;
    check_output(&cluster.berth(&["why", "acme"])?, exit::OK, &["node b"])?;

    cluster.start_server(leader)?;
    cluster.start_agent(1)?;
    let patient = cluster.berth(&["tenant", "erase", "acme", "--yes", "--wait", "--timeout", "90s"])?;
    check_output(&patient, exit::OK, &["acme: erased"])
}

fn marker(tenant: &str) -> String {
    format!("secret-of-{tenant}")
}

fn search(cluster: &Cluster, server: usize) -> Result<String> {
    berth(cluster, &format!("search kind:log --server {} -o json", cluster.servers[server].clients))
}

/// Returns the stdout of a command for this tenant, which must succeed or find nothing.
fn read(cluster: &Cluster, tenant: &str, line: &str) -> Result<String> {
    let output = cluster.command().args(line.split(' ')).args(["--tenant", tenant]).output()?;
    ensure!(matches!(output.status.code(), Some(exit::OK | exit::NOT_FOUND)), "`{line}` failed: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the stdout of a command that must succeed.
fn berth(cluster: &Cluster, line: &str) -> Result<String> {
    let output = cluster.command().args(line.split(' ')).output()?;
    check_output(&output, exit::OK, &[]).with_context(|| format!("`{line}` failed"))?;
    Ok(String::from_utf8(output.stdout)?)
}
