//! Joining a multi-host cluster, enabling TLS, and replacing servers.
//!
//! `hosts.server(n, token)` starts server `n` on simulated host `n`, at `10.99.0.n`. In the other calls of
//! `hosts`, the leading number is the server to ask.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use anyhow::{Context as _, ensure};
use berth_client::api::Role;
use berth_client::{Client, Config, TokenOptions};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::hosts::Hosts;
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

#[test]
fn enables_tls_on_running_cluster_without_losing_work() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let client = cluster.client()?;

        // The task appends a line whenever it starts, so one line at the end proves that it was never
        // restarted.
        let starts = cluster.directory("work")?.join("starts");
        let spec = specs::shell("long", 1, "100m", &format!("echo x >> {}; sleep 3600", starts.display()))?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("a run")?;
        let started = || std::fs::read_to_string(&starts).unwrap_or_default();
        until("a task", READY_TIMEOUT, async || Ok((started() == "x\n").then_some(()))).await?;

        cluster.enable_tls().await?;
        // The leader needs a moment to reach the server that started last.
        until("a healthy cluster", READY_TIMEOUT, async || {
            let status = cluster.berth(&["operator", "status"])?;
            Ok(check_output(&status, exit::OK, &["--insecure", "berth operator require-auth"])
                .is_ok()
                .then_some(()))
        })
        .await?;

        // Authentication cannot be required until the agent has rejoined with a certificate.
        check_output(
            &cluster.berth(&["operator", "require-auth"])?,
            exit::CONFLICT,
            &["would be disconnected", ": a.", "join-token agent"],
        )?;
        // Anyone can get the keys now, or a token that fetches them later.
        let stranger = cluster.join_token("server")?;
        let exposed = client.keys_status().await?;

        cluster.agents[0].join = Some(cluster.join_token("agent")?);
        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        until("an agent with a certificate", READY_TIMEOUT, async || {
            Ok(cluster.berth(&["operator", "require-auth"])?.status.success().then_some(()))
        })
        .await?;
        until("authentication to be required", READY_TIMEOUT, async || {
            Ok((cluster.berth(&["run", "list"])?.status.code() == Some(exit::AUTH)).then_some(()))
        })
        .await?;

        // TCP now needs a token, so the remaining checks use a server's Unix socket.
        let socket = format!("unix:{}", cluster.servers[2].data_dir.with_extension("sock").display());
        let local = Client::connect(Config::new([&socket]))?;
        until("a leader", READY_TIMEOUT, async || Ok(Some(local.members().await?))).await?;

        let mut keys = exposed.clone();
        until("new keys", READY_TIMEOUT, async || {
            keys = local.keys_status().await?;
            let is_done = cluster.servers.iter().all(|server| !server.data_dir.join("keys/exposed").exists());
            Ok((is_done && keys.secrets_key_number == exposed.secrets_key_number + 1).then_some(()))
        })
        .await?;
        ensure!(
            keys.ca_fingerprint != exposed.ca_fingerprint && keys.previous_ca_fingerprints.is_empty(),
            "{keys:?}"
        );

        let (_, token) = stranger.split_once('/').context("no token")?;
        let stranger = Client::connect(Config::new([cluster.servers[0].clients.to_string()]).token(token))?;
        let rejected = stranger.who_am_i().await.err().context("the join token is still valid")?;
        ensure!(rejected.to_string().contains("invalid token"), "{rejected}");

        // Repeating the command changes nothing.
        let options =
            TokenOptions { tenant: String::new(), name: "pool".into(), role: Role::Node, lifetime: None };
        local.create_token(options).await?;
        local.require_auth(false).await?;
        ensure!(local.tokens("").await?.iter().map(|token| &token.name).eq(["pool"]));

        let view = local.run(&run).await?;
        ensure!(view.steps[0].live == 1 && started() == "x\n", "the task did not keep running: {view:?}");

        let second = specs::shell("short", 1, "100m", "true")?;
        let second = local.submit(specs::submit(second).start()).await?.run.context("a run")?;
        ensure!(local.wait(&second).await?.succeeded(), "the agent lost contact");

        ensure!(local.keys_status().await?.ca_fingerprint == keys.ca_fingerprint);

        let status_output =
            cluster.command().args(["operator", "status"]).env("BERTH_SERVER", &socket).output()?;
        ensure!(!String::from_utf8_lossy(&status_output.stdout).contains("insecure"), "{status_output:?}");
        Ok(())
    });
}

