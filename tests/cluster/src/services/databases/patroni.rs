//! The PostgreSQL example under write load, and the faults that it must survive.
//!
//! Patroni manages three instances and elects the primary through Berth's leader lock. Clients keep inserting
//! rows, and log the responses to a *history*, which reveals lost commits and simultaneous primaries.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::history::History;
use super::{PASSWORD, edit, set_passwords};
use crate::harness::daemon::signal;
use crate::harness::waiting::{eventually, observe, until};
use crate::services::examples::copy_example;
use crate::services::fixture::{Tenant, merge, stdout_of, with_tenant};
use crate::services::lease::Lease;
use crate::services::site::NODES;

pub(super) const SPEC: &str = "postgres/db.yaml";
pub(super) const LEADER: &str = "db-leader";
pub(super) const INSTANCES: [&str; 3] = ["db-0", "db-1", "db-2"];
/// Patroni's `ttl` in the example.
const TTL_SECONDS: u64 = 20;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// SIGKILL for the primary's postmaster and Patroni, which ends the instance.
    KillPrimary,
    /// SIGKILL for the primary's postmaster only.
    KillPostmaster,
    PartitionPrimary,
    /// SIGSTOP for the primary's Patroni, while PostgreSQL keeps serving.
    FreezePatroni,
    FreezePatroniAndKillAgent,
    KillLeaderServer,
}

/// Runs a test in a cluster of its own, with a copy of the example that is ready to be applied.
pub(super) fn with_example(test: impl AsyncFnOnce(&Tenant) -> Result<()> + Send) {
    let Some(patroni) = require_variable("BERTH_TEST_PATRONI") else { return };
    let Some(postgres) = require_variable("BERTH_TEST_POSTGRES") else { return };

    with_tenant(Lease::disposable, async |tenant| {
        tenant.timeout *= 3;

        let packages = tenant.site.path("tools/patroni");
        stdout_of(Command::new("cp").arg("-a").arg(&patroni).arg(&packages))?;

        // Point the example at this machine's Patroni and PostgreSQL.
        copy_example(tenant, "postgres")?;
        let settings = format!("update: {{ min_healthy: 2s }}\nenv:\n  PYTHONPATH: {}", packages.display());
        for file in [SPEC, "postgres/remote.yaml"] {
            edit(tenant, file, "env:", &settings)?;
            edit(tenant, file, "/usr/lib/postgresql/15/bin", &postgres.to_string_lossy())?;
        }
        set_passwords(tenant, &["db-password", "db-replication-password", "db-api-password"])?;

        // If the test fails, add the service's status and last log lines to the error.
        test(tenant).await.map_err(|error| {
            let printed = ["service show db", "logs db --tail 60"]
                .map(|arguments| tenant.berth(arguments).unwrap_or_default());
            error.context(printed.concat())
        })
    });
}

pub(super) fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

pub(super) struct Database<'a> {
    tenant: &'a Tenant,
    /// The name that follows the primary, if the service has one.
    leader: Option<&'static str>,
}

impl<'a> Database<'a> {
    /// Applies the example, and starts clients on every node, so that a partitioned primary has clients too.
    pub(super) async fn start(tenant: &'a Tenant, leader: Option<&'static str>) -> Result<Database<'a>> {
        tenant.berth(&format!("service apply {SPEC}"))?;
        fs::write(tenant.dir.join("clients.py"), include_str!("clients.py"))?;
        let database = Database { tenant, leader };

        // Give the clients on each node the name of that node's instance, and `leader` if it is set.
        let mut clients = json!({
            "apiVersion": "berth/v1",
            "kind": "Service",
            "replicas": "per_node",
            "update": { "min_healthy": "200ms" },
            "env": { "PGPASSWORD": "${secrets.db-password}", "PYTHONPATH": tenant.site.path("tools/patroni") },
        });
        for instance in INSTANCES {
            let variable = format!("HOSTS_{}", database.node_of(instance)?);
            clients["env"][variable] = format!("{instance} {}", leader.unwrap_or_default()).into();
        }

        // Create the clients' table on whichever instance is the primary.
        let primary = format!("host={} target_session_attrs=read-write", INSTANCES.join(","));
        database.psql("db-0", &primary, "CREATE DATABASE app")?;
        database.psql(
            "db-0",
            &format!("{primary} dbname=app"),
            "CREATE TABLE commits (id text PRIMARY KEY)",
        )?;

