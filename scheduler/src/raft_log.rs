//! The server's interface to the Raft log. It proposes commands, returns their replies, and serves linearizable reads.
//! It works on every member: a follower forwards writes to the leader.
//!
//! ```text
//!   Request ──> admission, rate_limit, disk_space, feature_level ──> audit ──> Raft ──> state_machine ──> views
//!      └── on a follower: peer_requests, retry ──> the leader
//! ```
//! This module depends on no other subsystem of the server, except for [`crate::clock`].
//!
//! Clients' commands enter through `write`, which finds the leader, retries where that is safe, and applies
//! the admission checks and rate limits. The leader's own commands and agents' reports go straight to
//! `propose`. Reads return a *view*, which is an immutable copy of the state.
//!
//! A leader is *fenced* if the standby site has been silent for longer than `fence_after`. That site may have
//! taken over, so the leader then accepts only membership changes.

pub(crate) mod admission;
pub mod audit;
pub(crate) mod disk_space;
mod feature_level;
mod identity;
mod peer_requests;
mod poison_entries;
pub mod rate_limit;
mod retry;
pub(crate) mod run_logging;
pub mod state_machine;
pub mod views;

use std::sync::Arc;

use berth_proto::convert::status::{self, detail, from_rejection};
use berth_proto::time::duration;
use berth_proto::v1::{ErrorCode, ErrorDetail};
use berth_raft::driver::{ProposeError, ReadError, Role, Status};
use berth_raft::entry::EntryId;
use berth_raft::membership::{MemberId, Membership};
use berth_raft::node::{NodeHandle, Priority};
use berth_raft::transport;
use berth_state::State;
use berth_state::apply::{cached_reply, poison};
use berth_types::command::reply::{Applied, Reply};
use berth_types::command::{Command, Envelope, Origin, Submit};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::encoding::stored;
use berth_types::id::{JobHandle, RequestId};
use berth_types::model::Token;
use berth_types::time::{Millis, Timestamp};
use tokio::sync::watch;
use tokio::time::timeout_at;
use tracing::Instrument as _;
use tracing::field::{Empty, display};

use crate::clock::{self, BootTime, ClockSkew, Clocks, JUMP_THRESHOLD, Reading};
use disk_space::DiskSpace;
use rate_limit::{KvCall, RateLimit, RateLimiter};
use retry::{Leadership, RetryState};
use views::{View, Views};

pub(crate) use peer_requests::this_release;
pub use retry::Deadlines;

/// Retry delay for a proposal rejected because the disk is full.
const DISK_FULL_RETRY_MS: u64 = 1_000;

/// Retry delay for a command of the leader or an agent that repeats a skipped entry.
const HELD_RETRY_MS: u64 = 5_000;

/// Retry delay while this server's clock has not yet been compared with a peer's.
const UNMEASURED_RETRY_MS: u64 = 50;

const MINUTE_MS: u64 = 60_000;

/// A command with its idempotency key and sender.
#[derive(Debug, Clone)]
pub struct Request {
    /// The idempotency key, which makes retries safe.
    pub key: Option<RequestId>,
    /// The name of the sender.
    pub actor: String,
    pub origin: Origin,
    pub command: Command,
    /// The client's address, `local` for the Unix socket, or empty if unknown.
    pub from: String,
}

impl Request {
    /// Creates a request for a command that the leader initiates.
    pub fn from_leader(command: Command) -> Request {
        Request {
            key: None,
            actor: "leader".to_owned(),
            origin: Origin::Leader,
            command,
            from: String::new(),
        }
    }

    /// Creates a request that the leader proposes on behalf of a node's agent.
    pub fn from_agent(node: &str, command: Command) -> Request {
        Request {
            key: None,
            actor: format!("node {node}"),
            origin: Origin::Agent,
            command,
            from: String::new(),
        }
    }

