//! The server's Prometheus metrics. They are read from their sources at each scrape of `/metrics`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_daemon::metrics::Registry;
use berth_raft::metrics::{Durations, Metrics};
use berth_state::{State, due};
use berth_types::encoding::level;
use berth_types::id::NoticeHandle;
use berth_types::model::{NodeState, NoticeState};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::raft_log::Log;
use crate::raft_log::disk_space::DiskSpace;

/// A notice that was given up counts as failed for so long.
pub const GIVEN_UP_COUNTS_MS: u64 = 24 * 3_600_000;

/// The metrics of the consensus, named `berth_raft_...`.
#[derive(Debug)]
struct Consensus {
    raft: Arc<Metrics>,
}

/// The metrics of the state and of the leader's work, named `berth_scheduler_...`.
#[derive(Debug)]
struct Scheduling {
    log: Log,
    lag: Durations,
}

/// Adds the metrics of a server to a registry. `lag` is how long runs wait for their first placement.
pub fn register(registry: &Registry, log: &Log, raft: Arc<Metrics>, lag: Durations) {
    registry.component("raft").collect(Box::new(Consensus { raft }));
    registry.component("scheduler").collect(Box::new(Scheduling { log: log.clone(), lag }));
}

impl Collector for Consensus {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (raft, e) = (&self.raft, &mut encoder);
        let read = |number: &AtomicU64| number.load(Ordering::Relaxed);
        gauge(e, "current_term", "The current term", read(&raft.term))?;
        gauge(e, "commit_index", "The last index known to be committed", read(&raft.commit))?;
        gauge(e, "applied_index", "The last index applied", read(&raft.applied))?;
        let writes = read(&raft.persist_lag_writes);
        gauge(e, "persist_lag_writes", "Writes handed to the disk and not finished", writes)?;
        let (entries, bytes) = (read(&raft.apply_lag_entries), read(&raft.apply_lag_bytes));
        gauge(e, "apply_lag_entries", "Entries committed and not applied", entries)?;
        gauge(e, "apply_lag_bytes", "Bytes of entries committed and not applied", bytes)?;
        let (waiting, refused) = (read(&raft.proposals_in_flight), read(&raft.proposals_refused));
        gauge(e, "in_flight_proposals", "Proposals without an answer", waiting)?;
        counter(e, "refused_proposals", "Proposals refused because a budget was used up", refused)?;
        counter(e, "leader_changes", "Changes of the leader seen here", read(&raft.leader_changes))?;
        let dropped = read(&raft.messages_dropped);
        counter(e, "dropped_messages", "Messages to peers that found a full queue", dropped)?;
        counter(e, "written_entries", "Entries written to the log", read(&raft.entries_written))?;
        counter(e, "stored_snapshots", "Snapshots written here or fetched", read(&raft.snapshots))?;
        let unreadable = read(&raft.snapshots_unreadable);
        counter(e, "unreadable_snapshots", "Snapshots that did not give back their state", unreadable)?;
        seconds(e, "fsync_seconds", "Time of one durable write of the log", &raft.fsync)
    }
}

