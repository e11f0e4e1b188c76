//! Joins, revocations and bindings.
//!
//! A host joins to get a certificate, and then registers (`cluster.node`). A binding fixes its pool,
//! attributes and tenants, whatever its agent claims. The certificates' `expires` and `authority` are
//! arbitrary here. `pin_task_to` returns a pending task that needs files on the node.
//!
//! `OriginalCluster` has nodes 0 and 1. `save()` takes a backup, and `restore(&[0, 1])` restores it and has
//! both nodes report the attempts in their journals. `start(run, position, index, node)` places a task.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, DrainRequest, IdentityChange, NodeJoin, TenantSpec, UpdateMask};
use berth_types::fixtures::{test_job, test_node, test_task};
use berth_types::id::{NodeHandle, RunHandle, TokenHash};
use berth_types::job_spec::{JobSpec, TaskSpec, VolumeMount};
use berth_types::model::{CertificateSerial, NodeBinding, NodeCertificate, NodeIdentity};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};

use super::pin_task_to;
use crate::cluster::certificates::CertificateStatus::{Revoked, Superseded, Unknown, Valid};
use crate::recovery::tests::original::OriginalCluster;
use crate::testing::{Cluster, Fixture, submit};

fn bound_to(tenant: &str) -> NodeBinding {
    let attributes = [("zone".into(), "dmz".into())].into();
    NodeBinding { pool: "edge".into(), attributes, tenants: [tenant.into()].into() }
}

fn job_of(tenant: &str) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..test_job("j", vec![test_task("a", &[])]) }
}

impl Cluster {
    fn change_identity(&mut self, node: &str, change: IdentityChange) -> Reply {
        self.execute(Command::ChangeIdentity { node: node.into(), change })
    }

    fn try_join(&mut self, node: &str, may_replace: bool, binding: Option<NodeBinding>) -> Reply {
        let join = NodeJoin { expires: Timestamp(9), authority: 7, may_replace, binding, token: None };
        self.change_identity(node, IdentityChange::Join(join))
    }

    fn join(&mut self, node: &str, binding: Option<NodeBinding>) -> CertificateSerial {
        match self.try_join(node, false, binding) {
            Reply::Joined { serial } => serial,
            other => panic!("{other:?}"),
        }
    }

    fn add_tenant_acme(&mut self) {
        let spec = TenantSpec { name: "acme".into(), weight: 1, limit: [].into(), notify: Vec::new() };
        self.execute(Command::apply_tenant(spec));
    }

    fn accepts_placement(&mut self, run: RunHandle, node: NodeHandle) -> bool {
        self.place(self.task(run, 0, 0), node).is_some()
    }
}

#[test]
fn removal_revokes_the_certificate_even_after_the_name_is_reused() {
    let mut cluster = Cluster::new();
    let first = cluster.join("n1", None);
    cluster.node("n1");
    assert!(matches!(cluster.try_join("n1", false, None), Reply::Rejected(Rejection::InUse(_))));
    assert_eq!(cluster.state.certificate_status("n1", first), Valid);
    assert_eq!(cluster.state.certificate_status("n2", first), Unknown);

    cluster.execute(Command::DrainNode {
        node: "n1".into(),
        drain: Some(DrainRequest { stop_after: None, force: false }),
    });
    assert_eq!(cluster.execute(Command::RemoveNode { node: "n1".into(), dead: false }), Reply::Done);
    assert_eq!(cluster.state.certificate_status("n1", first), Revoked);
    let second = cluster.join("n1", None);
    cluster.execute(Command::AdmitNode { node: "n1".into() });
    cluster.restore();
    let renewed = CertificateSerial { renewals: u32::MAX, ..first };
    let statuses = [first, renewed, second].map(|serial| cluster.state.certificate_status("n1", serial));
    assert_eq!(statuses, [Superseded, Superseded, Valid]);
}

#[test]
fn revoked_node_gets_no_more_tasks() {
    let mut cluster = Cluster::new();
    let serial = cluster.join("n1", None);
    let node = cluster.node("n1");
    let run = cluster.run(job_of("default"));
    let pinned = pin_task_to(&mut cluster, node);
    assert_eq!(cluster.change_identity("n1", IdentityChange::Revoke), Reply::Done);
    assert_eq!(cluster.place(pinned, node), None);
    assert_eq!(cluster.state.certificate_status("n1", serial), Revoked);
    assert!(!cluster.accepts_placement(run, node));
}

