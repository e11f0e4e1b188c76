//! Sends proposals of 200 bytes through three members, each a process with its log on disk. The comparison is
//! the rate of three writers on the same disk in the same run.

pub(crate) mod member;
mod trio;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use redb::{Database, Durability, TableDefinition};

use crate::baseline;
use crate::report::row::{Row, short};
use crate::report::{Report, Size};

use trio::Trio;

/// Proposals in flight, and the aim as a multiple of the disk's rate.
const LEVELS: [(usize, f64); 3] = [(1, 0.25), (64, 4.0), (1_024, 8.0)];
/// Bytes of a proposal.
pub(crate) const PROPOSAL_BYTES: usize = 200;

/// Where proposals come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum From {
    /// From the leader's own process, like the proposals of its duties.
    Leader,
    /// From another process with one gRPC call each, like the client requests that a member forwards.
    Follower,
}

impl From {
    pub(crate) fn word(self) -> &'static str {
        match self {
            From::Leader => "leader",
            From::Follower => "follower",
        }
    }
}

pub(crate) fn run(size: Size, report: &mut Report) -> Result<()> {
    let span = size.pick(Duration::from_secs(4), Duration::from_secs(1));
    let directory = tempfile::tempdir()?;

    report.section("the disk: three writers at once, 4 KiB and fdatasync each");
    let before = baseline::syncs(directory.path(), span)?;
    report.tell("each of them", &format!("{} writes/s", short(before.value)));

    report.section("redb alone: one thread, one durable transaction for each batch of 200 byte entries");
    for (batch, _) in LEVELS {
        let commits = redb_rate(directory.path(), batch, span / 2)?;
        let entries = commits * batch as f64;
        report.tell(
            &format!("batch of {batch}"),
            &format!("{} commits/s, {} entries/s", short(commits), short(entries)),
        );
    }

    let mut trio = Trio::start(directory.path())?;
    let mut figures = Vec::new();
    for from in [From::Leader, From::Follower] {
        for (in_flight, aim) in LEVELS {
            figures.push((from, in_flight, aim, trio.measure(from, in_flight, span)?));
        }
    }
    trio.stop()?;
    let after = baseline::syncs(directory.path(), span)?;
    let disk = before.mean(after);
    report.section("committed and applied proposals, three processes with fsync");
    report.tell(
        "three writers again, after it",
        &format!("{} writes/s; mean {}", short(after.value), short(disk.value)),
    );
    for (from, in_flight, aim, measured) in figures {
        let name = format!("proposals from the {}, {in_flight} in flight", from.word());
        report.aim(Row::rate(&name, measured.rate, &disk), aim);
        let more = format!(
            "p50 {:.2} ms, p99 {:.2} ms, {} syncs for {} entries",
            measured.p50_ms, measured.p99_ms, measured.syncs, measured.entries
        );
        report.tell("", &more);
    }
    Ok(())
}

/// Returns how many durable transactions a second redb commits, when each adds `batch` entries at the end of
/// a table.
fn redb_rate(directory: &Path, batch: usize, span: Duration) -> Result<f64> {
    const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
    let database = Database::create(directory.join(format!("alone-{batch}.redb")))?;
    let entry = [7; PROPOSAL_BYTES];
    let (mut commits, mut index) = (0u64, 0u64);
    let began = Instant::now();
    while began.elapsed() < span {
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
    Ok(commits as f64 / began.elapsed().as_secs_f64())
}
