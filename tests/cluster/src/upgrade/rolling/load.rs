//! Work that goes on while servers and agents are replaced.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Result, ensure};
use berth_client::{Client, Submit};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::PATIENCE;
use crate::harness::cluster::Cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

const USERS: usize = 4;

/// Users who run one job after the other. Each run adds its id to a file.
pub(super) struct Load {
    users: JoinSet<Result<Vec<String>>>,
    shared: Arc<Shared>,
}

struct Shared {
    client: Client,
    file: PathBuf,
    done: AtomicUsize,
    over: AtomicBool,
}

impl Load {
    pub(super) fn start(cluster: &Cluster) -> Result<Load> {
        let file = cluster.directory("load")?.join("runs");
        let shared = Arc::new(Shared { client: cluster.client()?, file, done: 0.into(), over: false.into() });
        let users = (0..USERS).map(|user| work(Arc::clone(&shared), user)).collect();
        Ok(Load { users, shared })
    }

    /// Waits until runs have succeeded that were submitted after this call.
    pub(super) async fn goes_on(&mut self) -> Result<()> {
        let done = || self.shared.done.load(Ordering::Relaxed);
        let enough = done() + 2 * USERS;
        let waited = until("more runs", PATIENCE, async || Ok((done() >= enough).then_some(()))).await;
        if let Some(failed) = self.users.try_join_next() {
            failed??;
        }
        waited
    }

    /// Ends the work, and checks that every run is still known and ran once. Returns how many there were.
    pub(super) async fn finish(self) -> Result<usize> {
        self.shared.over.store(true, Ordering::Relaxed);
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
    // A node holds two of these tasks, so both nodes have work. They last, so that restarts meet running tasks.
    let line = format!("umask 0; echo ${{run.id}} >> {}; sleep 0.2", shared.file.display());
    let spec = specs::shell(&format!("load-{user}"), 1, "400m", &line)?;
    let mut runs = Vec::new();
    while !shared.over.load(Ordering::Relaxed) {
        let run = shared.client.submit(Submit::spec(spec.clone()).start()).await?.run.unwrap_or_default();
        let end = timeout(PATIENCE, shared.client.wait(&run)).await??;
        ensure!(end.succeeded(), "run {run}: {}", end.reason);
        shared.done.fetch_add(1, Ordering::Relaxed);
        runs.push(run);
    }
    Ok(runs)
}
