//! A server's two notions of time (`docs/design/replication.md`). [`Clock`] is pure: its owner passes in the host's two
//! clocks and the peers' responses. [`now`] reads the system clocks.
//!
//! ```text
//!   wall clock ───┐
//!   boot clock ───┤                                      ┌─ read ──────────> Reading { time, skew }
//!   peer clocks ──┼─> Clock::calibrate ──> Calibration ──┤
//!   state time ───┘                        (published)   └─ cluster_time ──> timestamps of log entries
//! ```
//! The *reading* is the best estimate of the wall-clock time, by which schedules fire. It follows the wall
//! clock, unless that has jumped forward or differs from the peers' clocks. A [`Calibration`] validates every
//! reading against the boot clock, so a step between two calibrations is noticed too.
//!
//! *Cluster time* measures backoffs and timeouts. It equals the reading, but never goes back. While the reading
//! is earlier, it advances with the boot clock.
//!
//! The boot clock is monotonic, so it tells how much time has really passed. Suppose that a single server's
//! wall clock is stepped at 12:00. After a step to 15:00, the reading continues from 12:00 and reports
//! `Jumped`, so no schedule fires early. After a step to 11:00, the reading follows, but cluster time
//! continues from 12:00 at 99% speed, so timeouts still expire while the wall clock catches up.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_raft::membership::MemberId;
use berth_state::State;
use berth_types::time::{Millis, Timestamp};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

pub use berth_types::time::BootTime;

/// If the wall clock gains more than this on the boot clock, it is considered to have jumped. If it is behind
/// cluster time by more than this, an operator must act.
pub const JUMP_THRESHOLD: Millis = Millis(60_000);
/// While cluster time is ahead, it loses one millisecond in this many, so that small leads disappear.
const SLEW_DIVISOR: u64 = 100;
/// Maximum tolerated skew between this clock and those of the peers.
pub(crate) const SKEW_MAX: Millis = Millis(5_000);
/// Peer clock samples with a longer round trip than this are too imprecise and are ignored.
const ROUND_TRIP_MAX: Millis = Millis(1_000);
/// Peer clock samples older than this are ignored.
const SAMPLE_AGE_MAX: Millis = Millis(10_000);
/// Maximum time to wait for the first peer clock sample after startup. A leader can always reach some peers,
/// so this matters only if clock queries are delayed while Raft votes are not.
const FIRST_SAMPLE_TIMEOUT: Millis = Millis(10_000);

/// A simultaneous reading of both system clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The wall clock, which can be stepped.
    pub wall: Timestamp,
    /// The monotonic time since the host booted.
    pub boot: BootTime,
}

impl Now {
    /// Returns what the wall clock would show at `boot` if nothing stepped it.
    fn extrapolate(self, boot: BootTime) -> Timestamp {
        self.wall + boot.since(self.boot)
    }
}

/// The cluster time in the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StateTime {
    pub time: Timestamp,
    /// The total by which operators have set cluster time back. Log entries carry cluster time plus this
    /// value, so that an entry in flight during a reset does not undo the reset.
    pub rewound: Millis,
}

impl StateTime {
    pub fn of(state: &State) -> StateTime {
        StateTime { time: state.time(), rewound: state.tables().header.clock.rewound }
    }
}

/// The reason why the wall clock is not trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockSkew {
    /// The server has just started and has no peer samples yet.
    Unmeasured,
    /// The wall clock was stepped forward, and no peer's clock had that time before.
    Jumped { by: Millis },
    /// The wall clock is ahead of the peers' median.
    Ahead { by: Millis },
    /// The wall clock is behind the peers' median.
    Behind { by: Millis },
}

impl ClockSkew {
    /// Whether an operator must act.
    pub fn is_alarm(&self) -> bool {
        match self {
            ClockSkew::Unmeasured => false,
            ClockSkew::Jumped { .. } | ClockSkew::Ahead { .. } | ClockSkew::Behind { .. } => true,
        }
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClockSkew::Unmeasured => write!(f, "the wall clock has not been compared with any peer's yet"),
            ClockSkew::Jumped { by } => write!(
                f,
                "the wall clock jumped forward by {by}, which this server ignores; if the new time is right, \
                 run `berth operator reset-clock`"
            ),
            ClockSkew::Ahead { by } => {
                write!(f, "the wall clock is {by} ahead of the other servers, so this server uses their time")
            }
            ClockSkew::Behind { by } => write!(
                f,
                "the wall clock is {by} behind the other servers; schedules may be late while this server is \
                 the leader"
            ),
        }
    }
}

