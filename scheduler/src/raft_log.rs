//! The server's interface to the Raft log. It proposes commands, returns their replies, and serves linearizable reads.
//! It works on every member: a follower forwards writes to the leader.
//!
//! ```text
//!   Request ──> admission, rate_limit, disk_space, feature_level ──> audit ──> Raft ──> state_machine ──> views
//!      └── on a follower: peer_requests, retry ──> the leader
//! ```
//! This module depends on no other subsystem of the server, except for [`crate::clock`].

pub(crate) mod admission;
pub mod audit;
pub(crate) mod disk_space;
mod feature_level;
mod peer_requests;
pub mod rate_limit;
mod retry;
pub(crate) mod run_trace;
pub mod state_machine;
pub mod views;

use std::sync::Arc;

use berth_proto::convert::status::{self, detail, of_refusal};
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::driver::{ProposeError, ReadError, Role, Status};
use berth_raft::entry::EntryId;
use berth_raft::membership::MemberId;
use berth_raft::node::{Class, NodeHandle};
use berth_raft::transport;
use berth_state::State;
use berth_state::apply::first_answer;
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{Command, Envelope, Origin, Submit};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::id::RequestId;
use berth_types::time::Timestamp;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout_at;
use tracing::Instrument as _;
use tracing::field::{Empty, display};

use crate::clock::{Clocks, Doubt, Reading};
use disk_space::DiskSpace;
use rate_limit::{Pace, RateLimiter};
use retry::{Leadership, RetryState};
use views::{View, Views};

pub(crate) use peer_requests::this_release;
pub use retry::Deadlines;

/// How soon to retry a proposal that was refused because of a full disk, in milliseconds.
const RETRY_NO_ROOM_MS: u64 = 1_000;

/// The most requests that wait for a leader. More are refused at once.
const WAITING_MAX: usize = 256;

/// How soon to retry while this server's clock has not been compared with any peer's, in milliseconds.
const UNMEASURED_RETRY_MS: u64 = 50;

/// A command, with its key and its sender.
#[derive(Debug, Clone)]
pub struct Request {
    /// Makes it safe to repeat the request.
    pub key: Option<RequestId>,
    /// The name of the sender.
    pub actor: String,
    pub origin: Origin,
    pub command: Command,
    /// The address from which it came, or `local`; empty if nobody knows.
    pub from: String,
}

impl Request {
    /// A command that the leader proposes on its own.
    pub fn from_leader(command: Command) -> Request {
        Request {
            key: None,
            actor: "leader".to_owned(),
            origin: Origin::Leader,
            command,
            from: String::new(),
        }
    }

    /// A command that the leader proposes for the agent of this node.
    pub fn from_agent(node: &str, command: Command) -> Request {
        Request {
            key: None,
            actor: format!("node {node}"),
            origin: Origin::Agent,
            command,
            from: String::new(),
        }
    }

    /// The priority of the proposal, and its part in proposal batching.
    pub fn class(&self) -> Class {
        match (self.origin, &self.command) {
            (Origin::Client, Command::Submit(_) | Command::Upload(_) | Command::Emit(_)) => Class::Submission,
            (Origin::Client, _) => Class::Control,
            (Origin::Leader, Command::Place(_) | Command::Reserve(_)) => Class::Opener,
            (Origin::Agent | Origin::Leader, _) => Class::Urgent,
        }
    }

    /// The entry for the log, proposed in `term` at `time` by a member with this state.
    pub fn into_envelope(self, state: &State, term: u64, time: Timestamp) -> Envelope {
        let header = state.tables().header;
        let deed = (self.origin == Origin::Client).then(|| audit::of(state, &self.command)).flatten();
        Envelope {
            feature_level: header.feature_level,
            cluster_epoch: header.cluster_epoch,
            term,
            time,
            request: self.key,
            actor: self.actor,
            origin: self.origin,
            command: self.command,
            from: self.from,
            deed,
        }
    }
}

/// Access to the log and the views. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Log {
    node: NodeHandle<Arc<Applied>>,
    views: Views,
    clocks: Clocks,
    room: watch::Receiver<DiskSpace>,
    /// How fast tenants submit. Only used while this member leads.
    rates: Arc<RateLimiter>,
    /// Limits the requests that wait for a leader.
    waiting: Arc<Semaphore>,
}

