//! A run has one digest per image.
//!
//! A tag can move while a run is in progress, so the first digest that a node reports is pinned for the run.
//! Small numbers stand for digests here. `pin_image(attempt, 2)` reports that the attempt's tag resolved to
//! digest 2, and returns the digest that the attempt must use.

use berth_types::assignment::Intent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, ImageReport, RetryRun};
use berth_types::fixtures::{image_report, test_job, test_node, test_task};
use berth_types::id::{AttemptHandle, NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Count, ExecutorKind, ProgramSpec, TaskSpec};
use berth_types::model::{ImageDigest, ImagePins};
use berth_types::reason::EndReason;

use crate::runs::assignment::{date_in_utc, resolve};
use crate::runs::images::{IMAGES_MAX, new_pin};
use crate::runs::{DETAILS_RETENTION_MIN, SUMMARY_RETENTION};
use crate::testing::Cluster;

const RUN: RunHandle = RunHandle(0);

/// Starts a run with an array that has one item for each image.
fn start(images: &[&str]) -> Cluster {
    let mut node = test_node("n1");
    let status = node.facts.executors[&ExecutorKind::Fake].clone();
    node.facts.executors.insert(ExecutorKind::Container, status);

    let task = TaskSpec {
        program: ProgramSpec::Container {
            image: Template::parse("${task.value}").unwrap(),
            command: Vec::new(),
        },
        count: Count::Each(images.iter().map(ToString::to_string).collect()),
        ..test_task("a", &[])
    };
    let mut cluster = Cluster::new();
    cluster.execute(Command::RegisterNode(node));
    assert_eq!(cluster.run(test_job("j", vec![task])), RUN);
    cluster
}

fn place(cluster: &mut Cluster, index: u32) -> AttemptHandle {
    cluster.place(cluster.task(RUN, 0, index), NodeHandle(0)).unwrap()
}

/// Returns the content of the image that an attempt's assignment names.
fn assigned(cluster: &Cluster, attempt: AttemptHandle) -> Option<u8> {
    let Intent::Start(launch) = resolve(&cluster.state, attempt, date_in_utc).unwrap().intent else {
        panic!()
    };
    Some(launch.image_digest?.parse::<ImageDigest>().unwrap().sha256.0[0])
}

fn retry(cluster: &mut Cluster, current: bool) {
    let run = cluster.state.run(RUN).id;
    let retry = RetryRun { run, from: Vec::new(), current, downstream: false, repair: None };
    assert_eq!(cluster.execute(Command::RetryRun(retry)), Reply::Done);
}

#[test]
fn first_report_decides_for_every_spelling_of_a_name() {
    // The first three names mean the same image.
    let mut cluster = start(&["etl", "etl:latest", "docker.io/library/etl", "etl:2"]);
    let attempts = [0, 1, 2, 3].map(|index| place(&mut cluster, index));
    assert_eq!(assigned(&cluster, attempts[0]), None);

    assert_eq!(cluster.pin_image(attempts[1], 1), 1);
    assert_eq!(cluster.pin_image(attempts[0], 2), 1);
    assert_eq!(attempts.map(|attempt| assigned(&cluster, attempt)), [Some(1), Some(1), Some(1), None]);
}

#[test]
fn only_a_retry_with_current_resolves_the_tag_again() {
    let mut cluster = start(&["etl", "etl"]);
    for (index, reason) in [(0, EndReason::Succeeded), (1, EndReason::FailedExit(1))] {
        let attempt = place(&mut cluster, index);
        cluster.pin_image(attempt, 1);
        cluster.end(attempt, reason);
    }
    cluster.sleep(DETAILS_RETENTION_MIN);
    cluster.advance_all();
    assert_eq!(cluster.state.tables.done_tasks().len(), 1);

    // The tag has moved to digest 2. Columns: whether the retry uses the current version, the digest in the
    // assignment, and the digest to use after the report.
    for (current, in_assignment, pinned) in [(false, Some(1), 1), (true, None, 2)] {
        retry(&mut cluster, current);
        let attempt = place(&mut cluster, 1);
        assert_eq!(assigned(&cluster, attempt), in_assignment);
        assert_eq!(cluster.pin_image(attempt, 2), pinned);
        cluster.end(attempt, EndReason::FailedExit(1));
    }

    // The two first attempts and the two retries each have a record.
    assert_eq!(cluster.state.tables.attempt_images().len(), 4);

    cluster.sleep(SUMMARY_RETENTION);
    cluster.advance_all();
    assert_eq!(cluster.state.tables.attempt_images().len() + cluster.state.tables.run_images().len(), 0);
}

#[test]
fn report_is_charged_once_and_only_while_its_attempt_is_live() {
    let mut cluster = start(&["etl"]);
    let attempt = place(&mut cluster, 0);
    let before = cluster.state.state_memory_used();
    let used = [1, 2].map(|content| {
        cluster.pin_image(attempt, content);
        cluster.state.state_memory_used()
    });
    assert!(before < used[0] && used[0] == used[1]);

    cluster.end(attempt, EndReason::Succeeded);
    assert!(matches!(cluster.execute(Command::PinImage(image_report(attempt, 1))), Reply::Rejected(_)));
}

#[test]
fn number_of_names_is_limited() {
    let report = image_report(AttemptHandle(0), 1);
    let pin = new_pin(None, &report).unwrap();
    let pins: ImagePins = (0..IMAGES_MAX).map(|number| (number.to_string(), pin.clone())).collect();

    assert!(matches!(new_pin(Some(&pins), &report), Err(Rejection::Full { .. })));

    // A name that is already pinned needs no room.
    assert!(new_pin(Some(&pins), &ImageReport { name: "7".into(), ..report }).is_ok());
}
