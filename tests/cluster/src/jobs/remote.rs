//! Jobs that another system runs.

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

use crate::cli::command_line::says;
use crate::harness::cluster::with_cluster;
use crate::harness::programs;
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;

const WITHIN: Duration = Duration::from_secs(60);

/// What a service for jobs knows.
#[derive(Debug, Default)]
struct Known {
    /// The name and the state of each job; its id is its place.
    jobs: Vec<(String, &'static str)>,
    /// How often somebody has asked for the list.
    listed: u32,
}

#[derive(Debug, Clone, Default)]
struct Service(Arc<Mutex<Known>>);

impl Service {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the service. It loses the answer to the first request for a job, as Livy does when its proxy gives up.
    async fn start(&self) -> Result<SocketAddr> {
        let submit = async |State(service): State<Service>, headers: HeaderMap, body: String| {
            let body: Value = serde_json::from_str(&body).unwrap_or_default();
            let mut known = service.known();
            if headers.get("x-password").is_none_or(|value| value != "s3cret") {
                return Err(StatusCode::UNAUTHORIZED);
            }
            known.jobs.push((body["name"].as_str().unwrap_or_default().to_owned(), "running"));
            match known.jobs.len() {
                1 => Err(StatusCode::GATEWAY_TIMEOUT),
                count => Ok(json!({ "id": count - 1 }).to_string()),
            }
        };
        let list = async |State(service): State<Service>| {
            let mut known = service.known();
            known.listed += 1;
            let jobs = known.jobs.iter().enumerate();
            let jobs: Vec<Value> =
                jobs.map(|(id, (name, state))| json!({ "id": id, "name": name, "state": state })).collect();
            json!({ "sessions": jobs }).to_string()
        };
        let look = async |State(service): State<Service>, Path(id): Path<usize>| {
            let known = service.known();
            known
                .jobs
                .get(id)
                .map(|(_, state)| json!({ "id": id, "state": state }).to_string())
                .ok_or(StatusCode::NOT_FOUND)
        };
        let end = async |State(service): State<Service>, Path(id): Path<usize>| {
            service.known().jobs[id].1 = "killed";
        };
        let router = Router::new()
            .route("/batches", post(submit).get(list))
            .route("/batches/{id}", get(look).delete(end))
            .with_state(self.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        Tasks::new().spawn("jobs", OnFailure::Log, async move { serve(listener, router).await });
        Ok(address)
    }
}

/// Kills the program that looks after a job elsewhere. False if it does not run.
fn kill_watcher(address: SocketAddr) -> Result<bool> {
    for process in fs::read_dir("/proc")?.flatten() {
        let read = |name: &str| fs::read(process.path().join(name)).unwrap_or_default();
        let is_program = String::from_utf8_lossy(&read("cmdline")).contains("berth-transfer");
        let is_ours = String::from_utf8_lossy(&read("environ")).contains(&format!("SERVICE={address}"));
        if is_program && is_ours {
            let pid = process.file_name().to_string_lossy().parse()?;
            kill(Pid::from_raw(pid), Signal::SIGKILL)?;
            return Ok(true);
        }
    }
    Ok(false)
}

#[test]
fn a_job_elsewhere_is_started_once_and_ends_with_its_task() {
    with_cluster(0, async |cluster| {
        let service = Service::default();
        let address = service.start().await?;
        let guarded = Guarded::start(cluster).await?;
        let _node = guarded.node("a").await?;
        fs::write(guarded.place.join("password"), "s3cret")?;
        says(&guarded.local(&["secret", "set", "livy", "--file", "password"])?, 0, &[])?;
        let example = fs::read_to_string(programs::repository().join("examples/livy.yaml"))?;
        let example = example.replace("https://livy:8998", &format!("http://{address}")).replace(
            "    remote:\n",
            &format!(
                "    network: host\n    env: {{ SERVICE: \"{address}\" }}\n    remote:\n      every: 1s\n"
            ),
        );
        fs::write(guarded.place.join("livy.yaml"), example)?;
        let run = || {
            let mut command = guarded.command(&guarded.socket);
            command
                .args(["job", "run", "livy.yaml", "--wait"])
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
        };

        let first = run()?;
        until("the first job is found in the list", WITHIN, async || {
            Ok((service.known().listed > 0).then_some(()))
        })
        .await?;
        until("its program is killed", WITHIN, async || Ok(kill_watcher(address)?.then_some(()))).await?;
        let listed = service.known().listed;
        until("the next attempt looks for it", WITHIN, async || {
            Ok((service.known().listed > listed).then_some(()))
        })
        .await?;
        service.known().jobs[0].1 = "success";
        says(&first.wait_with_output()?, 0, &["succeeded"])?;
        ensure!(service.known().jobs.len() == 1, "{:?}", service.known().jobs);
        says(&guarded.local(&["logs", "livy"])?, 0, &["the job 0 has ended: success"])?;

        let second = run()?;
        until("the second job", WITHIN, async || Ok((service.known().jobs.len() == 2).then_some(()))).await?;
        says(&guarded.local(&["run", "cancel", "livy"])?, 0, &[])?;
        ensure!(!second.wait_with_output()?.status.success(), "it was cancelled");
        ensure!(service.known().jobs[1].1 == "killed", "{:?}", service.known().jobs);
        Ok(())
    });
}
