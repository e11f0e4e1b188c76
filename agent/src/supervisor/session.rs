//! The state machine of the connection to the leader. [`dialing`] selects the server, and [`election`] detects leader elections.
//!
//! ```text
//! Waiting --> Dialing --> Handshaking --welcome--> Open
//!    ^___________|____________|____________________|   rejected, closed or timed out
//! ```
//!
//! It does no I/O: the supervisor reports events through the `on_` methods, and performs the steps that
//! `poll` returns. Heartbeats renew the node's *lease*, the time for which the servers consider it alive. Two
//! values outlast a connection:
//!
//! - The time of the last *contact* with the servers, from which attempts' disconnect timeouts are measured.
//! - The last applied *generation* (version) of the desired state, which is the set of attempts that this
//!   node should run. A large generation arrives in several parts, which `receive_part` joins.

use berth_types::id::EntryId;
use berth_types::time::Millis;

use crate::clock::BootTime;
use crate::protocol::{Desired, Rejection, ServerAddress};
use dialing::ServerSelector;
use election::Election;
use timeouts::Timeouts;

pub mod dialing;
pub mod election;
mod timeouts;

/// The initial timeouts; see [`Timeouts`].
const CONNECT_TIMEOUT: Millis = Millis(2_000);
const HANDSHAKE_TIMEOUT: Millis = Millis(5_000);
/// The agents of a failed leader spread their first connections over this time, which is shorter than an election.
const RECONNECT_JITTER: Millis = Millis(250);
/// Maximum backoff after a rejection that requires operator action.
const REJECTED_BACKOFF_MAX: Millis = Millis(30_000);
/// Maximum backoff after a failed connection. It is shorter than any lease, so that after a total server
/// outage, agents reconnect before the new leader declares their nodes lost.
const RECONNECT_BACKOFF_MAX: Millis = Millis(2_500);
/// The lease duration and heartbeat interval that apply until the first `Welcome` message.
const DEFAULT_LEASE: Millis = Millis(5_000);
const DEFAULT_HEARTBEAT: Millis = Millis(1_000);
/// Lower bounds on what a server may ask for, so that the agent never spins.
const LEASE_MIN: Millis = Millis(100);
const HEARTBEAT_MIN: Millis = Millis(10);

/// Identifies one connection, so that late messages from an earlier one can be ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// The stage of the connection. In `Open`, `full` is true once the full desired state has arrived, and `idle`
/// is true while `extend_idle` has postponed the next heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Waiting { until: BootTime },
    Dialing { address: String, since: BootTime },
    Handshaking { address: String, since: BootTime },
    Open { heartbeat_due: BootTime, last_received: BootTime, full: bool, idle: bool },
}

/// An action that the session requests from the supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Open a connection.
    Dial { session: SessionId, address: String },
    /// Close a connection that has timed out.
    Close { session: SessionId },
    /// Send a heartbeat.
    Heartbeat { session: SessionId },
}

/// A protocol violation in the desired state updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("received an incremental update before the full desired state")]
    DeltaBeforeFull,
    #[error("received interleaved parts of two generations of the desired state")]
    MixedGenerations,
}

#[derive(Debug)]
pub struct Session {
    dialing: ServerSelector,
    timeouts: Timeouts,
    id: SessionId,
    state: State,
    lease: Millis,
    heartbeat: Millis,
    /// Time of the last contact with the servers: when the last acknowledged message was sent or, if later,
    /// when the cluster was last known to have no leader.
    contact: BootTime,
    /// End of the maintenance window, according to the leader's latest response.
    maintenance_until: BootTime,
    /// Send time of the message that the latest response acknowledged.
    last_acked: BootTime,
    election: Election,
    applied: EntryId,
    /// The parts of a generation of the desired state that have arrived so far, merged.
    parts: Option<Desired>,
}