/// The current time, and any suspected skew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// The best estimate of the current time.
    pub time: Timestamp,
    /// Why `time` differs from the wall clock, or may be wrong.
    pub skew: Option<ClockSkew>,
}

/// The result of a clock comparison, used to validate later readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Calibration {
    /// The latest time that this server has accepted. It does not follow the wall clock back, so that undoing a
    /// backward step is not a jump.
    basis: Now,
    /// The latest log entry timestamp in the state, and when it was first seen.
    entry: Now,
    /// See [`StateTime::rewound`].
    rewound: Millis,
    peers: Option<PeerMedian>,
    /// Deadline for the first peer sample.
    first_sample_deadline: BootTime,
}

/// The median of the peers' clocks. An even number of peers has two medians; the one closer to the local
/// clock is used, so that one wrong peer cannot make a correct clock look skewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerMedian {
    at: BootTime,
    earlier: Timestamp,
    later: Timestamp,
    /// Whether the earlier median is confirmed by a second peer or by the time in the replicated state.
    confirmed: bool,
}

impl Calibration {
    /// Returns the best estimate of the time at `now`. That is the wall clock if the peers agree with it, and
    /// normally the peers' time if they do not. Without peer samples, it is the wall clock less any forward
    /// jump.
    pub fn read(&self, now: Now) -> Reading {
        let steady = self.steady_wall(now);
        let jump = (steady != now.wall).then(|| ClockSkew::Jumped { by: now.wall.since(steady) });
        let Some(peers) = self.peers else {
            let is_waiting = now.boot < self.first_sample_deadline;
            return Reading { time: steady, skew: jump.or(is_waiting.then_some(ClockSkew::Unmeasured)) };
        };

        let elapsed = now.boot.since(peers.at);
        let earlier = peers.earlier + elapsed;
        let later = peers.later + elapsed;
        let ahead = now.wall.since(later);
        let behind = earlier.since(now.wall);

        if ahead > SKEW_MAX {
            Reading { time: later, skew: jump.or(Some(ClockSkew::Ahead { by: ahead })) }
        } else if behind > SKEW_MAX {
            // A single peer may itself be wrong, and cluster time cannot go back once it has moved forward.
            // Adopt the later time only if a second source confirms it.
            let time = if peers.confirmed { earlier } else { steady };
            Reading { time, skew: Some(ClockSkew::Behind { by: behind }) }
        } else {
            // The peers agree with the wall clock, so any jump was a correction.
            Reading { time: now.wall, skew: None }
        }
    }

    /// Returns the wall clock, or the time predicted by the boot clock if the wall clock has jumped ahead of
    /// that.
    ///
    /// Servers report this value to each other. If they reported the raw wall clock, a bad time source that
    /// stepped all of them at once would make them confirm each other's jumps.
    pub fn steady_wall(&self, now: Now) -> Timestamp {
        let expected = self.basis.extrapolate(now.boot).max(self.entry_floor(now.boot) - self.rewound);
        if now.wall.since(expected) > JUMP_THRESHOLD { expected } else { now.wall }
    }

    /// Returns the cluster time at `now`. `state` may be newer than this calibration.
    pub fn cluster_time(&self, now: Now, state: StateTime) -> Timestamp {
        self.read(now).time.max(state.time).max(self.entry_floor(now.boot) - state.rewound)
    }

    /// Returns the earliest timestamp that a log entry may have, given the time that has elapsed.
    fn entry_floor(&self, boot: BootTime) -> Timestamp {
        let elapsed = boot.since(self.entry.boot).0;
        self.entry.wall + Millis(elapsed - elapsed / SLEW_DIVISOR)
    }
}

/// Tracks the local wall clock against the boot clock and peer samples.
#[derive(Debug)]
pub struct Clock {
    calibration: Calibration,
    peers: BTreeMap<MemberId, Now>,
}

