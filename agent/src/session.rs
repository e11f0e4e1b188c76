//! The state machine of the connection to the leader. [`dialing`] selects the server, and [`election`] detects leader elections.
//!
//! ```text
//! Waiting --> Dialing --> Greeting --welcome--> Open
//!    ^___________|___________|__________________|   refused, lost, silent for too long
//! ```

use berth_types::id::EntryId;
use berth_types::time::Millis;

use crate::clock::Boot;
use crate::protocol::{Desired, Refusal};
use dialing::Dialing;
use election::Election;

pub mod dialing;
pub mod election;

/// The longest time to connect.
const CONNECT_MAX: Millis = Millis(2_000);
/// The longest time until a server answers a hello.
const GREETING_MAX: Millis = Millis(5_000);
/// The longest wait after a refusal that lasts until a person changes something.
const REFUSED_MAX: Millis = Millis(30_000);
/// The longest wait after a failed connection. It is shorter than any lease, so that after an outage of all
/// servers the agents return before the new leader declares their nodes lost.
const LOST_MAX: Millis = Millis(2_500);
/// The lease and the interval of heartbeats until the first welcome.
const LEASE: Millis = Millis(5_000);
const HEARTBEAT: Millis = Millis(1_000);

/// Names one connection, so that late messages of an earlier one are recognised.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Waiting { until: Boot },
    Dialing { address: String, since: Boot },
    Greeting { address: String, since: Boot },
    Open { heartbeat_due: Boot, heard: Boot, full: bool, resting: bool },
}

/// What the session asks the supervisor to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Open a connection.
    Dial { session: SessionId, address: String },
    /// End a connection on which no answer came for too long.
    HangUp { session: SessionId },
    /// Send a heartbeat.
    Heartbeat { session: SessionId },
}

/// Why a part of the desired attempts cannot be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("changes came before the whole set")]
    ChangesFirst,
    #[error("parts of two generations are mixed")]
    Mixed,
}

#[derive(Debug)]
pub struct Session {
    dialing: Dialing,
    id: SessionId,
    state: State,
    lease: Millis,
    heartbeat: Millis,
    /// When the last answered message was sent, or the last moment at which the cluster had no leader.
    contact: Boot,
    /// Until when an announced outage lasts, as the newest answer of the leader says.
    held_until: Boot,
    /// When the message was sent to which the newest answer belongs.
    answered: Boot,
    election: Election,
    applied: EntryId,
    parts: Option<Desired>,
}

impl Session {
    /// Dials at once. `contact` is what [`Session::contact`] returned last.
    pub fn new(servers: Vec<String>, seed: u64, now: Boot, contact: Boot) -> Session {
        Session {
            dialing: Dialing::new(servers, seed),
            id: SessionId(0),
            state: State::Waiting { until: now },
            lease: LEASE,
            heartbeat: HEARTBEAT,
            contact: contact.min(now),
            held_until: contact,
            answered: Boot(0),
            election: Election::default(),
            applied: EntryId::default(),
            parts: None,
        }
    }

    /// The present session, if the leader has welcomed it.
    pub fn open(&self) -> Option<SessionId> {
        matches!(self.state, State::Open { .. }).then_some(self.id)
    }

    /// True when `id` is the connection in use.
    pub fn is(&self, id: SessionId) -> bool {
        self.id == id && !matches!(self.state, State::Waiting { .. })
    }

    /// True while the hello is not answered.
    pub fn is_greeting(&self) -> bool {
        matches!(self.state, State::Greeting { .. })
    }

    /// True when a welcome is expected: as the first answer to a hello, or as a new registration in an open
    /// session.
    pub fn may_be_welcomed(&self) -> bool {
        matches!(self.state, State::Greeting { .. } | State::Open { .. })
    }

    /// The last contact: until when the servers knew that this node was alive. That is the moment at which
    /// the last answered message was sent. During an election or an announced outage no server can answer, so
    /// this time counts as contact too. The result can therefore be in the future.
    ///
    /// When an outage ends early, the next answer says so, and this time goes back.
    pub fn contact(&self) -> Boot {
        self.contact.max(self.held_until)
    }

    /// How much longer an announced outage counts as contact.
    pub fn hold(&self, now: Boot) -> Millis {
        self.held_until.since(now)
    }

    /// Notes that the leader has answered a message of `sent`. `hold` is how long an announced outage lasts.
    fn take_answer(&mut self, sent: Boot, hold: Millis) {
        self.contact = self.contact.max(sent);
        if sent >= self.answered {
            self.answered = sent;
            self.held_until = sent + hold;
        }
    }

