//! Sends 200-byte proposals through three members, each a separate process with an on-disk log. The baseline
//! is the fsync rate of three writers on the same disk.
//!
//! `size.pick(full, short)` chooses a figure for the full or the short form of the benchmark.

pub(crate) mod member;
mod group;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use redb::{Database, Durability, TableDefinition};

use crate::baseline;
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use group::Group;

/// The load levels to measure, as (proposals in flight, target throughput as a multiple of the disk's fsync
/// rate).
const LEVELS: [(usize, f64); 3] = [(1, 0.25), (64, 4.0), (1_024, 8.0)];
pub(crate) const PROPOSAL_BYTES: usize = 200;

/// The source of the proposals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// Proposals originate in the leader's own process, as those of the leader's background tasks do.
    Leader,
    /// Proposals come from another process, one gRPC call each, as when a follower forwards client requests.
    Follower,
}

impl Proposer {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Proposer::Leader => "leader",
            Proposer::Follower => "follower",
        }
    }
}

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let duration = size.pick(Duration::from_secs(4), Duration::from_secs(1));
    let directory = tempfile::tempdir()?;

    report.section("disk: three concurrent writers, 4 KiB and fdatasync per write");
    let before = baseline::syncs(directory.path(), duration)?;
    report.note("per writer", &format!("{} writes/s", short(before.value)));

    report.section("redb only: one thread, one durable transaction per batch of 200-byte entries");
    for (batch, _) in LEVELS {
        let commits = redb_rate(directory.path(), batch, duration / 2)?;
        let entries = commits * batch as f64;
        report.note(
            &format!("batch of {batch}"),
            &format!("{} commits/s, {} entries/s", short(commits), short(entries)),
        );
    }

    let mut group = Group::start(directory.path())?;
    let mut results = Vec::new();
    for proposer in [Proposer::Leader, Proposer::Follower] {
        for (in_flight, target) in LEVELS {
            let measured = group.measure(proposer, in_flight, duration)?;
            results.push((proposer, in_flight, target, measured));
        }
    }
    group.stop()?;

    let after = baseline::syncs(directory.path(), duration)?;
    let disk = before.mean(after);
    report.section("committed and applied proposals, three processes with fsync");
    report.note(
        "disk after the benchmark",
        &format!("{} writes/s; mean {}", short(after.value), short(disk.value)),
    );

    for (proposer, in_flight, target, measured) in results {
        let name = format!("proposals from the {}, {in_flight} in flight", proposer.as_str());
        report.target(Row::rate(&name, measured.rate, &disk), target);
        let details = format!(
            "p50 {:.2} ms, p99 {:.2} ms, {} syncs for {} entries",
            measured.p50_ms, measured.p99_ms, measured.syncs, measured.entries
        );
        report.note("", &details);
    }
    Ok(())
}

/// Returns the number of durable transactions per second that redb commits when each appends `batch` entries.
fn redb_rate(directory: &Path, batch: usize, duration: Duration) -> Result<f64> {
    const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
    let database = Database::create(directory.join(format!("alone-{batch}.redb")))?;
    let entry = [7; PROPOSAL_BYTES];

    let mut commits = 0u64;
    let mut index = 0u64;
    let started = Instant::now();
    while started.elapsed() < duration {
        let mut transaction = database.begin_write()?;
        transaction.set_durability(Durability::Immediate)?;
        {
            let mut table = transaction.open_table(ENTRIES)?;
            for _ in 0..batch {
                table.insert(index, entry.as_slice())?;
                index += 1;
            }
        }
        transaction.commit()?;
        commits += 1;
    }
    Ok(commits as f64 / started.elapsed().as_secs_f64())
}
