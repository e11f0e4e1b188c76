//! The part of the contract that applies only to executors whose tasks have cgroups.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use berth_shim::clock;
use berth_shim::process::boot_id;
use berth_shim::record::Record;
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use super::{Fixture, Harness, Work};
use berth_executors::cgroups::Mounts;
use berth_executors::cgroups::containers::find_freezer;
use berth_executors::executor::{Contact, Launch, Recovered};

const SCRIPT: &str = "trap 'echo stopped; exit' TERM; while :; do echo tick; sleep 0.1; done";
const HOUR: Millis = Millis(3_600_000);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Without an executor, a task is frozen at its disconnect timeout and thawed by the contact file. Neither its freeze
/// limit nor a stop request lets it run again.
pub fn freezes_thaws_and_kills(harness: &dyn Harness) {
    let contact = harness.new_attempt().1.join("contact");
    let write_contact = |at_ms| {
        let record = Contact::new(at_ms, boot_id().expect("/proc is mounted"));
        fs::write(&contact, record.encode()).expect("the directory exists");
    };

    // A maintenance window covers the starts, however slow they are.
    write_contact(clock::boot_ms() + HOUR.0);
    let mut run = Fixture::new(harness);
    let patient = start(&mut run, &contact, HOUR);
    let limited = start(&mut run, &contact, Millis(1));
    assert!(run.executor.is_executing(patient.attempt, &patient.dir));
    drop(run);

    write_contact(clock::boot_ms());
    wait_for("the freeze", || is_frozen(&patient) == Some(true));
    wait_for("the freeze limit", || is_frozen(&limited).is_none());

    wait_for("the thaw", || {
        write_contact(clock::boot_ms());
        is_frozen(&patient) == Some(false)
    });
    wait_for("the second freeze", || is_frozen(&patient) == Some(true));

    let mut run = Fixture::new(harness);
    let found = run.executor.recover(vec![patient.clone(), limited.clone()]).expect("recovery succeeds");
    let end = match found.into_iter().find(|found| found.attempt() == limited.attempt) {
        Some(Recovered::Ended { end, .. }) => end,
        Some(Recovered::Running { .. }) | None => run.wait_ended(&limited),
    };
    assert_eq!(end.reason, EndReason::NodeLost);
    assert!(!run.executor.is_executing(patient.attempt, &patient.dir));
    assert!(!run.executor.is_executing(limited.attempt, &limited.dir));

    run.executor.stop(patient.attempt, HOUR);
    assert!(!run.wait_ended(&patient).reason.is_success());
    for launch in [patient, limited] {
        assert!(run.printed(&launch).iter().all(|word| word == "tick"), "the task has handled a signal");
        run.executor.remove(launch.attempt);
    }
}

fn start(run: &mut Fixture<'_>, contact: &Path, freeze_limit: Millis) -> Launch {
    let mut launch = run.launch(Work::Script(SCRIPT)).expect("the executor supports scripts");
    launch.contact = contact.to_path_buf();
    launch.params.disconnect_timeout = Some(Millis(1_000));
    launch.params.freeze_limit = Some(freeze_limit);
    launch.params.env.push(("MARKER".to_owned(), launch.dir.display().to_string()));

    run.executor.start(launch.clone());
    run.wait_started(&launch);
    run.wait_printed(&launch, "tick");
    launch
}

/// Asks the kernel whether the task is in a frozen cgroup. Returns `None` if the task has no process.
fn is_frozen(launch: &Launch) -> Option<bool> {
    let marker = format!("MARKER={}\0", launch.dir.display());
    let processes = fs::read_dir("/proc").expect("/proc is mounted").flatten().map(|entry| entry.path());
    let memberships = processes
        .filter(|process| fs::read_to_string(process.join("environ")).is_ok_and(|env| env.contains(&marker)))
        .find_map(|process| fs::read_to_string(process.join("cgroup")).ok())?;

    let mounts = Mounts::read().expect("/proc is mounted");
    Some(memberships.lines().any(|line| find_freezer(&mounts, line, "").is_frozen().unwrap_or(false)))
}

fn wait_for(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
