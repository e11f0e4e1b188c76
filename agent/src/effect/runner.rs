//! The effect runner: runs blocking effects in order. It writes the journal and calls the executors.
//!
//! The performer may wait for a disk, a container engine or a full queue of an executor. Nothing waits for
//! the performer: while it works, the supervisor's driver collects effects, which are then performed as one
//! batch.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_executors::executor::{self, Executor};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;

use crate::disk::Disk;
use crate::effect::{Answer, Effect};
use crate::journal::{self, Journal};
use crate::protocol::{HighestFence, Intent, Launch, Order};

const FULL: &str = "the disk of the node is full";
const NO_DESCRIPTORS: &str = "the agent of the node has no file descriptors left";

/// Says to people what a write lacked.
fn shortage(error: &std::io::Error) -> &'static str {
    if journal::is_full(error) { FULL } else { NO_DESCRIPTORS }
}

/// The paths that the agent gives to executors.
#[derive(Debug, Clone)]
pub struct Paths {
    pub data_dir: PathBuf,
    /// The file with the last contact to the servers.
    pub contact: PathBuf,
}

/// The journal and the executors of an agent.
pub struct EffectRunner<D> {
    journal: Journal<D>,
    executors: BTreeMap<ExecutorKind, Box<dyn Executor>>,
    paths: Paths,
    /// The highest fence, if it could not be written yet for want of space or file descriptors.
    unlearned: Option<(HighestFence, &'static str)>,
}

impl<D> std::fmt::Debug for EffectRunner<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kinds: Vec<ExecutorKind> = self.executors.keys().copied().collect();
        f.debug_struct("Performer").field("executors", &kinds).finish_non_exhaustive()
    }
}

impl<D: Disk> EffectRunner<D> {
    /// Takes a journal that was read, and executors that have recovered.
    pub fn new(journal: Journal<D>, executors: Vec<Box<dyn Executor>>, paths: Paths) -> EffectRunner<D> {
        let executors = executors.into_iter().map(|executor| (executor.kind(), executor)).collect();
        EffectRunner { journal, executors, paths, unlearned: None }
    }

    pub fn executors(&mut self) -> impl Iterator<Item = &mut Box<dyn Executor>> {
        self.executors.values_mut()
    }

    /// Returns the disk, so that a simulation can use it after a crash.
    pub fn into_disk(self) -> D {
        self.journal.into_disk()
    }

    #[cfg(test)]
    pub(crate) fn disk_mut(&mut self) -> &mut D {
        self.journal.disk_mut()
    }

    /// Performs effects in sequence. What must be durable is written first, so that one sync serves all of
    /// it. A full disk is no error; it only prevents new attempts.
    ///
    /// # Errors
    /// The journal cannot be used. Effects that were not performed are lost, as in a crash, and the agent
    /// must end.
    pub fn perform(&mut self, effects: Vec<Effect>) -> Result<Vec<Answer>, journal::Error> {
        self.learn(&effects)?;
        let refused = self.take_on(&effects)?;
        let mut answers = Vec::new();
        let ended = effects.iter().filter_map(|effect| match effect {
            Effect::NoteEnd { name, .. } => Some(name.clone()),
            _ => None,
        });
        let ended: BTreeSet<String> = ended.collect();
        for effect in effects {
            match effect {
                // The end says when it has started.
                Effect::NoteState { name, state } if state.stop.is_none() && ended.contains(&name) => {}
                Effect::Learn(_) => {}
                Effect::Welcomed(home) => {
                    self.executors.values_mut().for_each(|executor| executor.welcomed(home));
                }
                Effect::NoteReported(up_to) => self.journal.note_reported(up_to)?,
                Effect::Begin(orders) => {
                    for order in orders {
                        match &refused {
                            None => self.start(&order),
                            Some(cause) => {
                                let (attempt, cause) = (order.attempt, cause.clone());
                                answers.push(Answer::NotBegun { attempt, cause });
                            }
                        }
                    }
                }
                Effect::NoteState { name, state } => self.journal.note_state(&name, &state)?,
                Effect::Stop { kind, attempt, grace } => {
                    self.with(kind, |executor| executor.stop(attempt, grace));
                }
                Effect::NoteEnd { name, attempt, end } => self.journal.note_end(&name, attempt, &end)?,
                Effect::Forget { kind, attempt, name, at } => {
                    self.journal.note_forgotten(&name, at)?;
                    self.with(kind, |executor| executor.remove(attempt));
                }
                Effect::Remove { attempt, name, kind } => {
                    if let Err(error) = self.journal.remove(&name) {
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(
                            attempt = name,
                            error,
                            "what is left of an attempt cannot be removed; it is tried again later"
                        );
                        answers.push(Answer::NotRemoved { attempt, name, kind });
                    }
                }
                Effect::KeepFolder(part) => self.journal.keep_folder(part),
                Effect::KeepFolders(folders) => self.journal.keep_folders(&folders),
                Effect::KeepVolumes(volumes) => self.journal.keep_volumes(&volumes),
                Effect::TryOut => answers.push(Answer::TriedOut(self.try_out())),
                Effect::KillRogue { kind, name } => self.with(kind, |executor| executor.kill_rogue(&name)),
            }
        }
        Ok(answers)
    }

