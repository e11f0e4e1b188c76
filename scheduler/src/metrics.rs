//! The server's Prometheus metrics. They are read from their sources at each scrape of `/metrics`.

mod tenants;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_daemon::metrics::Registry;
use berth_listener::Limiter;
use berth_planner::health;
use berth_raft::metrics::{Durations, Metrics};
use berth_state::shares::SharedResource;
use berth_state::{State, timers};
use berth_types::encoding::level;
use berth_types::id::NotificationHandle;
use berth_types::model::NotificationEvent;
use berth_types::model::{NodeState, NotificationState};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Timestamp;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::auth::listener::Limiters;
use crate::formation;
use crate::raft_log::Log;
use crate::raft_log::disk_space::DiskSpace;

/// How long a notification is still counted in the failure metric after its delivery was abandoned.
pub const ABANDONED_WINDOW_MS: u64 = 24 * 3_600_000;

/// Collects the `berth_raft_*` metrics.
#[derive(Debug)]
struct RaftCollector {
    raft: Arc<Metrics>,
}

/// Collects the `berth_scheduler_*` metrics.
#[derive(Debug)]
struct SchedulerCollector {
    log: Log,
    lag: Durations,
}

/// Registers the server's metrics. `lag` is the histogram of the time from run creation to first placement.
pub fn register(registry: &Registry, log: &Log, raft: Arc<Metrics>, lag: Durations) {
    registry.component("raft").collect(Box::new(RaftCollector { raft }));
    registry.component("scheduler").collect(Box::new(SchedulerCollector { log: log.clone(), lag }));
}

/// Collects the number of connections that the server's listeners have dropped.
#[derive(Debug)]
struct ListenerCollector([Limiter; 3]);

pub(crate) fn register_listeners(registry: &Registry, clients: Limiters, peers: Limiter) {
    registry.component("auth").collect(Box::new(ListenerCollector([clients.port, clients.socket, peers])));
}

impl Collector for ListenerCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Unauthenticated client and peer connections that were evicted or rejected";
        counter(&mut encoder, "dropped_connections", help, self.0.iter().map(Limiter::dropped).sum())
    }
}

/// Exports what `berth operator doctor` needs to compare this server's list and token files with the cluster.
#[derive(Debug)]
struct FormationCollector {
    config: formation::Config,
    log: Log,
}

pub(crate) fn register_formation(registry: &Registry, config: formation::Config, log: Log) {
    registry.component("scheduler").collect(Box::new(FormationCollector { config, log }));
}

impl Collector for FormationCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "1 for each name in this server's list of peers";
        let mut family = encoder.encode_descriptor("listed_servers", help, None, MetricType::Gauge)?;
        for name in &self.config.peers {
            let labels = [("name", name.as_str())];
            ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
        }

        let help = "1 for each token that a token file or an agent uses in another role than it has";
        let mut family = encoder.encode_descriptor("misplaced_tokens", help, None, MetricType::Gauge)?;
        for name in formation::misplaced_tokens(&self.log.latest().state, &self.config.tokens) {
            let labels = [("name", name.as_str())];
            ConstGauge::new(1_i64).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl Collector for RaftCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let raft = &self.raft;
        let e = &mut encoder;
        let read = |number: &AtomicU64| number.load(Ordering::Relaxed);

        gauge(e, "current_term", "Current Raft term", read(&raft.term))?;
        gauge(e, "commit_index", "Highest log index known to be committed", read(&raft.commit))?;
        gauge(e, "applied_index", "Highest log index applied to the state", read(&raft.applied))?;

        let writes = read(&raft.persist_lag_writes);
        gauge(e, "persist_lag_writes", "Log writes submitted to the disk but not yet durable", writes)?;
        let entries = read(&raft.apply_lag_entries);
        let bytes = read(&raft.apply_lag_bytes);
        gauge(e, "apply_lag_entries", "Entries committed but not yet applied", entries)?;
        gauge(e, "apply_lag_bytes", "Bytes committed but not yet applied", bytes)?;

        let waiting = read(&raft.proposals_in_flight);
        let rejected = read(&raft.proposals_rejected);
        gauge(e, "in_flight_proposals", "Proposals awaiting a response", waiting)?;
        counter(e, "rejected_proposals", "Proposals rejected because of overload", rejected)?;

        counter(e, "leader_changes", "Leader changes observed by this server", read(&raft.leader_changes))?;
        let help = "Number of times that the election timeout is doubled because elections failed";
        gauge(e, "election_backoff_level", help, read(&raft.election_backoff))?;
        let help =
            "Servers that do not respond to the leader or whose logs do not advance; 0 on other servers";
        gauge(e, "unhealthy_members", help, read(&raft.unhealthy_members))?;
        let help = "Other servers to which this server cannot connect";
        gauge(e, "unreachable_peers", help, read(&raft.unreachable_peers))?;

        let help = "Median duration of the last nine durable log writes, in milliseconds";
        gauge(e, "recent_fsync_milliseconds", help, read(&raft.write_latency_ms))?;
        let dropped = read(&raft.messages_dropped);
        counter(e, "dropped_messages", "Peer messages dropped because a queue was full", dropped)?;
        counter(e, "written_entries", "Entries written to the log", read(&raft.entries_written))?;

        counter(e, "stored_snapshots", "Snapshots built or fetched by this server", read(&raft.snapshots))?;
        let unreadable = read(&raft.snapshots_unreadable);
        counter(e, "unreadable_snapshots", "Snapshots that failed verification", unreadable)?;
        seconds(e, "fsync_seconds", "Duration of a durable log write, in seconds", &raft.fsync)
    }
}