    /// The last version of the desired attempts that was taken.
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// How long the server keeps the node's lease.
    pub fn lease(&self) -> Millis {
        self.lease
    }

    /// Notes that the connection is made. Returns true when the hello must be sent now.
    pub fn connected(&mut self, id: SessionId, now: Boot) -> bool {
        match &self.state {
            State::Dialing { address, .. } if self.id == id => {
                self.state = State::Greeting { address: address.clone(), since: now };
                true
            }
            State::Waiting { .. } | State::Dialing { .. } | State::Greeting { .. } | State::Open { .. } => {
                false
            }
        }
    }

    /// Notes a welcome: the answer to the hello, or a new registration of the node. The next heartbeat is due
    /// at once, and the leader sends all orders again. `hold` is how long an announced outage lasts.
    pub fn welcomed(&mut self, lease: Millis, heartbeat: Millis, hold: Millis, now: Boot) {
        match &self.state {
            State::Greeting { address, since } => {
                self.dialing.succeeded(address);
                let since = *since;
                self.take_answer(since, hold);
            }
            State::Open { .. } => {}
            State::Waiting { .. } | State::Dialing { .. } => return,
        }
        self.lease = lease.max(Millis(100));
        self.heartbeat = Millis(heartbeat.0.clamp(10, self.lease.0 / 2));
        self.parts = None;
        self.state = State::Open { heartbeat_due: now, heard: now, full: false, resting: false };
    }

    /// Notes that a message came from the leader. It ends a rest, because an attempt needs a recent contact.
    pub fn heard(&mut self, now: Boot) {
        if let State::Open { heard, heartbeat_due, resting, .. } = &mut self.state {
            *heard = now;
            if std::mem::take(resting) {
                *heartbeat_due = now;
            }
        }
    }

    /// Puts off the next heartbeat. The leader's silence in that time does not count.
    pub fn rest(&mut self, span: Millis) {
        if let State::Open { heard, heartbeat_due, resting, .. } = &mut self.state {
            let span = span.min(self.lease);
            (*heard, *heartbeat_due, *resting) = (*heard + span, *heartbeat_due + span, true);
        }
    }

    /// Notes the answer to the heartbeat that was sent at `sent`.
    pub fn heartbeat_acknowledged(&mut self, sent: Boot, lease: Millis, hold: Millis, now: Boot) {
        if sent <= now {
            self.take_answer(sent, hold);
            self.lease = lease.max(Millis(100));
        }
    }

    /// Takes a part of a version of the desired attempts. Returns the version when it is complete and not
    /// outdated.
    ///
    /// # Errors
    /// See [`Error`]. The session must end then.
    pub fn take(&mut self, part: Desired) -> Result<Option<Desired>, Error> {
        let State::Open { full, .. } = &mut self.state else { return Ok(None) };
        let mut whole = match self.parts.take() {
            None => part,
            Some(mut before) if before.generation == part.generation && before.full == part.full => {
                before.set.extend(part.set);
                before.forget.extend(part.forget);
                before.volumes.extend(part.volumes);
                Desired { more: part.more, ..before }
            }
            Some(_) => return Err(Error::Mixed),
        };
        if !whole.full && !*full {
            return Err(Error::ChangesFirst);
        }
        if whole.more {
            self.parts = Some(whole);
            return Ok(None);
        }
        // The same version may come again with all orders, but not with changes only.
        let old = match whole.full {
            true => whole.generation < self.applied,
            false => whole.generation <= self.applied,
        };
        if old {
            return Ok(None);
        }
        *full = true;
        self.applied = whole.generation;
        whole.more = false;
        Ok(Some(whole))
    }

    /// Takes the addresses of the servers, as the cluster names them.
    pub fn learn_servers(&mut self, servers: Vec<String>) {
        self.dialing.learn(servers);
    }

    /// Notes that the node has a new registration, so that versions from before no longer count.
    pub fn registered_anew(&mut self) {
        self.applied = EntryId::default();
    }

