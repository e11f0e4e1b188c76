//! Writes and reads snapshots with the production store while the state changes.

use std::fmt;
use std::fs::OpenOptions;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use berth_raft::identity::ClusterId;
use berth_raft::machine::applier::SnapshotJob;
use berth_raft::machine::{StateMachine, View};
use berth_raft::membership::Membership;
use berth_raft::storage::snapshots::{Header, Manifest, SnapshotStore};
use berth_scheduler::raft_log::state_machine::ClusterStateMachine;
use berth_state::{State, snapshot};
use redb::backends::FileBackend;

use super::driver::{Driver, Measurement};
use super::fleet::Fleet;
use super::workload::{self, Batching};

pub(super) struct Written {
    manifest: Manifest,
    elapsed: Duration,
}

/// Timings of a snapshot restore.
pub(super) struct Restored {
    pub(super) total: Duration,
    pub(super) decode: Duration,
    pub(super) index: Duration,
}

/// Opens the production store on a file in `directory`.
pub(super) fn store(directory: &Path) -> Result<SnapshotStore> {
    let path = directory.join("snapshots.redb");
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    Ok(SnapshotStore::open::<ClusterStateMachine>(FileBackend::new(file))?)
}

/// Applies at least `commands` commands while another thread writes snapshots. Only commands applied during a
/// write are counted.
pub(super) fn write_under_load(
    store: &SnapshotStore,
    fleet: &mut Fleet,
    driver: &mut Driver,
    commands: usize,
) -> Result<(Measurement, Written)> {
    let mut during = Measurement::default();
    loop {
        let job = job(driver);
        let written = std::thread::scope(|threads| -> Result<Written> {
            let writer = threads.spawn(move || {
                let started = Instant::now();
                job.write(store).map(|manifest| Written { manifest, elapsed: started.elapsed() })
            });
            while !writer.is_finished() {
                workload::round(fleet, driver, Batching::COALESCED, &mut during);
            }
            Ok(writer.join().ok().context("the snapshot writer panicked")??)
        })?;

        if during.commands() >= commands {
            return Ok((during, written));
        }
    }
}

fn job(driver: &Driver) -> SnapshotJob<<ClusterStateMachine as StateMachine>::View> {
    let machine = driver.machine();
    let header = Header {
        cluster: ClusterId(1),
        entry: driver.applied(),
        membership: Membership::initial([(1, "127.0.0.1:1".to_owned())]),
        feature_level: machine.feature_level(),
        state_hash: machine.state_hash(),
    };
    SnapshotJob { header, view: machine.view() }
}

/// Writes a snapshot of the current state and restores it. Fails if the restored state differs.
pub(super) fn restore(store: &SnapshotStore, driver: &Driver) -> Result<Restored> {
    let machine = driver.machine();
    let manifest = job(driver).write(store)?;

    let started = Instant::now();
    let restored: ClusterStateMachine = store.restore(&manifest)?;
    let total = started.elapsed();
    ensure!(restored.state_hash() == machine.state_hash(), "the restored state differs");
    drop(restored);

    // Restore once more from memory, to time decoding and indexing separately.
    let chunks: Vec<Vec<u8>> = machine.view().chunks().collect();
    let started = Instant::now();
    let tables = snapshot::decode(chunks)?;
    let decode = started.elapsed();

    let started = Instant::now();
    let state = State::from_tables(tables);
    let index = started.elapsed();
    ensure!(state.index() == machine.state().index(), "the restored index differs");
    Ok(Restored { total, decode, index })
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = self.manifest.bytes as f64 / f64::from(1 << 20);
        write!(
            f,
            "{mib:.1} MiB in {} chunks, written in {:.2} s",
            self.manifest.chunks,
            self.elapsed.as_secs_f64()
        )
    }
}
