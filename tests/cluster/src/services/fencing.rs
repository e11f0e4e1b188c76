//! Consul's API at `berth:8500`, and the fencing of leaders. The tests call it from the instances' network namespaces.
//!
//! An instance leads while one of its sessions holds the key `leader`. If it stops renewing the session, its
//! node must kill ("fence") it before another instance can get the lock. Both the node's proxy and a watchdog
//! process, the proxy's child, can do so.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::fixture::{Tenant, merge, stdout_of, with_containers, with_tenant};
use super::lease::Lease;
use super::site::SERVERS;
use crate::harness::daemon::signal;
use crate::harness::waiting::{eventually, observe};

const SHORT_TTL: &str = "4s";
/// A leader with [`SHORT_TTL`] lives this long only if renewals extend its deadline.
const PAST_DEADLINE_SECONDS: u64 = 7;
const LONG_TTL: &str = "9m30s";

struct Instance {
    pid: u32,
    node: String,
}

impl Instance {
    /// Returns the status and the body of the response to a request such as `GET kv/a`.
    fn call(&self, request: &str, body: &str) -> Result<(u16, String)> {
        let (method, path) = request.split_once(' ').context("no method")?;
        let mut curl = Command::new("nsenter");
        curl.args([
            "-n",
            "-t",
            &self.pid.to_string(),
            "curl",
            "-sS",
            "--noproxy",
            "*",
            "-m",
            "60",
            "-X",
            method,
        ]);
        curl.args([
            "-w",
            "\n%{http_code}",
            "--data-binary",
            body,
            &format!("http://198.19.0.1:8500/v1/{path}"),
        ]);
        let output = stdout_of(&mut curl)?;
        let (body, status) = output.rsplit_once('\n').context("no status")?;
        Ok((status.parse()?, body.to_owned()))
    }

    /// Sends a request, and checks that the response has this status and contains `part`.
    fn check(&self, request: &str, body: &str, status: u16, part: &str) -> Result<()> {
        let response = self.call(request, body)?;
        ensure!(response.0 == status && response.1.contains(part), "{request} {body}: {response:?}");
        Ok(())
    }

    fn json(&self, request: &str, body: &str) -> Result<Value> {
        let (status, body) = self.call(request, body)?;
        ensure!(status == 200, "{request}: {status} {body}");
        Ok(serde_json::from_str(&body)?)
    }

    /// Creates a session with the fields that Patroni sends.
    fn session(&self, ttl: &str) -> Result<String> {
        let body =
            json!({ "name": "db", "checks": [], "lockdelay": "0.001s", "behavior": "delete", "ttl": ttl });
        Ok(self.json("PUT session/create", &body.to_string())?["ID"].as_str().context("no ID")?.to_owned())
    }

    fn acquire(&self, key: &str, session: &str) -> Result<bool> {
        Ok(self.json(&format!("PUT kv/{key}?acquire={session}"), "")? == true)
    }

    /// Takes the leader lock with a short session, and returns its ID.
    fn lead(&self) -> Result<String> {
        let session = self.session(SHORT_TTL)?;
        ensure!(self.acquire("leader", &session)?);
        Ok(session)
    }

    fn is_alive(&self) -> bool {
        !arguments(self.pid).is_empty()
    }

    fn watchdog(&self) -> Result<u32> {
        find_process(&["--fence", &format!("@{}.", parent(self.pid)?)])
    }
}

fn arguments(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

fn parent(pid: u32) -> Result<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(status.lines().find_map(|line| line.strip_prefix("PPid:")).context("no parent")?.trim().parse()?)
}

fn find_process(parts: &[&str]) -> Result<u32> {
    let mut pids =
        fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let found = pids.find(|pid| parts.iter().all(|part| arguments(*pid).contains(part)));
    found.with_context(|| format!("no process has the arguments {parts:?}"))
}

