//! Replays the logs that released builds have recorded in `tests/releases`, and compares the state hash after every entry.
//!
//! A failure means that this build would compute another state from an existing cluster's log. The logs are never
//! recorded again. Make the change depend on the feature level instead, as CONTRIBUTING.md describes.

mod log;
mod upgrade;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_types::command::Envelope;
use berth_types::encoding::canonical::VariantName as _;

use self::log::Log;
use crate::apply::{apply, poison};
use crate::store::Limits;
use crate::{State, snapshot};

/// The number of kinds of command at feature level 1.
const RELEASED_COMMANDS: u32 = 79;

/// Returns the file with this kind of logs from each release.
fn files(kind: &str) -> Vec<PathBuf> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/releases");
    let paths = fs::read_dir(releases)
        .unwrap()
        .map(|release| release.unwrap().path().join(format!("logs/{kind}.zst")));
    let files: Vec<PathBuf> = paths.filter(|path| path.is_file()).collect();
    assert!(!files.is_empty(), "no release has logs of the kind `{kind}`");
    files
}

/// Returns the first difference from what the release computed.
fn replay(log: &Log) -> Result<(), String> {
    if log.production_limits != Some(Limits::PRODUCTION) {
        return Err("the limits of a real server have changed".to_owned());
    }

    let tables = snapshot::decode(&log.first_snapshot).map_err(|error| format!("first snapshot: {error}"))?;
    let mut state = State::from_tables(tables);
    for (position, entry) in (1..).zip(&log.entries) {
        let envelope =
            Envelope::decode(&entry.envelope).map_err(|error| format!("entry {position}: {error}"))?;
        let command = envelope.command.variant_name();

        // Until an upgrade is finalized, the release must be able to read what this build proposes.
        if envelope.encode() != entry.envelope {
            return Err(format!("entry {position} ({command}) is encoded differently"));
        }

        state.limits = entry.limits;
        if entry.is_skipped {
            poison::skip(&mut state, entry.id, &envelope);
        } else {
            apply(&mut state, entry.id, envelope);
        }
        if state.hash() != entry.hash_after {
            return Err(format!("entry {position} ({command}) gives a different state"));
        }
    }

    if !log.last_snapshot.is_empty() {
        let tables =
            snapshot::decode(&log.last_snapshot).map_err(|error| format!("last snapshot: {error}"))?;
        if tables.hash() != state.hash() {
            return Err("the last snapshot has a different state".to_owned());
        }
    }
    Ok(())
}

fn assert_same_hashes(kind: &str) {
    let mut differences = Vec::new();
    for file in files(kind) {
        let logs = log::read(&file);
        assert!(logs.iter().any(|log| !log.entries.is_empty()), "{} has no entries", file.display());
        differences
            .extend(logs.iter().filter_map(|log| Some(format!("{}: {}", log.name, replay(log).err()?))));
    }

    assert!(
        differences.is_empty(),
        "a released rule has changed; see \"Changing a stored format\" in CONTRIBUTING.md\n{}",
        differences.join("\n")
    );
}

#[test]
fn logs_of_the_tests_of_rules_give_the_same_hashes() {
    assert_same_hashes("rules");
}

#[test]
fn logs_of_autoscaling_and_preemption_give_the_same_hashes() {
    assert_same_hashes("planner");
}

#[test]
fn logs_of_generated_histories_give_the_same_hashes() {
    assert_same_hashes("histories");
}

#[test]
fn logs_of_the_simulation_give_the_same_hashes() {
    assert_same_hashes("simulation");
}

#[test]
fn log_of_a_real_server_gives_the_same_hashes() {
    assert_same_hashes("server");
}

#[test]
fn logs_have_every_released_command() {
    let mut missing = BTreeSet::from_iter(1..=RELEASED_COMMANDS);
    for file in ["rules", "planner", "histories", "simulation", "server"].into_iter().flat_map(files) {
        for entry in log::read(&file).iter().flat_map(|log| &log.entries) {
            missing.remove(&Envelope::decode(&entry.envelope).unwrap().command.variant_number());
        }
    }
    assert_eq!(missing, BTreeSet::new(), "no log has the commands with these numbers");
}
