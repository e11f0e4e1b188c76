//! Wall clock validation: decides whether this server's wall clock can be trusted, and what the time is if not.
//! [`Clock`] is pure: its owner passes in the server's two clocks and the peers' responses. [`now`] reads the system clocks.
//!
//! ```text
//!   wall clock ──┐
//!   boot clock ──┼─> Clock::look ──> Frame ──read(now)──> Reading { time, doubt }
//!   peers' walls ┘                    (published)
//! ```
//! A frame tells how to read the wall clock at every later moment. So no command gets a wrong time if the
//! clock is set between two looks. A wrong clock does two kinds of harm. It fires schedules that are not due,
//! and it moves the state's time, which never goes back, into the future. So no schedule fires while there is
//! doubt, and commands get the expected time. A clock that is behind fires schedules late or never. If two
//! sources show this, their time is used. The sources are the peers, and the time that former leaders have
//! written into the state.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_raft::membership::MemberId;
use berth_types::time::{Millis, Timestamp};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

pub use berth_types::time::Boot;

/// If the wall clock moves by more than this against the boot clock, it was set.
const JUMP: Millis = Millis(60_000);
/// The greatest normal difference between a wall clock and those of its peers.
const APART_MAX: Millis = Millis(5_000);
/// An answer that took longer is ignored, because the moment of the reading is too uncertain.
const ROUND_TRIP_MAX: Millis = Millis(1_000);
/// An answer older than this is ignored.
const FRESH: Millis = Millis(10_000);
/// How long a server that has just started waits for the first answer of a peer. A leader has reachable
/// peers, so this only covers failures that delay answers but not votes.
const FIRST_ANSWER_MAX: Millis = Millis(10_000);

/// A server's two clocks at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// The time of day. This clock can be set to another time.
    pub wall: Timestamp,
    /// The time since the machine started. This clock cannot be set.
    pub boot: Boot,
}

/// Why a wall clock is not trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// The server has just started, and no peer has answered yet.
    Unmeasured,
    /// The wall clock was set, and no peer agrees with it.
    Jumped {
        /// The time that the wall clock should show.
        expected: Timestamp,
        /// The time that the wall clock shows.
        wall: Timestamp,
    },
    /// The wall clock is ahead of the peers' median.
    Ahead { by: Millis },
    /// The wall clock is behind the peers' median.
    Behind { by: Millis },
}

impl Doubt {
    /// Whether an operator must act.
    pub fn is_alarm(&self) -> bool {
        match self {
            Doubt::Unmeasured => false,
            Doubt::Jumped { .. } | Doubt::Ahead { .. } | Doubt::Behind { .. } => true,
        }
    }

    /// Whether a schedule that is due by this clock may not really be due.
    pub fn holds_fires(&self) -> bool {
        match self {
            Doubt::Unmeasured | Doubt::Jumped { .. } | Doubt::Ahead { .. } => true,
            Doubt::Behind { .. } => false,
        }
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Doubt::Unmeasured => write!(f, "the wall clock was not compared with any peer's yet"),
            Doubt::Jumped { expected, wall } => {
                let (by, way) = match wall >= expected {
                    true => (wall.since(*expected), "ahead"),
                    false => (expected.since(*wall), "back"),
                };
                write!(f, "the wall clock was set {way} by {by}; schedules are held while this server leads")
            }
            Doubt::Ahead { by } => {
                write!(
                    f,
                    "the wall clock is {by} ahead of the other servers'; schedules are held while this server leads"
                )
            }
            Doubt::Behind { by } => {
                write!(
                    f,
                    "the wall clock is {by} behind the other servers'; schedules may be late while this server leads"
                )
            }
        }
    }
}

/// The time, and whether it is in doubt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// The time by the best evidence.
    pub time: Timestamp,
    /// Why `time` differs from the wall clock, or may be wrong.
    pub doubt: Option<Doubt>,
}

/// The evidence at one moment, for reading the clock at later moments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame {
    /// The last time that was trusted.
    basis: Now,
    peers: Option<Peers>,
    /// Until this moment the server waits for the first answer of a peer.
    waits_until: Boot,
}