impl Session {
    /// Creates a session that dials immediately. `contact` is the time of the last contact with the servers,
    /// as last returned by [`Session::contact`].
    pub fn new(servers: Vec<String>, seed: u64, now: BootTime, contact: BootTime) -> Session {
        Session {
            dialing: ServerSelector::new(servers, seed),
            timeouts: Timeouts::default(),
            id: SessionId(0),
            state: State::Waiting { until: now },
            lease: DEFAULT_LEASE,
            heartbeat: DEFAULT_HEARTBEAT,
            contact: contact.min(now),
            maintenance_until: contact,
            last_acked: BootTime(0),
            election: Election::default(),
            applied: EntryId::default(),
            parts: None,
        }
    }

    /// Returns the session ID if the leader has accepted the session.
    pub fn open_id(&self) -> Option<SessionId> {
        matches!(self.state, State::Open { .. }).then_some(self.id)
    }

    /// Returns true if the session is open, and the leader has sent the full desired state in it.
    pub fn has_desired_state(&self) -> bool {
        matches!(self.state, State::Open { full: true, .. })
    }

    /// Returns true if `id` is the current connection.
    pub fn is_current(&self, id: SessionId) -> bool {
        self.id == id && !matches!(self.state, State::Waiting { .. })
    }

    /// Returns true while waiting for the response to the `Hello` message.
    pub fn is_handshaking(&self) -> bool {
        matches!(self.state, State::Handshaking { .. })
    }

    /// Returns true if a `Welcome` message is valid now, either as the response to `Hello` or to re-register
    /// the node in an open session.
    pub fn accepts_welcome(&self) -> bool {
        matches!(self.state, State::Handshaking { .. } | State::Open { .. })
    }

    /// Returns the last contact: the latest time at which the servers knew this node to be alive, which is
    /// the send time of the last acknowledged message. Elections and maintenance windows count as contact
    /// too, because no server can respond during them, so the result may be in the future.
    ///
    /// The result moves backward if a response reports that a maintenance window ended early.
    pub fn contact(&self) -> BootTime {
        self.contact.max(self.maintenance_until)
    }

    /// Returns the time left in the maintenance window.
    pub fn maintenance_remaining(&self, now: BootTime) -> Millis {
        self.maintenance_until.since(now)
    }

    /// Records the leader's response to a message sent at `sent`. `maintenance` is the time left in the
    /// maintenance window.
    fn record_ack(&mut self, sent: BootTime, maintenance: Millis) {
        self.contact = self.contact.max(sent);
        if sent >= self.last_acked {
            self.last_acked = sent;
            self.maintenance_until = sent + maintenance;
        }
    }

    /// Returns the last applied generation of the desired state.
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// Returns the duration of the node's lease.
    pub fn lease(&self) -> Millis {
        self.lease
    }

    /// Handles an established connection. Returns true if the `Hello` message must be sent now.
    pub fn on_connected(&mut self, id: SessionId, now: BootTime) -> bool {
        match &self.state {
            State::Dialing { address, .. } if self.id == id => {
                self.state = State::Handshaking { address: address.clone(), since: now };
                true
            }
            State::Waiting { .. }
            | State::Dialing { .. }
            | State::Handshaking { .. }
            | State::Open { .. } => false,
        }
    }

    /// Handles a `Welcome` message, which either responds to `Hello` or re-registers the node. The next
    /// heartbeat is due immediately, and the leader resends all assignments. `maintenance` is the time left
    /// in the maintenance window.
    pub fn on_welcome(&mut self, lease: Millis, heartbeat: Millis, maintenance: Millis, now: BootTime) {
        match &self.state {
            State::Handshaking { address, since } => {
                self.dialing.on_success(address);
                let since = *since;
                self.record_ack(since, maintenance);
            }
            State::Open { .. } => {}
            State::Waiting { .. } | State::Dialing { .. } => return,
        }

        self.lease = lease.max(LEASE_MIN);
        self.heartbeat = Millis(heartbeat.0.clamp(HEARTBEAT_MIN.0, self.lease.0 / 2));
        self.parts = None;
        self.state = State::Open { heartbeat_due: now, last_received: now, full: false, idle: false };
    }

    /// Handles any message from the leader. If the node was idle, the next heartbeat becomes due immediately,
    /// because a new attempt requires recent contact with the servers.
    pub fn on_message(&mut self, now: BootTime) {
        if let State::Open { last_received, heartbeat_due, idle, .. } = &mut self.state {
            *last_received = now;
            if std::mem::take(idle) {
                *heartbeat_due = now;
            }
        }
    }

