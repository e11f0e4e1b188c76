//! A server that is cut off cannot learn of revocations.
//!
//! It must therefore reject all tokens once it has lost contact with the leader. Host 1 is the leader, and
//! host 2 a standby, which replicates without voting.

use anyhow::{Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::hosts::Hosts;
use crate::harness::network::address;
use crate::harness::waiting::eventually;

#[test]
fn standby_that_is_cut_off_accepts_no_token_but_serves_its_socket() {
    with_cluster(0, async |cluster| -> Result<()> {
        let Some(hosts) = Hosts::new(cluster.path())? else { return Ok(()) };
        let _leader = hosts.server(1, None)?;
        hosts.wait_for_voters(1, &[1]).await?;
        let _standby = hosts.server_with_flags(2, Some(&hosts.join_token(1, "server")?), &["--standby"])?;
        let create = |name| {
            let created = hosts.run_local(1, &["token", "create", name, "--role", "operator"])?;
            check_output(&created, exit::OK, &[])?;
            anyhow::Ok(String::from_utf8(created.stdout)?.trim().to_owned())
        };
        let revoked = create("revoked")?;
        let kept = create("kept")?;
        // A stale snapshot needs no leader, and has the whole state.
        let save = |server: &str, token: &str| {
            let _ = std::fs::remove_file(hosts.dir.join("copy"));
            hosts.run_remote(server, token, &["operator", "snapshot", "save", "--stale", "copy"])
        };
        let standby = format!("{}:7070", address(2));
        eventually("the standby", || Ok(save(&standby, &kept)?.status.success())).await?;

        // Inserts (`-I`) or deletes (`-D`) rules that block Raft's port, 7071. Clients still reach port 7070.
        let change_filter = |operation| {
            ["INPUT", "OUTPUT"].into_iter().try_for_each(|chain| {
                let rule = [operation, chain, "-p", "tcp", "--dport", "7071", "-j", "DROP"];
                check_output(&hosts.network.command_on(2, "iptables").args(rule).output()?, exit::OK, &[])
            })
        };
        change_filter("-I")?;
        check_output(&hosts.run_local(1, &["token", "revoke", "revoked"])?, exit::OK, &[])?;
        eventually("the standby to reject the token", || {
            Ok(String::from_utf8(save(&standby, &revoked)?.stderr)?
                .contains("has not heard from a leader for 10s"))
        })
        .await?;
        check_output(&save(&hosts.socket(2), "")?, exit::OK, &[])?;

        // Once reconnected, the standby rejects only the revoked token.
        change_filter("-D")?;
        eventually("the standby to accept tokens again", || Ok(save(&standby, &kept)?.status.success()))
            .await?;
        ensure!(!save(&standby, &revoked)?.status.success());
        Ok(())
    });
}
