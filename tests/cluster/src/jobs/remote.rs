//! Remote jobs, from the spec to the service. The service is a fake Livy server that injects a fault; the
//! tests of `berth-transfer` use the real one.
//!
//! A `remote` task submits a job to an outside service and polls it. The task's variable `SERVICE` only
//! serves to find the polling process in `/proc`.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Router, serve};
use berth_daemon::tasks::{OnFailure, Tasks};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::tenants::add_user;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The fake server's state.
#[derive(Debug, Default)]
struct LivyState {
    /// The name and state of each job, indexed by job ID.
    jobs: Vec<(String, &'static str)>,
    /// Number of status requests received for existing jobs.
    polled: u32,
}

#[derive(Debug, Clone, Default)]
struct FakeLivy(Arc<Mutex<LivyState>>);

impl FakeLivy {
    fn livy(&self) -> MutexGuard<'_, LivyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the server. It accepts the first job but responds with 504, like Livy behind a proxy that times
    /// out.
    async fn start(&self) -> Result<SocketAddr> {
        let submit = async |State(service): State<FakeLivy>, headers: HeaderMap, body: String| {
            let body: Value = serde_json::from_str(&body).unwrap_or_default();
            let mut livy = service.livy();
            if headers.get("x-password").is_none_or(|value| value != "s3cret") {
                return Err(StatusCode::UNAUTHORIZED);
            }

            livy.jobs.push((body["name"].as_str().unwrap_or_default().to_owned(), "running"));
            match livy.jobs.len() {
                1 => Err(StatusCode::GATEWAY_TIMEOUT),
                count => Ok(json!({ "id": count - 1 }).to_string()),
            }
        };

        let get_job = async |State(service): State<FakeLivy>, Path(name): Path<String>| {
            let mut livy = service.livy();
            let id = livy.jobs.iter().position(|job| job.0 == name).ok_or(StatusCode::NOT_FOUND)?;
            livy.polled += 1;
            Ok::<_, StatusCode>(json!({ "id": id, "name": name, "state": livy.jobs[id].1 }).to_string())
        };

        let delete_job = async |State(service): State<FakeLivy>, Path(name): Path<String>| {
            for job in service.livy().jobs.iter_mut().filter(|job| job.0 == name) {
                job.1 = "killed";
            }
        };

        let router = Router::new()
            .route("/batches", post(submit))
            .route("/batches/{name}", get(get_job).delete(delete_job))
            .with_state(self.clone());

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        Tasks::new().spawn("jobs", OnFailure::Log, async move { serve(listener, router).await });
        Ok(address)
    }
}

/// Kills the process that polls the remote job. Returns false if it is not running.
fn kill_watcher(address: SocketAddr) -> Result<bool> {
    for process in fs::read_dir("/proc")?.flatten() {
        let read = |name: &str| fs::read(process.path().join(name)).unwrap_or_default();
        let is_transfer = String::from_utf8_lossy(&read("cmdline")).contains("berth-transfer");
        let is_ours = String::from_utf8_lossy(&read("environ")).contains(&format!("SERVICE={address}"));
        if is_transfer && is_ours {
            let pid = process.file_name().to_string_lossy().parse()?;
            kill(Pid::from_raw(pid), Signal::SIGKILL)?;
            return Ok(true);
        }
    }
    Ok(false)
}

#[test]
fn remote_job_starts_once_and_is_cancelled_with_its_task() {
    with_cluster(0, async |cluster| {
        let service = FakeLivy::default();
        let address = service.start().await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;

        fs::write(secure.dir.join("password"), "s3cret")?;
        check_output(&secure.local(&["secret", "set", "livy", "--file", "password"])?, exit::OK, &[])?;

        let example = fs::read_to_string(programs::repository().join("examples/livy.yaml"))?;
        let example = example.replace("https://livy:8998", &format!("http://{address}")).replace(
            "    remote:\n",
            &format!(
                "    network: host\n    env: {{ SERVICE: \"{address}\" }}\n    remote:\n      every: 1s\n"
            ),
        );
        fs::write(secure.dir.join("livy.yaml"), example)?;

        let token = add_user("default", "submitter", |arguments| secure.local(arguments))?;
        let run = || {
            let mut command = secure.command(&secure.port);
            command
                .env("BERTH_TOKEN", &token)
                .args(["job", "run", "livy.yaml", "--wait"])
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
        };

        // The submission gets a 504, and later the polling process is killed. Both times, the task must find
        // its job by name instead of submitting another.
        let first = run()?;
        until("the first job to be looked up", TIMEOUT, async || {
            Ok((service.livy().polled > 0).then_some(()))
        })
        .await?;
        until("the polling process to be killed", TIMEOUT, async || Ok(kill_watcher(address)?.then_some(())))
            .await?;
        let polled = service.livy().polled;
        until("the next attempt to look up the job", TIMEOUT, async || {
            Ok((service.livy().polled > polled).then_some(()))
        })
        .await?;
        service.livy().jobs[0].1 = "success";
        check_output(&first.wait_with_output()?, exit::OK, &["succeeded"])?;
        ensure!(service.livy().jobs.len() == 1, "{:?}", service.livy().jobs);
        check_output(&secure.local(&["logs", "livy"])?, exit::OK, &["job 0 finished: success"])?;

        // Cancelling the run also kills the remote job.
        let second = run()?;
        until("the second job", TIMEOUT, async || Ok((service.livy().jobs.len() == 2).then_some(()))).await?;
        check_output(&secure.local(&["run", "cancel", "livy"])?, exit::OK, &[])?;
        ensure!(!second.wait_with_output()?.status.success(), "the run was not cancelled");
        ensure!(service.livy().jobs[1].1 == "killed", "{:?}", service.livy().jobs);

        // Livy forgets the job between two attempts. The next attempt must fail instead of submitting it
        // again. Waiting for three polls ensures that the first attempt has seen the job before it is killed.
        let third = run()?;
        let polled = service.livy().polled;
        until("the third job to be polled", TIMEOUT, async || {
            Ok((service.livy().polled > polled + 2).then_some(()))
        })
        .await?;
        until("the polling process to be killed", TIMEOUT, async || Ok(kill_watcher(address)?.then_some(())))
            .await?;
        service.livy().jobs.clear();
        ensure!(!third.wait_with_output()?.status.success(), "the forgotten job succeeded");
        ensure!(service.livy().jobs.is_empty(), "{:?}", service.livy().jobs);
        check_output(&secure.local(&["logs", "livy"])?, exit::OK, &["is unknown to the service"])?;
        Ok(())
    });
}

#[test]
fn timeout_cancels_the_job_once_and_so_does_cancelling_between_two_attempts() {
    with_cluster(0, async |cluster| {
        let service = FakeLivy::default();
        let address = service.start().await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;

        let write_job = |name: &str, setting: &str| {
            let spec = format!(
                r#"apiVersion: berth/v1
kind: Job
name: {name}
tasks:
  - name: orders
    network: host
    env: {{ SERVICE: "{address}" }}
    {setting}
    remote: {{ kind: livy, url: "http://{address}", body: "{{}}", headers: "X-Password: s3cret", every: 1s }}
"#
            );
            fs::write(secure.dir.join(format!("{name}.yaml")), spec)
        };

        write_job("slow", "timeout: 6s")?;
        check_output(&secure.local(&["job", "run", "slow.yaml", "--wait"])?, exit::RUN_FAILED, &["timed"])?;
        let jobs = service.livy().jobs.clone();
        ensure!(matches!(jobs[..], [(_, "killed")]), "{jobs:?}");

        // No attempt is alive when the run is cancelled, so another one has to reach the service.
        write_job("left", "retry: { max_attempts: 2, backoff: { initial: 1h } }")?;
        let polled = service.livy().polled;
        check_output(&secure.local(&["job", "run", "left.yaml"])?, exit::OK, &[])?;
        until("the job to be polled", TIMEOUT, async || Ok((service.livy().polled > polled).then_some(())))
            .await?;
        until("the polling process to be killed", TIMEOUT, async || Ok(kill_watcher(address)?.then_some(())))
            .await?;
        until("the backoff", TIMEOUT, async || {
            let shown = secure.local(&["run", "show", "left"])?;
            Ok(String::from_utf8_lossy(&shown.stdout).contains("retrying").then_some(()))
        })
        .await?;

        check_output(&secure.local(&["run", "cancel", "left"])?, exit::OK, &[])?;
        until("the job to be cancelled", TIMEOUT, async || {
            Ok(matches!(service.livy().jobs[..], [_, (_, "killed")]).then_some(()))
        })
        .await?;
        Ok(())
    });
}
