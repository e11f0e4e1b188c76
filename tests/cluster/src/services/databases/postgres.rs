//! Failover, planned changes, backups and the remote replica of the PostgreSQL example.
//!
//! `Database::start` deploys three instances under Patroni, with clients that keep writing. `survive` injects
//! a fault and waits for recovery. `check` fails if a commit was lost or there were ever two primaries.
//! `pg_is_in_recovery()` is `t` on a replica and `f` on a primary.
//!
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::time::Duration;
use std::{iter, thread};

use anyhow::{Context as _, ensure};
use berth_test_support::require_variable;

use super::patroni::{Database, Fault, INSTANCES, LEADER, SPEC, now, with_example};
use super::{edit, start_blob_store};
use crate::cli::command_line::check_output;
use crate::harness::delay_proxy::{DelayProxy, Route};
use crate::harness::exit;
use crate::harness::network::CLIENT;
use crate::harness::waiting::{eventually, observe};
use crate::services::site::NODES;
use crate::size;

/// The latency between the primary and the remote replica, in each direction.
const LATENCY: Duration = Duration::from_millis(100);

#[test]
fn faults_lose_no_commit_and_never_cause_two_primaries() {
    with_example(async |tenant| {
        let database = Database::start(tenant, Some(LEADER)).await?;
        let round =
            [Fault::KillPrimary, Fault::PartitionPrimary, Fault::FreezePatroni, Fault::KillLeaderServer];
        let rounds = (0..size(1, 10)).flat_map(|_| round);
        for fault in [Fault::KillPostmaster, Fault::FreezePatroniAndKillAgent].into_iter().chain(rounds) {
            let pause = database.survive(fault).await.with_context(|| format!("{fault:?}"))?;
            println!(
                "{fault:?}: writes paused for {pause:.1} s; {} commits so far",
                database.history()?.commits().count()
            );
            database.check()?;
        }
        Ok(())
    });
}

#[test]
fn primary_that_cannot_commit_is_not_ready() {
    with_example(async |tenant| {
        let database = Database::start(tenant, Some(LEADER)).await?;
        let primary = database.primary()?;
        let run =
            |sql: &str| database.psql(&primary, "host=127.0.0.1 options=-csynchronous_commit=local", sql);

        // Lock the replicas out, so that synchronous commits hang. `run` commits locally and is unaffected.
        run("ALTER ROLE replicator NOLOGIN")?;
        run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        let warning = format!("the leader {primary} is unready");
        eventually("an unready leader", || {
            let service = tenant.json("service show db")?;
            Ok(service["status"] == "degraded" && service["warnings"].to_string().contains(&warning))
        })
        .await?;
        run("ALTER ROLE replicator LOGIN")?;
        database.settle().await?;
        ensure!(database.primaries()?.len() == 1, "the primary was replaced");
        database.check()
    });
}

#[test]
fn switchover_update_and_drain_each_change_the_primary_once() {
    with_example(async |tenant| {
        let database = Database::start(tenant, Some(LEADER)).await?;
        let replica = || {
            let primary = database.primary()?;
            INSTANCES.into_iter().find(|name| *name != primary).context("no replica")
        };

        // `changes` is how often the primary must have changed since the test began.
        let check = async |what: &str, start: f64, changes: usize| {
            database.settle().await?;
            println!(
                "{what}: writes paused for {:.1} s",
                database.history()?.longest_pause(Some(LEADER), start)
            );
            let primaries = database.primaries()?;
            ensure!(primaries.len() == changes + 1, "{what}: {primaries:?}");
            ensure!(tenant.json("service show db")?["leader"]["instance"] == primaries[changes]);
            for _ in INSTANCES {
                ensure!(database.query("db-replicas", "SELECT pg_is_in_recovery()")? == "t");
            }
            database.check()
        };

        let start = now();
        let candidate = replica()?;
        database.patronictl("db-0", &format!("switchover --candidate {candidate} --force"))?;
        check("switchover", start, 1).await?;
        ensure!(database.primary()? == candidate);

        let start = now();

        // A rolling update replaces the primary last, so the role moves only once.
        edit(tenant, SPEC, "{ unix_socket", "{ work_mem: 8MB, unix_socket")?;
        tenant.berth(&format!("service apply {SPEC}"))?;
        check("update", start, 2).await?;
        for instance in INSTANCES {
            ensure!(database.query(instance, "SHOW work_mem")? == "8MB");
        }

        let start = now();
        let primary = database.primary()?;

        // Drain a replica's node and then the primary's. Only one instance may be down, so the primary must
        // keep running until the replica is back.
        let first = database.node_of(replica()?)?;
        let second = database.node_of(&primary)?;
        tenant.berth(&format!("node drain {first}"))?;
        tenant.berth(&format!("node drain {second}"))?;
        tenant.berth(&format!("node drain {first} --wait"))?;

        observe(size(5, 60), || {
            ensure!(database.psql(&primary, "host=127.0.0.1", "SELECT pg_is_in_recovery()")? == "f");
            Ok(())
        })
        .await?;
        database.wait_for_commit(None).await?;

        tenant.berth(&format!("node undrain {first}"))?;
        tenant.berth(&format!("node drain {second} --wait"))?;
        database.wait_for_commit(Some(&primary)).await?;
        tenant.berth(&format!("node undrain {second}"))?;
        check("drains", start, 3).await
    });
}