#[test]
fn binding_overrides_what_the_agent_claims() {
    let mut cluster = Cluster::new();
    cluster.add_tenant_acme();
    cluster.join("n1", Some(bound_to("acme")));

    let mut registration = test_node("n1");
    let claimed = [("pool", "secure"), ("zone", "core"), ("pci", "true"), ("arch", "x86_64")];
    registration.facts.attributes = claimed.map(|(name, value)| (name.into(), value.into())).into();
    cluster.execute(Command::RegisterNode(registration));

    let node = cluster.state.node_named("n1").unwrap();
    let attributes = cluster.state.node(node).facts.attributes.iter();
    let attributes: Vec<_> = attributes.map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(attributes, ["arch=x86_64", "pool=edge", "zone=dmz"]);

    let own = cluster.run(job_of("acme"));
    let foreign = cluster.run(job_of("default"));
    assert!(!cluster.accepts_placement(foreign, node));
    let attempt = cluster.place(cluster.task(own, 0, 0), node).unwrap();
    let rebind = || IdentityChange::Bind { binding: Some(bound_to("default")), mask: UpdateMask::all() };
    assert!(matches!(cluster.change_identity("n1", rebind()), Reply::Rejected(Rejection::InUse(_))));
    cluster.end(attempt, EndReason::Succeeded);
    assert_eq!(cluster.change_identity("n1", rebind()), Reply::Done);
    assert!(cluster.accepts_placement(foreign, node), "the binding applies without waiting for the agent");

    assert!(matches!(cluster.try_join("n1", true, None), Reply::Joined { .. }));
    assert_eq!(
        cluster.state.binding("n1"),
        Some(&bound_to("default")),
        "a new certificate keeps the binding"
    );
}

#[test]
fn node_that_joined_after_the_backup_keeps_its_certificate_and_binding() {
    let mut original = OriginalCluster::new();
    original.save();
    let serial = original.cluster.join("late", Some(bound_to("default")));
    let mut restored = original.restore(&[0, 1]).resumed();
    assert_eq!(restored.state.certificate_status("late", serial), Valid);

    let certificate = NodeCertificate { serial, expires: Timestamp(9), authority: 7 };
    let confirm = IdentityChange::Confirm { certificate, binding: Some(bound_to("default")) };
    assert_eq!(restored.change_identity("late", confirm), Reply::Done);
    assert_eq!(restored.state.binding("late"), Some(&bound_to("default")));

    restored.change_identity("late", IdentityChange::Revoke);
    assert_eq!(restored.state.certificate_status("late", serial), Revoked);
}

#[test]
fn node_cannot_claim_attempts_of_other_tenants_after_a_restore() {
    let mut original = OriginalCluster::new();
    original.cluster.add_tenant_acme();
    original.cluster.change_identity(
        "n1",
        IdentityChange::Bind { binding: Some(bound_to("acme")), mask: UpdateMask::all() },
    );
    original.cluster.execute(submit(job_of("default"), None));
    original.save();
    let run = original.cluster.run(job_of("default"));
    let attempt = original.start(run, 0, 0, 0);
    assert!(original.restore(&[0, 1]).resumed().state.attempt(attempt).is_live());

    // The same attempt is ignored if node 1, which is bound to `acme`, reports it.
    original.journals.get_mut(&attempt).unwrap().0 = NodeHandle(1);
    assert!(original.restore(&[0, 1]).resumed().state.tables().attempts().get(attempt).is_none());
}

/// Nodes get at least 4 MiB of state memory, which holds between 50 and 100 registrations of 60 KiB.
#[test]
fn large_facts_exhaust_the_capacity_for_nodes_but_not_for_registered_ones() {
    let mut cluster = Cluster::new();
    cluster.execute(Command::SetStateMemory { bytes: 1 << 20 });
    cluster.node("honest");
    let is_rejected = |number: &u32| {
        let mut registration = test_node(&format!("n{number}"));
        registration.facts.run_dirs = "x".repeat(60 << 10);
        matches!(
            cluster.execute(Command::RegisterNode(registration)),
            Reply::Rejected(Rejection::Full { .. })
        )
    };
    assert!((0..100).find(is_rejected).is_some_and(|number| number > 50));
    let mut registration = test_node("honest");
    registration.facts.unhealthy = Some("the disk is full".into());
    assert!(matches!(cluster.execute(Command::RegisterNode(registration)), Reply::Registered { .. }));
}

#[test]
fn flood_of_joins_does_not_reinstate_the_certificate_of_a_lost_join() {
    let mut original = OriginalCluster::new();
    original.save();
    let serial = original.cluster.join("late", None);
    let mut restored = original.restore(&[0, 1]).resumed();
    let certificate = NodeCertificate { serial, expires: Timestamp(9), authority: 7 };
    restored.change_identity("late", IdentityChange::Confirm { certificate, binding: None });
    restored.change_identity("late", IdentityChange::Revoke);

    // Fill the table to its limit of 50,000. The next join evicts 5,000 records, but must keep the
    // revocation.
    restored.state.limits.removed = 0;
    for number in 0..50_000 {
        Fixture(&mut restored.state.tables)
            .identities()
            .insert(format!("flood-{number}"), NodeIdentity::default());
    }
    restored.join("one-more", None);
    assert!(restored.state.tables.identities().len() < 49_000, "the next joins need no eviction");
    assert_eq!(restored.state.certificate_status("late", serial), Revoked);
}

