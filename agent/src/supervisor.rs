//! The agent's sans-I/O core: no sockets, files, clocks or threads.
//!
//! ```text
//! Input ──> handle ──> Output: dial, send, close                              (immediately)
//!                      Output: Effect ──> EffectRunner: journal, executors    (later, in order)
//! ```
//! The caller executes the outputs in order and feeds their results back. The daemon does this with sockets
//! and executors, and the simulation with a virtual clock, network and disk. Behavior depends only on the
//! inputs and the seed.
//!
//! The supervisor never blocks, and depends on the journal only through the order of effects. A slow disk
//! therefore delays starts and stops, but never lease renewal.
//!
//! Its job is to run the *attempts* (executions of tasks) that the cluster's leader assigns to this node, and
//! to send *reports* of their starts and results. It does so over a *session*, a connection that the leader
//! has accepted, whose heartbeats renew the node's lease. It also advertises the node's *facts*: capacity,
//! attributes and health. An attempt is *forgotten* once the servers no longer track it; only its files
//! remain.

use std::collections::BTreeSet;
use std::path::PathBuf;

use berth_executors::executor::Contact;
use berth_types::command::{AttemptReport, AttemptUpdate};
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{NodeFacts, Occupant};
use berth_types::time::Millis;

pub(crate) use disk_quota::DiskUsers;
pub use interface::{AttemptLocation, Config, Input, LogSources, Output, Stats};
pub use startup::Recovery;

use crate::clock::{BootTime, Now};
use crate::effect::{Effect, EffectResult, Forgotten};
use crate::protocol::{FromAgent, HighestFence, RefusalCode, ToAgent};
use attempts::Attempts;
use erasure::Erasures;
use health::NodeHealth;
use orphans::Orphans;
use readiness::Readiness;
use reports::Reports;
use session::{Session, Step};

pub mod attempts;
mod disconnect;
mod disk_quota;
mod erasure;
pub(crate) mod handle;
pub mod health;
mod interface;
mod lifecycle;
mod messages;
mod occupant;
pub mod orphans;
mod readiness;
pub mod reconcile;
pub mod reports;
mod restarts;
pub mod retention;
pub mod session;
mod startup;
#[cfg(test)]
mod tests;

/// Time without contact with the servers after which the agent logs a warning.
const WARN_AFTER: Millis = Millis(10_000);
/// Minimum interval between warnings about lost contact.
const WARN_INTERVAL: Millis = Millis(30_000);

/// Minimum delay before retrying a failed directory removal.
const REMOVE_RETRY_DELAY: Millis = Millis(600_000);

/// The agent's state machine. See the module documentation.
#[derive(Debug)]
pub struct Supervisor {
    config: Config,
    journal: JournalId,
    fence: HighestFence,
    /// The sequence number of the last acknowledged report.
    reported: u64,
    /// What was last written to the file that shims read.
    contact: Option<Contact>,
    attempts: Attempts,
    /// When to verify that expired attempts have been frozen.
    freeze_checks: BTreeSet<(BootTime, AttemptHandle)>,
    reports: Reports,
    readiness: Readiness,
    session: Session,
    /// False if `config.facts` has changed since it was last sent to the leader.
    facts_sent: bool,
    occupant: Occupant,
    stopping: bool,
    /// True from the start of a shutdown until the leader has answered it with the node's last assignments.
    awaits_last_assignments: bool,
    sessions: u64,
    rejected: u64,
    started: u64,
    erasures: Erasures,
    orphans: Orphans,
    health: NodeHealth,
    /// The problem that the last host inspection found, if any.
    host_problem: Option<String>,
    /// Why the contact file cannot be written.
    contact_problem: Option<String>,
    /// Why the latest connection failed. Cleared when a connection is established.
    connect_error: Option<String>,
    failed_removals: u64,
    /// When the agent last warned that it has no session.
    last_warning: BootTime,
    /// The rejection code that was last logged, to avoid repeating the warning. Cleared when a session is
    /// accepted.
    rejection: Option<RefusalCode>,
    /// Outputs produced during startup. They are returned together with the outputs of the first input.
    startup_outputs: Vec<Output>,
}

