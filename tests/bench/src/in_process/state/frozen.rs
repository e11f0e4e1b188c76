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
use berth_scheduler::raft_log::state_machine::Machine;
use berth_state::{State, snapshot};
use redb::backends::FileBackend;

use super::feed::{Feed, Measured};
use super::fleet::Fleet;
use super::work::{self, Grain};

pub(super) struct Written {
    manifest: Manifest,
    took: Duration,
}

/// How long it took to read a snapshot back.
pub(super) struct Restored {
    pub(super) whole: Duration,
    pub(super) decode: Duration,
    pub(super) index: Duration,
}

/// Opens the production store on a file in `directory`.
pub(super) fn store(directory: &Path) -> Result<SnapshotStore> {
    let path = directory.join("snapshots.redb");
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    Ok(SnapshotStore::open::<Machine>(FileBackend::new(file)?)?)
}

/// Applies commands while another thread writes snapshots, until `commands` of them were applied. Commands
/// count only while a snapshot is written.
pub(super) fn write_meanwhile(
    store: &SnapshotStore,
    fleet: &mut Fleet,
    feed: &mut Feed,
    commands: usize,
) -> Result<(Measured, Written)> {
    let mut during = Measured::default();
    loop {
        let job = job(feed);
        let written = std::thread::scope(|threads| -> Result<Written> {
            let writer = threads.spawn(move || {
                let began = Instant::now();
                job.write(store).map(|manifest| Written { manifest, took: began.elapsed() })
            });
            while !writer.is_finished() {
                work::round(fleet, feed, Grain::COALESCED, &mut during);
            }
            Ok(writer.join().ok().context("the thread that writes snapshots panicked")??)
        })?;
        if during.commands() >= commands {
            return Ok((during, written));
        }
    }
}

fn job(feed: &Feed) -> SnapshotJob<<Machine as StateMachine>::View> {
    let machine = feed.machine();
    let header = Header {
        cluster: ClusterId(1),
        entry: feed.applied(),
        membership: Membership::first([(1, "127.0.0.1:1".to_owned())]),
        feature_level: machine.feature_level(),
        state_hash: machine.state_hash(),
    };
    SnapshotJob { header, view: machine.view() }
}

/// Writes a snapshot of the present state and reads it back. Fails when the restored state differs.
pub(super) fn restore(store: &SnapshotStore, feed: &Feed) -> Result<Restored> {
    let machine = feed.machine();
    let manifest = job(feed).write(store)?;
    let began = Instant::now();
    let restored: Machine = store.restore(&manifest)?;
    let whole = began.elapsed();
    ensure!(restored.state_hash() == machine.state_hash(), "the restored state differs");
    drop(restored);

    let chunks: Vec<Vec<u8>> = machine.view().chunks().collect();
    let began = Instant::now();
    let tables = snapshot::decode(chunks)?;
    let decode = began.elapsed();
    let began = Instant::now();
    let state = State::from_tables(tables);
    let index = began.elapsed();
    ensure!(state.index() == machine.state().index(), "the restored index differs");
    Ok(Restored { whole, decode, index })
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = self.manifest.bytes as f64 / f64::from(1 << 20);
        write!(
            f,
            "{mib:.1} MiB in {} chunks, written in {:.2} s",
            self.manifest.chunks,
            self.took.as_secs_f64()
        )
    }
}
