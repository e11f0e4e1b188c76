//! The effect runner: executes blocking effects in order, by writing the journal and calling the executors.
//!
//! It may block on a disk, a container engine or an executor's full queue, but nothing blocks on it. While it
//! is busy, the driver accumulates effects into the next batch.
//!
//! An *effect* is a request from the supervisor, the agent's I/O-free state machine, such as "start these
//! attempts". The *journal* is the agent's crash-safe record. Two things must be durable in it before an
//! attempt starts: the newest fencing token, so that a restarted agent still rejects a deposed leader, and
//! the attempt's assignment, so that a restarted agent does not start it again.

use std::collections::BTreeSet;
use std::path::PathBuf;

use berth_executors::executor::{self, Executor};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use crate::disk::Disk;
use crate::effect::{Effect, EffectResult, Forgotten};
use crate::journal::{self, Journal};
use crate::protocol::{Assignment, HighestFence, Intent, Launch};

const FULL: &str = "the node's disk is full";
const NO_DESCRIPTORS: &str = "the node's agent is out of file descriptors";

fn describe_shortage(error: &std::io::Error) -> &'static str {
    if journal::is_full(error) { FULL } else { NO_DESCRIPTORS }
}

/// Returns the names of the attempts whose results `effects` record.
fn ended_attempts(effects: &[Effect]) -> BTreeSet<String> {
    let names = effects.iter().filter_map(|effect| match effect {
        Effect::RecordResult { name, .. } => Some(name.clone()),
        _ => None,
    });
    names.collect()
}

/// Paths that the agent passes to executors.
#[derive(Debug, Clone)]
pub struct Paths {
    pub data_dir: PathBuf,
    /// The file that holds the time of the last contact with the servers.
    pub contact: PathBuf,
}

/// The journal and the executors of an agent.
pub struct EffectRunner<D> {
    journal: Journal<D>,
    executors: Vec<Box<dyn Executor>>,
    paths: Paths,
    /// A fencing token that could not be written because the disk was full or file descriptors ran out, along
    /// with the reason.
    unpersisted_fence: Option<(HighestFence, &'static str)>,
}

impl<D> std::fmt::Debug for EffectRunner<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kinds: Vec<ExecutorKind> =
            self.executors.iter().flat_map(|executor| executor.kinds()).copied().collect();
        f.debug_struct("EffectRunner").field("executors", &kinds).finish_non_exhaustive()
    }
}

impl<D: Disk> EffectRunner<D> {
    /// Creates a runner. The executors must already have recovered their attempts.
    pub fn new(journal: Journal<D>, executors: Vec<Box<dyn Executor>>, paths: Paths) -> EffectRunner<D> {
        EffectRunner { journal, executors, paths, unpersisted_fence: None }
    }

    pub fn executors(&mut self) -> impl Iterator<Item = &mut Box<dyn Executor>> {
        self.executors.iter_mut()
    }

    /// Returns the disk, so that the simulation can reuse it after a crash.
    pub fn into_disk(self) -> D {
        self.journal.into_disk()
    }

    #[cfg(test)]
    pub(crate) fn disk_mut(&mut self) -> &mut D {
        self.journal.disk_mut()
    }