    /// Delays the next heartbeat, and extends the response timeout by the same amount.
    pub fn extend_idle(&mut self, duration: Millis) {
        if let State::Open { last_received, heartbeat_due, idle, .. } = &mut self.state {
            let duration = duration.min(self.lease);
            *last_received = *last_received + duration;
            *heartbeat_due = *heartbeat_due + duration;
            *idle = true;
        }
    }

    /// Handles the acknowledgment of the heartbeat sent at `sent`.
    pub fn on_heartbeat_ack(&mut self, sent: BootTime, lease: Millis, maintenance: Millis, now: BootTime) {
        if sent <= now {
            self.timeouts.on_heartbeat_ack(now.since(sent));
            self.record_ack(sent, maintenance);
            self.lease = lease.max(LEASE_MIN);
        }
    }

    /// Accepts one part of a desired state generation. Returns the merged generation once it is complete,
    /// unless it is stale.
    ///
    /// # Errors
    /// See [`Error`]. The caller must close the session.
    pub fn receive_part(&mut self, part: Desired) -> Result<Option<Desired>, Error> {
        let State::Open { full, .. } = &mut self.state else { return Ok(None) };

        let mut merged = match self.parts.take() {
            None => part,
            Some(mut before) if before.generation == part.generation && before.full == part.full => {
                before.set.extend(part.set);
                before.forget.extend(part.forget);
                before.volumes.extend(part.volumes);
                Desired { more: part.more, ..before }
            }
            Some(_) => return Err(Error::MixedGenerations),
        };

        if !merged.full && !*full {
            return Err(Error::DeltaBeforeFull);
        }
        if merged.more {
            self.parts = Some(merged);
            return Ok(None);
        }

        // The current generation may be resent in full, but not as a delta.
        let is_stale =
            if merged.full { merged.generation < self.applied } else { merged.generation <= self.applied };
        if is_stale {
            return Ok(None);
        }

        *full = true;
        self.applied = merged.generation;
        merged.more = false;
        Ok(Some(merged))
    }

    /// Returns the configured and the advertised server addresses.
    pub fn servers(&self) -> Vec<String> {
        self.dialing.addresses()
    }

    /// Returns the TCP addresses at which clients reach the servers, with the standbys last.
    pub fn client_addresses(&self) -> &[String] {
        self.dialing.client_addresses()
    }

    /// Returns the addresses that the cluster last advertised, with the standbys last.
    pub fn advertised_servers(&self) -> &[String] {
        self.dialing.advertised()
    }

    /// Updates the server addresses with those that the cluster advertises.
    pub fn update_servers(&mut self, servers: Vec<ServerAddress>) {
        self.dialing.update(servers);
    }

    /// Forgets which generation of the desired state was last applied. Called when the cluster's epoch
    /// changes, because a restored cluster may continue from an earlier generation.
    pub fn reset_generation(&mut self) {
        self.applied = EntryId::default();
    }

    /// Handles a closed or failed connection.
    pub fn on_closed(&mut self, id: SessionId, rejection: Option<&Rejection>, now: BootTime) {
        if !self.is_current(id) {
            return;
        }

        let wait = match rejection {
            Some(rejection) => self.on_rejection(rejection),
            None => self.on_connection_lost(),
        };
        self.parts = None;
        self.state = State::Waiting { until: now + wait };
    }

    /// Records what a rejection says about the servers. Returns the delay before the next connection.
    fn on_rejection(&mut self, rejection: &Rejection) -> Millis {
        if let State::Handshaking { address, since } = &self.state {
            // While the cluster has no leader, nobody can declare this node lost, so that time counts as
            // contact.
            if let Some(leaderless_at) = self.election.observe(rejection.election, *since) {
                self.contact = self.contact.max(leaderless_at);
            }
            self.dialing.on_response(address);
        }

        let leader = rejection.leader.clone().filter(|address| !address.is_empty());
        self.timeouts.on_rejection(leader.as_deref());

        // A server that sets `retry_after` expects an operator to intervene soon.
        let is_lasting = rejection.is_permanent() && rejection.retry_after == Millis(0);
        let max_backoff = if is_lasting { REJECTED_BACKOFF_MAX } else { self.reconnect_backoff_max() };
        let retry_after = rejection.retry_after.min(REJECTED_BACKOFF_MAX);
        self.dialing.on_failure(leader, max_backoff).max(retry_after)
    }