        let clients = merge(tenant.task("clients", "exec /usr/bin/python3 $DIR/clients.py"), &clients);
        fs::write(tenant.dir.join("clients.yaml"), format!("{clients:#}"))?;
        tenant.berth("service apply clients.yaml")?;
        database.settle().await?;
        Ok(database)
    }

    /// Runs `psql` in an instance.
    pub(super) fn psql(&self, instance: &str, connection: &str, sql: &str) -> Result<String> {
        let mut command = self.tenant.command(&format!("exec {instance} -- env"));
        command
            .arg(format!("PGPASSWORD={PASSWORD}"))
            .args(["psql", "-XAt", "-U", "postgres", "-c", sql, connection]);
        Ok(stdout_of(&mut command)?.trim().to_owned())
    }

    pub(super) fn query(&self, host: &str, sql: &str) -> Result<String> {
        self.psql("clients-0", &format!("host={host} dbname=app"), sql)
    }

    pub(super) fn patronictl(&self, instance: &str, arguments: &str) -> Result<String> {
        let program = self.tenant.site.path("tools/patroni/bin/patronictl");
        self.tenant.berth(&format!("exec {instance} -- {} {arguments}", program.display()))
    }

    pub(super) fn history(&self) -> Result<History> {
        History::read(&self.tenant.dir.join("history"))
    }

    /// The primary of each timeline so far.
    pub(super) fn primaries(&self) -> Result<Vec<String>> {
        Ok(self.history()?.promotions().iter().map(|first| first.server.clone()).collect())
    }

    pub(super) fn primary(&self) -> Result<String> {
        self.primaries()?.pop().context("there has been no primary")
    }

    /// Waits for a condition on the history, which takes long to read once it has grown.
    async fn wait_for(&self, what: &str, condition: impl Fn(&History) -> bool) -> Result<()> {
        until(what, self.tenant.timeout, async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(condition(&self.history()?).then_some(()))
        })
        .await
    }

    /// Waits for a new commit, through the leader's name if there is one, on a server other than `excluded`.
    pub(super) async fn wait_for_commit(&self, excluded: Option<&str>) -> Result<()> {
        let start = now();
        self.wait_for("a commit", |history| {
            let mut commits = history
                .commits()
                .filter(|commit| commit.sent > start && Some(commit.server.as_str()) != excluded);
            commits.any(|commit| self.leader.is_none_or(|name| commit.host == name))
        })
        .await
    }

    /// Waits until both replicas are in the primary's quorum, and all of its clients commit.
    pub(super) async fn settle(&self) -> Result<()> {
        self.wait_for_commit(None).await?;
        eventually("three ready instances", || Ok(self.tenant.json("service show db")?["ready"] == 3))
            .await?;
        let quorum = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' \
                      AND strpos(current_setting('synchronous_standby_names'), application_name) > 0";
        eventually("two synchronous replicas", || Ok(self.query(&self.primary()?, quorum)? == "2")).await?;
        let start = now();

        // One client writes through the primary's own name, and one per node through the leader's name.
        let expected = 1 + self.leader.map_or(0, |_| NODES.len());
        self.wait_for("commits from all clients", |history| {
            let writers = history
                .commits()
                .filter(|commit| commit.sent > start)
                .map(|commit| (&commit.client, &commit.host));
            writers.collect::<BTreeSet<_>>().len() >= expected
        })
        .await
    }

    /// Checks that a database has every row whose commit is in `history`.
    pub(super) fn check_rows(&self, history: &History, connection: &str) -> Result<()> {
        let rows = self.psql("clients-0", connection, "SELECT id FROM commits")?;
        let rows: BTreeSet<&str> = rows.lines().collect();
        let lost: Vec<_> = history
            .commits()
            .filter(|commit| commit.row.as_deref().is_some_and(|id| !rows.contains(id)))
            .collect();
        ensure!(
            lost.is_empty(),
            "{connection} lacks {} acknowledged commits, such as {:?}",
            lost.len(),
            lost[0]
        );
        Ok(())
    }

    /// Checks that no acknowledged commit is lost, and that there never were two primaries.
    pub(super) fn check(&self) -> Result<()> {
        let history = self.history()?;
        let conflicts = history.conflicts();
        ensure!(conflicts.is_empty(), "two primaries: {:?} after {:?}", conflicts[0], history.promotions());
        self.check_rows(&history, "host=db-leader dbname=app")
    }

    pub(super) fn node_of(&self, instance: &str) -> Result<String> {
        Ok(self.tenant.berth(&format!("exec {instance} -- printenv BERTH_NODE"))?.trim().to_owned())
    }

    /// The PID of the instance's oldest process with this name.
    fn process(&self, instance: &str, name: &str) -> Result<u32> {
        // Find any process of the instance by its configuration file, and then search its PID namespace.
        let read = |dir: &Path, file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default();
        let dir = |pid: u32| PathBuf::from(format!("/proc/{pid}"));
        let mut processes = self.tenant.processes()?.into_iter();
        let member = processes
            .find(|pid| read(&dir(*pid), "cwd/patroni.yml").contains(&format!("name: {instance}\n")));
        let member = member.with_context(|| format!("{instance} is not running"))?.to_string();
        let mut pgrep = Command::new("pgrep");
        Ok(stdout_of(pgrep.args(["--ns", &member, "--nslist", "pid", "--oldest", "--exact", name]))?
            .trim()
            .parse()?)
    }

    /// Injects a fault, and undoes it once writes have resumed. Returns the longest pause of writes, in seconds.
    pub(super) async fn survive(&self, fault: Fault) -> Result<f64> {
        let site = &self.tenant.site;
        let primary = self.primary()?;
        let node = self.node_of(&primary)?;
        let patroni = self.process(&primary, "patroni")?;
        let start = now();
        match fault {
            Fault::KillPrimary | Fault::KillPostmaster => {
                let postmaster = self.process(&primary, "postgres")?;
                signal(postmaster, Signal::SIGKILL)?;
                if matches!(fault, Fault::KillPrimary) {
                    signal(patroni, Signal::SIGKILL)?;
                }
                // Backends can outlive their postmaster for a moment.
                eventually("a new connection", || {
                    Ok(self.query(&self.primary()?, "SELECT pg_is_in_recovery()")? == "f")
                })
                .await?;
            }
            Fault::PartitionPrimary => {
                site.hosts.network.partition(site.hosts.host_of(&node)?)?;
                self.wait_for_commit(Some(&primary)).await?;
                site.hosts.network.heal(site.hosts.host_of(&node)?)?;
            }
            Fault::FreezePatroni => {
                signal(patroni, Signal::SIGSTOP)?;
                self.wait_for_promotion().await?;

                // Berth kills an instance that fails to renew its leader lock. With etcd, nothing kills the
                // frozen Patroni, so it has to be resumed.
                if self.leader.is_none() {
                    self.wait_for_commit(Some(&primary)).await?;
                    signal(patroni, Signal::SIGCONT)?;
                }
            }
            Fault::FreezePatroniAndKillAgent => {
                site.kill_agent(&node);
                signal(patroni, Signal::SIGSTOP)?;
                self.wait_for_commit(Some(&primary)).await?;
                site.start_agent(&node)?;
            }
            Fault::KillLeaderServer => self.kill_leader_server().await?,
        }
        self.settle().await?;
        Ok(self.history()?.longest_pause(self.leader, start))
    }

    async fn wait_for_promotion(&self) -> Result<()> {
        let before = self.primaries()?.len();
        self.wait_for("a promotion", |history| history.promotions().len() > before).await
    }

    /// Keeps Berth's Raft leader down for longer than the lock's TTL. The database must keep its primary.
    async fn kill_leader_server(&self) -> Result<()> {
        let members = self.tenant.json("operator members")?;
        let is_leader = |member: &&Value| member["role"] == "leader";
        let leader = members["members"].as_array().into_iter().flatten().find(is_leader);
        let host = leader.and_then(|leader| leader["id"].as_u64()).context("no leader")?.try_into()?;

        let before = self.primaries()?;
        let postmaster = self.process(&self.primary()?, "postgres")?;

        self.tenant.site.kill_server(host);
        observe(TTL_SECONDS + 5, || {
            ensure!(Path::new(&format!("/proc/{postmaster}")).exists(), "the primary has stopped");
            Ok(())
        })
        .await?;

        self.wait_for_commit(None).await?;
        ensure!(self.primaries()? == before, "the loss of a server caused a failover");
        self.tenant.site.start_server(host, None)
    }
}
