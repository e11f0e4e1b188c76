//! Recovers container attempts after an agent restart.
//!
//! | state on disk and in the engine | outcome |
//! |---|---|
//! | `exit.rec` | finished as recorded |
//! | no `container.rec` or container, accepted in this boot | never started; not counted as a failure |
//! | the same, accepted in an earlier boot | unknown |
//! | started in an earlier boot | node_lost |
//! | engine timed out | running; the monitor rechecks once the engine responds |
//! | its start gate is closed, in the same boot | running; the monitor removes the container and reports start_failed |
//! | container is running | running |
//! | container has exited | running; the monitor drains its log and reports the result |
//! | container was never started | start_failed, once the container is removed |
//! | no container, start time recorded | failed(signal 9): it was force-removed |
//! | no container, no start time | start_failed |
//!
//! One list request covers all containers. A container is inspected individually only if the list is
//! inconclusive. Absence from the list is never enough to declare an attempt gone.
//!
//! When a host shutdown stops a container, the engine reports exit code 255, or another code caused by the
//! shutdown, as if the command had returned it. So only a recorded result is trusted for a container from an
//! earlier boot.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use berth_shim::clock;
use berth_shim::record::FailureSource;
use berth_shim::record::is_unsupported;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use bollard::models::ContainerSummaryStateEnum as State;
use tokio::time::{Instant, timeout_at};

use super::attempt::record::ContainerRecord;
use super::attempt::{KILLED, record_removed};
use super::container::init;
use super::engine::phase::{Phase, parse_phase};
use super::output_log::OutputLog;
use super::{Config, Shared, container};
use crate::executor::{AttemptResult, Launch, Recovered, exit};

/// The recovery outcome of one attempt.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The state reported to the agent, or `None` if there is no record of the attempt.
    pub(super) found: Option<Recovered>,
    /// The start time, if the attempt certainly started.
    pub(super) started_at: Option<Timestamp>,
}

/// An attempt of the agent's journal, with everything that its directory says about it.
#[derive(Debug, Clone)]
pub(super) struct RecordedAttempt {
    pub(super) launch: Launch,
    pub(super) container: String,
    pub(super) record: Option<ContainerRecord>,
    /// True if the container's init was never allowed to run the command.
    pub(super) is_gate_closed: bool,
    state: RecordedState,
}

impl RecordedAttempt {
    pub(super) fn read(
        config: &Config,
        launch: Launch,
        boot_id: Option<&str>,
    ) -> io::Result<RecordedAttempt> {
        let derived_name = container::name_of(config, &launch);
        RecordedAttempt::read_dir(launch, derived_name, boot_id)
    }

    /// `derived_name` stands for the container unless its record has one, which holds whatever the configuration is now.
    fn read_dir(launch: Launch, derived_name: String, boot_id: Option<&str>) -> io::Result<RecordedAttempt> {
        let exit = exit::record(&launch.dir)?;

        // An unsupported record keeps the agent from starting only if its container may still be running.
        let has_ended = exit.is_some() || boot_id.is_some_and(|boot_id| boot_id != launch.boot_id);
        let (record, unsupported) = match ContainerRecord::load(&launch.dir) {
            Err(error) if has_ended && is_unsupported(&error) => (None, Some(error)),
            record => (record?, None),
        };

        let state = match (exit, &record) {
            // An output that stays unreadable fails only its own attempt.
            (Some(exit), _) => RecordedState::Finished(exit::wait_for_end(&launch.dir, &exit)),
            (None, Some(record)) if is_from_other_boot(record, boot_id) => {
                RecordedState::Finished(AttemptResult {
                    started: record.started,
                    ..exit::not_started(EndReason::NodeLost, FailureSource::Task)
                })
            }
            (None, Some(record)) => RecordedState::Started { started: record.started },
            (None, None) => match unsupported {
                Some(error) => RecordedState::Finished(exit::unreadable(&error, None)),
                None if ContainerRecord::exists(&launch.dir)? => {
                    tracing::warn!(dir = %launch.dir.display(), "the container record is incomplete");
                    RecordedState::Started { started: None }
                }
                None => RecordedState::Absent,
            },
        };

        let container = record.as_ref().map_or(derived_name, |record| record.container.clone());
        // Opening the gate is not synced, so a power loss can close it again.
        let is_gate_closed = boot_id == Some(launch.boot_id.as_str()) && init::is_gate_closed(&launch.dir)?;
        Ok(RecordedAttempt { launch, container, record, is_gate_closed, state })
    }

    pub(super) fn may_be_running(&self, boot_id: Option<&str>) -> bool {
        boot_id == Some(&self.launch.boot_id) && !matches!(self.state, RecordedState::Finished(_))
    }
}

/// The state recorded in an attempt's directory.
#[derive(Debug, Clone)]
enum RecordedState {
    Finished(AttemptResult),
    Started { started: Option<Timestamp> },
    Absent,
}

