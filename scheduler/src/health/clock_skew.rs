//! Clock skew detection: polls the peers' wall clocks, compares them with this server's, and publishes the result.

use std::time::Duration;

use berth_daemon::tasks::Tasks;
use berth_proto::peer::GetTime;
use berth_raft::membership::MemberId;
use berth_types::time::Timestamp;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::clock::{BootTime, Calibration, Clock, ClockSkew, Clocks, StateTime, now};
use crate::raft_log::Log;

/// Polling interval once a peer has responded.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval until the first peer responds.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(800);

/// Periodically compares this server's wall clock with those of its peers.
#[derive(Debug)]
pub struct ClockSkewMonitor {
    clock: Clock,
    calibration: watch::Sender<Calibration>,
    skew: Option<ClockSkew>,
    /// Whether cluster time was too far ahead at the last check.
    is_ahead: bool,
}

impl ClockSkewMonitor {
    /// Creates the monitor and the [`Clocks`] that it updates. `standalone` means that the server has no
    /// peers.
    pub fn new(standalone: bool) -> (ClockSkewMonitor, Clocks) {
        let mut clock = Clock::new(now(), standalone);
        let (sender, calibration) = watch::channel(clock.calibrate(now(), StateTime::default()));
        (ClockSkewMonitor { clock, calibration: sender, skew: None, is_ahead: false }, Clocks { calibration })
    }

    /// Runs until the server stops.
    pub async fn run(mut self, log: Log, tasks: Tasks) {
        let stop = tasks.token();
        let mut has_samples = false;
        let mut ticker = interval(INITIAL_POLL_INTERVAL);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticker.tick() => {}
            }

            let samples = poll_peers(&log).await;
            if !samples.is_empty() && !has_samples {
                has_samples = true;
                ticker = interval(POLL_INTERVAL);
                ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            }

            for Sample { peer, sent, received, wall } in samples {
                self.clock.record_sample(peer, sent, received, wall);
            }
            self.calibrate(StateTime::of(&log.latest().state));

            let alarm = log.time_ahead_alarm();
            if !self.is_ahead
                && let Some(alarm) = &alarm
            {
                tracing::error!("{alarm}");
            }
            self.is_ahead = alarm.is_some();
        }
    }

    fn calibrate(&mut self, state_time: StateTime) {
        let now = now();
        let calibration = self.clock.calibrate(now, state_time);
        let skew = calibration.read(now).skew.filter(ClockSkew::is_alarm);

        match (&skew, &self.skew) {
            (Some(skew), None) => tracing::error!(wall = now.wall.0, "{skew}"),
            (None, Some(_)) => tracing::info!("the wall clock is back in sync"),
            (Some(_), Some(_)) | (None, None) => {}
        }

        self.skew = skew;
        self.calibration.send_replace(calibration);
    }
}

/// A peer's wall clock, with the local times of the request and the response.
struct Sample {
    peer: MemberId,
    sent: BootTime,
    received: BootTime,
    wall: Timestamp,
}

/// Queries every peer's clock, and returns the responses that arrive in time.
async fn poll_peers(log: &Log) -> Vec<Sample> {
    let own = log.node().identity().member;
    // The standbys share a time source that may be wrong, and could outnumber the other peers.
    let peers = log.active_members().into_iter().filter(|id| *id != own);

    let queries: FuturesUnordered<_> = peers
        .map(|peer| async move {
            let sent = now().boot;
            let wall = timeout(RESPONSE_TIMEOUT, log.time_of(peer, GetTime { raw: false })).await.ok()??;
            Some(Sample { peer, sent, received: now().boot, wall })
        })
        .collect();
    queries.filter_map(|sample| async move { sample }).collect().await
}
