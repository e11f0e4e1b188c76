//! Secure clusters whose servers all have the same configuration: a list of names, and secrets that were generated in
//! advance (`docs/design/replication.md#forming-a-cluster`).
//!
//! Server N has the name `berth-N` and the data directory `sN`. It starts on host N, unless a test moves it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::Daemon;
use crate::harness::hosts::Hosts;
use crate::harness::network::address;
use crate::harness::waiting::{TIMEOUT, eventually, observe};
use crate::harness::{exit, programs, specs};

struct Fixture {
    servers: BTreeMap<u32, Daemon>,
    agent: Option<Daemon>,
    hosts: Hosts,
    /// The length of the list, for servers started from now on.
    listed: u32,
    /// The directory of the servers' secret, for servers started from now on.
    secrets: &'static str,
    /// Server N is on the host N plus this number.
    shift: u32,
}

fn with_fixture(test: impl AsyncFnOnce(&mut Fixture) -> Result<()>) {
    with_cluster(0, async |cluster| {
        let Some(mut hosts) = Hosts::new(cluster.path())? else { return Ok(()) };
        hosts.network.hosts_file = Some(cluster.path().join("hosts"));
        hosts.daemon_env = vec![
            ("BERTH_AGENT_SERVERS", "berth-1:7070,berth-2:7070,berth-3:7070".into()),
            ("BERTH_AGENT_JOIN_FILE", cluster.path().join("secrets/agent.token").into()),
        ];
        fs::write(
            cluster.path().join("job.yaml"),
            berth_spec::to_yaml(&specs::shell("hello", 1, "100m", "true")?),
        )?;
        for dir in ["secrets", "other"] {
            check_output(&cluster.berth(&["operator", "init", dir])?, exit::OK, &["wrote"])?;
        }

        let mut fixture =
            Fixture { servers: BTreeMap::new(), agent: None, hosts, listed: 3, secrets: "secrets", shift: 0 };
        fixture.write_names()?;
        let result = test(&mut fixture).await;
        result
            .inspect_err(|_| fixture.servers.values().chain(&fixture.agent).for_each(Daemon::print_log_tail))
    });
}

impl Fixture {
    fn path(&self, name: &str) -> PathBuf {
        self.hosts.dir.join(name)
    }

    fn write_names(&self) -> Result<()> {
        let lines = (1..=6).map(|number| format!("{} berth-{number}\n", address(number + self.shift)));
        Ok(fs::write(self.path("hosts"), lines.collect::<Vec<_>>().concat())?)
    }

    /// Starts or restarts servers, in this order.
    fn start(&mut self, numbers: &[u32]) -> Result<()> {
        numbers.iter().try_for_each(|number| self.start_with(*number, &[]))
    }

    fn start_with(&mut self, number: u32, flags: &[&str]) -> Result<()> {
        self.servers.remove(&number);

        let names: Vec<String> = (1..=self.listed).map(|listed| format!("berth-{listed}:7071")).collect();
        let mut command = self.hosts.network.command_on(number + self.shift, programs::program("berth"));
        command
            .env("BERTH_SERVER_PEERS", names.join(","))
            .env("BERTH_SERVER_LISTEN", "0.0.0.0:7070")
            .env("BERTH_SERVER_PEER_LISTEN", "0.0.0.0:7071")
            .env("BERTH_SERVER_SECRET_FILE", self.path(self.secrets).join("server.pem"))
            .env("BERTH_SERVER_AGENT_TOKEN_FILE", self.path("secrets/agent.token"))
            .env("BERTH_SERVER_OPERATOR_TOKEN_FILE", self.path("secrets/operator.token"));

        // These stand for paths that are the same on real hosts.
        let name = format!("s{number}");
        command.arg("server").args(flags).arg("--data-dir").arg(self.path(&name));
        command.arg("--socket").arg(self.path(&format!("{name}.sock")));

        let log = self.path(&format!("{name}.log"));
        File::create(&log)?;
        self.servers.insert(number, Daemon::start(&name, &mut command, &log)?);
        Ok(())
    }

    /// Starts the first server, which must fail without creating state. Returns its log.
    async fn refusal(&mut self) -> Result<String> {
        self.start(&[1])?;
        let status = self.servers.get_mut(&1).context("no server")?.wait_for_exit(TIMEOUT).await?;
        ensure!(!status.success() && !self.has_state(1), "{status}");
        Ok(fs::read_to_string(self.path("s1.log"))?)
    }