impl Collector for SchedulerCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let e = &mut encoder;
        let view = self.log.latest();
        let index = view.state.index();
        let tables = view.state.tables();

        let waiting =
            index.queue().iter().map(|key| u64::from(view.state.placeable(view.state.step(key.step)))).sum();
        gauge(e, "active_runs", "Runs that have not finished", count(index.active_runs().len()))?;
        gauge(e, "waiting_tasks", "Tasks waiting for placement", waiting)?;
        gauge(e, "live_attempts", "Attempts that have not finished", count(index.live()))?;

        nodes(e, &view.state)?;

        gauge(e, "cluster_level", "Feature level of the cluster", tables.header.feature_level.into())?;
        let help = "Highest feature level that this server supports";
        gauge(e, "supported_level", help, level::MAX_SUPPORTED.into())?;

        gauge(e, "registered_jobs", "Registered jobs", count(tables.jobs().len()))?;
        let stalled = tables.jobs().iter().filter(|(job, _)| health::is_stalled(&view.state, *job));
        gauge(
            e,
            "stalled_jobs",
            "Jobs with a due date that cannot proceed without a person",
            count(stalled.count()),
        )?;

        let help = "1 if this server is the leader, otherwise 0";
        gauge(e, "leading_servers", help, u64::from(self.log.is_leader()))?;

        let skewed = self.log.time().skew.is_some_and(|skew| skew.is_alarm());
        gauge(e, "skewed_clocks", "1 if this server's wall clock is skewed, otherwise 0", u64::from(skewed))?;
        let help = "Time by which cluster time is ahead of the wall clock, in seconds";
        gauge(e, "time_ahead_seconds", help, self.log.clocks().lead(&view.state).0 / 1000)?;

        let now = self.log.clocks().cluster_time(&view.state);
        let late = timers::next_timer(&view.state).map_or(0, |at| now.0.saturating_sub(at.0) / 1000);
        let help = "Age of the oldest overdue timer, in seconds";
        gauge(e, "timer_lag_seconds", help, late)?;

        let help = "1 while a restored cluster is waiting for `berth operator resume`, otherwise 0";
        gauge(e, "pending_resumes", help, view.state.is_frozen().into())?;
        let help = "Disk space level: 0 sufficient, 1 low, 2 new work is rejected, 3 all writes are rejected";
        gauge(e, "disk_shortage_level", help, shortage_level(self.log.disk_space()))?;
        let help = "Notifications whose last delivery attempt failed, excluding test notifications and those \
            abandoned more than a day ago";
        gauge(e, "failed_notifications", help, failed_notifications(&view.state, now))?;
        let help =
            "Unix time at which the first certificate of a registered node expires, or 0 if none has one";
        gauge(e, "node_certificate_expiry_timestamp_seconds", help, first_node_expiry(&view.state))?;

        capacity(e, &view.state)?;
        shares(e, &view.state)?;
        tenants::encode(e, &view.state)?;

        let help = "Time from run creation to the first placement of a task without dependencies, in seconds";
        seconds(e, "scheduling_lag_seconds", help, &self.lag)
    }
}