impl Supervisor {
    /// Handles an input and returns the outputs to execute, in order.
    pub fn handle(&mut self, input: Input, now: Now) -> Vec<Output> {
        let mut out = std::mem::take(&mut self.startup_outputs);
        // Apply disconnect timeouts before the input. A message from the leader may advance the time of the
        // last contact, which would hide that a timeout had already expired. The servers may have replaced
        // such an attempt, so it must not simply continue.
        self.expire_attempts(now.boot, &mut out);

        match input {
            Input::Connected(session) => {
                if self.session.on_connected(session, now.boot) {
                    self.connect_error = None;
                    self.facts_sent = true;
                    let message = FromAgent::Hello(Box::new(self.hello()));
                    out.push(Output::Send { session, message });
                }
            }
            Input::Message(session, payload) if self.session.is_current(session) => match payload {
                ToAgent::Rejected(rejection) => self.on_rejected(session, &rejection, now, &mut out),
                ToAgent::Fenced(fence, payload) => self.on_message(session, &fence, payload, now, &mut out),
            },
            Input::Message(..) => {}
            Input::Disconnected(session) => {
                if self.session.open_id() == Some(session) {
                    tracing::info!(node = self.config.node, "lost the session with the leader");
                }
                self.session.on_closed(session, None, now.boot);
            }
            Input::ConnectFailed(error) => self.connect_error = Some(error),
            Input::ContactProblem(problem) => {
                self.contact_problem = problem;
                self.update_health();
            }
            Input::SelfTestWanted => self.health.request_test(),
            Input::Executor(event) => self.on_executor_event(event, now, &mut out),
            Input::EffectResult(result) => self.on_effect_result(result, now, &mut out),
            Input::FilesErased(result) => self.on_files_erased(result, now.boot, &mut out),
            Input::Health(attempt, status) => self.on_health(attempt, status, now.boot, &mut out),
            Input::Facts(facts) => self.on_facts(*facts),
            Input::Sizes(sizes) => {
                let evicted = retention::over_size_limit(&self.attempts, &sizes, self.config.retention);
                self.remove_dirs(&evicted, &mut out);
            }
            Input::DiskUsage(used) => {
                let actions = reconcile::over_disk_limit(&self.attempts, &used);
                self.apply(actions, now, &mut out);
            }
            Input::QuotaExceeded { blocked, stop } => self.on_quota_exceeded(blocked, stop, now, &mut out),
            Input::EvictForQuota { attempts, uploads } => self.evict_for_quota(&attempts, uploads, &mut out),
            Input::Orphans(kind, names) => self.on_orphans(kind, names, now.boot, &mut out),
            Input::StopAll { grace_max } => self.stop_all(grace_max, &mut out),
            Input::Tick => {}
        }

        self.poll_timers(now, &mut out);
        out
    }

    fn on_effect_result(&mut self, result: EffectResult, now: Now, out: &mut Vec<Output>) {
        match result {
            EffectResult::StartFailed { attempt, cause } => self.on_start_failed(attempt, cause, now, out),
            EffectResult::NotFrozen(attempt) => self.on_not_frozen(attempt, now.boot, out),
            EffectResult::SelfTested(problem) => {
                self.health.on_tested(problem, now.boot);
                self.update_health();
            }
            EffectResult::RemoveFailed { attempt, forgotten } => {
                // Once the attempt is back in the table, retention removes it again.
                self.failed_removals += 1;
                let at = now.wall + REMOVE_RETRY_DELAY;
                self.attempts.insert_forgotten(attempt, Forgotten { at, failed: false, ..forgotten });
            }
            EffectResult::JournalPurged(result) => self.on_journal_purged(result, out),
        }
    }