    /// Executes a batch of effects in order. Durable writes go first, so that they share one sync. A full
    /// disk is not an error; it only prevents new attempts from starting.
    ///
    /// # Errors
    /// Returns an error if the journal is unusable. The remaining effects are lost, as in a crash, and the
    /// agent must exit.
    pub fn run(&mut self, effects: Vec<Effect>) -> Result<Vec<EffectResult>, journal::Error> {
        self.persist_fence(&effects)?;
        if effects.contains(&Effect::Vacate) {
            self.journal.vacate()?;
        }
        let rejection = self.persist_assignments(&effects)?;
        let ended = ended_attempts(&effects);

        let mut results = Vec::new();
        for effect in effects {
            match effect {
                // Skip the write: the attempt's result is in this batch and already includes the start time.
                Effect::RecordState { name, state } if state.stop.is_none() && ended.contains(&name) => {}
                // These were handled above, before the assignments.
                Effect::PersistFence(_) | Effect::Vacate => {}
                Effect::SetHome(home) => {
                    self.executors.iter_mut().for_each(|executor| executor.on_registered(home));
                }
                Effect::RecordAck(up_to) => self.journal.record_ack(up_to)?,
                Effect::Start(assignments) => {
                    self.start_all(&assignments, rejection.as_deref(), &mut results)
                }
                Effect::Restart { assignment, state } => {
                    match self.journal.prepare_restart(&assignment.name, &state) {
                        Ok(()) => self.start(&assignment, state.restarts()),
                        Err(error) => {
                            let cause = format!("cannot record the restart: {error}");
                            results.push(EffectResult::StartFailed { attempt: assignment.attempt, cause });
                        }
                    }
                }
                Effect::RecordState { name, state } => self.journal.record_state(&name, &state)?,
                Effect::Stop { kind, attempt, grace } => {
                    self.with_executor(kind, |executor| executor.stop(attempt, grace));
                }
                Effect::RecordResult { name, attempt, end } => {
                    self.journal.record_result(&name, attempt, &end)?
                }
                Effect::Forget { kind, attempt, name, at } => {
                    self.journal.record_forgotten(&name, at)?;
                    self.with_executor(kind, |executor| executor.remove(attempt));
                }
                Effect::Remove { attempt, forgotten } => results.extend(self.remove(attempt, forgotten)),
                Effect::PurgeJournal => results.push(self.purge_journal()?),
                Effect::RemoveUpload(upload) => self.journal.remove_upload(&upload),
                Effect::RetainVolumes(volumes) => self.journal.retain_volumes(&volumes),
                Effect::VerifyFrozen { kind, attempt, name } => {
                    let dir = self.paths.dir(&name);
                    self.with_executor(kind, |executor| {
                        if executor.is_executing(attempt, &dir) {
                            results.push(EffectResult::NotFrozen(attempt));
                        }
                    });
                }
                Effect::SelfTest => results.push(EffectResult::SelfTested(self.self_test())),
                Effect::KillOrphan { kind, name } => {
                    self.with_executor(kind, |executor| executor.kill_orphan(&name))
                }
            }
        }
        Ok(results)
    }

    /// Starts new attempts, or fails each of them with `rejection` if they could not be journaled.
    fn start_all(
        &mut self,
        assignments: &[Assignment],
        rejection: Option<&str>,
        results: &mut Vec<EffectResult>,
    ) {
        for assignment in assignments {
            match rejection {
                None => self.start(assignment, 0),
                Some(cause) => {
                    results.push(EffectResult::StartFailed {
                        attempt: assignment.attempt,
                        cause: cause.to_owned(),
                    });
                }
            }
        }
    }

    /// Removes an attempt's directory. Only a failure has a result.
    fn remove(&mut self, attempt: AttemptHandle, forgotten: Forgotten) -> Option<EffectResult> {
        let Err(error) = self.journal.remove(&forgotten.name) else { return None };

        let error = &error as &dyn std::error::Error;
        tracing::warn!(attempt = forgotten.name, error, "cannot remove the attempt directory; will retry");
        Some(EffectResult::RemoveFailed { attempt, forgotten })
    }

    /// A shortage of space or descriptors fails only the purge, which is retried. Other errors end the agent.
    fn purge_journal(&mut self) -> Result<EffectResult, journal::Error> {
        let result = match self.journal.purge() {
            Ok(()) => Ok(()),
            Err(journal::Error::Read { source, .. } | journal::Error::Write { source, .. })
                if journal::is_resource_exhausted(&source) =>
            {
                Err(describe_shortage(&source).to_owned())
            }
            Err(error) => return Err(error),
        };
        Ok(EffectResult::JournalPurged(result))
    }

