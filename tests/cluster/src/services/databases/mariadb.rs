//! Replication, backups and the manual failover of the MariaDB example.
//!
//! `maria` is the primary and `maria-copy` the replica. The table holds the numbers from 1 to n, and is
//! checked by its sum: 5050 for n = 100, 55 for n = 10, and 78 for n = 12.

use anyhow::ensure;
use berth_test_support::require_variable;

use super::{PASSWORD, edit, set_passwords, start_blob_store};
use crate::harness::waiting::eventually;
use crate::services::examples::copy_example;
use crate::services::fixture::{stdout_of, with_tenant};
use crate::services::lease::Lease;

#[test]
fn replicates_restores_and_fails_over_manually() {
    let (Some(azurite), Some(_)) =
        (require_variable("BERTH_TEST_AZURITE"), require_variable("BERTH_TEST_MARIADB"))
    else {
        return;
    };
    with_tenant(Lease::disposable, async |tenant| {
        let _store = start_blob_store(tenant, &azurite).await?;
        copy_example(tenant, "mariadb")?;
        set_passwords(tenant, &["maria-password", "maria-replication-password"])?;
        let apply = |file: &str| {
            edit(tenant, file, "env:", "update: { min_healthy: 200ms }\nenv:")?;
            tenant.berth(&format!("service apply {file} --upload"))
        };
        let query = |service: &str, sql: &str| {
            let mut command = tenant
                .command(&format!("exec {service}-0 -- mariadb --no-defaults -N -h {service} -u app app"));
            stdout_of(command.arg(format!("--password={PASSWORD}")).args(["-e", sql]))
        };
        let replicated = async |table: &str, sum: &str| {
            eventually("replication", || {
                Ok(query("maria-copy", &format!("SELECT sum(seq) FROM {table}"))?.trim() == sum)
            })
            .await
        };

        // A new replica receives the existing rows, and rejects writes.
        apply("mariadb/primary.yaml")?;
        query("maria", "CREATE TABLE numbers (PRIMARY KEY (seq)) SELECT seq FROM seq_1_to_100")?;
        apply("mariadb/replica.yaml")?;
        replicated("numbers", "5050").await?;
        ensure!(
            query("maria-copy", "DELETE FROM numbers")
                .is_err_and(|error| format!("{error:#}").contains("read-only"))
        );

        // Replication survives a restart of the primary, and a backup brings deleted rows back.
        tenant.berth("job apply mariadb/backup.yaml")?;
        tenant.berth("job run maria-backup --wait")?;
        tenant.berth("service restart maria")?;
        query("maria", "DELETE FROM numbers WHERE seq > 10")?;
        replicated("numbers", "55").await?;
        tenant.berth("job run mariadb/restore.yaml --wait")?;
        replicated("app_restored.numbers", "5050").await?;

        // Promote the replica by hand. It must remain writable after a restart.
        tenant.berth("service stop maria")?;
        eventually("an unready replica", || Ok(tenant.json("service show maria-copy")?["ready"] == 0))
            .await?;
        let promote = "STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF";
        stdout_of(tenant.command("exec maria-copy-0 -- mariadb --no-defaults -e").arg(promote))?;
        query("maria-copy", "INSERT INTO numbers VALUES (11)")?;
        tenant.berth("service restart maria-copy")?;
        query("maria-copy", "INSERT INTO numbers VALUES (12)")?;
        replicated("numbers", "78").await
    });
}