    /// Returns the proposal's priority, which also determines how it is batched.
    pub fn priority(&self) -> Priority {
        match (self.origin, &self.command) {
            (
                Origin::Client | Origin::Operator,
                Command::Submit(_)
                | Command::ReserveBlobs { .. }
                | Command::CommitBlobs(_)
                | Command::Emit(_),
            ) => Priority::Submission,
            (Origin::Client | Origin::Operator, _) | (_, Command::WriteKv { .. }) => Priority::Control,
            (Origin::Leader, Command::Place(_) | Command::Reserve(_)) => Priority::BatchTrigger,
            (Origin::Agent | Origin::Leader, _) => Priority::Urgent,
        }
    }

    /// Builds the log entry for a proposal in `term` at the cluster time `time`, based on this state.
    pub fn into_envelope(self, state: &State, term: u64, time: Timestamp) -> Envelope {
        let header = state.tables().header;
        let is_audited = matches!(self.origin, Origin::Client | Origin::Operator);
        let audit_event = if is_audited { audit::event_for(state, &self.command) } else { None };

        Envelope {
            feature_level: header.feature_level,
            cluster_epoch: header.cluster_epoch,
            term,
            time: state.entry_time(time),
            request: self.key,
            actor: self.actor,
            origin: self.origin,
            command: self.command,
            from: self.from,
            audit_event,
        }
    }
}

/// A handle to the Raft log and the state views. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Log {
    node: NodeHandle<Arc<Applied>>,
    views: Views,
    clocks: Clocks,
    disk_space: watch::Receiver<DiskSpace>,
    /// Per-tenant rate limits. Writes are counted only on the leader.
    rate_limiter: Arc<RateLimiter>,
    /// When the latest successful linearizable read began, or `None` before the first. This member has
    /// applied everything that was committed before that time.
    confirmed: watch::Sender<Option<BootTime>>,
}

impl Log {
    /// Waits until an operator has required authentication. Never returns if the server stops first.
    pub(crate) async fn auth_required(&self) {
        let mut views = self.views();
        loop {
            let view = views.latest();
            if view.state.tables().header.auth_required {
                return;
            }

            let next = view.applied.index + 1;
            drop(view);
            if views.at_least(next).await.is_none() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Creates the handle. `disk_space` reports this member's free space. `rate_limit` is the default
    /// per-tenant limit for writes, which applies while this member is the leader.
    pub fn new(
        node: NodeHandle<Arc<Applied>>,
        views: Views,
        clocks: Clocks,
        disk_space: watch::Receiver<DiskSpace>,
        rate_limit: RateLimit,
    ) -> Log {
        let rate_limiter = Arc::new(RateLimiter::new(rate_limit));
        Log { node, views, clocks, disk_space, rate_limiter, confirmed: watch::Sender::default() }
    }

    /// Returns the wall-clock time and any suspected clock skew. To compare the present with a timestamp in the
    /// state, use [`Clocks::cluster_time`] instead.
    pub fn time(&self) -> Reading {
        self.clocks.read()
    }

    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Returns the warning for operators if cluster time is far ahead of the wall clock.
    pub fn time_ahead_alarm(&self) -> Option<String> {
        let lead = self.clocks.lead(&self.latest().state);
        if lead <= JUMP_THRESHOLD || self.time().skew == Some(ClockSkew::Unmeasured) {
            return None;
        }

        // Round to minutes, so that all servers report the same text.
        let lead = Millis((lead + Millis(MINUTE_MS / 2)).0 / MINUTE_MS * MINUTE_MS);
        Some(format!(
            "cluster time is {lead} ahead of the wall clock, which delays schedules; if the wall clock is \
             right, run `berth operator reset-clock`"
        ))
    }

    /// See [`State::is_token_expired`].
    pub fn is_token_expired(&self, state: &State, token: &Token) -> bool {
        state.is_token_expired(token, self.clocks.cluster_time(state), self.time().time)
    }

    pub fn node(&self) -> &NodeHandle<Arc<Applied>> {
        &self.node
    }

    pub fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.node.status().borrow().membership)
    }

