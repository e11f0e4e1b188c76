//! Accounts for every command: the state machine accepts it in some seed, or it is listed here with a reason.

use std::collections::BTreeSet;

use berth_simulation::size;
use berth_types::command::Command;
use berth_types::encoding::canonical::VariantName as _;

use crate::{ANY, ERASURE, PIPELINES, RESTORE, SERVICES};

/// The commands that no seed reaches.
const UNREACHED: [(&str, &str); 4] = [
    (
        "CheckHash",
        "It takes 10,000 log entries. The simulation compares the states after every entry instead.",
    ),
    ("ConfirmSkip", "It follows a poison entry, which is detected and skipped through real files."),
    ("IssueTaskToken", "It answers an agent's request for secrets, and simulated tasks have none."),
    ("Scale", "The autoscaler calls a provider's program, and the simulation has a fixed set of hosts."),
];

/// The commands that the few seeds of the default tier may miss. The `simulation` suite must reach them.
const RARE: [(&str, &str); 6] = [
    ("DecideServices", "A version with a recycling schedule must still be current when that is due."),
    ("DeleteVolume", "A host must lose its data directory while it has a service's volume."),
    ("DismissDates", "A leader must last long enough to check the jobs, and a user must then react."),
    ("ExpireSessions", "A live instance must miss its renewals while the leader stays the same."),
    ("RecordStalls", "A leader must last long enough to check the jobs while one is stalled."),
    ("RemoveNode", "The node must be idle and either lost or drained, or its host must have been replaced."),
];

#[test]
fn every_command_is_reached_or_listed_with_a_reason() {
    let mut missing: BTreeSet<&str> = Command::VARIANT_NAMES.iter().copied().collect();
    for seeds in [&RESTORE, &PIPELINES, &SERVICES, &ERASURE, &ANY] {
        assert!(seeds.failures.is_empty(), "some seeds have failed; see the test of their scenario");
        missing.retain(|name| !seeds.commands.contains(name));
    }
    for (name, reason) in UNREACHED {
        assert!(missing.remove(name), "`{name}` is reached or no longer exists, but is listed: {reason}");
    }

    // `size` returns its first argument in the default tier, and the others in the full and long runs.
    if size(0, 1, 1) == 0 {
        missing.retain(|name| RARE.iter().all(|(rare, _)| rare != name));
    }
    assert!(missing.is_empty(), "no seed reaches {missing:?}; extend a workload, or list each with a reason");
}
