//! Background load that runs while servers and agents are replaced.
//!
//! `specs::shell` builds a job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use berth_client::Client;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::TIMEOUT;
use crate::harness::cluster::Cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

const USERS: usize = 4;

/// Simulated users who run jobs back to back. Each run appends its ID to a file.
pub(super) struct Load {
    users: JoinSet<Result<Vec<String>>>,
    shared: Arc<Shared>,
}

struct Shared {
    client: Client,
    file: PathBuf,
    done: AtomicUsize,
    stop: AtomicBool,
}

impl Load {
    pub(super) fn start(cluster: &Cluster) -> Result<Load> {
        let file = cluster.directory("load")?.join("runs");
        let shared = Arc::new(Shared { client: cluster.client()?, file, done: 0.into(), stop: false.into() });
        let users = (0..USERS).map(|user| work(Arc::clone(&shared), user)).collect();
        Ok(Load { users, shared })
    }

    /// Waits until runs submitted after this call have succeeded.
    pub(super) async fn wait_for_progress(&mut self) -> Result<()> {
        let done = || self.shared.done.load(Ordering::Relaxed);

        // Each user may have a run in progress, so at least half of these runs are new.
        let enough = done() + 2 * USERS;
        let waited = until("more runs", TIMEOUT, async || Ok((done() >= enough).then_some(()))).await;
        if let Some(failed) = self.users.try_join_next() {
            failed??;
        }
        waited
    }

    /// Stops the load, and checks that every run still exists and ran exactly once. Returns the number of
    /// runs.
    pub(super) async fn finish(self) -> Result<usize> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut runs = self.users.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
        let written = fs::read_to_string(&self.shared.file)?;
        let mut written: Vec<&str> = written.lines().collect();
        runs.sort_unstable();
        written.sort_unstable();
        ensure!(runs == written, "accepted: {runs:?}\nran: {written:?}");
        for run in &runs {
            ensure!(self.shared.client.wait(run).await?.succeeded(), "run {run} has changed");
        }
        Ok(runs.len())
    }
}

async fn work(shared: Arc<Shared>, user: usize) -> Result<Vec<String>> {
    // Each node fits two of these tasks, so both nodes get work. The sleep makes restarts hit running tasks.
    let script = format!("umask 0; echo ${{run.id}} >> {}; sleep 0.2", shared.file.display());
    let spec = specs::shell(&format!("load-{user}"), 1, "400m", &script)?;
    let mut runs = Vec::new();
    while !shared.stop.load(Ordering::Relaxed) {
        let run = shared.client.submit(specs::submit(spec.clone()).start()).await?.run.unwrap_or_default();
        let result = timeout(TIMEOUT, shared.client.wait(&run)).await??;
        ensure!(result.succeeded(), "run {run}: {:?}", result.reason);
        shared.done.fetch_add(1, Ordering::Relaxed);
        runs.push(run);
    }
    Ok(runs)
}