/// The median of the peers' clocks at one moment. An even number of peers has two median values. The value
/// nearer to the own clock counts, so that a single wrong peer does not make a right clock look wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Peers {
    at: Boot,
    earlier: Timestamp,
    later: Timestamp,
    /// Whether a second peer, or the time in the state, confirms `earlier`.
    confirmed: bool,
}

impl Frame {
    pub fn read(&self, now: Now) -> Reading {
        let mut behind = None;
        if let Some(peers) = self.peers {
            let passed = now.boot.since(peers.at);
            let (earlier, later) = (peers.earlier + passed, peers.later + passed);
            let ahead = now.wall.since(later);
            if ahead > APART_MAX {
                return Reading { time: later, doubt: Some(Doubt::Ahead { by: ahead }) };
            }
            let by = earlier.since(now.wall);
            // If the peers agree with the wall clock, an earlier jump does not count: a wrong clock was
            // corrected.
            if by <= APART_MAX {
                return Reading { time: now.wall, doubt: None };
            }
            behind = Some(Doubt::Behind { by });
            if peers.confirmed {
                return Reading { time: earlier, doubt: behind };
            }
        }
        let expected = self.basis.wall + now.boot.since(self.basis.boot);
        if now.wall.0.abs_diff(expected.0) > JUMP.0 {
            let doubt = Doubt::Jumped { expected, wall: now.wall };
            return Reading { time: expected, doubt: Some(doubt) };
        }
        let waits = self.peers.is_none() && now.boot < self.waits_until;
        Reading { time: now.wall, doubt: behind.or(waits.then_some(Doubt::Unmeasured)) }
    }
}

/// What a server knows about its wall clock.
#[derive(Debug)]
pub struct Clock {
    basis: Now,
    waits_until: Boot,
    peers: BTreeMap<MemberId, Now>,
}

impl Clock {
    /// The clock of a server that starts at `now`. A server that is `alone` has no peers to wait for.
    pub fn new(now: Now, alone: bool) -> Clock {
        let waits_until = if alone { now.boot } else { now.boot + FIRST_ANSWER_MAX };
        Clock { basis: now, waits_until, peers: BTreeMap::new() }
    }

    /// Notes a peer's answer `wall`. `sent` and `heard` are the times of request and answer by this server's
    /// boot clock.
    pub fn measured(&mut self, peer: MemberId, sent: Boot, heard: Boot, wall: Timestamp) {
        let round_trip = heard.since(sent);
        if round_trip <= ROUND_TRIP_MAX {
            self.peers.insert(peer, Now { wall, boot: sent + Millis(round_trip.0 / 2) });
        }
    }

    /// Compares the clocks. `stamped` is the time in the state. Each look starts from the time that the last
    /// one trusted, so small corrections that add up over a long time do not count as a jump.
    pub fn look(&mut self, now: Now, stamped: Timestamp) -> Frame {
        self.peers.retain(|_, peer| now.boot.since(peer.boot) <= FRESH);
        let peers = self.peers_at(now, stamped);
        let frame = Frame { basis: self.basis, peers, waits_until: self.waits_until };
        self.basis = Now { wall: frame.read(now).time, boot: now.boot };
        Frame { basis: self.basis, ..frame }
    }

    fn peers_at(&self, now: Now, stamped: Timestamp) -> Option<Peers> {
        let mut walls: Vec<Timestamp> =
            self.peers.values().map(|peer| peer.wall + now.boot.since(peer.boot)).collect();
        walls.sort_unstable();
        let (earlier, later) = (*walls.get(walls.len().checked_sub(1)? / 2)?, *walls.get(walls.len() / 2)?);
        let confirmed = walls.len() > 1 || stamped.since(now.wall) > APART_MAX;
        Some(Peers { at: now.boot, earlier, later, confirmed })
    }
}

/// The two clocks of this machine.
pub fn now() -> Now {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let wall = Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    let boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has a boot clock");
    let boot = u64::try_from(Duration::from(boot).as_millis()).unwrap_or(u64::MAX);
    Now { wall, boot: Boot(boot) }
}

/// Reads the time. Cheap to clone. Reading never waits.
#[derive(Debug, Clone)]
pub struct Clocks {
    pub(crate) frame: watch::Receiver<Frame>,
}

impl Clocks {
    pub fn read(&self) -> Reading {
        self.frame.borrow().read(now())
    }
}
