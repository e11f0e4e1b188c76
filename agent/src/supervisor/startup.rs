//! Recovery at startup: the journal lists the accepted attempts, and the executors report their current
//! state.

use std::collections::{BTreeMap, BTreeSet};

use berth_executors::executor::{AttemptResult, Contact, Launch, PublishedPort, Recovered};
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Timestamp;

use super::{Config, Output, Supervisor};
use crate::clock::{BootTime, Now};
use crate::disk::Disk;
use crate::effect::Forgotten;
use crate::journal::{self, Journal, JournalEntry};
use crate::protocol::Intent;
use crate::supervisor::attempts::{Attempt, Attempts, has_failed};
use crate::supervisor::erasure::Erasures;
use crate::supervisor::health::NodeHealth;
use crate::supervisor::orphans::Orphans;
use crate::supervisor::readiness::Readiness;
use crate::supervisor::reports::Reports;
use crate::supervisor::session::Session;

/// An agent that has read its journal but not yet queried its executors.
#[derive(Debug)]
pub struct Recovery<D> {
    config: Config,
    journal: Journal<D>,
    attempts: Attempts,
    launches: BTreeMap<ExecutorKind, Vec<Launch>>,
    /// The attempts from before a reboot, which the servers may have replaced long ago.
    from_earlier_boots: BTreeSet<AttemptHandle>,
}

impl<D: Disk> Recovery<D> {
    /// Reads the journal.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be read or written.
    pub fn open(config: Config, disk: D) -> Result<Recovery<D>, journal::Error> {
        let (journal, entries) = Journal::open(disk, config.new_journal_id, &config.boot_id)?;

        let attempts = Attempts::default();
        let launches = BTreeMap::new();
        let mut recovery =
            Recovery { config, journal, attempts, launches, from_earlier_boots: BTreeSet::new() };
        for entry in entries {
            recovery.add_entry(entry);
        }
        Ok(recovery)
    }

    fn add_entry(&mut self, entry: JournalEntry) {
        let handle = entry.assignment.attempt;
        let Intent::Start(launch) = entry.assignment.intent else { return };
        let kind = launch.program.kind();

        if let Some(at) = entry.forgotten {
            let failed = entry.end.as_ref().is_some_and(has_failed);
            let name = entry.assignment.name;
            let tenant_id = launch.labels.tenant_id;
            let tenant = launch.labels.tenant;
            self.attempts.insert_forgotten(handle, Forgotten { name, tenant, tenant_id, kind, at, failed });
            return;
        }

        let is_current_boot = entry.boot_id == self.config.boot_id;
        if !is_current_boot {
            self.from_earlier_boots.insert(handle);
        }

        let executor_launch = self.config.paths.launch(
            &entry.boot_id,
            handle,
            &entry.assignment.name,
            &launch,
            entry.state.restarts(),
        );
        self.launches.entry(kind).or_default().push(executor_launch);

        let mut state = entry.state;
        if !is_current_boot {
            // The start time is on the clock of another boot.
            state.started = None;
        }

        let attempt = Attempt {
            name: entry.assignment.name,
            launch: Some(launch),
            journaled: true,
            state,
            stopping: false,
            killing: false,
            abandoned: false,
            end: entry.end,
        };
        attempt.span(handle).in_scope(|| tracing::debug!(is_current_boot, "attempt recovered"));
        self.attempts.insert(handle, attempt);
    }

    /// Returns the attempts to pass to [`Executor::recover`](berth_executors::executor::Executor) before
    /// calling [`Recovery::resume`]. Finished attempts are included, because the executor still has to clean
    /// up after them.
    pub fn launches(&self, kind: ExecutorKind) -> Vec<Launch> {
        self.launches.get(&kind).cloned().unwrap_or_default()
    }

    /// Completes recovery with the attempts that the executors found. `contact` is the last contact with the
    /// servers during this boot, if any.
    ///
    /// An attempt that no executor found is reported as lost with its node. It may have started, so it is
    /// never restarted here, and a lost node does not count against the task's retries.
    ///
    /// Pass the returned journal to the [`EffectRunner`](crate::effect::runner::EffectRunner).
    pub fn resume(
        self,
        found: Vec<Recovered>,
        contact: Option<Contact>,
        now: Now,
    ) -> (Supervisor, Journal<D>) {
        let since = contact.as_ref().map_or(now.boot, |contact| BootTime(contact.at_ms));
        let session = Session::new(self.config.servers.clone(), self.config.seed, now.boot, since);
        let mut supervisor = Supervisor {
            config: self.config,
            journal: self.journal.id(),
            fence: *self.journal.fence(),
            reported: self.journal.reported(),
            contact,
            attempts: self.attempts,
            freeze_checks: BTreeSet::new(),
            reports: Reports::default(),
            readiness: Readiness::default(),
            session,
            facts_sent: true,
            occupant: self.journal.occupant(),
            stopping: false,
            awaits_last_assignments: false,
            sessions: 0,
            rejected: 0,
            started: 0,
            erasures: Erasures::default(),
            orphans: Orphans::default(),
            health: NodeHealth::default(),
            host_problem: None,
            contact_problem: None,
            connect_error: None,
            failed_removals: 0,
            last_warning: BootTime::default(),
            rejection: None,
            startup_outputs: Vec::new(),
        };

        supervisor.config.facts = supervisor.with_occupant(supervisor.config.facts.clone());

        // Resending is safe, because the server ignores results that it already has.
        for (handle, attempt) in supervisor.attempts.iter() {
            if let Some(end) = &attempt.end {
                supervisor.reports.push(handle, end.clone());
            }
        }

        let mut found_by_attempt: BTreeMap<AttemptHandle, Recovered> =
            found.into_iter().map(|found| (found.attempt(), found)).collect();
        let live: Vec<AttemptHandle> = supervisor.attempts.iter_live().map(|(handle, _)| handle).collect();
        let mut outputs = Vec::new();
        for attempt in live {
            let end = match found_by_attempt.remove(&attempt) {
                Some(Recovered::Running { started, ports, .. }) => {
                    supervisor.adopt_running(attempt, started, ports, now, &mut outputs);
                    continue;
                }
                Some(Recovered::Ended { end, .. }) => end,
                None => AttemptResult::not_started(EndReason::NodeLost, FailureSource::Task, now.wall),
            };

            // `on_finished` only removes abandoned attempts, and there are none this early in startup.
            if self.from_earlier_boots.contains(&attempt) {
                supervisor.on_finished(attempt, end, now, &mut outputs);
            } else {
                supervisor.recover_exit(attempt, end, now, &mut outputs);
            }
        }

        supervisor.recover_expired(now.boot, &mut outputs);
        supervisor.startup_outputs = outputs;
        (supervisor, self.journal)
    }
}

impl Supervisor {
    fn adopt_running(
        &mut self,
        attempt: AttemptHandle,
        started: Timestamp,
        ports: Vec<PublishedPort>,
        now: Now,
        out: &mut Vec<Output>,
    ) {
        let Some(state) = self.attempts.get(attempt).map(|attempt| attempt.state) else { return };
        self.report_journaled_crashes(attempt);

        match state.started {
            // The previous process may have crashed before sending the report.
            Some((at, _)) if state.has_process() => {
                self.reports.push(attempt, AttemptUpdate::Started { at, ports });
                self.start_checks(attempt, out);
            }
            Some(_) | None => {
                // The executor knows the start only on the wall clock, and timeouts run on the boot clock.
                let age = now.wall.since(started);
                let since = BootTime(now.boot.0.saturating_sub(age.0));
                self.on_started(attempt, (started, since), ports, out);
            }
        }
    }
}
