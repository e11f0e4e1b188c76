//! A cluster over several addresses: servers and agents join it, speak encrypted, and are replaced.

use anyhow::{Context as _, ensure};
use berth_client::{Client, Config};
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, READY_WITHIN, with_cluster};
use crate::harness::hosts::{Machines, Network};
use crate::harness::specs;
use crate::harness::waiting::until;

#[test]
fn a_cluster_that_was_begun_without_keys_gets_some_without_losing_work() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;
        let client = cluster.client()?;
        let starts = cluster.directory("work")?.join("starts");
        let spec = specs::shell("long", 1, "100m", &format!("echo x >> {}; sleep 3600", starts.display()))?;
        let run = client.submit(berth_client::Submit::spec(spec).start()).await?.run.context("a run")?;
        let started = || std::fs::read_to_string(&starts).unwrap_or_default();
        until("a task", READY_WITHIN, async || Ok((started() == "x\n").then_some(()))).await?;

        let members = cluster.members();
        let flags = |cluster: &Cluster, at: usize| {
            let server = &cluster.servers[at];
            [
                ("--id", server.id.to_string()),
                ("--peer-listen", server.peers.to_string()),
                ("--member", members.clone()),
            ]
        };
        for at in 0..3 {
            let word = match at {
                0 => None,
                _ => {
                    let told = cluster.berth(&["operator", "join-token", "server", "-o", "json"])?;
                    says(&told, 0, &[])?;
                    let told: Value = serde_json::from_slice(&told.stdout)?;
                    Some(told["join"].as_str().context("a word")?.to_owned())
                }
            };
            cluster.kill_server(at)?;
            let flags = flags(cluster, at);
            let mut flags: Vec<&str> = flags.iter().flat_map(|(name, value)| [*name, value]).collect();
            match &word {
                Some(word) => flags.extend(["--join", word]),
                None => flags.push("--make-keys"),
            }
            cluster.start_server_with(at, &flags)?;
            cluster.agree().await?;
        }
        // The leader reaches the server that was started last a moment later.
        until("a healthy cluster", READY_WITHIN, async || {
            let status = cluster.berth(&["operator", "status"])?;
            Ok(says(&status, 0, &["--insecure", "berth operator close"]).is_ok().then_some(()))
        })
        .await?;
        says(&cluster.berth(&["operator", "close"])?, 6, &["lose contact", ": a.", "join-token agent"])?;
        let told = cluster.berth(&["operator", "join-token", "agent", "-o", "json"])?;
        let told: Value = serde_json::from_slice(&told.stdout)?;
        cluster.agents[0].join = Some(told["join"].as_str().context("a word")?.to_owned());
        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        until("an agent with a certificate", READY_WITHIN, async || {
            Ok(cluster.berth(&["operator", "close"])?.status.success().then_some(()))
        })
        .await?;
        until("closed doors", READY_WITHIN, async || {
            Ok((cluster.berth(&["run", "list"])?.status.code() == Some(5)).then_some(()))
        })
        .await?;
        let socket = format!("unix:{}", cluster.servers[2].data_dir.with_extension("sock").display());
        let local = Client::connect(Config::new([&socket]))?;
        until("a leader", READY_WITHIN, async || Ok(Some(local.members().await?))).await?;
        let view = local.run(&run).await?;
        ensure!(view.steps[0].live == 1 && started() == "x\n", "it did not go on: {view:?}");
        let second = specs::shell("short", 1, "100m", "true")?;
        let second = local.submit(berth_client::Submit::spec(second).start()).await?.run.context("a run")?;
        ensure!(local.wait(&second).await?.reason.is_success(), "the agent still has contact");
        let closed = cluster.command().args(["operator", "status"]).env("BERTH_SERVER", &socket).output()?;
        ensure!(!String::from_utf8_lossy(&closed.stdout).contains("insecure"), "{closed:?}");
        Ok(())
    });
}

#[test]
fn servers_and_agents_join_over_tls_and_a_lost_server_is_replaced() {
    with_cluster(0, async |cluster| {
        let Some(network) = Network::new() else {
            eprintln!("SKIPPED: this user can make no networks");
            return Ok(());
        };
        let spec = specs::shell("hello", 2, "100m", "echo hello")?;
        std::fs::write(cluster.path().join("job.yaml"), berth_spec::to_yaml(&spec))?;
        let mut machines = Machines { cluster, network, agents: Vec::new() };
        let mut first = machines.server(1, None)?;
        machines.has_voters(1, &[1]).await?;
        let _second = machines.server(2, Some(&machines.word(1, "server")?))?;
        machines.has_voters(1, &[1, 2]).await?;
        let _third = machines.server(3, Some(&machines.word(2, "server")?))?;
        machines.has_voters(3, &[1, 2, 3]).await?;
        let word = machines.word(2, "agent")?;
        let _a = machines.agent("a", Some(&word))?;
        let mut b = machines.agent("b", Some(&word))?;
        machines.nodes_are_ready(3, &["a", "b"]).await?;

        // The operators of every server's machine see and do everything there.
        for host in 1..=3 {
            says(&machines.at(host, &["job", "run", "job.yaml", "--wait"])?, 0, &["succeeded"])?;
            let runs: Value =
                serde_json::from_slice(&machines.at(host, &["run", "list", "-o", "json"])?.stdout)?;
            let run = runs["runs"][0]["id"].as_str().context("a run")?.to_owned();
            says(&machines.at(host, &["logs", &run])?, 0, &["hello"])?;
        }
        let token = machines.at(2, &["token", "create", "ann", "--role", "viewer"])?;
        let token = String::from_utf8(token.stdout)?.trim().to_owned();
        says(&machines.from("10.99.0.3:7070", &token, &["run", "list"])?, 0, &["hello"])?;
        let (secret, _) = token.split_once('.').context("it says whom to trust")?;
        says(&machines.from("10.99.0.3:7070", secret, &["run", "list"])?, 5, &["not complete"])?;
        let other = format!("{secret}.{}", "0".repeat(32));
        let refused = machines.from("10.99.0.3:7070", &other, &["run", "list", "--timeout", "500ms"])?;
        says(&refused, 7, &["no server of the cluster"])?;
        says(&machines.from("10.99.0.3:7070", "", &["run", "list"])?, 5, &["no token"])?;

        first.kill()?;
        std::fs::remove_dir_all(cluster.path().join("s1"))?;
        until("the removal", READY_WITHIN, async || {
            Ok(machines.at(2, &["operator", "remove", "1"])?.status.success().then_some(()))
        })
        .await?;
        let _fourth = machines.server(4, Some(&machines.word(3, "server")?))?;
        machines.has_voters(2, &[2, 3, 4]).await?;
        // What has joined once needs no word any more.
        b.kill()?;
        let _b = machines.agent("b", None)?;
        machines.nodes_are_ready(4, &["a", "b"]).await?;
        let last = machines.at(4, &["job", "run", "job.yaml", "--wait"])?;
        ensure!(last.status.success(), "{last:?}");
        Ok(())
    });
}
