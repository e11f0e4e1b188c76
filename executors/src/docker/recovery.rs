//! Finds attempts again after a restart of the agent.
//!
//! | on disk and at the engine | answer |
//! |---|---|
//! | `exit.rec` | ended as recorded |
//! | neither `container.rec` nor a container, taken on in this boot | never begun, which is no fault |
//! | the same, taken on in another boot | no trace |
//! | begun in another boot of the machine | node_lost |
//! | the engine does not answer in time | running; the keeper finds out more when there is an engine |
//! | container runs | running |
//! | container is over | running; the keeper reads the rest of its log and reports the end |
//! | container was never started | start_failed, once the container is gone |
//! | no container, start is noted | failed(signal 9): it was removed by force |
//! | no container, no start | start_failed |
//!
//! One list covers all containers. The engine is asked about a single one only when the list does not say
//! enough. An attempt never counts as gone only because a list does not show it.
//!
//! When a container ends because the machine goes down, the engine reports exit code 255, or another code
//! that comes from the shutdown, as if the program had chosen it. So for a container of another boot, only a
//! recorded end counts.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_shim::clock;
use berth_shim::record::Fault;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use bollard::models::ContainerSummaryStateEnum as State;
use tokio::time::{Instant, timeout_at};

use super::attempt::record::ContainerRecord;
use super::attempt::vanished;
use super::engine::phase::{Phase, see};
use super::output_log::OutputLog;
use super::{Shared, container};
use crate::executor::{End, Found, Launch, exit};

/// What became of one attempt.
#[derive(Debug, Default)]
pub(super) struct Answer {
    /// What the agent is told; `None` when the attempt left no trace.
    pub(super) found: Option<Found>,
    /// When the attempt began, if it is certain that it did.
    pub(super) began: Option<Timestamp>,
}

/// What the directory of an attempt says.
enum Noted {
    Over(End),
    Begun { started: Option<Timestamp> },
    Nothing,
}

/// Returns the answers for all these attempts, in the same sequence. Takes at most the time `within`, and the
/// time to read their directories.
pub(super) async fn look_at_all(shared: &Shared, known: &[Launch], within: Duration) -> Vec<Answer> {
    let deadline = Instant::now() + within;
    let noted: Vec<Noted> = known.iter().map(|launch| noted(launch, shared.boot_id.as_deref())).collect();
    let all_over = noted.iter().all(|noted| matches!(noted, Noted::Over(_)));
    let listed = if all_over { None } else { list(shared, deadline).await };
    let mut answers = Vec::with_capacity(known.len());
    for (launch, noted) in known.iter().zip(noted) {
        answers.push(match (noted, &listed) {
            (Noted::Over(end), _) => ended(launch, end),
            (Noted::Nothing, None) => untouched(launch, shared.boot_id.as_deref()),
            (Noted::Begun { started }, None) => unseen(launch, started),
            (noted, Some(listed)) => {
                let state = listed.get(&container::of_attempt(&shared.config, launch)).copied();
                compare(shared, launch, (noted, state), deadline).await
            }
        });
    }
    answers
}

/// Returns the answer that follows from the attempt's directory alone.
pub(super) fn without_engine(launch: &Launch, boot_id: Option<&str>) -> Answer {
    match noted(launch, boot_id) {
        Noted::Over(end) => ended(launch, end),
        Noted::Begun { started } => unseen(launch, started),
        Noted::Nothing => untouched(launch, boot_id),
    }
}

fn noted(launch: &Launch, boot_id: Option<&str>) -> Noted {
    if let Some(end) = exit::recorded(&launch.dir) {
        return Noted::Over(end);
    }
    match ContainerRecord::find(&launch.dir) {
        Some(Some(trace)) if is_of_another_boot(&trace, boot_id) => {
            let end = End { started: trace.started, ..exit::not_started(EndReason::NodeLost, Fault::Task) };
            Noted::Over(end)
        }
        Some(trace) => Noted::Begun { started: trace.and_then(|trace| trace.started) },
        None => Noted::Nothing,
    }
}

fn is_of_another_boot(trace: &ContainerRecord, boot_id: Option<&str>) -> bool {
    trace.boot_id.as_deref().zip(boot_id).is_some_and(|(then, now)| then != now)
}

/// The states of this agent's containers by name; `None` when the engine does not answer in time.
async fn list(shared: &Shared, deadline: Instant) -> Option<BTreeMap<String, Option<State>>> {
    let labels = container::labels_of_agent(&shared.config);
    let listed = match timeout_at(deadline, shared.engine.list(&labels)).await {
        Ok(Ok(listed)) => listed,
        Ok(Err(error)) => {
            tracing::warn!(%error, "containers are taken for running until the engine answers");
            return None;
        }
        Err(_) => {
            tracing::warn!("containers are taken for running until the engine answers: it is slow");
            return None;
        }
    };
    Some(listed.iter().filter_map(|one| Some((container::listed_name(one)?, one.state))).collect())
}