#[test]
fn remote_replica_and_backup_outlive_the_service() {
    let Some(azurite) = require_variable("BERTH_TEST_AZURITE") else { return };
    with_example(async |tenant| {
        let _store = start_blob_store(tenant, &azurite).await?;

        // The remote replica follows the primary's published port through a slow link.
        let route = Route { listen: (CLIENT, 5432).into(), target: tenant.published("a")?.parse()? };
        let start_link = || DelayProxy::start(iter::once(route), LATENCY);
        let _link = thread::scope(|scope| scope.spawn(start_link).join()).expect("cannot start the proxy")?;
        edit(tenant, SPEC, "leader: {", &format!("leader: {{ publish: {{ pg: {} }},", tenant.port))?;
        edit(tenant, "postgres/remote.yaml", "host: db-leader", &format!("host: {CLIENT}"))?;

        let database = Database::start(tenant, Some(LEADER)).await?;
        edit(tenant, "postgres/remote.yaml", "zone == remote", "zone == c")?;
        tenant.berth("service apply postgres/remote.yaml")?;

        let backed_up = database.history()?;
        tenant.berth("job apply postgres/backup.yaml")?;
        tenant.berth("job run db-backup --wait")?;

        // It keeps replicating, asynchronously, after the primary crashes.
        database.survive(Fault::KillPrimary).await?;
        let replicated = database.history()?;
        let remote = "host=db-remote-leader dbname=app";
        eventually("the remote replica", || database.check_rows(&replicated, remote).map(|()| true)).await?;
        let status =
            "SELECT sync_state, flush_lag FROM pg_stat_replication WHERE application_name = 'db-remote-0'";
        let status = database.query(LEADER, status)?;
        ensure!(status.starts_with("async|"), "{status}");

        // When the main service stops, it remains a replica until it is promoted by hand.
        tenant.berth("service stop db")?;
        ensure!(database.query("db-remote-leader", "SELECT pg_is_in_recovery()")? == "t");
        let start = now();
        database.patronictl("db-remote-0", "promote-cluster --force")?;
        database.query("db-remote-leader", "INSERT INTO commits VALUES ('promoted')")?;
        println!("the remote replica ({status}) was promoted in {:.1} s", now() - start);
        database.check_rows(&replicated, remote)?;

        // Restore the backup into an empty service. A second restore must not overwrite the database.
        tenant.berth("service delete db")?;
        for volume in INSTANCES {
            tenant.berth(&format!("volume delete {volume}"))?;
        }
        tenant.berth(&format!("service apply {SPEC}"))?;
        let restore = "job run postgres/restore.yaml -p database=app --wait";
        tenant.berth(restore)?;
        check_output(&tenant.command(restore).output()?, exit::RUN_FAILED, &["already exists"])?;
        database.check_rows(&backed_up, "host=db-leader dbname=app")
    });
}

#[test]
fn deleting_and_applying_the_service_does_not_promote_an_outdated_replica() {
    with_example(async |tenant| {
        let database = Database::start(tenant, Some(LEADER)).await?;
        let primary = database.primary()?;

        // Stop one replica, so that it misses some commits, and then delete the service.
        let outdated = INSTANCES.into_iter().find(|name| *name != primary).context("no replica")?;
        let node = database.node_of(outdated)?;
        tenant.berth(&format!("node drain {node} --wait"))?;
        let quorum = || database.psql(&primary, "host=127.0.0.1", "SHOW synchronous_standby_names");
        eventually("a smaller quorum", || Ok(!quorum()?.contains(outdated))).await?;
        database.wait_for_commit(None).await?;
        let committed = database.history()?;
        tenant.berth("service delete db")?;

        // Let only the outdated replica start. It must wait for the others instead of becoming the primary.
        NODES.iter().try_for_each(|node| tenant.berth(&format!("node cordon {node}")).map(drop))?;
        tenant.berth(&format!("node undrain {node}"))?;
        tenant.berth(&format!("service apply {SPEC} --no-wait"))?;
        eventually("a refused election", || {
            Ok(tenant.berth(&format!("logs {outdated}"))?.contains("not the healthiest node"))
        })
        .await?;
        NODES.iter().try_for_each(|node| tenant.berth(&format!("node uncordon {node}")).map(drop))?;
        eventually("all commits", || {
            database.check_rows(&committed, "host=db-leader dbname=app").map(|()| true)
        })
        .await
    });
}