impl Log {
    /// The log of this member. `room` is the free space on the member's disk. While the member leads, tenants
    /// may submit at this pace.
    pub fn new(
        node: NodeHandle<Arc<Applied>>,
        views: Views,
        clocks: Clocks,
        room: watch::Receiver<DiskSpace>,
        pace: Pace,
    ) -> Log {
        Log {
            node,
            views,
            clocks,
            room,
            rates: Arc::new(RateLimiter::new(pace)),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
        }
    }

    /// The time by this member's clock, and whether it is in doubt.
    pub fn time(&self) -> Reading {
        self.clocks.read()
    }

    pub fn node(&self) -> &NodeHandle<Arc<Applied>> {
        &self.node
    }

    /// The ids of all members, this one included.
    pub fn members(&self) -> Vec<MemberId> {
        self.node.status().borrow().membership.members().map(|member| member.id).collect()
    }

    /// The latest view of this member. It may be old.
    pub fn latest(&self) -> Arc<View> {
        self.views.latest()
    }

    pub fn views(&self) -> Views {
        self.views.clone()
    }

    /// Has a command applied for a client. Returns the index of its entry and the answer. This member's state
    /// then includes the entry. Only `Grant::write` calls this, so every such command was authorized.
    ///
    /// # Errors
    /// The refusal of the state machine, or why there is no answer.
    pub(crate) async fn write(
        &self,
        deadlines: Deadlines,
        request: Request,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let (index, reply) = self.write_at_leader(request, deadlines).await?;
        if let Reply::Refused(refusal) = reply {
            return Err(of_refusal(&refusal));
        }
        // From here on, this member's views include the entry.
        let lags = || {
            let why = "it was applied, but this server lags behind; ask again with the same key";
            detail(ErrorCode::OutcomeUnknown, why)
        };
        let applied = timeout_at(deadlines.answer, self.node.wait_applied(index)).await;
        applied.map_err(|_| lags())?.map_err(|_| lags())?;
        Ok((index, reply))
    }