    fn on_facts(&mut self, inspected: NodeFacts) {
        self.host_problem = inspected.unhealthy.clone();

        // The supervisor decides these two facts, so an inspection of the host does not replace them.
        let unhealthy = self.config.facts.unhealthy.take();
        let over_disk_quota = self.config.facts.over_disk_quota.clone();
        self.set_facts(NodeFacts { unhealthy, over_disk_quota, ..inspected });
        self.update_health();
    }

    fn set_facts(&mut self, facts: NodeFacts) {
        let facts = self.with_occupant(facts);
        if self.config.facts != facts {
            self.facts_sent = false;
        }
        self.config.facts = facts;
    }

    /// Returns when to send [`Input::Tick`], unless another input arrives first.
    pub fn next_wakeup(&self) -> BootTime {
        let contact = self.session.contact();
        let deadline = self.attempts.deadlines().next().map(|(deadline, _)| deadline);
        let disconnect_timeout =
            self.attempts.disconnect_timeouts().next().map(|(timeout, _)| contact + timeout);
        let restart = self.attempts.backoffs().next().map(|(end, _)| end);
        let freeze_check = self.freeze_checks.first().map(|(at, _)| *at);
        let self_test = self.health.next_wakeup();

        let local_timers = [deadline, disconnect_timeout, freeze_check, restart, self_test];
        let wakeup = local_timers.into_iter().flatten().fold(self.session.next_wakeup(), BootTime::min);

        // The other timers send messages, which requires a session.
        if self.session.open_id().is_none() {
            return wakeup;
        }

        let resend = self.reports.in_flight().map(|sent| sent + self.session.lease());
        let message_timers = [resend, self.reports_delayed_until(), self.readiness.next_wakeup()];
        message_timers.into_iter().flatten().fold(wakeup, BootTime::min)
    }

    /// Returns true while reports are being delayed to form a larger batch. [`Supervisor::next_wakeup`]
    /// accounts for the end of the delay.
    pub(crate) fn is_delaying_reports(&self, now: Now) -> bool {
        self.reports_delayed_until().is_some_and(|until| now.boot < until)
    }

    fn reports_delayed_until(&self) -> Option<BootTime> {
        self.session.open_id().and(self.reports.delayed_until(self.attempts.starting()))
    }

    /// True when no attempt is live.
    pub fn is_idle(&self) -> bool {
        self.attempts.live() == 0
    }

    /// True when the server has acknowledged all reports.
    pub fn all_reported(&self) -> bool {
        self.reports.is_empty()
    }

    /// Returns true once the agent can exit after [`Input::StopAll`]: all attempts have ended, their results
    /// are acknowledged, and no more assignments can arrive that the agent would have to hand back.
    pub fn has_shut_down(&self) -> bool {
        let may_get_assignments = self.awaits_last_assignments && self.session.open_id().is_some();
        self.stopping && self.is_idle() && self.all_reported() && !may_get_assignments
    }

    pub fn fence(&self) -> &HighestFence {
        &self.fence
    }

    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Returns the location of an attempt's logs, or `None` if this node has none.
    pub fn locate(&self, attempt: AttemptHandle) -> Option<AttemptLocation> {
        if let Some(tracked) = self.attempts.get(attempt) {
            let launch = tracked.launch.as_ref()?;
            return Some(AttemptLocation {
                name: tracked.name.clone(),
                tenant: launch.labels.tenant.clone(),
                dir: self.dir(&tracked.name),
                kind: launch.program.kind(),
                finished: !tracked.is_live(),
                may_restart: tracked.service().is_some(),
            });
        }

        let forgotten = self.attempts.forgotten(attempt)?;
        Some(AttemptLocation {
            name: forgotten.name.clone(),
            tenant: forgotten.tenant.clone(),
            dir: self.dir(&forgotten.name),
            kind: forgotten.kind,
            finished: true,
            may_restart: false,
        })
    }

