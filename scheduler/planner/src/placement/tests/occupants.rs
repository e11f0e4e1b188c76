//! Nodes that cannot isolate tenants.

use berth_types::command::{Registration, TenantSpec};
use berth_types::id::TenantId;
use berth_types::model::Occupant;

use super::*;

fn two_tenants() -> TestLeader {
    let mut leader = TestLeader::new();
    let acme = TenantSpec { name: "acme".into(), weight: 1, limit: [].into(), notify: Vec::new() };
    leader.apply(Command::apply_tenant(acme));
    leader
}

fn without_sandbox(name: &str, occupant: Occupant, shared: Option<&str>) -> Registration {
    let mut node = test_node(name);
    node.facts.attributes.insert(Occupant::ATTRIBUTE.into(), occupant.to_string());
    node.facts.shared = shared.map(str::to_owned);
    node
}

fn job_of(tenant: &str) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..test_job("j", vec![array("a", 1)]) }
}

#[test]
fn unused_node_gets_one_tenant_even_before_it_reports_that() {
    let mut leader = two_tenants();
    leader.node(without_sandbox("n1", Occupant::Nobody, None));
    leader.run(job_of("default"));
    leader.run(job_of("acme"));

    assert_eq!(leader.pass(10), ["n1"]);
    assert!(leader.pass(10).is_empty());

    leader.node(without_sandbox("n2", Occupant::Nobody, None));
    assert_eq!(leader.pass(10), ["n2"]);
}

#[test]
fn other_tenants_wait_for_a_node_that_shares_no_files_with_the_occupant() {
    let mut leader = two_tenants();
    leader.node(without_sandbox("n1", Occupant::Tenant(TenantId::DEFAULT), Some("nfs")));
    leader.node(without_sandbox("n2", Occupant::Nobody, Some("nfs")));
    leader.node(without_sandbox("n3", Occupant::Several, None));

    let run = leader.run(job_of("acme"));
    assert!(leader.pass(10).is_empty());
    let reason = explain::step_wait_reason(leader.state(), leader.cluster.step(run, 0)).unwrap().to_string();
    assert!(reason.contains("3 have no sandbox and hold another tenant's files"), "{reason}");

    leader.run(job_of("default"));
    assert_eq!(leader.pass(10), ["n1"]);
    leader.node(test_node("n4"));
    assert_eq!(leader.pass(10), ["n4"]);
}
