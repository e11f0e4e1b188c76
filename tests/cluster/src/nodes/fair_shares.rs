//! Guarantees, borrowing and preemption on real nodes, as shown by the CLI.
//!
//! `lab` and `shop` are each guaranteed one of the node's two CPUs, which is two tasks of 500m. A tenant may
//! borrow idle capacity beyond that, but those tasks are preempted when the owner needs it.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_types::job_spec::JobSpec;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

const MINUTE: Duration = Duration::from_secs(60);
const TENANTS: &str = "tenants:
  - { name: shop, parent: acme, guarantee: { cpu: 1 }, weight: 0.5 }
  - { name: lab, parent: acme, guarantee: { cpu: 1 } }
  - { name: acme }
";

fn check_command(cluster: &Cluster, line: &str, exit: i32, parts: &[&str]) -> Result<()> {
    check_output(&cluster.berth(&line.split(' ').collect::<Vec<_>>())?, exit, parts)
        .with_context(|| line.to_owned())
}

fn apply_tenants(cluster: &Cluster, text: &str, exit: i32, parts: &[&str]) -> Result<()> {
    let file = cluster.path().join("tenants.yaml");
    fs::write(&file, text)?;
    check_command(cluster, &format!("tenant apply -f {}", file.display()), exit, parts)
}

#[test]
fn c17_guarantee_is_reclaimed_despite_leader_kill_during_grace_period() {
    with_cluster(3, async |cluster| {
        let dir = cluster.directory("shares")?;
        let client = cluster.client()?;
        cluster.add_agent("n1", "2")?;
        cluster.wait_for_node("n1").await?;
        apply_tenants(cluster, TENANTS, exit::OK, &["shop: added"])?;

        // A task adds a line to its tenant's file when it starts, and runs until `end` exists. On SIGTERM, it
        // adds a line to `signaled`, and stays in its grace period of 120 s until `saved` exists.
        let job = |tenant: &str, count| {
            let wait = "wait_for() { until [ -e $1 ]; do sleep 0.1; done; }";
            let work = format!(
                "cd {}; umask 0; {wait}; trap 'echo >> signaled; wait_for saved; exit' TERM; echo >> {tenant}; wait_for end",
                dir.display()
            );
            let mut spec = JobSpec { tenant: tenant.into(), ..specs::shell("job", count, "500m", &work)? };
            spec.tasks[0].runtime.stop_grace.0 = 120_000;
            anyhow::Ok(spec)
        };
        let lines = |file| fs::read_to_string(dir.join(file)).unwrap_or_default().lines().count();

        // `lab` takes the whole node.
        let lab = client.submit(specs::submit(job("lab", 4)?).start()).await?.run.context("no run")?;
        until("lab to borrow resources", MINUTE, async || Ok((lines("lab") == 4).then_some(()))).await?;

        // A plan for `shop` predicts the preemption without causing it.
        let file = dir.join("shop.yaml");
        fs::write(&file, berth_spec::to_yaml(&job("shop", 3)?))?;
        check_command(
            cluster,
            &format!("job apply --plan {}", file.display()),
            exit::HAS_CHANGES,
            &["WOULD START", "work[3]", "reclaim", "would wait"],
        )?;
        ensure!(client.why(&lab, None).await?.preempted == 0);

        // `shop` asks for three tasks, but only its two guaranteed ones preempt. The leader dies meanwhile.
        let shop = client.submit(specs::submit(job("shop", 3)?).start()).await?.run.context("no run")?;
        until("two signals", MINUTE, async || Ok((lines("signaled") == 2).then_some(()))).await?;
        cluster.kill_server(cluster.leader().await?)?;
        check_command(cluster, "why shop/job/work", exit::OK, &["preemption in progress", "lab: cpu 2"])?;
        ensure!(lines("shop") == 0);

        // The victims exit, and the new leader gives their capacity to `shop`.
        fs::write(dir.join("saved"), "")?;
        until("shop to get its guarantee", MINUTE, async || Ok((lines("shop") == 2).then_some(()))).await?;
        check_command(
            cluster,
            &format!("why {lab}"),
            exit::OK,
            &["0 cpu free (500m requested): n1", "shop, run", "reclaim"],
        )?;
        check_command(cluster, "why lab/job/work[0]", exit::OK, &["work[0] is not waiting"])?;
        check_command(cluster, "why lab/job/work[3]", exit::OK, &["work is waiting"])?;
        check_command(cluster, "why lab/job/work[4]", exit::NOT_FOUND, &["task work[4] not found"])?;
        check_command(cluster, "run show lab/job", exit::OK, &["preemptions: 2"])?;
        check_command(cluster, "queue", exit::OK, &["lab/job", "shop/job"])?;
        check_command(cluster, "tenant list", exit::OK, &["\n  shop", "0.5", "cpu 1"])?;

        // Everything finishes. `lab` has had 4 starts and 2 restarts, `shop` 3 starts, and 2 tasks a signal.
        fs::write(dir.join("end"), "")?;
        ensure!(client.wait(&lab).await?.succeeded() && client.wait(&shop).await?.succeeded());
        ensure!(["lab", "shop", "signaled"].map(lines) == [6, 3, 2]);
        let usage = client.tenant_usage(Some("lab".into()), None, None).await?;
        ensure!(usage.rows.iter().map(|row| row.preempted).sum::<u64>() == 2);
        check_command(cluster, "tenant usage --csv", exit::OK, &["cpu_core_seconds", "\nlab,", "\nshop,"])?;
        check_command(cluster, "tenant usage --csv -o json", exit::USAGE, &[])?;
        Ok(())
    });
}

#[test]
fn c15_invalid_amount_is_rejected_with_location_and_changes_nothing() {
    with_cluster(1, async |cluster| {
        // Each case is an invalid second tenant, and the place that the error must name.
        for (second, location) in [
            ("b, limit: { cpu: 1000000000001 }", "tenants[1].limit.cpu"),
            ("b, limit: { cpu: -1 }", "tenants.yaml:3:"),
            ("b, limit: { cpu: .nan }", "tenants.yaml:3:"),
            ("b, limit: { cpu: 1, cpu: 2 }", "tenants.yaml:3:"),
            ("b, guarantee: { cpus: 1 }", "tenants[1].guarantee.cpus"),
            ("a", "tenants[1].name"),
        ] {
            apply_tenants(
                cluster,
                &format!("tenants:\n  - {{ name: a }}\n  - {{ name: {second} }}\n"),
                exit::INVALID_SPEC,
                &[location],
            )?;
        }

        // Only `default` exists: the valid first tenant, `a`, was never created.
        ensure!(cluster.client()?.tenants().collect().await?.len() == 1);
        Ok(())
    });
}