    fn swap_tokens(&self) -> Result<()> {
        let [agent, operator] = ["secrets/agent.token", "secrets/operator.token"].map(|name| self.path(name));
        let for_agents = fs::read(&agent)?;
        fs::copy(&operator, &agent)?;
        Ok(fs::write(operator, for_agents)?)
    }

    fn start_agent(&mut self) -> Result<()> {
        self.agent = None;
        self.agent = Some(self.hosts.agent("a", None)?);
        Ok(())
    }

    /// Kills servers, and deletes their data directories.
    fn lose(&mut self, numbers: &[u32]) -> Result<()> {
        for number in numbers {
            if let Some(mut server) = self.servers.remove(number) {
                server.kill_with_children()?;
            }
            fs::remove_dir_all(self.path(&format!("s{number}")))?;
        }
        Ok(())
    }

    fn has_state(&self, number: u32) -> bool {
        ["member", "keys", "raft-log.redb"]
            .iter()
            .any(|file| self.path(&format!("s{number}/{file}")).exists())
    }

    async fn wait_for_log(&self, number: u32, text: &str) -> Result<()> {
        eventually(text, || Ok(self.servers[&number].log()?.contains(text))).await
    }

    /// Runs a command through a server's Unix socket, and checks that it succeeds.
    fn run_ok(&self, number: u32, line: &str) -> Result<()> {
        check_output(&self.hosts.run_local(number, &Vec::from_iter(line.split(' ')))?, exit::OK, &[])
    }

    /// Runs a command from another host, with the token in one of the files of `berth operator init`.
    fn run_with_token(&self, file: &str, line: &str) -> Result<Output> {
        let token = fs::read_to_string(self.path(file))?;
        self.hosts.run_remote("berth-2:7070", token.trim(), &Vec::from_iter(line.split(' ')))
    }

    /// Runs a command as a user who has a home directory, with the first operator's token on its standard input.
    fn run_as_user(&self, line: &str) -> Result<Output> {
        let mut command = self.hosts.network.command();
        command.args(line.split(' ')).env("HOME", self.path("home")).env_remove("XDG_CONFIG_HOME");
        Ok(command.stdin(File::open(self.path("secrets/operator.token"))?).stdout(Stdio::piped()).output()?)
    }

    /// Waits until a server lists exactly these members, each as `ID NAME`, and all are reachable. A standby has a `+`.
    async fn wait_for_members(&self, number: u32, expected: &str) -> Result<()> {
        eventually(expected, || {
            let output = self.hosts.run_local(number, &["operator", "members", "-o", "json"])?;
            let output: Value = serde_json::from_slice(&output.stdout)?;

            let mut found = Vec::new();
            for member in output["members"].as_array().context("no members")? {
                ensure!(member["role"] != "learner" && member["reachable"] == true, "{member}");
                let name = member["address"].as_str().and_then(|address| address.strip_suffix(":7071"));
                let mark = if member["role"] == "standby" { "+" } else { "" };
                found.push(format!("{} {}{mark}", member["id"], name.context("no address")?));
            }
            ensure!(found.join(", ") == expected, "{found:?}");
            Ok(true)
        })
        .await
    }
}

const FIRST_MEMBERS: &str = "1 berth-1, 2 berth-2, 3 berth-3";

#[test]
fn identical_servers_form_a_cluster_that_survives_new_addresses_and_a_lost_disk() {
    with_fixture(async |fixture| {
        // A majority is not enough, and neither is a third server with another secret or another list.
        fixture.start_agent()?;
        fixture.start(&[2, 1])?;
        fixture.wait_for_log(1, "berth-3:7071 has not confirmed").await?;
        fixture.secrets = "other";
        fixture.start(&[3])?;
        fixture.wait_for_log(1, "another secret").await?;
        (fixture.secrets, fixture.listed) = ("secrets", 4);
        fixture.start(&[3])?;
        fixture.wait_for_log(1, "has a different `server.peers`").await?;
        ensure!((1..=3).all(|number| !fixture.has_state(number)));

        fixture.listed = 3;
        fixture.start(&[3])?;
        fixture.wait_for_members(3, FIRST_MEMBERS).await?;
        check_output(
            &fixture.run_with_token("secrets/operator.token", "job run job.yaml --wait")?,
            exit::OK,
            &[],
        )?;
        for file in ["secrets/agent.token", "other/operator.token"] {
            ensure!(!fixture.run_with_token(file, "run list")?.status.success(), "{file} was accepted");
        }

        // All servers come back at new addresses, and the first one without its disk. Its keys alone found nothing.
        fixture.servers.clear();
        for file in fs::read_dir(fixture.path("s1"))? {
            let file = file?;
            if file.file_name().to_string_lossy().starts_with("raft-") {
                fs::remove_file(file.path())?;
            }
        }
        fixture.start(&[1])?;
        fixture.wait_for_log(1, "has lost its log").await?;
        fixture.lose(&[1])?;
        fixture.shift = 3;
        fixture.write_names()?;
        fixture.start(&[1, 2, 3])?;
        fixture.wait_for_log(1, "`berth operator remove 1`").await?;
        ensure!(!fixture.has_state(1));

        fixture.run_ok(2, "operator remove 1")?;
        fixture.wait_for_members(2, "2 berth-2, 3 berth-3, 4 berth-1").await?;
        fixture.run_ok(1, "job run hello --wait")
    });
}

