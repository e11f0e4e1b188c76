//! The agent's logic, without sockets, files, clocks and threads.
//!
//! ```text
//! Input ──> handle ──> Output: dial, send, hang up        (at once)
//!                      Output: perform an Effect ──> Performer: journal, executors   (later, in sequence)
//! ```
//! The caller performs the outputs in sequence and passes their results back. The daemon does so with sockets
//! and executors, the simulation with a virtual clock, network and disk. The behaviour depends only on the
//! inputs and the seed.
//!
//! The supervisor never waits. It relies on the journal only through the sequence of effects. So a slow disk
//! delays starts and stops, but nothing that the node's lease depends on.

use std::path::PathBuf;

use berth_types::id::{AttemptHandle, JournalId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::NodeFacts;
use berth_types::time::Millis;

pub(crate) use disk_quota::DiskUsers;
pub use interface::{Config, Figures, Input, Located, Output, Writers};
pub use startup::Opened;

use crate::clock::{Boot, Now};
use crate::disk::retention;
use crate::effect::{Answer, Effect};
use crate::protocol::{FromAgent, HighestFence, RefusalCode, ToAgent};
use crate::session::{Session, Step};
use attempts::{Attempts, Forgotten};
use health::NodeHealth;
use orphans::Orphans;
use reports::Reports;

pub mod attempts;
mod disk_quota;
pub mod health;
mod interface;
mod lifecycle;
mod messages;
pub mod orphans;
pub mod reconcile;
pub mod reports;
mod startup;
#[cfg(test)]
mod tests;

/// How long no server may answer before the agent logs a warning.
const ALONE_MAX: Millis = Millis(10_000);
/// The shortest time between two such warnings.
const COMPLAIN_EVERY: Millis = Millis(30_000);

/// The shortest time between two writes of the last contact.
const CONTACT_EVERY: Millis = Millis(1_000);
/// The shortest time until the agent tries again to remove a directory that could not be removed.
const REMOVE_AGAIN_AFTER: Millis = Millis(600_000);

/// The agent's logic. See the documentation of the module.
#[derive(Debug)]
pub struct Supervisor {
    config: Config,
    journal: JournalId,
    known: HighestFence,
    /// The number of the last acknowledged report.
    reported: u64,
    /// The last contact that was written for the supervisors of attempts.
    contact: Option<Boot>,
    attempts: Attempts,
    reports: Reports,
    session: Session,
    facts_told: bool,
    /// Folders that came along with specs may be on the disk.
    has_folders: bool,
    stopping: bool,
    sessions: u64,
    refused: u64,
    started: u64,
    rogues: Orphans,
    trouble: NodeHealth,
    /// What is wrong with the machine, as its last examination found.
    machine_trouble: Option<String>,
    not_removed: u64,
    /// When the agent last warned that no server welcomes this node.
    complained: Boot,
    /// The refusal that was logged since the last welcome.
    refusal: Option<RefusalCode>,
    /// The outputs that follow from the start. They are returned with those of the first input.
    first: Vec<Output>,
}

impl Supervisor {
    /// Takes an input. Returns what to do, in sequence.
    pub fn handle(&mut self, input: Input, now: Now) -> Vec<Output> {
        let mut out = std::mem::take(&mut self.first);
        match input {
            Input::Connected(session) => {
                if self.session.connected(session, now.boot) {
                    self.facts_told = true;
                    if std::mem::take(&mut self.has_folders) {
                        // A new connection carries again what is needed.
                        out.push(Output::Perform(Effect::KeepFolders(self.folders())));
                    }
                    let message = FromAgent::Hello(Box::new(self.hello()));
                    out.push(Output::Send { session, message });
                }
            }
            Input::Said(session, said) if self.session.is(session) => match said {
                ToAgent::Refused(refusal) => self.refused(session, &refusal, now, &mut out),
                ToAgent::Fenced(fence, said) => self.said(session, &fence, said, now, &mut out),
            },
            Input::Said(..) => {}
            Input::Disconnected(session) => {
                if self.session.open() == Some(session) {
                    tracing::info!(node = self.config.node, "the session with the leader is lost");
                }
                self.session.closed(session, None, now.boot);
            }
            Input::Executor(event) => self.executor(event, now, &mut out),
            Input::Answer(Answer::NotBegun { attempt, cause }) => {
                self.not_begun(attempt, cause, now, &mut out)
            }
            Input::Answer(Answer::TriedOut(None)) => {
                self.trouble.over(now.boot);
                self.tell_trouble();
            }
            Input::Answer(Answer::TriedOut(Some(reason))) => {
                self.trouble.goes_on(reason, now.boot);
                self.tell_trouble();
            }
            Input::Answer(Answer::NotRemoved { attempt, name, kind }) => {
                self.not_removed += 1;
                let at = now.wall + REMOVE_AGAIN_AFTER;
                self.attempts.insert_forgotten(attempt, Forgotten { name, kind, at, failed: false });
            }
            Input::Facts(facts) => {
                self.machine_trouble = facts.trouble.clone();
                let trouble = self.config.facts.trouble.take();
                let over_budget = self.config.facts.over_budget.clone();
                let facts = NodeFacts { trouble, over_budget, ..*facts };
                self.facts_told &= self.config.facts == facts;
                self.config.facts = facts;
                self.tell_trouble();
            }
            Input::Sizes(sizes) => {
                let over = retention::over_bytes(&self.attempts, &sizes, self.config.retention);
                self.drop_logs(&over, &mut out);
            }
            Input::OnDisk(used) => {
                let actions = reconcile::over_disk(&self.attempts, &used);
                self.act(actions, now, &mut out);
            }
            Input::OverBudget { barred, stop } => self.over_budget(barred, stop, now, &mut out),
            Input::Orphans(kind, names) => self.rogues_seen(kind, names, now.boot, &mut out),
            Input::StopAll => self.stop_all(&mut out),
            Input::Tick => {}
        }
        self.settle(now, &mut out);
        out
    }

    /// When [`Input::Tick`] is due, if no other input comes before.
    pub fn wake(&self) -> Boot {
        let contact = self.session.contact();
        let deadline = self.attempts.deadlines().next().map(|(deadline, _)| deadline);
        let leash = self.attempts.leashes().next().map(|(span, _)| contact + span);
        let look = self.trouble.wake();
        let in_flight = self.reports.in_flight().filter(|_| self.session.open().is_some());
        let resend = in_flight.map(|sent| sent + self.session.lease());
        let held = self.reports_held_until();
        [deadline, leash, resend, held, look].into_iter().flatten().fold(self.session.wake(), Boot::min)
    }

    /// True while reports are gathered for a larger batch. [`Supervisor::wake`] names the end of that.
    pub(crate) fn holds_reports(&self, now: Now) -> bool {
        self.reports_held_until().is_some_and(|until| now.boot < until)
    }

    fn reports_held_until(&self) -> Option<Boot> {
        self.session.open().and(self.reports.held_until(self.attempts.starting()))
    }

    /// True when no attempt is live.
    pub fn is_idle(&self) -> bool {
        self.attempts.live() == 0
    }

    /// True when the server has acknowledged all reports.
    pub fn all_reported(&self) -> bool {
        self.reports.is_empty()
    }

    pub fn known(&self) -> &HighestFence {
        &self.known
    }

    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Returns where an attempt's logs are; `None` when this node has none.
    pub fn locate(&self, attempt: AttemptHandle) -> Option<Located> {
        let (name, kind, over) = match (self.attempts.get(attempt), self.attempts.forgotten(attempt)) {
            (Some(known), _) => (&known.name, known.kind()?, !known.is_live()),
            (None, Some(Forgotten { name, kind, .. })) => (name, *kind, true),
            (None, None) => return None,
        };
        Some(Located { name: name.clone(), dir: self.dir(name), kind, over })
    }

    /// The present attempts, and those that were forgotten since `cursor`. The first cursor is 0.
    pub fn writers(&self, cursor: u64) -> Writers {
        let (forgotten, cursor) = self.attempts.forgotten_since(cursor);
        // The directory of an attempt that is not kept may belong to another one with the same name.
        let kept = self.attempts.iter().filter(|(_, attempt)| attempt.kept).map(|(handle, _)| handle);
        let located = forgotten.chain(kept).filter_map(|handle| Some((handle, self.locate(handle)?)));
        Writers { attempts: located.collect(), cursor }
    }

    /// The directories of live attempts with a limit on the disk, for [`Input::OnDisk`].
    pub fn limited(&self) -> Vec<(AttemptHandle, PathBuf)> {
        let limited =
            self.attempts.iter().filter(|(_, attempt)| attempt.is_live() && attempt.disk_max().is_some());
        limited.map(|(handle, attempt)| (handle, self.dir(&attempt.name))).collect()
    }

    /// The directories of forgotten attempts, for [`Input::Sizes`].
    pub fn forgotten(&self) -> Vec<(AttemptHandle, PathBuf)> {
        let dir = |attempt| self.attempts.forgotten(attempt).map(|forgotten| self.dir(&forgotten.name));
        self.attempts.forgotten_in_order().filter_map(|attempt| Some((attempt, dir(attempt)?))).collect()
    }

    pub fn figures(&self) -> Figures {
        Figures {
            live: self.attempts.live(),
            ended: self.attempts.ended(),
            forgotten: self.attempts.forgotten_in_order().len(),
            reports: self.reports.len(),
            sessions: self.sessions,
            refused: self.refused,
            started: self.started,
            rogues: self.rogues.len(),
            not_removed: self.not_removed,
            connected: self.session.open().is_some(),
        }
    }

    /// Adds the outputs that are due now.
    fn settle(&mut self, now: Now, out: &mut Vec<Output>) {
        let due = reconcile::overdue(&self.attempts, now.boot, self.session.contact());
        self.act(due, now, out);
        while let Some(step) = self.session.due(now.boot) {
            out.push(match step {
                Step::Dial { session, address } => Output::Dial { session, address },
                Step::HangUp { session } => Output::HangUp { session },
                Step::Heartbeat { session } => Output::Send {
                    session,
                    message: FromAgent::Heartbeat {
                        boot: now.boot,
                        applied: self.session.applied(),
                        time: now.wall,
                        hold: self.session.hold(now.boot),
                    },
                },
            });
        }
        if self.trouble.look_is_due(now.boot) {
            out.push(Output::Perform(Effect::TryOut));
        }
        self.speak(now, out);
        self.complain(now.boot);
        let old = retention::over_age(&self.attempts, now.wall, self.config.retention);
        self.drop_logs(&old, out);
        self.tell_contact(out);
    }

    /// Writes the last contact. Leashes are counted from it while no agent runs, and by the next agent in the
    /// same boot. It goes back when an announced outage ends early.
    fn tell_contact(&mut self, out: &mut Vec<Output>) {
        let contact = self.session.contact();
        if self.contact.is_none_or(|told| contact < told || contact >= told + CONTACT_EVERY) {
            self.contact = Some(contact);
            out.push(Output::Contact(contact));
        }
    }

    /// Updates the node's trouble, so that the servers learn whether the node can take work.
    fn tell_trouble(&mut self) {
        let trouble = self.trouble.reason().map(str::to_owned).or(self.machine_trouble.clone());
        if self.config.facts.trouble == trouble {
            return;
        }
        match &trouble {
            Some(reason) => {
                tracing::error!(node = self.config.node, reason, "this node takes no work until it is well")
            }
            None => tracing::info!(node = self.config.node, "this node is well again and takes work"),
        }
        self.config.facts.trouble = trouble;
        self.facts_told = false;
    }

    /// Sends new facts and reports to the leader.
    fn speak(&mut self, now: Now, out: &mut Vec<Output>) {
        let Some(session) = self.session.open() else { return };
        if !self.facts_told {
            self.facts_told = true;
            let message = FromAgent::FactsChanged(Box::new(self.config.facts.clone()));
            out.push(Output::Send { session, message });
        }
        if self.reports.in_flight().is_some_and(|sent| sent + self.session.lease() <= now.boot) {
            self.reports.retry();
        }
        if !self.holds_reports(now)
            && let Some(reports) = self.reports.batch(now.boot)
        {
            let epoch = self.known.epoch;
            out.push(Output::Send { session, message: FromAgent::Reports { epoch, reports } });
        }
    }

    /// Warns at intervals that no server welcomes this node, so that a wrong address is noticed.
    fn complain(&mut self, now: Boot) {
        let alone = now.since(self.session.contact());
        let quiet = self.session.open().is_some() || alone < ALONE_MAX;
        if quiet || now.since(self.complained) < COMPLAIN_EVERY {
            return;
        }
        self.complained = now;
        let servers = self.config.servers.join(", ");
        tracing::warn!(node = self.config.node, servers, "no server has welcomed this node for {alone}");
    }

    /// Handles the rogues that an executor sees. An attempt that the agent knows is no rogue, whatever the
    /// executor reports.
    fn rogues_seen(&mut self, kind: ExecutorKind, mut names: Vec<String>, now: Boot, out: &mut Vec<Output>) {
        names.retain(|name| self.attempts.iter().all(|(_, attempt)| attempt.name != *name));
        let look = self.rogues.look(kind, names, now);
        let node = &self.config.node;
        for name in look.new {
            let kill_after = orphans::KILL_AFTER;
            tracing::error!(
                node,
                executor = kind.word(),
                name,
                "what runs here belongs to no attempt; it is killed after {kill_after}"
            );
        }
        for name in look.overdue {
            tracing::error!(node, executor = kind.word(), name, "what belongs to no attempt is killed");
            out.push(Output::Perform(Effect::KillRogue { kind, name }));
        }
    }

    /// Moves directories of forgotten attempts to the trash. [`Answer::NotRemoved`] brings back those that
    /// stay.
    fn drop_logs(&mut self, attempts: &[AttemptHandle], out: &mut Vec<Output>) {
        for &attempt in attempts {
            if let Some(Forgotten { name, kind, .. }) = self.attempts.take_forgotten(attempt) {
                out.push(Output::Perform(Effect::Remove { attempt, name, kind }));
            }
        }
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.config.paths.dir(name)
    }
}