#[test]
fn servers_and_agents_join_over_tls_and_a_lost_server_is_replaced() {
    with_cluster(0, async |cluster| {
        let Some(mut hosts) = Hosts::new(cluster.path())? else { return Ok(()) };
        let spec = specs::shell("hello", 2, "100m", "echo hello")?;
        std::fs::write(cluster.path().join("job.yaml"), berth_spec::to_yaml(&spec))?;

        let mut first = hosts.server(1, None)?;
        hosts.wait_for_voters(1, &[1]).await?;
        let _second = hosts.server(2, Some(&hosts.join_token(1, "server")?))?;
        hosts.wait_for_voters(1, &[1, 2]).await?;
        let _third = hosts.server(3, Some(&hosts.join_token(2, "server")?))?;
        hosts.wait_for_voters(3, &[1, 2, 3]).await?;

        let join_token = hosts.join_token(2, "agent")?;
        let _a = hosts.agent("a", Some(&join_token))?;
        let mut b = hosts.agent("b", Some(&join_token))?;
        hosts.wait_for_nodes(3, &["a", "b"]).await?;

        // Operators have full access through the local socket of every server.
        for host in 1..=3 {
            check_output(
                &hosts.run_local(host, &["job", "run", "job.yaml", "--wait"])?,
                exit::OK,
                &["succeeded"],
            )?;
            let runs: Value =
                serde_json::from_slice(&hosts.run_local(host, &["run", "list", "-o", "json"])?.stdout)?;
            let run = runs["runs"][0]["id"].as_str().context("a run")?.to_owned();
            check_output(&hosts.run_local(host, &["logs", &run])?, exit::OK, &["hello"])?;
        }

        // A token is `SECRET.FINGERPRINT`. A remote client needs the right fingerprint to trust the cluster's
        // CA.
        let token = hosts.run_local(2, &["token", "create", "ann", "--role", "viewer"])?;
        let token = String::from_utf8(token.stdout)?.trim().to_owned();
        check_output(&hosts.run_remote("10.99.0.3:7070", &token, &["run", "list"])?, exit::OK, &["hello"])?;
        let (secret, _) = token.split_once('.').context("the token has no CA fingerprint")?;
        check_output(
            &hosts.run_remote("10.99.0.3:7070", secret, &["run", "list"])?,
            exit::AUTH,
            &["incomplete token"],
        )?;
        let other = format!("{secret}.{}", "0".repeat(32));
        let rejected =
            hosts.run_remote("10.99.0.3:7070", &other, &["run", "list", "--request-timeout", "500ms"])?;
        check_output(&rejected, exit::UNAVAILABLE, &["not issued by the token's cluster CA"])?;
        check_output(&hosts.run_remote("10.99.0.3:7070", "", &["run", "list"])?, exit::AUTH, &["no token"])?;

        // Lose the founding server together with its disk, and replace it with a fourth.
        first.kill_with_children()?;
        std::fs::remove_dir_all(cluster.path().join("s1"))?;
        until("the removal", READY_TIMEOUT, async || {
            Ok(hosts.run_local(2, &["operator", "remove", "1"])?.status.success().then_some(()))
        })
        .await?;
        let _fourth = hosts.server(4, Some(&hosts.join_token(3, "server")?))?;
        hosts.wait_for_voters(2, &[2, 3, 4]).await?;
        // An agent that has joined once needs no join token.
        b.kill()?;
        let _b = hosts.agent("b", None)?;
        hosts.wait_for_nodes(4, &["a", "b"]).await?;
        let last = hosts.run_local(4, &["job", "run", "job.yaml", "--wait"])?;
        ensure!(last.status.success(), "{last:?}");
        Ok(())
    });
}