impl Collector for Scheduling {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let e = &mut encoder;
        let view = self.log.latest();
        let (index, tables) = (view.state.index(), view.state.tables());
        let waiting = index.queue.iter().map(|key| u64::from(view.state.step(key.step).ready())).sum();
        gauge(e, "active_runs", "Runs that are not over", count(index.active_runs.len()))?;
        gauge(e, "waiting_tasks", "Tasks that wait for a place", waiting)?;
        gauge(e, "live_attempts", "Attempts that are not over", count(index.live()))?;
        gauge(e, "known_nodes", "Nodes, lost ones too", count(tables.nodes.len()))?;
        let aside = tables.nodes.iter().filter(|(_, node)| node.trouble.is_some()).count();
        gauge(
            e,
            "troubled_nodes",
            "Nodes that are set aside because something is wrong with them",
            count(aside),
        )?;
        let lost = tables.nodes.iter().filter(|(_, node)| matches!(node.state, NodeState::Lost { .. }));
        let lost =
            lost.filter(|(handle, node)| node.drain.is_none() || index.attempts_on(*handle).next().is_some());
        gauge(
            e,
            "lost_nodes",
            "Nodes whose agents are silent, unless a drain has emptied them",
            count(lost.count()),
        )?;
        let usable = tables.nodes.iter().filter(|(_, node)| {
            node.state == NodeState::Ready && node.drain.is_none() && node.trouble.is_none()
        });
        gauge(e, "usable_nodes", "Nodes that take work", count(usable.count()))?;
        gauge(e, "silent_nodes", "Lost nodes that may still run tasks", count(index.silent.len()))?;
        gauge(e, "cluster_level", "The feature level of the cluster", tables.header.feature_level.into())?;
        gauge(e, "known_level", "The highest feature level that this server knows", level::KNOWN.into())?;
        gauge(e, "known_jobs", "Jobs", count(tables.jobs.len()))?;
        gauge(e, "leading_servers", "1 while this server leads, else 0", u64::from(self.log.leads()))?;
        let doubted = self.log.time().doubt.is_some_and(|doubt| doubt.is_alarm());
        let help = "1 while this server's wall clock is not trusted, so that schedules are held or late if it leads, else 0";
        gauge(e, "doubted_clocks", help, u64::from(doubted))?;
        let now = self.log.time().time.max(view.state.time());
        let late = due::next_instant(&view.state).map_or(0, |at| now.0.saturating_sub(at.0) / 1000);
        let help = "For how long the first timer is over without having been dealt with, in whole seconds";
        gauge(e, "timer_lag_seconds", help, late)?;
        let help = "1 while a restored cluster waits for `berth operator resume`, else 0";
        gauge(e, "awaited_resumes", help, view.state.stands_still().into())?;
        let help = "0 with enough disk space, 1 with little, 2 while new work is refused, 3 while nothing is written";
        gauge(e, "disk_shortage_level", help, shortage_level(self.log.room()))?;
        let help = "Notices whose last try has failed, without tests and those given up more than a day ago";
        gauge(e, "failed_notices", help, failed_notices(&view.state, now))?;
        capacity(e, &view.state)?;
        let help = "Time from the making of a run to the first placement of a task that waits for no other";
        seconds(e, "scheduling_lag_seconds", help, &self.lag)
    }
}

fn shortage_level(space: DiskSpace) -> u64 {
    match space {
        DiskSpace::Enough => 0,
        DiskSpace::Low => 1,
        DiskSpace::Scarce => 2,
        DiskSpace::Exhausted => 3,
    }
}

fn failed_notices(state: &State, now: Timestamp) -> u64 {
    let at = Timestamp(now.0.saturating_sub(GIVEN_UP_COUNTS_MS));
    let undelivered = state.index().notices.range((NoticeState::GivenUp { at }, NoticeHandle(0))..);
    let notices = undelivered.filter_map(|(_, handle)| state.tables().notices.get(handle));
    count(notices.filter(|notice| !notice.error.is_empty() && notice.news.occasion().is_some()).count())
}

/// What the nodes offer that are not lost, and what attempts hold of it.
fn capacity(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let ready = || state.tables().nodes.iter().filter(|(_, node)| node.state == NodeState::Ready);
    for (resource, name) in [(CPU, "cpu_millicores"), (MEMORY, "memory_bytes")] {
        let offered = ready().filter_map(|(_, node)| node.facts.capacity.get(resource).copied());
        let offered = offered.fold(0, u64::saturating_add);
        gauge(encoder, &format!("offered_{name}"), "What the nodes offer that are not lost", offered)?;
        let held = ready().flat_map(|(node, _)| state.index().used_on(node).iter());
        let held = held.filter(|(kind, _)| state.resource_name(*kind) == resource);
        let held = held.map(|(_, amount)| amount).fold(0, u64::saturating_add);
        gauge(encoder, &format!("held_{name}"), "What attempts hold on the nodes that are not lost", held)?;
    }
    Ok(())
}

fn count(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

fn gauge(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> fmt::Result {
    let metric = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

fn counter(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> fmt::Result {
    let metric = ConstCounter::new(value);
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

fn seconds(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    Durations(metric): &Durations,
) -> fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}
