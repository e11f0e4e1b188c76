//! Recovery at startup: the journal lists the attempts that were started, and the executors report their state.

use std::collections::BTreeMap;

use berth_executors::executor::{End, Found, Launch, Published};
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Timestamp;

use super::{Config, Output, Supervisor};
use crate::clock::{Boot, Now};
use crate::disk::Disk;
use crate::journal::{self, Journal, Kept};
use crate::protocol::Intent;
use crate::session::Session;
use crate::supervisor::attempts::{Attempt, Attempts, Forgotten, has_failed};
use crate::supervisor::health::NodeHealth;
use crate::supervisor::orphans::Orphans;
use crate::supervisor::reports::Reports;

/// An agent that has read its journal and has not asked its executors yet.
#[derive(Debug)]
pub struct Opened<D> {
    config: Config,
    journal: Journal<D>,
    attempts: Attempts,
    known: BTreeMap<ExecutorKind, Vec<Launch>>,
}

impl<D: Disk> Opened<D> {
    /// Reads the journal.
    ///
    /// # Errors
    /// The journal cannot be read or written.
    pub fn open(config: Config, disk: D) -> Result<Opened<D>, journal::Error> {
        let (journal, kept) = Journal::open(disk, config.fresh_journal, &config.boot_id)?;
        let (attempts, known) = (Attempts::default(), BTreeMap::new());
        let mut opened = Opened { config, journal, attempts, known };
        for kept in kept {
            opened.take(kept);
        }
        Ok(opened)
    }

    fn take(&mut self, kept: Kept) {
        let handle = kept.order.attempt;
        let Intent::Start(launch) = kept.order.intent else { return };
        let kind = launch.program.kind();
        if let Some(at) = kept.forgotten {
            let failed = kept.end.as_ref().is_some_and(has_failed);
            self.attempts.insert_forgotten(handle, Forgotten { name: kept.order.name, kind, at, failed });
            return;
        }
        let of_this_boot = kept.boot_id == self.config.boot_id;
        let known = self.config.paths.launch(&kept.boot_id, handle, &kept.order.name, &launch);
        self.known.entry(kind).or_default().push(known);
        let mut state = kept.state;
        state.started = state.started.filter(|_| of_this_boot);
        let attempt = Attempt {
            name: kept.order.name,
            launch: Some(launch),
            kept: true,
            state,
            stopping: false,
            unwanted: false,
            end: kept.end,
        };
        self.attempts.insert(handle, attempt);
    }

    /// The attempts to pass to [`Executor::recover`](berth_executors::executor::Executor) before
    /// [`Opened::resume`]. Attempts that are over are among them, because the executor must remove what is
    /// left of them later.
    pub fn known(&self, kind: ExecutorKind) -> Vec<Launch> {
        self.known.get(&kind).cloned().unwrap_or_default()
    }

    /// Goes on with what the executors found. `contact` is the last contact to the servers, if there was one
    /// in this boot.
    ///
    /// An attempt that left no trace counts as lost with its node. Whether it began is not certain, so it is
    /// never started again here, and a lost node does not use up a try of the task.
    ///
    /// The journal is for the [`EffectRunner`](crate::effect::runner::EffectRunner).
    pub fn resume(self, found: Vec<Found>, contact: Option<Boot>, now: Now) -> (Supervisor, Journal<D>) {
        let since = contact.unwrap_or(now.boot);
        let session = Session::new(self.config.servers.clone(), self.config.seed, now.boot, since);
        let mut supervisor = Supervisor {
            config: self.config,
            journal: self.journal.id(),
            known: *self.journal.known(),
            reported: self.journal.reported(),
            contact,
            attempts: self.attempts,
            reports: Reports::default(),
            session,
            facts_told: true,
            has_folders: true,
            stopping: false,
            sessions: 0,
            refused: 0,
            started: 0,
            rogues: Orphans::default(),
            trouble: NodeHealth::default(),
            machine_trouble: None,
            not_removed: 0,
            complained: Boot::default(),
            refusal: None,
            first: Vec::new(),
        };
        for (attempt, end) in supervisor.attempts.iter() {
            // The server takes these ends again, or ignores them.
            if let Some(end) = &end.end {
                supervisor.reports.push(attempt, end.clone());
            }
        }
        let mut traces: BTreeMap<AttemptHandle, Found> =
            found.into_iter().map(|found| (found.attempt(), found)).collect();
        let live: Vec<AttemptHandle> =
            supervisor.attempts.iter().filter(|(_, a)| a.is_live()).map(|(handle, _)| handle).collect();
        let mut first = Vec::new();
        for attempt in live {
            let end = match traces.remove(&attempt) {
                Some(Found::Running { started, ports, .. }) => {
                    supervisor.found_running(attempt, (started, ports), now, &mut first);
                    continue;
                }
                Some(Found::Ended { end, .. }) => end,
                None => End::not_started(EndReason::NodeLost, Fault::Task, now.wall),
            };
            // No attempt is unwanted yet, so nothing is removed here.
            supervisor.ended(attempt, end, now, &mut first);
        }
        supervisor.first = first;
        (supervisor, self.journal)
    }
}

impl Supervisor {
    fn found_running(
        &mut self,
        attempt: AttemptHandle,
        (started, ports): (Timestamp, Vec<Published>),
        now: Now,
        out: &mut Vec<Output>,
    ) {
        match self.attempts.get(attempt).and_then(|attempt| attempt.state.started) {
            // The report may have been lost with the process.
            Some((at, _)) => self.reports.push(attempt, AttemptUpdate::Started { at, ports }),
            None => {
                let since = Boot(now.boot.0.saturating_sub(now.wall.since(started).0));
                self.runs(attempt, (started, since), ports, out);
            }
        }
    }
}