    /// Notes that a connection ended or could not be made.
    pub fn closed(&mut self, id: SessionId, refusal: Option<&Refusal>, now: Boot) {
        if !self.is(id) {
            return;
        }
        let lasting = refusal.is_some_and(|refusal| refusal.is_lasting());
        if let (State::Greeting { since, .. }, Some(refusal)) = (&self.state, refusal)
            && let Some(at) = self.election.seen(refusal.sight, *since)
        {
            self.contact = self.contact.max(at);
        }
        // A server that says when to ask again expects a person to change something soon.
        let told_when = refusal.is_some_and(|refusal| refusal.retry_after > Millis(0));
        let longest =
            if lasting && !told_when { REFUSED_MAX } else { Millis(LOST_MAX.0.min(self.lease.0 / 2)) };
        let hint = refusal.and_then(|refusal| refusal.leader.clone()).filter(|hint| !hint.is_empty());
        let asked = refusal.map_or(Millis(0), |refusal| refusal.retry_after.min(REFUSED_MAX));
        let wait = self.dialing.failed(hint, longest).max(asked);
        self.parts = None;
        self.state = State::Waiting { until: now + wait };
    }

    /// Returns the next step that is due. Call it until it returns `None`.
    pub fn due(&mut self, now: Boot) -> Option<Step> {
        if self.wake() > now {
            return None;
        }
        match &mut self.state {
            State::Waiting { .. } => {
                self.id = SessionId(self.id.0 + 1);
                let address = self.dialing.address();
                self.state = State::Dialing { address: address.clone(), since: now };
                Some(Step::Dial { session: self.id, address })
            }
            State::Open { heartbeat_due, heard, resting, .. } if *heard + silence(self.lease) > now => {
                (*heartbeat_due, *resting) = (now + self.heartbeat, false);
                Some(Step::Heartbeat { session: self.id })
            }
            State::Dialing { .. } | State::Greeting { .. } | State::Open { .. } => {
                let session = self.id;
                self.closed(session, None, now);
                Some(Step::HangUp { session })
            }
        }
    }

    /// When to call [`Session::due`] next.
    pub fn wake(&self) -> Boot {
        match &self.state {
            State::Waiting { until } => *until,
            State::Dialing { since, .. } => *since + CONNECT_MAX,
            State::Greeting { since, .. } => *since + GREETING_MAX,
            State::Open { heartbeat_due, heard, .. } => (*heartbeat_due).min(*heard + silence(self.lease)),
        }
    }
}

/// How long an open session may be silent. This allows for two lost answers, and leaves time to find another
/// leader before the lease ends.
fn silence(lease: Millis) -> Millis {
    Millis(lease.0 * 3 / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session whose heartbeat at 0 was answered at 10, with a rest of three seconds.
    fn resting() -> Session {
        let mut session = Session::new(vec!["one".into()], 1, Boot(0), Boot(0));
        session.due(Boot(0));
        session.connected(SessionId(1), Boot(0));
        session.welcomed(LEASE, HEARTBEAT, Millis(0), Boot(0));
        assert_eq!(session.due(Boot(0)), BEAT);
        session.heard(Boot(10));
        session.rest(Millis(3_000));
        session
    }

    const BEAT: Option<Step> = Some(Step::Heartbeat { session: SessionId(1) });

    #[test]
    fn a_rest_puts_off_one_heartbeat_and_is_no_silence() {
        let mut session = resting();
        assert_eq!(session.due(Boot(3_999)), None);
        assert_eq!(session.due(Boot(4_000)), BEAT);
        session.heard(Boot(4_010));
        assert_eq!(session.wake(), Boot(5_000));

        let mut unanswered = resting();
        for at in [4_000, 5_000, 6_000] {
            assert_eq!(unanswered.due(Boot(at)), BEAT);
        }
        assert_eq!(unanswered.due(Boot(6_010)), Some(Step::HangUp { session: SessionId(1) }));
    }

    #[test]
    fn an_order_ends_a_rest_at_once() {
        let mut session = resting();
        session.heard(Boot(2_000));
        assert_eq!(session.due(Boot(2_000)), BEAT);
        assert_eq!(session.wake(), Boot(3_000));
    }

    #[test]
    fn an_outage_that_ends_early_no_longer_counts_as_contact() {
        let (now, hour) = (Boot(10_000), Millis(3_600_000));
        let mut session = Session::new(Vec::new(), 1, Boot(8_000), Boot(5_000_000));
        assert_eq!(session.contact(), Boot(5_000_000), "an earlier agent was told of an outage");
        session.heartbeat_acknowledged(Boot(9_000), LEASE, hour, now);
        assert_eq!(session.contact(), Boot(9_000) + hour);
        session.heartbeat_acknowledged(Boot(9_500), LEASE, Millis(0), now);
        assert_eq!(session.contact(), Boot(9_500));
        session.heartbeat_acknowledged(Boot(9_200), LEASE, hour, now);
        assert_eq!(session.contact(), Boot(9_500), "a late answer is no news");
    }
}