impl Clock {
    /// Creates the clock of a server that starts at `now`. A `standalone` server has no peers to wait for.
    pub fn new(now: Now, standalone: bool) -> Clock {
        let first_sample_deadline = if standalone { now.boot } else { now.boot + FIRST_SAMPLE_TIMEOUT };
        let entry = Now { wall: Timestamp(0), ..now };
        let calibration =
            Calibration { basis: now, entry, rewound: Millis(0), peers: None, first_sample_deadline };
        Clock { calibration, peers: BTreeMap::new() }
    }

    /// Records a peer's wall clock. `sent` and `received` are the request and response times on the local
    /// boot clock.
    pub fn record_sample(&mut self, peer: MemberId, sent: BootTime, received: BootTime, wall: Timestamp) {
        let round_trip = received.since(sent);
        if round_trip <= ROUND_TRIP_MAX {
            self.peers.insert(peer, Now { wall, boot: sent + Millis(round_trip.0 / 2) });
        }
    }

    /// Compares the clocks. Each calibration starts from the last one, so gradual drift does not add up to a jump.
    pub fn calibrate(&mut self, now: Now, state: StateTime) -> Calibration {
        self.peers.retain(|_, peer| now.boot.since(peer.boot) <= SAMPLE_AGE_MAX);
        let mut next = self.calibration;

        // A clock that was ahead of its peers is not right just because they have stopped responding.
        let was_ahead = next.read(now).time < now.wall;
        let remembered = if was_ahead { next.peers } else { None };
        next.peers = self.peers_at(now, state.time).or(remembered);

        // Extrapolate from the latest log entry only if that raises the floor. An idle log must not hold it
        // back.
        if state.time + state.rewound > next.entry_floor(now.boot) {
            next.entry = Now { wall: state.time + state.rewound, ..now };
        }

        // An operator has reset cluster time, which declares the current wall clock to be right.
        if state.rewound != next.rewound {
            next.rewound = state.rewound;
            next.basis = now;
        }

        let accepted = next.read(now).time.max(next.steady_wall(now));
        next.basis = Now { wall: accepted.max(next.basis.extrapolate(now.boot)), ..now };
        self.calibration = next;
        next
    }

    /// Advances the peers' samples to `now`, and returns their lower and upper median, or `None` without
    /// samples.
    fn peers_at(&self, now: Now, state_time: Timestamp) -> Option<PeerMedian> {
        let mut walls: Vec<Timestamp> = self.peers.values().map(|peer| peer.extrapolate(now.boot)).collect();
        walls.sort_unstable();

        let earlier = *walls.get(walls.len().checked_sub(1)? / 2)?;
        let later = *walls.get(walls.len() / 2)?;
        let confirmed = walls.len() > 1 || state_time.since(now.wall) > SKEW_MAX;
        Some(PeerMedian { at: now.boot, earlier, later, confirmed })
    }
}

/// Reads this host's clocks.
pub fn now() -> Now {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let wall = Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    let boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux supports CLOCK_BOOTTIME");
    let boot = u64::try_from(Duration::from(boot).as_millis()).unwrap_or(u64::MAX);
    Now { wall, boot: BootTime(boot) }
}

/// A non-blocking handle for reading the validated time. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Clocks {
    pub(crate) calibration: watch::Receiver<Calibration>,
}

impl Clocks {
    pub fn read(&self) -> Reading {
        self.calibration.borrow().read(now())
    }

    /// See [`Calibration::steady_wall`].
    pub fn steady_wall(&self) -> Timestamp {
        self.calibration.borrow().steady_wall(now())
    }

    /// See [`Calibration::cluster_time`].
    pub fn cluster_time(&self, state: &State) -> Timestamp {
        self.calibration.borrow().cluster_time(now(), StateTime::of(state))
    }

    /// Returns by how much cluster time is ahead of the wall-clock time.
    pub fn lead(&self, state: &State) -> Millis {
        let calibration = *self.calibration.borrow();
        let now = now();
        calibration.cluster_time(now, StateTime::of(state)).since(calibration.read(now).time)
    }
}