#[test]
fn files_that_do_not_belong_together_found_no_cluster() {
    with_fixture(async |fixture| {
        fixture.listed = 1;
        fixture.swap_tokens()?;
        let log = fixture.refusal().await?;
        ensure!(
            log.contains("operator.token as `server.operator_token_file`: its token is for another role"),
            "{log}"
        );

        // An agent refuses the operator's token too.
        let status = fixture.hosts.agent("a", None)?.wait_for_exit(TIMEOUT).await?;
        ensure!(!status.success() && fs::read_to_string(fixture.path("a.log"))?.contains("for another role"));

        fixture.swap_tokens()?;
        fixture.secrets = "other";
        let log = fixture.refusal().await?;
        for file in ["other/server.pem", "secrets/operator.token", "secrets/agent.token"] {
            ensure!(log.contains(file), "{log}");
        }

        // One foreign token is enough.
        fixture.secrets = "secrets";
        fs::copy(fixture.path("other/agent.token"), fixture.path("secrets/agent.token"))?;
        let log = fixture.refusal().await?;
        ensure!(log.contains("secrets/agent.token") && !log.contains("operator.token"), "{log}");
        Ok(())
    });
}

#[test]
fn tokens_that_state_no_role_work_and_doctor_reports_swapped_ones() {
    with_fixture(async |fixture| {
        for (file, role) in [("secrets/agent.token", "node_"), ("secrets/operator.token", "operator_")] {
            fs::write(fixture.path(file), fs::read_to_string(fixture.path(file))?.replace(role, ""))?;
        }
        fixture.listed = 1;
        fixture.swap_tokens()?;
        fixture.start(&[1])?;
        fixture.wait_for_members(1, "1 berth-1").await?;

        // The agent has the right file, and thus an operator's token.
        fixture.swap_tokens()?;
        fixture.start_agent()?;
        fixture.hosts.wait_for_nodes(1, &["a"]).await?;
        let doctor = |fixture: &Fixture| fixture.hosts.run_local(1, &["operator", "doctor"]);
        check_output(&doctor(fixture)?, exit::UNHEALTHY, &["wrong role", "token first-operator"])?;

        // Correcting the server's files does not change the roles.
        fixture.start(&[1])?;
        fixture.wait_for_members(1, "1 berth-1").await?;
        check_output(&doctor(fixture)?, exit::UNHEALTHY, &["tokens first-agents, first-operator"])?;

        fixture.run_ok(1, "token revoke first-agents")?;
        fixture.run_ok(1, "token revoke first-operator")?;
        ensure!(!String::from_utf8(doctor(fixture)?.stdout)?.contains("wrong role"));
        Ok(())
    });
}