/// Encodes the number of nodes in each condition.
fn nodes(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let index = state.index();
    let nodes = state.tables().nodes();
    gauge(encoder, "registered_nodes", "Registered nodes, including lost ones", count(nodes.len()))?;

    let unhealthy = nodes.iter().filter(|(_, node)| node.unhealthy.is_some());
    let help = "Nodes excluded from placement because they are unhealthy";
    gauge(encoder, "unhealthy_nodes", help, count(unhealthy.count()))?;

    let lost = nodes.iter().filter(|(_, node)| matches!(node.state, NodeState::Lost { .. }));
    let lost = lost.filter(|(handle, node)| {
        node.drain.is_none()
            || index.attempts_on(*handle).next().is_some()
            || state.drain_awaits_runs(*handle)
    });
    let help = "Nodes whose lease has expired, excluding drained nodes that have no attempts";
    gauge(encoder, "lost_nodes", help, count(lost.count()))?;

    let schedulable = nodes.iter().filter(|(_, node)| {
        node.state == NodeState::Ready && node.drain.is_none() && node.unhealthy.is_none()
    });
    gauge(encoder, "schedulable_nodes", "Nodes that accept new tasks", count(schedulable.count()))?;

    let help = "Lost nodes that may still be running tasks";
    gauge(encoder, "disconnected_nodes", help, count(index.disconnected().len()))
}

fn first_node_expiry(state: &State) -> u64 {
    let registered = state.node_certificates().filter(|(name, _)| state.node_named(name).is_some());
    registered.map(|(_, certificate)| certificate.expires.0 / 1000).min().unwrap_or(0)
}

fn shortage_level(space: DiskSpace) -> u64 {
    match space {
        DiskSpace::Enough => 0,
        DiskSpace::Low => 1,
        DiskSpace::Scarce => 2,
        DiskSpace::Exhausted => 3,
    }
}

fn failed_notifications(state: &State, now: Timestamp) -> u64 {
    let at = Timestamp(now.0.saturating_sub(ABANDONED_WINDOW_MS));

    // The index sorts delivered notifications first, then abandoned ones by time, then waiting ones. This
    // range thus has the recently abandoned ones and all that are waiting.
    let undelivered = state
        .index()
        .notification_states()
        .range((NotificationState::Abandoned { at }, NotificationHandle(0))..);
    let notifications = undelivered.filter_map(|(_, handle)| state.tables().notifications().get(handle));

    // Tests and messages have no trigger. A message that is no longer retried is reported as a failure of its task.
    let failed = notifications.filter(|notification| {
        let is_waiting_message = matches!(notification.event, NotificationEvent::Message { .. })
            && matches!(notification.state, NotificationState::Waiting { .. });
        !notification.error.is_empty() && (notification.event.trigger().is_some() || is_waiting_message)
    });
    count(failed.count())
}

/// Encodes the allocatable and allocated resources of ready nodes.
fn capacity(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let ready = || state.tables().nodes().iter().filter(|(_, node)| node.state == NodeState::Ready);
    for (resource, name) in [(CPU, "cpu_millicores"), (MEMORY, "memory_bytes")] {
        let allocatable = ready().filter_map(|(_, node)| node.facts.capacity.get(resource).copied());
        let allocatable = allocatable.fold(0, u64::saturating_add);
        gauge(encoder, &format!("allocatable_{name}"), "Allocatable capacity of ready nodes", allocatable)?;

        let allocated = ready().flat_map(|(node, _)| state.index().used_on(node).iter());
        let allocated = allocated.filter(|(kind, _)| state.resource_name(*kind) == resource);
        let allocated = allocated.map(|(_, amount)| amount).fold(0, u64::saturating_add);
        let help = "Resources allocated to attempts on ready nodes";
        gauge(encoder, &format!("allocated_{name}"), help, allocated)?;
    }

    Ok(())
}

/// Encodes the use of the state memory and the blob space, which tenants share.
fn shares(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let help = "Estimated memory of all tenants' jobs and unfinished runs";
    gauge(encoder, "state_memory_used_bytes", help, state.state_memory_used())?;
    gauge(encoder, "state_memory_bytes", "The value of `berth operator state-memory`", state.state_memory())?;

    let help = "Disk space of all tenants' uploads and large outputs";
    gauge(encoder, "blob_space_used_bytes", help, state.blob_space_used())?;
    gauge(encoder, "blob_space_bytes", "The value of `berth operator blob-space`", state.blob_space())?;

    let shares = state.index().tenants().values().map(|tenant| state.share(*tenant, SharedResource::Memory));
    let nearly_full = shares.filter(|share| share.room <= share.held / 4).count();
    let help = "Tenants that hold at least 80% of their share of the state memory";
    gauge(encoder, "nearly_full_tenants", help, count(nearly_full))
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