    /// Tries until there is an answer. Tries again only when the leader changes and a repeated write is safe.
    async fn write_at_leader(
        &self,
        request: Request,
        deadlines: Deadlines,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let mut tries = RetryState::new(request.key.is_some());
        loop {
            let before = Leadership::of(&self.node.status().borrow());
            let here = self.node.status().borrow().role == Role::Leader;
            let this_try = Deadlines::of_try().within(deadlines);
            let tried = match here {
                true => self.write_here(request.clone(), this_try).await,
                false => self.forward(request.clone(), this_try).await,
            };
            let error = match tried {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if !tries.failed(&error) || !self.may_try_again(before, deadlines).await {
                return Err(tries.answer(error));
            }
        }
    }

    /// Waits for another leadership after a failed try. Returns `false` if there is no time left, or if too
    /// many requests wait.
    async fn may_try_again(&self, before: Leadership, deadlines: Deadlines) -> bool {
        let Ok(_place) = self.waiting.try_acquire() else { return false };
        before.gives_way(self.node.status(), deadlines.leader).await
    }

    /// A view with everything that was committed when the call began; with `stale_ok` the latest view here.
    ///
    /// # Errors
    /// When no leader confirms the read in time.
    pub async fn read(&self, stale_ok: bool) -> Result<Arc<View>, ErrorDetail> {
        self.read_within(Deadlines::from_now(), stale_ok).await
    }

    /// Like [`Log::read`], with the time limits of a request that came earlier.
    ///
    /// # Errors
    /// Those of [`Log::read`].
    pub async fn read_within(&self, deadlines: Deadlines, stale_ok: bool) -> Result<Arc<View>, ErrorDetail> {
        if stale_ok {
            return Ok(self.latest());
        }
        loop {
            let before = Leadership::of(&self.node.status().borrow());
            let asked = timeout_at(deadlines.answer, self.node.read_index()).await;
            let error = match asked.unwrap_or(Err(ReadError::Timeout)) {
                Ok(index) => {
                    let mut views = self.views.clone();
                    let stopping = || detail(ErrorCode::NoLeader, "this server is stopping");
                    return views.at_least(index).await.ok_or_else(stopping);
                }
                Err(error) => error,
            };
            let another = matches!(error, ReadError::NotLeader { .. });
            if !another || !self.may_try_again(before, deadlines).await {
                return Err(of_read(&error));
            }
        }
    }

    /// Proposes a command in `term` and waits until it is applied.
    ///
    /// # Errors
    /// When this member does not lead in that term, or the log accepts nothing now. A server that has just
    /// started accepts nothing until its clock was compared with a peer's.
    pub async fn propose(
        &self,
        term: u64,
        request: Request,
    ) -> Result<(EntryId, Arc<Applied>), ProposeError> {
        if !self.room().admits(&request.command) {
            return Err(ProposeError::Busy { retry_after_ms: RETRY_NO_ROOM_MS });
        }
        let Reading { time, doubt } = self.time();
        if doubt == Some(Doubt::Unmeasured) {
            return Err(ProposeError::Busy { retry_after_ms: UNMEASURED_RETRY_MS });
        }
        let class = request.class();
        let span = tracing::debug_span!(
            "raft.propose",
            term,
            command = request.command.variant_name(),
            key = request.key.map(display),
            index = Empty
        );
        let target = run_trace::run_of_command(&request.command);
        let envelope = request.into_envelope(&self.latest().state, term, time);
        let proposal = self.node.propose_as(class, term, feature_level::entry(&envelope)?.into());
        let outcome = proposal.instrument(span.clone()).await;
        span.in_scope(|| match &outcome {
            Ok((entry, applied)) => {
                span.record("index", entry.index);
                let run = target.or(run_trace::run_of_reply(&applied.reply)).map(display);
                tracing::debug!(run, reply = applied.reply.variant_name(), "proposal applied");
            }
            Err(error) => tracing::debug!(run = target.map(display), %error, "proposal failed"),
        });
        outcome
    }

    /// The free space on this member's disk.
    pub fn room(&self) -> DiskSpace {
        *self.room.borrow()
    }

    /// Whether this member leads and has applied the first entry of its term.
    pub fn leads(&self) -> bool {
        self.node.status().borrow().leader_ready_term.is_some()
    }

    async fn write_here(&self, request: Request, deadlines: Deadlines) -> Result<(u64, Reply), ErrorDetail> {
        let term = self.term_led(deadlines).await?;
        self.set_first_level(term).await;
        let view = self.latest();
        // A repeated request gets its first answer without a write, even if the command would now be refused.
        let known = request.key.and_then(|key| first_answer(&view.state, key, &request.command));
        if let Some(first) = known {
            return Ok((view.applied.index, first));
        }
        if let Command::Upload(part) = &request.command
            && part.part > 0
            && view.state.has_part(part)
        {
            // The first part is written each time, so that the folder stays.
            return Ok((view.applied.index, Reply::Done));
        }
        if let Some(objection) = self.objection(&view.state, &request.command) {
            return Err(objection);
        }
        let late = |_| {
            let why = "the leader could not have it applied in time; ask again with the same key";
            detail(ErrorCode::OutcomeUnknown, why)
        };
        let proposed = timeout_at(deadlines.answer, self.propose(term, request)).await.map_err(late)?;
        let (entry, applied) = proposed.map_err(|error| self.why_not_proposed(&error))?;
        Ok((entry.index, applied.reply.clone()))
    }

    /// A leader that hands leadership over is busy only for a moment. The error sends the request to the next
    /// leader.
    fn why_not_proposed(&self, error: &ProposeError) -> ErrorDetail {
        let hands_over = self.node.status().borrow().handing_over;
        match error {
            ProposeError::Busy { .. } if hands_over => {
                detail(ErrorCode::NotLeader, "this member hands its leadership over")
            }
            error => of_propose(error),
        }
    }

    /// Why this member, as the leader, refuses a command before the state machine sees it.
    fn objection(&self, state: &State, command: &Command) -> Option<ErrorDetail> {
        if !self.room().admits(command) {
            return Some(detail(
                ErrorCode::DiskFull,
                "the disk of the leader is almost full: free some room there (`berth operator status` says which server leads)",
            ));
        }
        if let Some(refusal) = feature_level::refusal(state, command) {
            return Some(refusal);
        }
        if let Command::Emit(emit) = command {
            return self.too_fast(state, &emit.tenant);
        }
        let Command::Submit(Submit { tenant, job, spec, .. }) = command else { return None };
        self.too_fast(state, tenant).or_else(|| match spec {
            Some(spec) => admission::refusal(state, spec),
            None => admission::refusal_to_start(state, tenant, job),
        })
    }

    fn too_fast(&self, state: &State, tenant: &str) -> Option<ErrorDetail> {
        // The state machine reports an unknown tenant.
        let handle = state.tenant_named(tenant)?;
        let wait = self.rates.admit(state, handle, std::time::Instant::now()).err()?;
        let why = format!("tenant {tenant} submits too fast; try again in {} ms", wait.as_millis());
        let retry_after_ms = Some(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).max(1));
        Some(ErrorDetail { retry_after_ms, ..detail(ErrorCode::Overloaded, why) })
    }