/// What the engine's list says about a container that is in it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listing {
    Started,
    Inconclusive,
}

impl Listing {
    fn of(state: Option<State>) -> Listing {
        match state {
            Some(State::RUNNING | State::PAUSED | State::RESTARTING | State::EXITED) => Listing::Started,
            _ => Listing::Inconclusive,
        }
    }
}

/// Recovers the given attempts and returns the outcomes in the same order. Waits for the engine for at most `within`.
pub(super) async fn recover_all(
    shared: &Shared,
    known: &[RecordedAttempt],
    within: Duration,
) -> Vec<Recovery> {
    let deadline = Instant::now() + within;
    remove_lost(shared, known, deadline).await;

    let all_finished = known.iter().all(|known| matches!(known.state, RecordedState::Finished(_)));
    let listed = if all_finished { None } else { list(shared, deadline).await };

    let mut outcomes = Vec::with_capacity(known.len());
    for known in known {
        outcomes.push(match &listed {
            Some(listed) => reconcile(shared, known, listed.get(&known.container).copied(), deadline).await,
            None => without_engine(known, shared.boot_id.as_deref()),
        });
    }
    outcomes
}

/// Removes the containers of an earlier boot, so that none runs beside its retry. They survive if the agent's own
/// container was replaced, and the engine is outside it.
async fn remove_lost(shared: &Shared, known: &[RecordedAttempt], deadline: Instant) {
    let is_lost = |record: &ContainerRecord| is_from_other_boot(record, shared.boot_id.as_deref());
    for known in known.iter().filter(|known| known.record.as_ref().is_some_and(is_lost)) {
        // After a real reboot, the engine may not have started yet. The container is then removed with its attempt.
        if !matches!(timeout_at(deadline, shared.engine.remove(&known.container)).await, Ok(Ok(()))) {
            tracing::warn!(container = known.container, "cannot remove a container of an earlier boot yet");
        }
    }
}

/// Recovers an attempt using only the files in its directory, without contacting the engine.
pub(super) fn without_engine(known: &RecordedAttempt, boot_id: Option<&str>) -> Recovery {
    match &known.state {
        RecordedState::Finished(end) => ended(&known.launch, end.clone()),
        RecordedState::Started { started } => assume_running(known, *started),
        RecordedState::Absent => without_record(&known.launch, boot_id),
    }
}

fn is_from_other_boot(record: &ContainerRecord, boot_id: Option<&str>) -> bool {
    record.boot_id.as_deref().zip(boot_id).is_some_and(|(then, now)| then != now)
}

/// Returns the states of this agent's containers by name, or `None` if the engine fails or times out.
async fn list(shared: &Shared, deadline: Instant) -> Option<BTreeMap<String, Listing>> {
    let labels = container::agent_labels(&shared.config);
    let listed = match timeout_at(deadline, shared.engine.list(&labels)).await {
        Ok(Ok(listed)) => listed,
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot list containers; assuming that they are running until the engine responds");
            return None;
        }
        Err(_) => {
            tracing::warn!(
                "listing containers timed out; assuming that they are running until the engine responds"
            );
            return None;
        }
    };

    Some(
        listed
            .iter()
            .filter_map(|one| Some((container::listed_name(one)?, Listing::of(one.state))))
            .collect(),
    )
}

/// Reconciles the recorded state with the engine's listing. `state` is `None` if the container is not listed.
async fn reconcile(
    shared: &Shared,
    known: &RecordedAttempt,
    state: Option<Listing>,
    deadline: Instant,
) -> Recovery {
    let started = match (&known.state, state) {
        (RecordedState::Finished(_), _) | (RecordedState::Absent, None) => {
            return without_engine(known, shared.boot_id.as_deref());
        }
        (RecordedState::Absent, Some(_)) => None,
        (RecordedState::Started { started }, _) => *started,
    };

    // Report an exited container as running for now, because recovery must not wait for its log to be
    // copied, which can take a long time.
    if started.is_some() && state == Some(Listing::Started) {
        return assume_running(known, started);
    }

    let inspect = inspect(shared, known, started);
    timeout_at(deadline, inspect).await.unwrap_or_else(|_| assume_running(known, started))
}

