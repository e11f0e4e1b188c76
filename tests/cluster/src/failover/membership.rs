//! Members that lose their data and rejoin the cluster.
//!
//! Raft relies on members remembering their votes and the entries that they have acknowledged. A server that
//! has forgotten any must therefore refuse to run under its old ID. `with_cluster(3, ..)` starts three
//! servers.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::MemberRole;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::{eventually, until};
use crate::harness::{exit, ports, specs};

const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn member_with_lost_or_corrupt_store_must_rejoin_with_new_id() {
    with_cluster(3, async |cluster| {
        register_jobs(cluster, "early").await?;
        let leader = cluster.leader().await?;
        let [lost, damaged] = [(leader + 1) % 3, (leader + 2) % 3];

        // One follower loses its whole data directory. It then waits, and names the command that lets it in.
        cluster.kill_server(lost)?;
        fs::remove_dir_all(&cluster.servers[lost].data_dir)?;
        cluster.start_server(lost)?;
        let remedy = format!("`berth operator remove {}`", cluster.servers[lost].id);
        let daemon = cluster.servers[lost].daemon.as_ref().context("the server was not started")?;
        until("the remedy", EXIT_TIMEOUT, async || Ok(daemon.log()?.contains(&remedy).then_some(()))).await?;
        remove(cluster, lost)?;
        wait_for_new_id(cluster, lost).await?;

        // The other follower's log is damaged in four ways: flipped bytes, garbage, emptied, and cut in half.
        register_jobs(cluster, "between").await?;
        cluster.kill_server(damaged)?;
        let log = cluster.servers[damaged].data_dir.join("raft-log.redb");
        let intact = fs::read(&log)?;

        corrupt_pages(&log, &intact)?;
        check_startup_fails(cluster, damaged, "corrupt").await?;

        fs::write(&log, [b'x'; 100_000])?;
        check_startup_fails(cluster, damaged, "corrupt").await?;

        fs::write(&log, b"")?;
        check_startup_fails(cluster, damaged, "empty").await?;

        fs::write(&log, &intact[..intact.len() / 2])?;
        check_startup_fails(cluster, damaged, "corrupt").await?;

        rejoin_with_new_id(cluster, damaged).await?;

        // A new leader now needs the votes of both remaining members.
        cluster.kill_server(leader)?;
        register_jobs(cluster, "late").await?;
        cluster.start_server(leader)?;
        cluster.wait_for_convergence().await
    });
}

#[test]
fn member_restored_from_old_copy_must_rejoin_with_new_id() {
    with_cluster(3, async |cluster| {
        register_jobs(cluster, "early").await?;
        let follower = (cluster.leader().await? + 1) % 3;
        cluster.kill_server(follower)?;
        let directory = cluster.servers[follower].data_dir.clone();
        let copy = directory.with_extension("copy");
        copy_files(&directory, &copy)?;
        cluster.start_server(follower)?;
        cluster.wait_for_convergence().await?;
        register_jobs(cluster, "forgotten").await?;

        cluster.kill_server(follower)?;

        // Put back the copy, which lacks the latest entries. The server must refuse a second start as well.
        fs::remove_dir_all(&directory)?;
        copy_files(&copy, &directory)?;
        check_startup_fails(cluster, follower, "older copy").await?;
        check_startup_fails(cluster, follower, "older copy").await?;
        register_jobs(cluster, "late").await?;
        rejoin_with_new_id(cluster, follower).await
    });
}

#[test]
fn all_members_move_at_once_to_a_new_list() {
    with_cluster(3, async |cluster| {
        for at in 0..3 {
            cluster.kill_server(at)?;
            cluster.servers[at].peers = ports::free();
        }
        (0..3).try_for_each(|at| cluster.start_server(at))?;

        let client = cluster.client()?;
        let expected: Vec<String> = cluster.servers.iter().map(|server| server.peers.to_string()).collect();
        until("the new addresses", PROMOTION_TIMEOUT, async || {
            let recorded: Vec<String> =
                client.members().await?.into_iter().map(|member| member.address).collect();
            Ok((recorded == expected).then_some(()))
        })
        .await?;
        register_jobs(cluster, "moved").await
    });
}

#[test]
fn list_alone_refills_an_insecure_cluster_after_a_recovery_until_authentication_is_required() {
    with_cluster(3, async |cluster| {
        prepare_for_disaster(cluster).await?;
        (0..3).try_for_each(|at| cluster.kill_server(at))?;
        for at in [0, 2] {
            fs::remove_dir_all(&cluster.servers[at].data_dir)?;
        }
        wait_for_success(cluster, "operator recover --data-dir server-2 --yes").await?;
        restart_and_run_job(cluster).await?;

        // The first server loses its disk again, but now the list alone must not give it the keys.
        let address = cluster.servers[0].peers.to_string();
        let members = cluster.client()?.members().await?;
        let lost = members.iter().find(|member| member.address == address).context("no such member")?;
        cluster.kill_server(0)?;
        fs::remove_dir_all(&cluster.servers[0].data_dir)?;
        wait_for_success(cluster, &format!("operator remove {}", lost.id)).await?;
        let finding = format!("but not a member: server {address}");
        check_output(&cluster.berth(&["operator", "doctor"])?, exit::UNHEALTHY, &[&finding])?;
        wait_for_success(cluster, "operator require-auth --force").await?;

        cluster.start_server(0)?;
        eventually("the refusal", || {
            let daemons = cluster.servers.iter().flat_map(|server| &server.daemon);
            let logs = daemons.map(|daemon| daemon.log()).collect::<Result<Vec<_>>>()?;
            Ok(logs.concat().contains("cannot admit a listed server: the cluster requires authentication"))
        })
        .await?;
        ensure!(!cluster.servers[0].data_dir.join("keys").exists());
        Ok(())
    });
}