    /// Records the newest fence among the effects.
    fn learn(&mut self, effects: &[Effect]) -> Result<(), journal::Error> {
        let learned = effects.iter().rev().find_map(|effect| match effect {
            Effect::Learn(known) => Some(*known),
            _ => None,
        });
        let Some(known) = learned.or(self.unlearned.map(|(known, _)| known)) else { return Ok(()) };
        match self.journal.learn(known) {
            Ok(()) => self.unlearned = None,
            Err(journal::Error::Write { path, source }) if journal::is_shortage(&source) => {
                tracing::warn!(path, %source, "the leader's term cannot be written down: nothing is started until it is");
                self.unlearned = Some((known, shortage(&source)));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Makes all new orders durable. Returns why none of them can be taken on, if that is so.
    fn take_on(&mut self, effects: &[Effect]) -> Result<Option<String>, journal::Error> {
        let orders: Vec<&Order> = effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Begin(orders) => Some(orders),
                _ => None,
            })
            .flatten()
            .collect();
        if orders.is_empty() {
            return Ok(None);
        }
        if let Some((_, shortage)) = self.unlearned {
            return Ok(Some(shortage.to_owned()));
        }
        match self.journal.take_on(&orders) {
            Ok(()) => Ok(None),
            Err(journal::Error::Write { source, .. }) if journal::is_shortage(&source) => {
                for order in orders {
                    // An incomplete order must not look like an attempt that was started.
                    if let Err(error) = self.journal.remove(&order.name) {
                        // The next agent finds no trace of a start, and reports an end that the server
                        // already knows.
                        let error = &error as &dyn std::error::Error;
                        tracing::warn!(
                            attempt = order.name,
                            error,
                            "an order that was not taken on stays on the disk"
                        );
                    }
                }
                Ok(Some(shortage(&source).to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    /// Tests what every task needs. Returns what is wrong, if something is.
    fn try_out(&mut self) -> Option<String> {
        if let Err(error) = self.journal.try_out() {
            return Some(format!("the disk of the node takes nothing: {error}"));
        }
        self.executors.values_mut().find_map(|executor| executor.try_out().err())
    }

    fn start(&mut self, order: &Order) {
        let Intent::Start(launch) = &order.intent else { return };
        let kind = launch.program.kind();
        let launch = self.paths.launch(self.journal.boot_id(), order.attempt, &order.name, launch);
        self.with(kind, |executor| executor.start(launch));
    }

    /// Calls the executor of a kind. The supervisor asks only for kinds that the node has.
    fn with(&mut self, kind: ExecutorKind, ask: impl FnOnce(&mut dyn Executor)) {
        if let Some(executor) = self.executors.get_mut(&kind) {
            ask(&mut **executor);
        }
    }
}

impl Paths {
    /// The directory of an attempt.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.data_dir.join(journal::ATTEMPTS).join(name)
    }

    /// What an executor is told of an attempt. `boot_id` is the boot in which the agent took the attempt on.
    pub(crate) fn launch(
        &self,
        boot_id: &str,
        attempt: AttemptHandle,
        name: &str,
        launch: &Launch,
    ) -> executor::Launch {
        executor::Launch {
            attempt,
            name: name.to_owned(),
            dir: self.dir(name),
            boot_id: boot_id.to_owned(),
            contact: self.contact.clone(),
            what: launch.clone(),
        }
    }
}
