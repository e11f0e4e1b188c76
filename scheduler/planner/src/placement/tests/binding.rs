//! Nodes that an operator has bound to tenants.

use berth_types::command::{IdentityChange, TenantSpec, UpdateMask};
use berth_types::model::NodeBinding;

use super::*;

#[test]
fn places_only_on_nodes_that_admit_the_tenant() {
    let mut leader = TestLeader::new();
    leader.apply(Command::apply_tenant(TenantSpec {
        name: "acme".into(),
        weight: 1,
        limit: [].into(),
        notify: Vec::new(),
    }));
    let bind = |tenant: &str| {
        let binding =
            NodeBinding { pool: "default".into(), attributes: [].into(), tenants: [tenant.into()].into() };
        Command::ChangeIdentity {
            node: "n1".into(),
            change: IdentityChange::Bind { binding: Some(binding), mask: UpdateMask::all() },
        }
    };
    leader.node(test_node("n1"));
    assert_eq!(leader.apply(bind("acme")), Reply::Done);
    let run = leader.run(test_job("j", vec![array("a", 1)]));
    assert!(leader.pass(10).is_empty());
    let reason = explain::step_wait_reason(leader.state(), leader.cluster.step(run, 0)).unwrap().to_string();
    assert!(reason.contains("1 bound to other tenants"), "{reason}");

    leader.run(JobSpec { tenant: "acme".into(), ..test_job("j", vec![array("a", 1)]) });
    assert_eq!(leader.pass(10), ["n1"]);
    leader.end_all();
    assert_eq!(leader.apply(bind("default")), Reply::Done);
    assert_eq!(leader.pass(10), ["n1"]);
}