#[test]
fn secrets_are_rotated_and_an_agent_stays_out_of_a_new_cluster() {
    with_fixture(async |fixture| {
        fixture.start(&[1, 2, 3])?;
        fixture.start_agent()?;
        fixture.hosts.wait_for_nodes(1, &["a"]).await?;
        check_output(&fixture.run_as_user("login --server berth-1:7070")?, exit::OK, &[])?;
        fixture.run_ok(1, "token revoke first-agents")?;

        // The agent and the user have pinned the cluster's CA, so they no longer depend on the servers' secret.
        // Nor does the agent need its token.
        fixture.secrets = "other";
        fixture.start(&[1, 2, 3])?;
        fs::rename(fixture.path("secrets/agent.token"), fixture.path("agent.token"))?;
        fixture.start_agent()?;
        fixture.wait_for_members(1, FIRST_MEMBERS).await?;
        let job = fixture.path("job.yaml");
        check_output(&fixture.run_as_user(&format!("job run {} --wait", job.display()))?, exit::OK, &[])?;

        fs::rename(fixture.path("agent.token"), fixture.path("secrets/agent.token"))?;

        // A new agent learns why the token, which pins the previous secret, no longer works.
        let newcomer = fixture.hosts.agent("b", None)?;
        eventually("the cause", || Ok(newcomer.log()?.contains("the servers' secret was replaced"))).await?;
        drop(newcomer);

        // The previous secret admits nobody.
        fixture.lose(&[3])?;
        fixture.run_ok(1, "operator remove 3")?;
        fixture.secrets = "secrets";
        fixture.start(&[3])?;
        fixture.wait_for_log(3, "another secret").await?;
        observe(2, || {
            ensure!(!fixture.has_state(3), "the server was admitted");
            Ok(())
        })
        .await?;

        // The files still hold both tokens, but a restart does not bring them back.
        let successor =
            fixture.hosts.run_local(1, &["token", "create", "successor", "--role", "operator"])?;
        fs::write(fixture.path("successor.token"), successor.stdout)?;
        fixture.run_ok(1, "token revoke first-operator --keep-created")?;
        fixture.start(&[1, 2])?;
        fixture.wait_for_members(1, "1 berth-1, 2 berth-2, 4 berth-3").await?;
        check_output(&fixture.run_with_token("secrets/operator.token", "run list")?, exit::AUTH, &[])?;
        check_output(&fixture.run_with_token("successor.token", "run list")?, exit::OK, &[])?;
        let tokens = fixture.hosts.run_local(1, &["token", "list"])?;
        ensure!(tokens.status.success() && !String::from_utf8(tokens.stdout)?.contains("first-agents"));

        // Servers that have lost all their disks found another cluster, which accepts the agent's token.
        fixture.lose(&[1, 2, 3])?;
        fixture.start(&[1, 2, 3])?;
        fixture.wait_for_members(1, FIRST_MEMBERS).await?;
        fixture.agent = None;
        fs::remove_file(fixture.path("a/keys/joined-with"))?;
        let status = fixture.hosts.agent("a", None)?.wait_for_exit(TIMEOUT).await?;
        ensure!(status.code() == Some(exit::CONFLICT), "{status}");
        ensure!(fs::read_to_string(fixture.path("a.log"))?.contains("belongs to another cluster"));
        fixture.hosts.wait_for_nodes(1, &[]).await
    });
}

#[test]
fn list_admits_more_servers_and_those_that_follow_a_recovery_or_a_restore() {
    with_fixture(async |fixture| {
        fixture.start(&[1, 2, 3])?;
        fixture.wait_for_members(1, FIRST_MEMBERS).await?;
        fixture.run_ok(1, "job apply job.yaml")?;

        // The cluster grows to five servers and a standby.
        fixture.listed = 6;
        fixture.start(&[4, 5])?;
        fixture.start_with(6, &["--standby"])?;
        fixture.wait_for_log(6, "waiting for a cluster").await?;
        fixture.start(&[1, 2, 3])?;
        fixture.wait_for_members(1, &format!("{FIRST_MEMBERS}, 4 berth-4, 5 berth-5, 6 berth-6+")).await?;
        fixture.run_ok(1, "operator snapshot save backup")?;

        // The second server is the only survivor.
        fixture.servers.clear();
        fixture.lose(&[1, 3, 4, 5, 6])?;
        fixture.listed = 3;
        fixture.run_ok(2, "operator recover --data-dir s2 --yes")?;
        fixture.start(&[1, 3, 2])?;
        fixture.hosts.wait_for_voters(2, &[2, 7, 8]).await?;
        fixture.run_ok(2, "operator resume --yes")?;
        fixture.run_ok(1, "job show hello")?;

        // The backup is restored on the third server, whose host name is not in the list.
        fixture.servers.clear();
        fs::rename(fixture.path("s2/keys"), fixture.path("keys"))?;
        fixture.lose(&[1, 2, 3])?;
        fixture.run_ok(
            3,
            "operator snapshot restore backup --keys keys --data-dir s3 --address 0.0.0.0 --yes",
        )?;
        fixture.start(&[1, 2])?;
        fixture.wait_for_log(2, "waiting for a cluster").await?;
        fixture.wait_for_log(1, "waiting for a cluster").await?;
        fixture.start(&[3])?;
        fixture.wait_for_members(3, "1 berth-3, 7 berth-1, 8 berth-2").await?;
        fixture.run_ok(3, "operator resume --yes")?;
        check_output(&fixture.run_with_token("secrets/operator.token", "job show hello")?, exit::OK, &[])
    });
}
