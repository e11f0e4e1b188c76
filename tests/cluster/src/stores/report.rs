//! Runs `examples/cross-source-report.yaml`, with data that each database's own client wrote.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use berth_test_support::require_variable;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};
use crate::stores::transfers::{StoreServer, TRANSFER_TIMEOUT};

const CUSTOMERS: &str =
    "CREATE TABLE customers (customer, region) AS VALUES (1, 'north'), (2, 'north'), (3, 'south')";
const ORDERS: &str =
    "CREATE DATABASE shop; CREATE TABLE shop.orders (customer int, day date, amount decimal(9, 2));
    INSERT INTO shop.orders VALUES (1, '2026-01-30', 0.10), (2, '2026-01-31', 0.20), (3, '2026-02-01', 5)";
/// The arguments are the ports of MongoDB and Cassandra. The sum of the views does not fit into a double.
const TICKETS_AND_VIEWS: &str = r#"
import cassandra.cluster, pymongo, sys
pymongo.MongoClient('127.0.0.1', int(sys.argv[1])).support.tickets.insert_many(
    {'customer': customer, 'is_open': is_open} for customer, is_open in [(1, True), (1, False), (3, True), (3, True)])
session = cassandra.cluster.Cluster(port=int(sys.argv[2]), protocol_version=4).connect()
session.default_timeout = 120
session.execute("CREATE KEYSPACE events WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")
session.execute("CREATE TABLE events.page_views (customer int PRIMARY KEY, views bigint)")
for row in [(1, 2**53), (2, 1), (3, 7)]:
    session.execute("INSERT INTO events.page_views (customer, views) VALUES (%s, %s)", row)
"#;

fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    check_output(&output, exit::OK, &[])?;
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn four_databases_are_aggregated_exactly() {
    with_cluster(0, async |cluster| {
        let Some(tools) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let Some(python) = require_variable("BERTH_TEST_CLIENTS") else { return Ok(()) };
        let Some(uv) = require_variable("BERTH_TEST_UV") else { return Ok(()) };

        let Some(mariadb) = StoreServer::mariadb(cluster.path()).await? else { return Ok(()) };
        let Some(mongodb) = StoreServer::mongodb(cluster.path()).await? else { return Ok(()) };
        let Some(cassandra) = StoreServer::cassandra(cluster.path()).await? else { return Ok(()) };
        let postgres = StoreServer::postgres(&tools, cluster.path()).await?;

        let port = |server: &StoreServer| server.address.port().to_string();
        let url = format!("postgres://postgres@{}/postgres", postgres.address);
        let psql = |text: &str| stdout_of(Command::new(tools.join("psql")).args([&url, "-XAtqc", text]));
        until("PostgreSQL", TRANSFER_TIMEOUT, async || psql(CUSTOMERS).map(Some)).await?;
        stdout_of(Command::new("mariadb").args([
            "-h127.0.0.1",
            "-uroot",
            "-P",
            &port(&mariadb),
            "-e",
            ORDERS,
        ]))?;
        stdout_of(Command::new(python).args(["-c", TICKETS_AND_VIEWS, &port(&mongodb), &port(&cassandra)]))?;

        let secure = SecureServer::start(cluster).await?;
        let submitter = secure.submitter("acme")?;
        let berth =
            |line: &str| check_output(&submitter(&line.split(' ').collect::<Vec<_>>())?, exit::OK, &[]);
        for settings in [
            format!("crm --kind pg --endpoint {}/postgres --account postgres", postgres.address),
            format!("shop --kind mysql --endpoint {}/shop --account root", mariadb.address),
            format!("support --kind mongodb --endpoint {}/support", mongodb.address),
            format!("events --kind cassandra --endpoint {}/events", cassandra.address),
        ] {
            berth(&format!("connection set {settings} --auth anonymous --tenant acme"))?;
        }
        let path = format!("{}:{}", uv.display(), std::env::var("PATH")?);
        let _node = secure.node_with("a", &[("PATH", &path)]).await?;
        // The stores run on this host, which tasks cannot reach by default.
        let spec = fs::read_to_string(programs::repository().join("examples/cross-source-report.yaml"))?;
        fs::write(
            secure.dir.join("job.yaml"),
            spec.replace("    duckdb:", "    network: host\n    duckdb:"),
        )?;
        berth("job run job.yaml --tenant acme --as-of 2026-01-31T03:00:00Z --wait")?;

        // The columns are region, revenue, open tickets and views. The north (customers 1 and 2) has 0.10 +
        // 0.20 and 2^53 + 1, both of which floating point would get wrong. The south has no revenue, because
        // its only order is after the run's date.
        let report = psql("SELECT * FROM region_report ORDER BY region")?;
        ensure!(report == "north|0.30|1|9007199254740993\nsouth||2|7\n", "{report}");
        Ok(())
    });
}