    /// Returns the delay after a connection that has ended without a rejection.
    fn on_connection_lost(&mut self) -> Millis {
        let max_backoff = self.reconnect_backoff_max();
        let backoff = self.dialing.on_failure(None, max_backoff);
        if self.open_id().is_none() {
            return backoff;
        }

        let jitter = self.dialing.random_delay(self.timeouts.scale(RECONNECT_JITTER));
        backoff.max(jitter)
    }

    fn reconnect_backoff_max(&self) -> Millis {
        RECONNECT_BACKOFF_MAX.min(Millis(self.lease.0 / 2))
    }

    /// Returns the next step that is due. Call it until it returns `None`.
    pub fn poll(&mut self, now: BootTime) -> Option<Step> {
        if self.next_wakeup() > now {
            return None;
        }

        match &mut self.state {
            State::Waiting { .. } => {
                self.id = SessionId(self.id.0 + 1);
                let address = self.dialing.next_address();
                self.timeouts.on_dial(&address);
                self.state = State::Dialing { address: address.clone(), since: now };
                Some(Step::Dial { session: self.id, address })
            }
            State::Open { heartbeat_due, last_received, idle, .. }
                if *last_received + self.timeouts.scale(response_timeout(self.lease)) > now =>
            {
                *heartbeat_due = now + self.heartbeat;
                *idle = false;
                Some(Step::Heartbeat { session: self.id })
            }
            // A wakeup that is due for any other reason is a timeout.
            State::Dialing { .. } | State::Handshaking { .. } | State::Open { .. } => {
                let session = self.id;
                self.on_closed(session, None, now);
                self.timeouts.on_timeout();
                Some(Step::Close { session })
            }
        }
    }

    /// Returns when to call [`Session::poll`] next.
    pub fn next_wakeup(&self) -> BootTime {
        match &self.state {
            State::Waiting { until } => *until,
            State::Dialing { since, .. } => *since + self.timeouts.scale(CONNECT_TIMEOUT),
            State::Handshaking { since, .. } => *since + self.timeouts.scale(HANDSHAKE_TIMEOUT),
            State::Open { heartbeat_due, last_received, .. } => {
                (*heartbeat_due).min(*last_received + self.timeouts.scale(response_timeout(self.lease)))
            }
        }
    }
}

