//! Clock skew detection: polls the peers' wall clocks, compares them with this server's, and publishes the result.

use std::time::Duration;

use berth_daemon::tasks::Tasks;
use berth_raft::membership::MemberId;
use berth_types::time::Timestamp;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::clock::{Boot, Clock, Clocks, Doubt, Frame, now};
use crate::raft_log::Log;

/// The interval between two rounds of requests, once a peer has answered.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// The interval before that.
const ASK_FIRST: Duration = Duration::from_millis(100);
/// The longest wait for an answer.
const ANSWER_MAX: Duration = Duration::from_millis(800);

/// Compares the clocks in a loop.
#[derive(Debug)]
pub struct ClockSkewMonitor {
    clock: Clock,
    frame: watch::Sender<Frame>,
    doubt: Option<Doubt>,
}

impl ClockSkewMonitor {
    /// The watch of a server that starts, and the [`Clocks`] that it updates. `alone` means that the server
    /// has no peers.
    pub fn new(alone: bool) -> (ClockSkewMonitor, Clocks) {
        let mut clock = Clock::new(now(), alone);
        let (sender, frame) = watch::channel(clock.look(now(), Timestamp(0)));
        (ClockSkewMonitor { clock, frame: sender, doubt: None }, Clocks { frame })
    }

    /// Runs until the server stops.
    pub async fn run(mut self, log: Log, tasks: Tasks) {
        let stop = tasks.token();
        let mut answered = false;
        let mut round = interval(ASK_FIRST);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = round.tick() => {}
            }
            let answers = ask(&log).await;
            if !answers.is_empty() && !answered {
                answered = true;
                round = interval(ASK_EVERY);
                round.set_missed_tick_behavior(MissedTickBehavior::Delay);
            }
            for (peer, sent, heard, wall) in answers {
                self.clock.measured(peer, sent, heard, wall);
            }
            self.look(log.latest().state.time());
        }
    }

    fn look(&mut self, stamped: Timestamp) {
        let now = now();
        let frame = self.clock.look(now, stamped);
        let doubt = frame.read(now).doubt.filter(Doubt::is_alarm);
        match (&doubt, &self.doubt) {
            (Some(doubt), None) => tracing::error!(wall = now.wall.0, "{doubt}"),
            (None, Some(_)) => tracing::info!("the wall clock is right again"),
            (Some(_), Some(_)) | (None, None) => {}
        }
        self.doubt = doubt;
        self.frame.send_replace(frame);
    }
}

/// Asks every peer for its time. Returns the answers, each with the times of request and answer.
async fn ask(log: &Log) -> Vec<(MemberId, Boot, Boot, Timestamp)> {
    let own = log.node().identity().member;
    let peers = log.members().into_iter().filter(|id| *id != own);
    let questions: FuturesUnordered<_> = peers
        .map(|peer| async move {
            let sent = now().boot;
            let wall = timeout(ANSWER_MAX, log.time_of(peer)).await.ok()??;
            Some((peer, sent, now().boot, wall))
        })
        .collect();
    questions.filter_map(|answer| async move { answer }).collect().await
}