    /// Persists the newest fencing token in the batch, or else retries one that an earlier batch could not
    /// write.
    fn persist_fence(&mut self, effects: &[Effect]) -> Result<(), journal::Error> {
        let newest = effects.iter().rev().find_map(|effect| match effect {
            Effect::PersistFence(fence) => Some(*fence),
            _ => None,
        });
        let Some(fence) = newest.or(self.unpersisted_fence.map(|(fence, _)| fence)) else { return Ok(()) };

        match self.journal.persist_fence(fence) {
            Ok(()) => self.unpersisted_fence = None,
            Err(journal::Error::Write { path, source }) if journal::is_resource_exhausted(&source) => {
                tracing::warn!(path, %source, "cannot persist the leader's term; no attempts will start until this succeeds");
                self.unpersisted_fence = Some((fence, describe_shortage(&source)));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Persists all new assignments in `effects`. If they had to be rejected, returns the reason.
    fn persist_assignments(&mut self, effects: &[Effect]) -> Result<Option<String>, journal::Error> {
        let assignments: Vec<&Assignment> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Start(assignments) => Some(assignments),
                _ => None,
            })
            .flatten()
            .collect();
        if assignments.is_empty() {
            return Ok(None);
        }

        // No attempt may start under a fencing token that a crash could lose.
        if let Some((_, shortage)) = self.unpersisted_fence {
            return Ok(Some(shortage.to_owned()));
        }

        match self.journal.persist_assignments(&assignments) {
            Ok(()) => Ok(None),
            Err(journal::Error::Write { source, .. }) if journal::is_resource_exhausted(&source) => {
                for assignment in assignments {
                    // A partially written assignment must not be mistaken for a started attempt.
                    if let Err(error) = self.journal.remove(&assignment.name) {
                        // The leftover directory is harmless. After a restart, the agent finds no sign that
                        // the attempt started and reports a result that the server already has.
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(
                            attempt = assignment.name,
                            error,
                            "cannot remove a rejected assignment from the disk"
                        );
                    }
                }
                Ok(Some(describe_shortage(&source).to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that the disk and the executors work. Returns the first error.
    fn self_test(&mut self) -> Option<String> {
        if let Err(error) = self.journal.self_test() {
            return Some(format!("cannot write to the node's disk: {error}"));
        }

        // Run directories can be on a file system of their own.
        let runs = self.paths.data_dir.join(journal::RUNS);
        if access(&runs, AccessFlags::W_OK) == Err(Errno::EROFS) {
            return Some(format!("cannot write to {}: its file system is read-only", runs.display()));
        }

        self.executors
            .iter_mut()
            .find_map(|executor| executor.self_test().err())
            .map(|error| error.to_string())
    }

    fn start(&mut self, assignment: &Assignment, restarts: u32) {
        let Intent::Start(launch) = &assignment.intent else { return };
        let kind = launch.program.kind();
        let launch =
            self.paths.launch(self.journal.boot_id(), assignment.attempt, &assignment.name, launch, restarts);
        self.with_executor(kind, |executor| executor.start(launch));
    }

    /// Calls the executor for `kind`. The supervisor only requests executors that exist on this node.
    fn with_executor(&mut self, kind: ExecutorKind, call: impl FnOnce(&mut dyn Executor)) {
        if let Some(executor) = self.executors.iter_mut().find(|executor| executor.kinds().contains(&kind)) {
            call(&mut **executor);
        }
    }
}

impl Paths {
    /// Returns the directory of an attempt.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.data_dir.join(journal::ATTEMPTS).join(name)
    }

    /// Builds the executor's launch request. `boot_id` identifies the boot in which the agent accepted the
    /// attempt.
    pub(crate) fn launch(
        &self,
        boot_id: &str,
        attempt: AttemptHandle,
        name: &str,
        launch: &Launch,
        restarts: u32,
    ) -> executor::Launch {
        executor::Launch {
            attempt,
            name: name.to_owned(),
            dir: self.dir(name),
            boot_id: boot_id.to_owned(),
            contact: self.contact.clone(),
            restarts,
            params: launch.clone(),
        }
    }
}