    /// Returns the IDs of the members that are not standbys.
    pub fn active_members(&self) -> Vec<MemberId> {
        self.membership().active().collect()
    }

    /// Returns the IDs of all members, including this one.
    pub fn members(&self) -> Vec<MemberId> {
        self.node.status().borrow().membership.members().map(|member| member.id).collect()
    }

    /// Returns the latest local view, which may be stale.
    pub fn latest(&self) -> Arc<View> {
        self.views.latest()
    }

    /// Returns true if [`Log::latest`] has everything that was committed more than `age` ago.
    pub(crate) fn is_fresher_than(&self, age: Millis) -> bool {
        self.confirmed.borrow().is_some_and(|confirmed| clock::now().boot.since(confirmed) <= age)
    }

    pub fn views(&self) -> Views {
        self.views.clone()
    }

    /// Proposes a client's command. Returns its log index and reply once it has been applied locally. Handlers
    /// reach this only through `Grant::write`, so their commands are authorized.
    ///
    /// # Errors
    /// Fails if the command is rejected or its outcome is unknown.
    pub(crate) async fn write(
        &self,
        deadlines: Deadlines,
        request: Request,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let (index, reply) = self.write_at_leader(request, deadlines).await?;
        if let Reply::Rejected(rejection) = reply {
            return Err(from_rejection(&rejection));
        }

        // Wait until the local view includes the entry, for read-your-writes consistency.
        let lagging = || {
            let message =
                "the request was applied, but this server is lagging; retry with the same idempotency key";
            detail(ErrorCode::OutcomeUnknown, message)
        };
        let applied = timeout_at(deadlines.response, self.node.wait_applied(index)).await;
        applied.map_err(|_| lagging())?.map_err(|_| lagging())?;

        Ok((index, reply))
    }

