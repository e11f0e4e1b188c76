//! Nodes without a sandbox. Attempt `n` of `run(.., n, tenant)` has ended when that returns.

use berth_types::assignment::TenantKey;
use berth_types::id::TenantId;
use berth_types::model::{ExecutorStatus, Isolation};

use super::*;

const ACME: TenantId = TenantId(1);
const BETA: TenantId = TenantId(2);

fn of_tenant(attempt: u64, tenant: TenantId) -> Assignment {
    let mut launch = sample_launch();
    launch.labels.tenant_id = tenant;
    start_with(attempt, launch)
}

/// Returns whether the task has started.
fn run(harness: &mut Harness, attempt: u64, tenant: TenantId) -> bool {
    harness.send_desired(false, vec![of_tenant(attempt, tenant)]).unwrap();
    harness.advance(1_500).unwrap();
    harness.world.starts(AttemptHandle(attempt)) == 1
}

fn inspect(harness: &mut Harness, missing: &[Isolation]) {
    let status =
        ExecutorStatus { ready: true, missing: missing.iter().copied().collect(), detail: String::new() };
    let facts = NodeFacts { executors: [(ExecutorKind::Exec, status)].into(), ..NodeFacts::default() };
    harness.input(Input::Facts(Box::new(facts))).unwrap();
}

fn reported(harness: &Harness) -> Option<Occupant> {
    harness.sent.iter().rev().find_map(|message| match message {
        FromAgent::FactsChanged(facts) => Some(facts.occupant()),
        _ => None,
    })?
}

fn restart_without_sandbox(harness: &mut Harness, disk: SimulatedDisk) {
    harness.start_agent(disk).unwrap();
    harness.welcome().unwrap();
    harness.send_desired(true, vec![]).unwrap();
    inspect(harness, &[Isolation::Sandbox]);
}

#[test]
fn node_without_a_sandbox_serves_its_first_tenant_until_that_is_erased() {
    let mut harness = Harness::connected();
    inspect(&mut harness, &[Isolation::Sandbox]);
    assert_eq!(reported(&harness), Some(Occupant::Nobody));

    harness.send_desired(false, vec![of_tenant(1, ACME), of_tenant(2, BETA)]).unwrap();
    harness.advance(1_500).unwrap();
    assert_eq!([1, 2].map(|attempt| harness.world.starts(AttemptHandle(attempt))), [1, 0]);
    assert!(format!("{:?}", harness.results()).contains("has run the tasks of another tenant"));
    assert_eq!(reported(&harness), Some(Occupant::Tenant(ACME)));

    // Caches outlive the attempts, and so does the record.
    harness.send_desired(true, vec![]).unwrap();
    harness.advance(25 * 3600 * 1000).unwrap();
    let disk = harness.kill_agent();
    assert_eq!(disk.list("attempts").unwrap(), Vec::<String>::new());
    restart_without_sandbox(&mut harness, disk);
    assert!(!run(&mut harness, 3, BETA));
    assert!(run(&mut harness, 4, ACME));

    let tenant = TenantKey { name: sample_launch().labels.tenant, id: ACME };
    harness.send(LeaderMessage::EraseTenants { tenants: [tenant].into(), through: 1 }).unwrap();
    harness.input(Input::FilesErased(Ok(()))).unwrap();
    let disk = harness.kill_agent();
    restart_without_sandbox(&mut harness, disk);
    assert!(run(&mut harness, 5, BETA));
}

#[test]
fn shared_node_that_loses_its_sandbox_serves_nobody() {
    for has_record in [true, false] {
        let mut harness = Harness::connected();
        inspect(&mut harness, &[Isolation::Cgroups, Isolation::Network]);
        assert!(run(&mut harness, 1, ACME) && run(&mut harness, 2, BETA));
        assert_eq!(reported(&harness), None);

        // Without the record, the attempts in the journal tell.
        let mut disk = harness.kill_agent();
        if !has_record {
            disk.write("occupant", b"nobody", crate::disk::Durability::Synced).unwrap();
        }
        restart_without_sandbox(&mut harness, disk);
        assert_eq!(reported(&harness), Some(Occupant::Several));
        assert!(!run(&mut harness, 3, ACME));

        inspect(&mut harness, &[]);
        assert!(run(&mut harness, 4, ACME));
    }
}

#[test]
fn policy_lets_tenants_share_a_node_without_a_sandbox() {
    let mut harness = Harness::connected();
    harness.supervisor().config.no_sandbox = true;
    inspect(&mut harness, &[Isolation::Sandbox]);

    assert!(run(&mut harness, 1, ACME) && run(&mut harness, 2, BETA));
    assert_eq!(reported(&harness), None);
}
