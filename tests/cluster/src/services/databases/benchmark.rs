//! `cargo xtask bench failover`: how long writes pause, with Patroni on Berth's locks and on etcd.
//!
//! Both run the same spec, so Berth restarts a killed Patroni in both. With etcd there is no `db-leader`, and a commit
//! through any instance name counts, as with a load balancer that has no delay.

use anyhow::Result;
use berth_test_support::require_variable;

use super::edit;
use super::patroni::{Database, Fault, LEADER, SPEC, with_example};
use crate::harness::daemon::Daemon;
use crate::harness::network::address;
use crate::services::site::SERVERS;
use crate::size;

#[test]
#[ignore = "a benchmark"]
fn patroni_on_berth() {
    with_example(async |tenant| measure(&Database::start(tenant, Some(LEADER)).await?).await);
}

#[test]
#[ignore = "a benchmark"]
fn patroni_on_etcd() {
    let Some(etcd) = require_variable("BERTH_TEST_ETCD") else { return };
    with_example(async |tenant| {
        let peers = SERVERS.map(|host| format!("{host}=http://{}:2380", address(host))).join(",");
        let start = |host: u32| {
            let [client, peer] = [2379, 2380].map(|port| format!("http://{}:{port}", address(host)));
            let mut command = tenant.site.hosts.network.command_on(host, &etcd);
            command.args(["--name", &host.to_string(), "--initial-cluster", &peers]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            Daemon::start("etcd", command.current_dir(&tenant.dir), &tenant.site.path("etcd.log"))
        };
        let _members = SERVERS.into_iter().map(start).collect::<Result<Vec<_>>>()?;

        // Point the example's Patroni at etcd instead of Berth's Consul API.
        let hosts = SERVERS.map(|host| format!("{}:2379", address(host)));
        edit(
            tenant,
            SPEC,
            r#"consul: { url: "http://berth:8500" }"#,
            &format!("etcd3: {{ hosts: {hosts:?} }}"),
        )?;
        edit(tenant, SPEC, "leader: { lock: service/db/leader }", "")?;

        measure(&Database::start(tenant, None).await?).await
    });
}

async fn measure(database: &Database<'_>) -> Result<()> {
    let rounds = size(1, 5);
    for fault in [Fault::KillPrimary, Fault::KillPostmaster, Fault::PartitionPrimary, Fault::FreezePatroni] {
        let mut pauses = Vec::new();
        let mut splits = 0;
        for _ in 0..rounds {
            let before = database.history()?.conflicts().len();
            pauses.push(database.survive(fault).await?);
            splits += usize::from(database.history()?.conflicts().len() > before);
        }
        pauses.sort_by(f64::total_cmp);
        println!("{fault:?}: writes paused for {pauses:.1?} s; two primaries in {splits} of {rounds} trials");
    }
    database.check_rows(&database.history()?, &format!("host={} dbname=app", database.primary()?))
}