    /// Sends a write to the leader, retrying after a leader change where that is safe.
    async fn write_at_leader(
        &self,
        request: Request,
        deadlines: Deadlines,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let mut retries = RetryState::new(request.key.is_some());
        loop {
            let before = Leadership::of(&self.node.status().borrow());
            let is_local = self.node.status().borrow().role == Role::Leader;
            let attempt_deadlines = Deadlines::for_attempt().within(deadlines);
            let result = if is_local {
                self.write_as_leader(request.clone(), attempt_deadlines).await
            } else {
                self.forward(request.clone(), attempt_deadlines).await
            };

            let error = match result {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if !retries.record_failure(&error) || !self.wait_for_retry(before, deadlines).await {
                return Err(self.explain(retries.final_error(error)));
            }
        }
    }

    /// Waits for a leadership change after a failed attempt. Returns `false` if the deadline passes. The
    /// callers' shares bound the number of requests that wait.
    async fn wait_for_retry(&self, before: Leadership, deadlines: Deadlines) -> bool {
        before.wait_for_change(self.node.status(), deadlines.leader).await
    }

    /// Returns a view that includes everything committed before the call, or the latest local view if
    /// `stale_ok` is set.
    ///
    /// # Errors
    /// Fails if no leader confirms the read in time.
    pub async fn read(&self, stale_ok: bool) -> Result<Arc<View>, ErrorDetail> {
        self.read_within(Deadlines::from_now(), stale_ok).await
    }

    /// Like [`Log::read`], with the deadlines of an existing request.
    ///
    /// # Errors
    /// See [`Log::read`].
    pub async fn read_within(&self, deadlines: Deadlines, stale_ok: bool) -> Result<Arc<View>, ErrorDetail> {
        if stale_ok {
            return Ok(self.latest());
        }

        loop {
            let before = Leadership::of(&self.node.status().borrow());
            let started = clock::now().boot;
            let result = timeout_at(deadlines.response, self.node.read_index()).await;
            let error = match result.unwrap_or(Err(ReadError::Timeout)) {
                Ok(index) => {
                    let mut views = self.views.clone();
                    let stopping = || detail(ErrorCode::NoLeader, "this server is shutting down");
                    let view = views.at_least(index).await.ok_or_else(stopping)?;
                    self.confirmed.send_modify(|confirmed| *confirmed = Some(started).max(*confirmed));
                    return Ok(view);
                }
                Err(error) => error,
            };

            let not_leader = matches!(error, ReadError::NotLeader { .. });
            if !not_leader || !self.wait_for_retry(before, deadlines).await {
                return Err(self.explain(read_error_detail(&error)));
            }
        }
    }

    /// Proposes a command in `term` and waits until it is applied.
    ///
    /// # Errors
    /// Fails if this member is not the leader in that term, or if the log is busy. After startup, proposals
    /// are rejected until the clock has been compared with a peer's.
    pub async fn propose(
        &self,
        term: u64,
        request: Request,
    ) -> Result<(EntryId, Arc<Applied>), ProposeError> {
        if !self.disk_space().admits(&request.command) {
            return Err(ProposeError::Busy { retry_after_ms: DISK_FULL_RETRY_MS });
        }
        if self.time().skew == Some(ClockSkew::Unmeasured) {
            return Err(ProposeError::Busy { retry_after_ms: UNMEASURED_RETRY_MS });
        }

        let priority = request.priority();
        let span = tracing::debug_span!(
            "raft.propose",
            term,
            command = request.command.variant_name(),
            key = request.key.map(display),
            index = Empty
        );
        let target = run_logging::run_of_command(&request.command);

        let envelope = {
            let state = &self.latest().state;
            let envelope = request.into_envelope(state, term, self.clocks.cluster_time(state));

            // After an operator has skipped an entry that crashed the servers, the state machine rejects
            // repetitions of it for a while. The leader or agent would propose the command again after each
            // rejection and flood the log, so refuse it here with a retry delay.
            if matches!(envelope.origin, Origin::Leader | Origin::Agent)
                && poison::check(state, &envelope).is_err()
            {
                return Err(ProposeError::Busy { retry_after_ms: HELD_RETRY_MS });
            }
            envelope
        };

        let proposal =
            self.node.propose_with_priority(priority, term, feature_level::encode_entry(&envelope)?.into());
        let outcome = proposal.instrument(span.clone()).await;

        span.in_scope(|| match &outcome {
            Ok((entry, applied)) => {
                span.record("index", entry.index);
                let run = target.or(run_logging::run_of_reply(&applied.reply)).map(display);
                tracing::debug!(run, reply = applied.reply.variant_name(), "proposal applied");
            }
            Err(error) => tracing::debug!(run = target.map(display), %error, "proposal failed"),
        });
        outcome
    }

    /// The free space on this member's disk.
    pub fn disk_space(&self) -> DiskSpace {
        *self.disk_space.borrow()
    }

    /// Returns `true` if this member is the leader and has applied the first entry of its term.
    pub fn is_leader(&self) -> bool {
        self.node.status().borrow().leader_ready_term.is_some()
    }

    /// Returns `true` if this member is the leader, even if it can only change the membership, because it is fenced or
    /// the cluster is forming.
    pub(crate) fn manages_membership(&self) -> bool {
        let status = self.node.status();
        let status = status.borrow();
        let is_restricted = status.fenced || status.membership.is_forming();
        status.leader_ready_term.is_some() || (status.role == Role::Leader && is_restricted)
    }

    /// Returns the warning for operators if this member is fenced.
    pub(crate) fn fenced_alarm(&self) -> Option<String> {
        self.node.status().borrow().fenced.then(|| FENCED_MESSAGE.to_owned())
    }

    /// Names the cause if an error about a missing leader is due to `fence_after`.
    fn explain(&self, error: ErrorDetail) -> ErrorDetail {
        match (error.error(), self.fenced_alarm()) {
            (ErrorCode::NotLeader | ErrorCode::NoLeader, Some(message)) => ErrorDetail { message, ..error },
            _ => error,
        }
    }

    async fn write_as_leader(
        &self,
        request: Request,
        deadlines: Deadlines,
    ) -> Result<(u64, Reply), ErrorDetail> {
        let term = self.leader_term(deadlines).await?;
        self.init_feature_level(term).await;

        let view = self.latest();
        // A duplicate request gets its original reply without a write, even if the command would now be
        // rejected.
        let known = request.key.and_then(|key| cached_reply(&view.state, key, &request.command));
        if let Some(first) = known {
            return Ok((view.applied.index, first));
        }

        if let Some(rejection) = self.check_admission(&view.state, &request) {
            return Err(rejection);
        }

        // Release the view before waiting. It would keep old versions of all records in memory as they are
        // replaced.
        drop(view);

        let timed_out = |_| {
            let message = "the leader timed out applying the request; retry with the same idempotency key";
            detail(ErrorCode::OutcomeUnknown, message)
        };
        let proposed =
            timeout_at(deadlines.response, self.propose(term, request)).await.map_err(timed_out)?;
        let (entry, applied) = proposed.map_err(|error| self.proposal_error(&error))?;
        Ok((entry.index, applied.reply.clone()))
    }

    /// Converts a proposal error. `Busy` during a leadership transfer becomes `NotLeader`, so that the
    /// request is retried on the next leader.
    fn proposal_error(&self, error: &ProposeError) -> ErrorDetail {
        let is_transferring = self.node.status().borrow().transferring;
        match error {
            ProposeError::Busy { .. } if is_transferring => {
                detail(ErrorCode::NotLeader, "this server is transferring leadership")
            }
            error => propose_error_detail(error),
        }
    }

    /// Runs the leader's admission checks, before the state machine sees the command.
    fn check_admission(&self, state: &State, request: &Request) -> Option<ErrorDetail> {
        let command = &request.command;
        if !self.disk_space().admits(command) {
            return Some(detail(
                ErrorCode::DiskFull,
                "the leader's disk is almost full; free up space on it (`berth operator status` \
                 shows the leader)",
            ));
        }
        if let Some(rejection) = feature_level::check_command(state, command) {
            return Some(rejection);
        }
        if let Some(rejection) = self.check_rate_limit(state, request) {
            return Some(rejection);
        }

        let Command::Submit(Submit { tenant, job, spec, params, .. }) = command else { return None };
        match spec {
            Some(spec) => admission::check_spec(state, spec),
            None => admission::check_start(state, tenant, job, params),
        }
    }

    /// Charges a write to its rate limits. Returns the error if one is exceeded, and `None` if the write may
    /// proceed.
    fn check_rate_limit(&self, state: &State, request: &Request) -> Option<ErrorDetail> {
        if let Command::WriteKv { attempt, write, .. } = &request.command {
            let job = state.service_of_attempt(*attempt)?;
            let admitted = self.admit_kv(state, job, KvCall::Write, stored::footprint(write));
            return admitted.err().map(|error| *error);
        }

        let payer = state.payer(request.origin, &request.command);

        // The payer is the tenant whose limit the write uses. Writes of operators and of the cluster itself
        // that have no payer are not limited, so that an operator can still act during a flood.
        if payer.is_none() && request.origin != Origin::Client {
            return None;
        }

        let now = std::time::Instant::now();
        let Err(wait) = self.rate_limiter.admit(state, payer, &request.command, now) else { return None };

        let sender = match payer {
            Some(tenant) => format!("tenant {}", state.tenant(tenant).name),
            None => request.actor.clone(),
        };
        let message =
            format!("{sender} exceeded its rate limit for writes; retry in {} ms", wait.as_millis());
        let retry_after_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).max(1);
        Some(overloaded(&message, retry_after_ms))
    }