#[test]
fn only_the_same_token_can_repeat_the_join_of_an_unregistered_host() {
    let mut cluster = Cluster::new();
    let join = |token| {
        let token = Some(TokenHash(token));
        IdentityChange::Join(NodeJoin {
            expires: Timestamp(9),
            authority: 7,
            may_replace: false,
            binding: None,
            token,
        })
    };
    assert!(matches!(cluster.change_identity("n1", join(1)), Reply::Joined { .. }));
    cluster.change_identity(
        "n1",
        IdentityChange::Bind { binding: Some(bound_to("default")), mask: UpdateMask::all() },
    );
    assert!(matches!(cluster.change_identity("n1", join(2)), Reply::Rejected(Rejection::InUse(_))));
    assert!(matches!(cluster.change_identity("n1", join(1)), Reply::Joined { .. }));
    assert_eq!(cluster.state.binding("n1"), Some(&bound_to("default")));
}

fn begin_leave(seconds: Option<u64>, force: bool) -> IdentityChange {
    IdentityChange::BeginLeave(DrainRequest { stop_after: seconds.map(Millis::from_secs), force })
}

#[test]
fn node_leaves_once_drained_and_runs_that_miss_the_deadline_fail() {
    let mut cluster = Cluster::new();
    let serial = cluster.join("n1", None);
    let node = cluster.node("n1");
    let leaves = |cluster: &mut Cluster| cluster.change_identity("n1", IdentityChange::Leave) == Reply::Done;
    assert!(!leaves(&mut cluster), "it is in service");

    let task = pin_task_to(&mut cluster, node);
    cluster.change_identity("n1", begin_leave(None, false));
    assert!(!leaves(&mut cluster), "it holds a run");

    let attempt = cluster.place(task, node).unwrap();
    cluster.change_identity("n1", begin_leave(Some(0), false));
    assert!(!leaves(&mut cluster), "its task is still stopping");

    cluster.end(attempt, EndReason::FailedSignal(15));
    assert!(leaves(&mut cluster));
    assert_eq!(cluster.state.node_named("n1"), None);
    assert_eq!(cluster.state.certificate_status("n1", serial), Revoked);
    assert!(cluster.state.index.active_runs().is_empty());
}

#[test]
fn node_with_a_volume_cannot_leave() {
    let mut cluster = Cluster::new();
    let serial = cluster.join("n1", None);
    let node = cluster.node("n1");
    let volumes =
        vec![VolumeMount { name: "data".into(), path: "/data".into(), read_only: false, shared: false }];
    let run = cluster.run(test_job("j", vec![TaskSpec { volumes, ..test_task("a", &[]) }]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.end(attempt, EndReason::Succeeded);

    cluster.change_identity("n1", begin_leave(Some(0), true));
    let reply = cluster.change_identity("n1", IdentityChange::Leave);
    assert!(matches!(reply, Reply::Rejected(Rejection::InUse(_))), "{reply:?}");
    assert_eq!(cluster.state.certificate_status("n1", serial), Valid);
}

#[test]
fn node_can_only_tighten_its_drain() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    cluster.execute(Command::CordonNode { node: "n1".into() });

    // The requests apply in turn. Columns: the deadline in seconds, `force`, and whether the drain changes.
    // After the first, that takes an earlier deadline, or adding `force` without extending the deadline.
    for (seconds, force, is_applied) in [
        (None, false, true),
        (Some(60), false, true),
        (None, false, false),
        (Some(90), true, false),
        (Some(0), false, true),
        (Some(0), false, false),
        (Some(0), true, true),
        (Some(0), false, false),
    ] {
        let before = cluster.state.node(node).drain.clone();
        cluster.sleep(Millis(1));
        cluster.change_identity("n1", begin_leave(seconds, force));
        assert_eq!(cluster.state.node(node).drain != before, is_applied, "{seconds:?}, {force}");
    }
}

#[test]
fn only_the_same_host_keeps_the_binding_of_a_node_that_left() {
    let after_leaving = || {
        let mut cluster = Cluster::new();
        cluster.add_tenant_acme();
        cluster.join("n1", Some(bound_to("acme")));
        cluster.node("n1");
        cluster.change_identity("n1", begin_leave(None, false));
        assert_eq!(cluster.change_identity("n1", IdentityChange::Leave), Reply::Done);
        cluster
    };

    for may_replace in [false, true] {
        let mut cluster = after_leaving();
        assert!(matches!(cluster.try_join("n1", may_replace, None), Reply::Joined { .. }));
        assert_eq!(cluster.state.binding("n1"), None);
    }

    let mut cluster = after_leaving();
    cluster.execute(Command::AdmitNode { node: "n1".into() });
    assert_eq!(cluster.state.binding("n1"), Some(&bound_to("acme")));
}

#[test]
fn cordoned_node_gets_no_tasks_by_leaving() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let task = pin_task_to(&mut cluster, node);
    cluster.execute(Command::CordonNode { node: "n1".into() });

    for seconds in [None, Some(60), Some(0)] {
        cluster.change_identity("n1", begin_leave(seconds, false));
        assert_eq!(cluster.place(task, node), None);
    }
    assert!(cluster.state.is_drained(node));
}