/// Inspects a single container.
async fn inspect(shared: &Shared, known: &RecordedAttempt, recorded: Option<Timestamp>) -> Recovery {
    let RecordedAttempt { launch, container: name, .. } = known;
    let log = || OutputLog::resume(&launch.dir, shared.config.log);

    let end = match shared.engine.inspect(name).await {
        Ok(response) => match parse_phase(response) {
            Phase::Running { started, .. } => return assume_running(known, Some(started)),
            Phase::Exited(exit) => return assume_running(known, Some(exit.started)),
            Phase::NotStarted(_) => {
                // Remove the container, because the engine may still be processing a start request from a
                // previous agent process.
                if let Err(error) = shared.engine.remove(name).await {
                    tracing::debug!(container = name, %error, "cannot remove a container that was never started");
                    return assume_running(known, None);
                }

                let cause = "the agent exited before starting the container";
                exit::record_not_started(&launch.dir, cause, FailureSource::AgentRestart);
                exit::not_started(EndReason::StartFailed(cause.into()), FailureSource::AgentRestart)
            }
        },
        Err(error) if error.is_not_found() => record_removed(launch, recorded, KILLED, log()),
        Err(error) => {
            tracing::warn!(container = name, %error, "cannot inspect container; assuming that it is running until the engine responds");
            return assume_running(known, recorded);
        }
    };
    ended(launch, end)
}

/// Returns the outcome for an attempt that has no record. The engine never received a request for it, unless
/// a power loss discarded the record.
fn without_record(launch: &Launch, boot_id: Option<&str>) -> Recovery {
    if boot_id == Some(&launch.boot_id) { ended(launch, exit::never_launched()) } else { Recovery::default() }
}

fn ended(launch: &Launch, end: AttemptResult) -> Recovery {
    Recovery { found: Some(Recovered::Ended { attempt: launch.attempt, end }), started_at: None }
}

/// Returns the outcome for an attempt that is assumed to be running because its actual state is unknown.
fn assume_running(known: &RecordedAttempt, started_at: Option<Timestamp>) -> Recovery {
    let started = started_at.unwrap_or(Timestamp(clock::wall_ms()));
    let ports = known.record.as_ref().map(|record| record.ports.clone()).unwrap_or_default();
    Recovery { found: Some(Recovered::Running { attempt: known.launch.attempt, started, ports }), started_at }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use berth_shim::record::{EXIT_FILE, ExitRecord, Outcome, Record};
    use berth_types::fixtures::test_launch;
    use berth_types::id::AttemptHandle;

    use super::*;
    use crate::executor::{Program, PublishedPort};

    fn launch(dir: &Path) -> Launch {
        fs::create_dir_all(dir).unwrap();
        Launch {
            attempt: AttemptHandle(7),
            name: "run.step.0.7".to_owned(),
            boot_id: String::new(),
            dir: dir.to_owned(),
            contact: Default::default(),
            restarts: 0,
            params: test_launch(Program::Container { image: "any:1".to_owned(), command: Vec::new() }),
        }
    }

    fn started_launch(dir: &Path, boot_id: Option<&str>) -> Launch {
        let launch = launch(dir);
        let boot_id = boot_id.map(str::to_owned);
        let record = ContainerRecord {
            container: "c".to_owned(),
            boot_id,
            started: Some(Timestamp(5)),
            stopped: false,
            ports: vec![PublishedPort { name: "http".to_owned(), port: 80 }],
        };
        record.create(dir).unwrap();
        assert_eq!(ContainerRecord::load(dir).unwrap(), Some(record), "the record round-trips");
        launch
    }

    fn recover(launch: &Launch, boot_id: Option<&str>) -> Recovery {
        without_engine(&RecordedAttempt::read_dir(launch.clone(), String::new(), boot_id).unwrap(), boot_id)
    }

    #[test]
    fn attempt_from_earlier_boot_is_node_lost() {
        let home = tempfile::tempdir().unwrap();
        let launch = started_launch(home.path(), Some("before"));
        match recover(&launch, Some("now")).found {
            Some(Recovered::Ended { end, .. }) => {
                assert_eq!((end.reason, end.started), (EndReason::NodeLost, Some(Timestamp(5))));
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn result_recorded_before_reboot_is_preserved() {
        let home = tempfile::tempdir().unwrap();
        let launch = started_launch(home.path(), Some("before"));
        let record = ExitRecord { started_ms: Some(5), ..ExitRecord::new(Outcome::Exited(3), 6) };
        record.write(&home.path().join(EXIT_FILE)).unwrap();
        match recover(&launch, Some("now")).found {
            Some(Recovered::Ended { end, .. }) => assert_eq!(end.reason, EndReason::FailedExit(3)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn assumes_running_unless_boot_id_differs() {
        let home = tempfile::tempdir().unwrap();
        for (recorded, now) in [(Some("now"), Some("now")), (None, Some("now")), (Some("before"), None)] {
            let launch = started_launch(&home.path().join(format!("{recorded:?}{now:?}")), recorded);
            let response = recover(&launch, now);
            assert!(matches!(response.found, Some(Recovered::Running { .. })), "{recorded:?} {now:?}");
            assert_eq!(response.started_at, Some(Timestamp(5)));
        }
        let without_record = launch(&home.path().join("untouched"));
        assert_eq!(recover(&without_record, Some("now")).found, None);
    }
}