    /// Counts a call to a service's sessions or keys that carries `bytes` against the rate limits.
    pub(crate) fn admit_kv(
        &self,
        state: &State,
        job: JobHandle,
        call: KvCall,
        bytes: u64,
    ) -> Result<(), Box<ErrorDetail>> {
        let tenant = state.job(job).tenant;
        let top = state.index().quotas.top(tenant);
        let user = crate::shared_rate::user_under(state, top, tenant);

        self.rate_limiter.admit_kv(top, user, job, call, bytes, std::time::Instant::now()).map_err(|wait| {
            let name = &state.job(job).name;
            let wait_ms = u64::try_from(wait.as_millis() + 1).unwrap_or(u64::MAX);
            let message = format!(
                "service `{name}` or its tenant exceeded the rate limit for sessions and keys; retry in {wait_ms} ms"
            );
            Box::new(overloaded(&message, wait_ms))
        })
    }

    /// Returns the term in which this member is the leader. If it was just elected, waits until it has
    /// applied the term's first entry.
    async fn leader_term(&self, deadlines: Deadlines) -> Result<u64, ErrorDetail> {
        let mut status = self.node.status();
        let settled = |now: &Status| now.role != Role::Leader || now.leader_ready_term.is_some();
        let waits = !settled(&status.borrow());
        if waits {
            // A timeout is handled below, where the term is still `None`.
            let _ = timeout_at(deadlines.leader, status.wait_for(settled)).await;
        }

        let term = status.borrow().leader_ready_term;
        term.ok_or_else(|| detail(ErrorCode::NotLeader, "this server is not the leader"))
    }
}