    /// Returns the attempts that may have new log output: those that the server tracks, plus those that it
    /// stopped tracking since `cursor`. Pass 0 on the first call.
    pub fn log_sources(&self, cursor: u64) -> LogSources {
        let (forgotten, cursor) = self.attempts.forgotten_since(cursor);

        // Skip attempts that are not in the journal, because their directory name may belong to a different
        // attempt.
        let journaled =
            self.attempts.iter().filter(|(_, attempt)| attempt.journaled).map(|(handle, _)| handle);
        let located = forgotten.chain(journaled).filter_map(|handle| Some((handle, self.locate(handle)?)));
        LogSources { attempts: located.collect(), cursor }
    }

    /// Returns the directories of live attempts that have a disk limit, for [`Input::DiskUsage`].
    pub fn disk_limited_dirs(&self) -> Vec<(AttemptHandle, PathBuf)> {
        let limited = self.attempts.iter_live().filter(|(_, attempt)| attempt.disk_max().is_some());
        limited.map(|(handle, attempt)| (handle, self.dir(&attempt.name))).collect()
    }

    /// Returns the addresses of all known servers.
    pub fn servers(&self) -> Vec<String> {
        self.session.servers()
    }

    /// Returns the TCP addresses at which clients reach the servers, with the standbys last.
    pub fn client_addresses(&self) -> &[String] {
        self.session.client_addresses()
    }

    /// Returns the addresses that the cluster last advertised, with the standbys last.
    pub fn advertised_servers(&self) -> &[String] {
        self.session.advertised_servers()
    }

    pub fn stats(&self) -> Stats {
        Stats {
            live: self.attempts.live(),
            ended: self.attempts.ended(),
            forgotten: self.attempts.forgotten_in_order().len(),
            reports: self.reports.len(),
            sessions: self.sessions,
            rejected: self.rejected,
            started: self.started,
            orphans: self.orphans.len(),
            failed_removals: self.failed_removals,
            connected: self.session.open_id().is_some(),
            accepted: self.sessions > 0 && self.rejection.is_none(),
        }
    }

    /// Appends the outputs of all expired timers to `out`.
    fn poll_timers(&mut self, now: Now, out: &mut Vec<Output>) {
        self.expire_attempts(now.boot, out);
        self.confirm_attempts(now.boot, out);
        self.verify_freezes(now.boot, out);

        let due = reconcile::overdue(&self.attempts, now.boot);
        self.apply(due, now, out);
        self.end_backoffs(now, out);

        while let Some(step) = self.session.poll(now.boot) {
            out.push(match step {
                Step::Dial { session, address } => Output::Dial { session, address },
                Step::Close { session } => Output::Close { session },
                Step::Heartbeat { session } => Output::Send {
                    session,
                    message: FromAgent::Heartbeat {
                        boot: now.boot,
                        applied: self.session.applied(),
                        time: now.wall,
                        maintenance: self.session.maintenance_remaining(now.boot),
                    },
                },
            });
        }

        if self.health.take_due_test(now.boot) {
            out.push(Output::Effect(Effect::SelfTest));
        }
        self.flush(now, out);
        self.warn_if_disconnected(now.boot);

        let old = retention::expired(&self.attempts, now.wall, self.config.retention);
        self.remove_dirs(&old, out);
        self.write_contact(out);
    }

    /// Updates the health status that the node reports. The servers use it to decide whether the node can
    /// accept work.
    fn update_health(&mut self) {
        if self.stopping {
            self.config.facts.unhealthy = Some("it is shutting down".to_owned());
            self.config.facts.shutting_down = true;
            self.facts_sent = false;
            return;
        }

        let problems = [self.health.reason(), self.host_problem.as_deref(), self.contact_problem.as_deref()];
        let unhealthy = problems.into_iter().flatten().next().map(str::to_owned);
        if self.config.facts.unhealthy == unhealthy {
            return;
        }

        match &unhealthy {
            Some(reason) => {
                tracing::error!(node = self.config.node, reason, "node is unhealthy and accepts no new work")
            }
            None => tracing::info!(node = self.config.node, "node is healthy again"),
        }

        self.config.facts.unhealthy = unhealthy;
        self.facts_sent = false;
    }