/// Deploys `N` instances with a leader lock, and finds their processes.
fn deploy<const N: usize>(tenant: &Tenant, changes: &Value) -> Result<[Instance; N]> {
    tenant.deploy("v1", &merge(json!({ "replicas": N, "leader": { "lock": "leader" } }), changes))?;
    let instances = tenant.events()?.live().into_iter().map(|start| {
        let pid = find_process(&[&format!("{}\0{}\0v1", tenant.dir.display(), start.index)])?;
        Ok(Instance { pid, node: start.node })
    });
    instances.collect::<Result<Vec<_>>>()?.try_into().ok().context("an instance is missing")
}

#[test]
fn api_serves_one_service_and_rejects_what_it_cannot_honor() {
    with_tenant(Lease::shared, async |tenant| {
        let [a, b] = deploy(tenant, &json!({}))?;

        // One byte more than the largest value. curl reads a body of `@PATH` from that file.
        fs::write(tenant.dir.join("large"), vec![b'x'; (256 << 10) + 1])?;
        let large = format!("@{}/large", tenant.dir.display());

        // The cases build on each other. `cas=0` writes only a new key, and `b25l` is "one" in Base64.
        for (request, body, status, part) in [
            ("GET kv/dir/a%20b", "", 404, ""),
            ("PUT kv/dir/a%20b?cas=0&flags=7", "one", 200, "true"),
            ("PUT kv/dir/a%20b?cas=0", "two", 200, "false"),
            ("GET kv/dir/a%20b?raw", "", 200, "one"),
            ("GET kv/dir/?recurse=1&consistent=1", "", 200, r#""Value":"b25l""#),
            ("GET kv/dir/a%20b?index=999999999&wait=0.0998765432109876s", "", 200, r#""Key":"dir/a b""#),
            ("DELETE kv/dir/a%20b?cas=999999999", "", 200, "false"),
            ("DELETE kv/dir?recurse&cas=1", "", 400, "`cas`"),
            ("DELETE kv/dir?recurse=false", "", 400, "`recurse=false`"),
            ("GET kv/dir?keys", "", 400, "`keys`"),
            ("GET kv/dir?index=1&wait=99999999999999999999h", "", 400, "invalid duration"),
            ("PUT kv/", "", 400, "key"),
            ("PUT kv/a?cas=1&cas=2", "", 400, "twice"),
            ("PUT kv/a?acquire=", "", 400, "not a session ID"),
            ("PUT kv/a", &large, 413, "exceeds"),
            ("PUT session/create", "", 400, "needs a TTL"),
            ("PUT session/create", r#"{"TTL": "1s"}"#, 400, "TTL"),
            ("PUT session/create", r#"{"TTL": "10s", "LockDelay": "15s"}"#, 400, "LockDelay"),
            ("PUT session/create", r#"{"TTL": "10s", "Checks": ["serfHealth"]}"#, 400, "Checks"),
            ("PUT agent/service/register", "", 501, "not supported"),
        ] {
            a.check(request, body, status, part)?;
        }

        // Another instance can neither prolong the session nor take its lock away.
        let session = a.session(LONG_TTL)?;
        ensure!(a.acquire("leader", &session)?);
        a.check(&format!("PUT session/renew/{session}"), "", 200, "570s")?;
        b.check(&format!("PUT session/renew/{session}"), "", 404, "")?;
        b.check(&format!("PUT kv/leader?acquire={session}"), "", 500, "invalid session")?;
        b.check(&format!("PUT session/destroy/{session}"), "", 409, "")?;
        b.check("DELETE kv/?recurse", "", 409, "")?;
        let entry = b.json("GET kv/leader", "")?[0].take();
        ensure!(entry["Session"] == session, "{entry}");

        // A blocking read returns when the session's end deletes the key. Meanwhile, a job's task is refused.
        std::thread::scope(|scope| {
            let watch = scope
                .spawn(|| b.check(&format!("GET kv/leader?index={}", entry["ModifyIndex"]), "", 404, ""));
            let refusal = tenant.run_script("curl -sS http://berth:8500/v1/kv/leader")?;
            ensure!(refusal.contains("only the instances"), "{refusal}");
            a.check(&format!("PUT session/destroy/{session}"), "", 200, "true")?;
            watch.join().expect("the watch panicked")
        })?;

        // Another tenant's service sees none of the keys.
        let other = Tenant::create(&tenant.site)?;
        let [stranger] = deploy(&other, &json!({}))?;
        stranger.check("GET kv/?recurse", "", 404, "")
    });
}

#[test]
fn only_the_current_holder_of_the_leader_lock_is_fenced() {
    with_tenant(Lease::shared, async |tenant| {
        // Three instances lead in turn, and each gives up the lock in the way that its name says. They
        // survive.
        let [releases, deletes, destroys, holds] = deploy(tenant, &json!({}))?;
        let session = releases.lead()?;
        ensure!(releases.acquire("member", &session)?);
        releases.check(&format!("PUT kv/leader?release={session}"), "", 200, "true")?;
        deletes.lead()?;
        deletes.check("DELETE kv/leader", "", 200, "true")?;
        destroys.check(&format!("PUT session/destroy/{}", destroys.lead()?), "", 200, "true")?;

        // The fourth lets its session expire. Using another session must not postpone or cancel its fencing.
        holds.lead()?;
        let unrelated = holds.session(LONG_TTL)?;
        holds.json(&format!("PUT session/renew/{unrelated}"), "")?;
        holds.json(&format!("PUT session/destroy/{unrelated}"), "")?;
        take_over(&holds, &releases).await?;
        ensure!(deletes.is_alive() && destroys.is_alive());
        Ok(())
    });
}

#[test]
fn process_leads_without_agent_or_one_server_and_is_fenced_without_proxy() {
    with_tenant(Lease::exclusive, async |tenant| {
        let members = tenant.json("operator members")?;
        let is_leader = |host: &u32| members["members"][*host as usize - 1]["role"] == "leader";
        let server = SERVERS.into_iter().find(is_leader).context("no leader")?;
        without_agent(tenant, async |leader| {
            // Renewals keep working while the Raft leader is cut off.
            let session = leader.lead()?;
            tenant.site.hosts.network.partition(server)?;
            let renew = || leader.check(&format!("PUT session/renew/{session}"), "", 200, &session);
            observe(PAST_DEADLINE_SECONDS, renew).await?;
            tenant.site.hosts.network.heal(server)?;

            // Kill the proxy, which leaves only the watchdog to fence the instance.
            signal(parent(leader.watchdog()?)?, Signal::SIGKILL)
        })
        .await
    });
}

#[test]
fn container_is_fenced_without_agent_or_watchdog() {
    with_containers(Lease::exclusive, async |tenant| {
        without_agent(tenant, async |leader| {
            leader.lead()?;
            signal(leader.watchdog()?, Signal::SIGKILL)
        })
        .await
    });
}

/// Kills an instance's agent, lets `lead` make the instance the leader, and then freezes the instance.
async fn without_agent(tenant: &Tenant, lead: impl AsyncFnOnce(&Instance) -> Result<()>) -> Result<()> {
    // An instance with a volume waits for its node.
    let changes = json!({ "distinct": "node", "volumes": ["data-${instance.index}:/data"] });
    let [leader, successor] = deploy(tenant, &changes)?;
    tenant.site.kill_agent(&leader.node);
    lead(&leader).await?;
    signal(leader.pid, Signal::SIGSTOP)?;
    take_over(&leader, &successor).await?;
    tenant.site.start_agent(&leader.node)?;
    eventually("the end reason", || Ok(tenant.berth("service show web")?.contains("fenced"))).await
}

/// Waits until `successor` gets the lock, and checks that `leader` is dead by then.
async fn take_over(leader: &Instance, successor: &Instance) -> Result<()> {
    let session = successor.session(LONG_TTL)?;
    eventually("the lock", || successor.acquire("leader", &session)).await?;
    ensure!(!leader.is_alive(), "there are two leaders");
    Ok(())
}
