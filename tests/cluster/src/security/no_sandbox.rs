//! A rootless agent on a host that allows it no user namespace.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use berth_test_support::Capability;
use berth_types::job_spec::JobSpec;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::waiting::eventually;
use crate::harness::{exit, programs, specs};

#[test]
fn node_without_a_sandbox_serves_one_tenant_unless_its_policy_allows_more() {
    if !Capability::Mounts.require() {
        return;
    }

    with_cluster(1, async |cluster| {
        // The limit belongs to the outer of two new namespaces, and the inner one uses it up.
        let wrapper = cluster.path().join("rootless");
        let script = format!(
            r#"#!/bin/sh
            exec unshare --user --map-root-user sh -ec 'echo 1 > /proc/sys/user/max_user_namespaces
                exec unshare --user --map-user 1000 --map-group 1000 "$0" "$@"' {:?} "$@""#,
            programs::program("berth")
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;

        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        cluster.stop_agent(0).await?;
        cluster.agents[0].program = wrapper;
        cluster.agents[0].env.push(("BERTH_POLICY_NO_SANDBOX", "false".into()));
        cluster.start_agent(0)?;
        eventually("a node without a sandbox", || {
            Ok(String::from_utf8(cluster.berth(&["node", "show", "a"])?.stdout)?.contains("(not root)"))
        })
        .await?;

        let client = cluster.client()?;
        let start = async |tenant: &str| {
            let spec = JobSpec { tenant: tenant.into(), ..specs::shell("j", 1, "100m", "true")? };
            client.submit(specs::submit(spec).start()).await?.run.context("a run")
        };
        for tenant in ["acme", "beta"] {
            check_output(&cluster.berth(&["tenant", "apply", tenant])?, exit::OK, &[])?;
        }
        ensure!(client.wait(&start("acme").await?).await?.succeeded());

        // A later task of the first tenant overtakes that of the second.
        let waiting = start("beta").await?;
        ensure!(client.wait(&start("acme").await?).await?.succeeded());
        let why = String::from_utf8(cluster.berth(&["why", &waiting.to_string()])?.stdout)?;
        ensure!(why.contains("no sandbox") && why.contains("`no_sandbox`"), "{why}");

        cluster.stop_agent(0).await?;
        cluster.agents[0].env.push(("BERTH_POLICY_NO_SANDBOX", "true".into()));
        cluster.start_agent(0)?;
        ensure!(client.wait(&waiting).await?.succeeded());
        Ok(())
    });
}
