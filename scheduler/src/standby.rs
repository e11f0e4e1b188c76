//! Measures how far the standbys lag behind the active site (`docs/design/recovery.md#standby-site`).
//!
//! A *standby* is a non-voting server at a second site, and its lag is what a failover would lose. It repeats
//! a linearizable read. When one completes, the standby has everything that was committed before the read
//! began, so the time since then bounds its lag. Blobs (uploads and large outputs) are copied outside the
//! Raft log, and have a separate lag.
//!
//! Every server polls the standbys and adds the age of their last reports, so both sites know the lag during
//! a partition. A standby that reported a lag of 1 s and has been silent for 30 s is shown with 31 s.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_daemon::metrics::{Gauge, Registry};
use berth_proto::peer::peer_reply::Response;
use berth_proto::peer::peer_request::PeerRequest;
use berth_proto::peer::{GetReplication, Replication};
use berth_proto::time;
use berth_proto::v1::StandbyView;
use berth_raft::membership::{Member, MemberId};
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::blobs::BlobStore;
use crate::clock::{self, BootTime, SKEW_MAX};
use crate::raft_log::Log;

/// The pause between two reads of a standby, which is the resolution of its lag.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between two updates of the metrics.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// This member has everything that was committed before these times.
#[derive(Debug, Clone, Copy, Default)]
struct Synced {
    log: Option<BootTime>,
    blobs: Option<BootTime>,
}

/// A standby's report, and when it was requested.
#[derive(Debug, Clone, Copy)]
struct Sample {
    requested: BootTime,
    report: Replication,
}

/// Tracks the lag of this member and of all standbys. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LagMonitor {
    log: Log,
    blobs: BlobStore,
    synced: watch::Sender<Synced>,
    samples: watch::Sender<BTreeMap<MemberId, Sample>>,
    lag_seconds: Gauge,
    lag_entries: Gauge,
}

impl LagMonitor {
    pub(crate) fn new(log: Log, blobs: BlobStore, registry: &Registry) -> LagMonitor {
        let metrics = registry.component("scheduler");
        let help = "Upper bound on the age of the entries and blobs that a standby lacks, in seconds";
        let lag_seconds = metrics.gauge("standby_lag_seconds", help);
        let help = "Entries that this server has applied and the slowest standby has not";
        let lag_entries = metrics.gauge("standby_lag_entries", help);

        let synced = watch::Sender::default();
        let samples = watch::Sender::default();
        LagMonitor { log, blobs, synced, samples, lag_seconds, lag_entries }
    }

    pub(crate) async fn run(self) {
        tokio::join!(self.measure(), self.update_metrics());
    }

    /// Returns this member's own progress.
    pub(crate) fn report(&self) -> Replication {
        let synced = *self.synced.borrow();
        let now = clock::now();
        let view = self.log.latest();
        let age = |time: Option<BootTime>| time.map(|time| now.boot.since(time).0);

        // After a restart, or while working off a backlog, no recent read has completed. The age of the last
        // applied entry is a second bound on the lag. That entry was dated by the leader's clock, so add the
        // tolerated skew.
        let last_entry = view.state.time();
        let is_usable = last_entry.0 > 0 && last_entry <= now.wall;
        let last_entry_age = is_usable.then(|| (now.wall.since(last_entry) + SKEW_MAX).0);

        Replication {
            applied_index: view.applied.index,
            blob_index: self.blobs.complete_index(),
            lag_ms: age(synced.log).into_iter().chain(last_entry_age).min(),
            blob_lag_ms: age(synced.blobs),
        }
    }

    /// Returns a member's progress, or `None` if it does not respond.
    pub(crate) async fn report_of(&self, member: MemberId) -> Option<Replication> {
        if member == self.log.node().identity().member {
            return Some(self.report());
        }

        let response = self.log.query(member, PeerRequest::GetReplication(GetReplication {})).await?;
        let Response::Replication(report) = response else { return None };
        Some(report)
    }

    /// Queries all standbys. One that does not respond is assumed to have made no progress.
    pub(crate) async fn standbys(&self) -> Vec<StandbyView> {
        let membership = self.log.membership();
        self.samples.send_modify(|samples| samples.retain(|id, _| membership.is_standby(*id)));

        let polls: Vec<_> =
            membership.members().filter(|member| member.standby).map(|member| self.poll(member)).collect();
        join_all(polls).await
    }

    async fn poll(&self, member: &Member) -> StandbyView {
        let requested = clock::now().boot;
        let applied = self.log.latest().applied.index;
        let report = self.report_of(member.id).await;
        if let Some(report) = report {
            self.samples.send_modify(|samples| {
                samples.insert(member.id, Sample { requested, report });
            });
        }

        let mut view = StandbyView {
            id: member.id,
            address: member.address.clone(),
            reachable: report.is_some(),
            ..StandbyView::default()
        };
        if let Some(Sample { requested, report }) = self.samples.borrow().get(&member.id) {
            let age = clock::now().boot.since(*requested).0;
            view.lag_entries = Some(applied.saturating_sub(report.applied_index));
            view.lag = report.lag_ms.map(|lag| time::duration(lag.saturating_add(age)));
            view.blob_lag = report.blob_lag_ms.map(|lag| time::duration(lag.saturating_add(age)));
        }
        view
    }

    /// Keeps `synced` up to date while this member is a standby. A failed read only lets the lag grow.
    async fn measure(&self) {
        // The start time and the log index of a completed read whose blobs have not all arrived. Later reads
        // do not replace it, or a steady flow of uploads could keep the target out of reach forever.
        let mut awaiting_blobs: Option<(BootTime, u64)> = None;
        loop {
            sleep(READ_INTERVAL).await;

            let started = clock::now().boot;
            if self.log.membership().is_standby(self.log.node().identity().member)
                && let Ok(view) = self.log.read(false).await
            {
                self.synced.send_modify(|synced| synced.log = Some(started));
                awaiting_blobs.get_or_insert((started, view.applied.index));
            }

            let arrived = awaiting_blobs.take_if(|(_, index)| *index <= self.blobs.complete_index());
            if let Some((time, _)) = arrived {
                self.synced.send_modify(|synced| synced.blobs = Some(time));
            }
        }
    }

    async fn update_metrics(&self) {
        let mut all_known = Instant::now();
        loop {
            let standbys = self.standbys().await;
            let lags: Vec<Option<u64>> = standbys
                .iter()
                .flat_map(|view| [view.lag, view.blob_lag])
                .map(|lag| lag.map(time::duration_ms))
                .collect();

            // An unknown lag grows too, so that a standby that never responds raises the alert.
            if !lags.contains(&None) {
                all_known = Instant::now();
            }

            let known_lag_ms = lags.into_iter().flatten().max().unwrap_or(0);
            let seconds = all_known.elapsed().as_secs().max(known_lag_ms / 1000);
            let entries = standbys.iter().filter_map(|view| view.lag_entries).max().unwrap_or(0);
            self.lag_seconds.set(i64::try_from(seconds).unwrap_or(i64::MAX));
            self.lag_entries.set(i64::try_from(entries).unwrap_or(i64::MAX));

            sleep(POLL_INTERVAL).await;
        }
    }
}