const FENCED_MESSAGE: &str = "this server is fenced, because no standby has responded within `fence_after`; if no \
    standby has been or will be promoted, run `berth operator standby fence-after --off`";

const LEADER_TIMEOUT_MESSAGE: &str =
    "the leader did not respond in time; retry with the same idempotency key";

/// Retry delay when the queue for forwarding to the leader is full.
const QUEUE_RETRY_MS: u64 = 200;

fn propose_error_detail(error: &ProposeError) -> ErrorDetail {
    match error {
        ProposeError::NotLeader { .. } => detail(ErrorCode::NotLeader, error.to_string()),
        ProposeError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
        ProposeError::TooLarge { .. } => detail(ErrorCode::Invalid, error.to_string()),
        ProposeError::Unknown | ProposeError::Stopped => detail(ErrorCode::OutcomeUnknown, error.to_string()),
    }
}

fn read_error_detail(error: &ReadError) -> ErrorDetail {
    match error {
        ReadError::NotLeader { leader: Some(_) } => {
            detail(ErrorCode::NotLeader, "the leader did not respond")
        }
        ReadError::NotLeader { leader: None } => detail(ErrorCode::NoLeader, "no leader is known"),
        ReadError::Timeout | ReadError::Stopped => detail(ErrorCode::NoLeader, error.to_string()),
        ReadError::Busy { retry_after_ms } => overloaded(error, *retry_after_ms),
    }
}

fn transport_error_detail(error: &transport::Error) -> ErrorDetail {
    match error {
        transport::Error::NoLeader | transport::Error::UnknownMember(_) => {
            detail(ErrorCode::NoLeader, "no leader is known; the request was not applied")
        }
        transport::Error::Overloaded { .. } => overloaded(error, QUEUE_RETRY_MS),
        transport::Error::NoResponse { .. } => detail(ErrorCode::OutcomeUnknown, LEADER_TIMEOUT_MESSAGE),
        transport::Error::Failed { status, .. } => status::from_status(status).unwrap_or_else(|| {
            // The connection may have failed after the leader accepted the request.
            detail(ErrorCode::OutcomeUnknown, "the leader did not respond")
        }),
    }
}

fn overloaded(message: &impl ToString, retry_after_ms: u64) -> ErrorDetail {
    ErrorDetail {
        retry_after: Some(duration(retry_after_ms)),
        ..detail(ErrorCode::Overloaded, message.to_string())
    }
}