#[test]
fn list_alone_refills_an_insecure_cluster_after_a_restore() {
    with_cluster(3, async |cluster| {
        prepare_for_disaster(cluster).await?;
        wait_for_success(cluster, "operator snapshot save backup").await?;
        for at in 0..3 {
            cluster.kill_server(at)?;
            fs::remove_dir_all(&cluster.servers[at].data_dir)?;
        }

        let flags = format!("--data-dir server-3 --peer-listen {} --yes", cluster.servers[2].peers);
        wait_for_success(cluster, &format!("operator snapshot restore backup {flags}")).await?;
        restart_and_run_job(cluster).await
    });
}

/// Adds a node, and a job that all servers know.
async fn prepare_for_disaster(cluster: &mut Cluster) -> Result<()> {
    cluster.add_agent("a", "1")?;
    cluster.wait_for_node("a").await?;
    cluster.client()?.submit(specs::submit(specs::shell("hello", 1, "100m", "true")?)).await?;
    cluster.wait_for_convergence().await
}

/// Starts all servers with their usual flags, waits until they vote, and runs the job without a token.
async fn restart_and_run_job(cluster: &mut Cluster) -> Result<()> {
    (0..3).try_for_each(|at| cluster.start_server(at))?;
    let client = cluster.client()?;
    until("three voters", PROMOTION_TIMEOUT, async || {
        let members = client.members().await?;
        let voters = members.iter().filter(|member| member.role() != MemberRole::Learner);
        Ok((voters.count() == 3).then_some(()))
    })
    .await?;

    wait_for_success(cluster, "operator resume --yes").await?;
    check_output(&cluster.berth(&["job", "run", "hello", "--wait"])?, exit::OK, &[])?;
    cluster.wait_for_convergence().await
}

async fn wait_for_success(cluster: &Cluster, line: &str) -> Result<()> {
    let arguments = Vec::from_iter(line.split(' '));
    eventually(line, || check_output(&cluster.berth(&arguments)?, exit::OK, &[]).map(|()| true)).await
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        let copy = to.join(file.file_name());
        if file.file_type()?.is_dir() {
            copy_files(&file.path(), &copy)?;
        } else {
            fs::copy(file.path(), copy)?;
        }
    }
    Ok(())
}

/// Adds some entries to the Raft log, which also proves that the cluster accepts writes.
async fn register_jobs(cluster: &Cluster, name: &str) -> Result<()> {
    let client = cluster.client()?;
    for number in 0..20 {
        client.submit(specs::submit(specs::shell(&format!("{name}-{number}"), 1, "100m", "true")?)).await?;
    }
    Ok(())
}

/// Flips a byte in every page after the header.
fn corrupt_pages(log: &Path, intact: &[u8]) -> Result<()> {
    let mut bytes = intact.to_owned();
    bytes.iter_mut().skip(4096 + 100).step_by(4096).for_each(|byte| *byte ^= 0xff);
    Ok(fs::write(log, bytes)?)
}

/// Starts a server with its old member ID. Checks that it exits with an error that explains how to rejoin.
async fn check_startup_fails(cluster: &mut Cluster, at: usize, expected: &str) -> Result<()> {
    // The log file is appended to, so ignore what earlier starts have written.
    let offset = fs::read_to_string(cluster.path().join(format!("server-{at}.log")))?.len();
    cluster.start_server(at)?;
    let mut daemon = cluster.servers[at].daemon.take().context("the server was not started")?;
    let status = daemon.wait_for_exit(EXIT_TIMEOUT).await?;
    let log = daemon.log()?;
    let message = log[offset..].split_once("\nerror").map_or(&log[offset..], |(_, message)| message);
    ensure!(status.code().is_some_and(|code| code != 0), "the server exited with {status}: {message}");
    for part in [expected, "berth operator remove", "server.peers", "berth operator join-token server"] {
        ensure!(message.contains(part), "`{part}` not found in: {message}");
    }
    Ok(())
}

/// Rejoins a server to the cluster by following the instructions in its startup error.
async fn rejoin_with_new_id(cluster: &mut Cluster, at: usize) -> Result<()> {
    remove(cluster, at)?;
    fs::remove_dir_all(&cluster.servers[at].data_dir)?;
    cluster.start_server(at)?;
    wait_for_new_id(cluster, at).await
}

fn remove(cluster: &Cluster, at: usize) -> Result<()> {
    let removed = cluster.berth(&["operator", "remove", &cluster.servers[at].id.to_string()])?;
    ensure!(removed.status.success(), "{}", String::from_utf8_lossy(&removed.stderr));
    Ok(())
}

/// Waits until a server votes again, under an ID that no server has had.
async fn wait_for_new_id(cluster: &mut Cluster, at: usize) -> Result<()> {
    let highest = cluster.servers.iter().map(|server| server.id).max().unwrap_or_default();
    let address = cluster.servers[at].peers.to_string();
    let client = cluster.client()?;
    let id = until("the new member's promotion", PROMOTION_TIMEOUT, async || {
        let members = client.members().await?;
        ensure!(members.len() == 3, "{members:?}");
        let new = members
            .iter()
            .find(|member| member.address == address)
            .context("the new member is not listed")?;
        let caught_up = new.reachable == Some(true) && new.match_index.is_some_and(|index| index > 0);
        Ok((new.role() != MemberRole::Learner && caught_up && !new.client_address.is_empty())
            .then_some(new.id))
    })
    .await?;
    ensure!(id > highest, "the ID {id} was used again");

    cluster.servers[at].id = id;
    cluster.wait_for_convergence().await
}