/// Returns how long an open session may initially go without a message from the leader. This tolerates two lost
/// responses and leaves time to find another leader before the lease expires.
fn response_timeout(lease: Millis) -> Millis {
    Millis(lease.0 * 3 / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a session whose heartbeat at 0 ms was acknowledged at 10 ms, with an idle interval of three
    /// seconds.
    fn idle_session() -> Session {
        let mut session = Session::new(vec!["one".into()], 1, BootTime(0), BootTime(0));
        session.poll(BootTime(0));
        session.on_connected(SessionId(1), BootTime(0));
        session.on_welcome(DEFAULT_LEASE, DEFAULT_HEARTBEAT, Millis(0), BootTime(0));
        assert_eq!(session.poll(BootTime(0)), HEARTBEAT_STEP);
        session.on_message(BootTime(10));
        session.extend_idle(Millis(3_000));
        session
    }

    const HEARTBEAT_STEP: Option<Step> = Some(Step::Heartbeat { session: SessionId(1) });

    #[test]
    fn idle_interval_delays_one_heartbeat_without_timing_out() {
        let mut session = idle_session();
        assert_eq!(session.poll(BootTime(3_999)), None);
        assert_eq!(session.poll(BootTime(4_000)), HEARTBEAT_STEP);
        session.on_message(BootTime(4_010));
        assert_eq!(session.next_wakeup(), BootTime(5_000));

        let mut unanswered = idle_session();
        for at in [4_000, 5_000, 6_000] {
            assert_eq!(unanswered.poll(BootTime(at)), HEARTBEAT_STEP);
        }
        assert_eq!(unanswered.poll(BootTime(6_010)), Some(Step::Close { session: SessionId(1) }));
    }

    /// Advances to the next connection, and returns its ID and its start.
    fn dial(session: &mut Session) -> (SessionId, BootTime) {
        let now = session.next_wakeup();
        let Some(Step::Dial { session: id, .. }) = session.poll(now) else { panic!("{session:?}") };
        (id, now)
    }

    /// Leaves the connection unanswered, and returns when it is closed.
    fn time_out(session: &mut Session) -> BootTime {
        let closed = (0..100).find_map(|_| {
            let now = session.next_wakeup();
            matches!(session.poll(now), Some(Step::Close { .. })).then_some(now)
        });
        closed.unwrap()
    }

    #[test]
    fn each_timeout_doubles_up_to_a_limit() {
        for (is_connected, is_welcomed, initial) in
            [(false, false, 2_000), (true, false, 5_000), (true, true, 3_000)]
        {
            let mut session = Session::new(vec!["one".into()], 1, BootTime(0), BootTime(0));
            for factor in [1, 2, 4, 8, 8] {
                let (id, start) = dial(&mut session);
                if is_connected {
                    session.on_connected(id, start);
                }
                if is_welcomed {
                    session.on_welcome(DEFAULT_LEASE, DEFAULT_HEARTBEAT, Millis(0), start);
                }
                assert_eq!(time_out(&mut session).since(start), Millis(initial * factor));
            }
        }
    }

    #[test]
    fn only_prompt_responses_reset_the_timeouts() {
        for (round_trip, timeout) in [(10, 3_000), (2_000, 6_000)] {
            let mut session = idle_session();
            time_out(&mut session);
            let (id, start) = dial(&mut session);
            session.on_connected(id, start);
            session.on_welcome(DEFAULT_LEASE, DEFAULT_HEARTBEAT, Millis(0), start);

            for _ in 0..10 {
                session.on_heartbeat_ack(start, DEFAULT_LEASE, Millis(0), start + Millis(round_trip));
            }
            assert_eq!(time_out(&mut session).since(start), Millis(timeout));
        }
    }

    #[test]
    fn agents_of_a_failed_leader_do_not_reconnect_together() {
        let reconnect = |seed| {
            let mut session = Session::new(vec!["one".into()], seed, BootTime(0), BootTime(0));
            let (id, now) = dial(&mut session);
            session.on_connected(id, now);
            session.on_welcome(DEFAULT_LEASE, DEFAULT_HEARTBEAT, Millis(0), now);
            session.on_closed(id, None, now);
            session.next_wakeup().since(now)
        };
        let delays: std::collections::BTreeSet<Millis> = (0..100).map(reconnect).collect();
        assert!(delays.len() > 50 && delays.last() <= Some(&RECONNECT_JITTER), "{delays:?}");
    }

    #[test]
    fn message_ends_idle_interval() {
        let mut session = idle_session();
        session.on_message(BootTime(2_000));
        assert_eq!(session.poll(BootTime(2_000)), HEARTBEAT_STEP);
        assert_eq!(session.next_wakeup(), BootTime(3_000));
    }

    #[test]
    fn maintenance_window_ending_early_moves_contact_back() {
        let now = BootTime(10_000);
        let hour = Millis(3_600_000);
        let mut session = Session::new(Vec::new(), 1, BootTime(8_000), BootTime(5_000_000));
        assert_eq!(
            session.contact(),
            BootTime(5_000_000),
            "the maintenance window carries over from the previous process"
        );

        session.on_heartbeat_ack(BootTime(9_000), DEFAULT_LEASE, hour, now);
        assert_eq!(session.contact(), BootTime(9_000) + hour);

        session.on_heartbeat_ack(BootTime(9_500), DEFAULT_LEASE, Millis(0), now);
        assert_eq!(session.contact(), BootTime(9_500));

        session.on_heartbeat_ack(BootTime(9_200), DEFAULT_LEASE, hour, now);
        assert_eq!(session.contact(), BootTime(9_500), "an out-of-order response is ignored");
    }
}