/// Combines what the directory says with what the engine lists.
async fn compare(
    shared: &Shared,
    launch: &Launch,
    (noted, state): (Noted, Option<Option<State>>),
    deadline: Instant,
) -> Answer {
    let started = match (noted, state) {
        (Noted::Over(end), _) => return ended(launch, end),
        (Noted::Nothing, None) => return untouched(launch, shared.boot_id.as_deref()),
        (Noted::Nothing, Some(_)) => None,
        (Noted::Begun { started }, _) => started,
    };
    let lists_a_start =
        matches!(state.flatten(), Some(State::RUNNING | State::PAUSED | State::RESTARTING | State::EXITED));
    match started {
        // Logs can be long, and the recovery must not wait for the log of a container that is over.
        Some(_) if lists_a_start => unseen(launch, started),
        Some(_) | None => {
            let look = look(shared, launch, started);
            timeout_at(deadline, look).await.unwrap_or_else(|_| unseen(launch, started))
        }
    }
}

/// Asks the engine about a single container.
async fn look(shared: &Shared, launch: &Launch, noted: Option<Timestamp>) -> Answer {
    let name = container::of_attempt(&shared.config, launch);
    let log = || OutputLog::resume(&launch.dir, shared.config.log);
    let end = match shared.engine.inspect(&name).await {
        Ok(answer) => match see(answer) {
            Phase::Running { started, .. } => return unseen(launch, Some(started)),
            Phase::Over(over) => return unseen(launch, Some(over.started)),
            Phase::NotStarted(_) => {
                // The engine may still be carrying out the start that a former agent asked for.
                if shared.engine.remove(&name).await.is_err() {
                    return unseen(launch, None);
                }
                let cause = "the agent ended before it started the container";
                exit::record_not_started(&launch.dir, cause, Fault::Restart);
                exit::recorded(&launch.dir).unwrap_or_else(|| vanished(launch, None, log()))
            }
        },
        Err(error) if error.is_absent() => vanished(launch, noted, log()),
        Err(error) => {
            tracing::warn!(container = name, %error, "taken for running until the engine answers");
            return unseen(launch, noted);
        }
    };
    ended(launch, end)
}

/// The answer for an attempt without a trace. The engine was never asked for it, unless the power failed
/// before the trace reached the disk.
fn untouched(launch: &Launch, boot_id: Option<&str>) -> Answer {
    match boot_id == Some(&launch.boot_id) {
        true => ended(launch, exit::never_begun()),
        false => Answer::default(),
    }
}

fn ended(launch: &Launch, end: End) -> Answer {
    Answer { found: Some(Found::Ended { attempt: launch.attempt, end }), began: None }
}

/// The answer for an attempt that counts as running, because nothing says otherwise.
fn unseen(launch: &Launch, began: Option<Timestamp>) -> Answer {
    let started = began.unwrap_or(Timestamp(clock::wall_ms()));
    let ports = ContainerRecord::find(&launch.dir).flatten().map(|trace| trace.ports).unwrap_or_default();
    Answer { found: Some(Found::Running { attempt: launch.attempt, started, ports }), began }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use berth_shim::record::{EXIT_FILE, ExitRecord, Outcome, Record};
    use berth_types::fixtures::a_launch;
    use berth_types::id::AttemptHandle;

    use super::*;
    use crate::executor::{Program, Published};

    fn launch(dir: &Path) -> Launch {
        fs::create_dir_all(dir).unwrap();
        Launch {
            attempt: AttemptHandle(7),
            name: "run.step.0.7".to_owned(),
            boot_id: String::new(),
            dir: dir.to_owned(),
            contact: Default::default(),
            what: a_launch(Program::Docker { image: "any:1".to_owned(), command: Vec::new() }),
        }
    }

    fn begun(dir: &Path, boot_id: Option<&str>) -> Launch {
        let launch = launch(dir);
        let boot_id = boot_id.map(str::to_owned);
        let trace = ContainerRecord {
            container: "c".to_owned(),
            boot_id,
            started: Some(Timestamp(5)),
            stopped: false,
            ports: vec![Published { name: "http".to_owned(), port: 80 }],
        };
        trace.begin(dir).unwrap();
        assert_eq!(ContainerRecord::find(dir), Some(Some(trace)), "it is read as it was written");
        launch
    }

    #[test]
    fn an_attempt_of_another_boot_was_lost_with_the_node_whatever_the_engine_makes_of_it() {
        let home = tempfile::tempdir().unwrap();
        let launch = begun(home.path(), Some("before"));
        match without_engine(&launch, Some("now")).found {
            Some(Found::Ended { end, .. }) => {
                assert_eq!((end.reason, end.started), (EndReason::NodeLost, Some(Timestamp(5))));
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_end_that_was_recorded_before_the_machine_went_down_stays_true() {
        let home = tempfile::tempdir().unwrap();
        let launch = begun(home.path(), Some("before"));
        let record = ExitRecord { started_ms: Some(5), ..ExitRecord::bare(Outcome::Exited(3), 6) };
        record.write(&home.path().join(EXIT_FILE)).unwrap();
        match without_engine(&launch, Some("now")).found {
            Some(Found::Ended { end, .. }) => assert_eq!(end.reason, EndReason::FailedExit(3)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_cannot_be_told_to_be_of_another_boot_is_taken_for_running() {
        let home = tempfile::tempdir().unwrap();
        for (noted, now) in [(Some("now"), Some("now")), (None, Some("now")), (Some("before"), None)] {
            let launch = begun(&home.path().join(format!("{noted:?}{now:?}")), noted);
            let answer = without_engine(&launch, now);
            assert!(matches!(answer.found, Some(Found::Running { .. })), "{noted:?} {now:?}");
            assert_eq!(answer.began, Some(Timestamp(5)));
        }
        let untouched = launch(&home.path().join("untouched"));
        assert_eq!(without_engine(&untouched, Some("now")).found, None);
    }
}