    /// Sends any changed node facts and pending reports to the leader.
    fn flush(&mut self, now: Now, out: &mut Vec<Output>) {
        let Some(session) = self.session.open_id() else { return };

        if !self.facts_sent {
            self.facts_sent = true;
            let message = FromAgent::FactsChanged(Box::new(self.config.facts.clone()));
            out.push(Output::Send { session, message });
        }

        // A batch that has gone unacknowledged for a whole lease is presumed lost.
        if self.reports.in_flight().is_some_and(|sent| sent + self.session.lease() <= now.boot) {
            self.reports.retry();
        }
        if !self.is_delaying_reports(now)
            && let Some(reports) = self.reports.next_batch(now.boot)
        {
            self.log_reports(&reports, "report sent");
            let epoch = self.fence.epoch;
            out.push(Output::Send { session, message: FromAgent::Reports { epoch, reports } });
        }

        if let Some(statuses) = self.readiness.take_due(now.boot) {
            out.push(Output::Send { session, message: FromAgent::Health(statuses) });
        }
    }

    /// Logs `message` for each report, in the span of its attempt. Skips the attempts that have been forgotten.
    fn log_reports(&self, reports: &[AttemptReport], message: &str) {
        if !tracing::event_enabled!(tracing::Level::DEBUG) {
            return;
        }

        for report in reports {
            let Some(attempt) = self.attempts.get(report.attempt) else { continue };
            let kind = match report.update {
                AttemptUpdate::Started { .. } => "start",
                AttemptUpdate::Ended { .. } => "result",
            };
            attempt
                .span(report.attempt)
                .in_scope(|| tracing::debug!(kind, sequence = report.sequence, "{message}"));
        }
    }

    /// Periodically warns that no server has accepted this node, so that a misconfigured address gets
    /// noticed.
    fn warn_if_disconnected(&mut self, now: BootTime) {
        let elapsed = now.since(self.session.contact());
        let quiet = self.session.open_id().is_some() || elapsed < WARN_AFTER;
        if quiet || now.since(self.last_warning) < WARN_INTERVAL {
            return;
        }

        self.last_warning = now;
        let servers = self.config.servers.join(", ");
        let error = self.connect_error.as_deref();
        tracing::warn!(node = self.config.node, servers, error, "no session with any server for {elapsed}");
    }

    /// Handles an executor's list of orphans: process trees or containers that are missing from the journal.
    /// An attempt that the agent tracks is never treated as an orphan.
    fn on_orphans(
        &mut self,
        kind: ExecutorKind,
        mut names: Vec<String>,
        now: BootTime,
        out: &mut Vec<Output>,
    ) {
        names.retain(|name| self.attempts.iter().all(|(_, attempt)| attempt.name != *name));
        let scan = self.orphans.scan(kind, names, now);

        let node = &self.config.node;
        for name in scan.new {
            let kill_after = orphans::KILL_AFTER;
            tracing::error!(
                node,
                executor = kind.as_str(),
                name,
                "found an orphaned process tree or container; killing it in {kill_after}"
            );
        }

        for name in scan.overdue {
            tracing::error!(node, executor = kind.as_str(), name, "killing an orphan");
            out.push(Output::Effect(Effect::KillOrphan { kind, name }));
        }
    }

    /// Moves the directories of attempts that the servers no longer track to the trash. If that fails
    /// ([`EffectResult::RemoveFailed`]), the attempt is put back in the attempt table.
    fn remove_dirs(&mut self, attempts: &[AttemptHandle], out: &mut Vec<Output>) {
        for &attempt in attempts {
            if let Some(forgotten) = self.attempts.take_forgotten(attempt) {
                out.push(Output::Effect(Effect::Remove { attempt, forgotten }));
            }
        }
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.config.paths.dir(name)
    }
}