    /// The term in which this member leads. Waits if the member was just elected, because it only needs the
    /// first entry of its term.
    async fn term_led(&self, deadlines: Deadlines) -> Result<u64, ErrorDetail> {
        let mut status = self.node.status();
        let settled = |now: &Status| now.role != Role::Leader || now.leader_ready_term.is_some();
        let waits = !settled(&status.borrow());
        if waits {
            let full =
                |_| detail(ErrorCode::NoLeader, "the leader was elected just now, and many wait for it");
            let _place = self.waiting.try_acquire().map_err(full)?;
            // After a time-out, the term is still missing below.
            let _ = timeout_at(deadlines.leader, status.wait_for(settled)).await;
        }
        let term = status.borrow().leader_ready_term;
        term.ok_or_else(|| detail(ErrorCode::NotLeader, "this member does not lead"))
    }
}

/// The message for a leader that did not answer.
const UNANSWERED: &str = "the leader did not answer in time; ask again with the same key";

/// When to retry at a server where too many requests wait for the leader, in milliseconds.
const QUEUE_RETRY_MS: u64 = 200;

fn of_propose(error: &ProposeError) -> ErrorDetail {
    match error {
        ProposeError::NotLeader { .. } => detail(ErrorCode::NotLeader, error.to_string()),
        ProposeError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
        ProposeError::TooLarge { .. } => detail(ErrorCode::Invalid, error.to_string()),
        ProposeError::Unknown | ProposeError::Stopped => detail(ErrorCode::OutcomeUnknown, error.to_string()),
    }
}

fn of_read(error: &ReadError) -> ErrorDetail {
    match error {
        ReadError::NotLeader { leader: Some(_) } => detail(ErrorCode::NotLeader, "the leader did not answer"),
        ReadError::NotLeader { leader: None } => detail(ErrorCode::NoLeader, "no leader is known here"),
        ReadError::Timeout | ReadError::Stopped => detail(ErrorCode::NoLeader, error.to_string()),
        ReadError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
    }
}

fn of_transport(error: &transport::Error) -> ErrorDetail {
    match error {
        transport::Error::NoLeader | transport::Error::UnknownMember(_) => {
            detail(ErrorCode::NoLeader, "no leader is known here; nothing was applied")
        }
        transport::Error::Overloaded { .. } => overloaded(error, QUEUE_RETRY_MS),
        transport::Error::Unanswered { .. } => detail(ErrorCode::OutcomeUnknown, UNANSWERED),
        transport::Error::Failed { status, .. } => status::from_status(status).unwrap_or_else(|| {
            // The connection may have broken after the leader accepted the request.
            detail(ErrorCode::OutcomeUnknown, "the leader did not answer")
        }),
    }
}

fn overloaded(why: &impl ToString, retry_after_ms: u64) -> ErrorDetail {
    ErrorDetail { retry_after_ms: Some(retry_after_ms), ..detail(ErrorCode::Overloaded, why.to_string()) }
}
