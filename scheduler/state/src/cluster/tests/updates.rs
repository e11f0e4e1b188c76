//! Partial updates keep what they do not mention, and the rules apply to the merged value.
//!
//! An update has a value and a mask of field paths. Fields outside the mask are ignored, and a masked field
//! that the value lacks is reset. The path `*` selects all fields.

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, IdentityChange, TenantInTree, UpdateMask};
use berth_types::fixtures::test_node;
use berth_types::id::{RequestId, TenantHandle};
use berth_types::model::{NodeBinding, POOL_ATTRIBUTE, Packing, PoolSpec, Scaling};
use berth_types::resources::RESOURCES_MAX;
use berth_types::time::business::BusinessCalendar;

use crate::testing::Cluster;

#[track_caller]
fn accept(cluster: &mut Cluster, command: Command) {
    assert_eq!(cluster.execute(command), Reply::Done);
}

#[track_caller]
fn reject(cluster: &mut Cluster, command: Command, expected: &str) {
    match cluster.execute(command) {
        Reply::Rejected(Rejection::Invalid(message)) => assert!(message.contains(expected), "{message}"),
        other => panic!("{other:?}"),
    }
}

/// Returns an update of `acme` whose value has one limit, and whose mask is `path`.
fn update_limit(resource: &str, amount: u64, path: &str) -> Command {
    let mut tenant = TenantInTree::new("acme");
    tenant.spec.limit.insert(resource.to_owned(), amount);
    Command::ApplyTenants { tenants: vec![(tenant, UpdateMask::of(&[path]))], force: false, admin: None }
}

#[test]
fn limits_compose_and_a_retry_does_not_undo_a_later_update() {
    let mut cluster = Cluster::new();
    let request = Some(RequestId(7));
    let first = update_limit("cpu", 1, "limit.cpu");
    assert_eq!(cluster.apply(request, first.clone()).reply, Reply::Done);
    accept(&mut cluster, update_limit("memory", 2, "limit.memory"));
    accept(&mut cluster, update_limit("cpu", 3, "limit.cpu"));

    assert_eq!(cluster.apply(request, first).reply, Reply::Done);
    let limit = cluster.state.tenant_in_tree("acme").spec.limit;
    assert_eq!((limit["cpu"], limit["memory"]), (3, 2));

    // The mask decides: the CPU limit is ignored, and the memory limit is removed.
    accept(&mut cluster, update_limit("cpu", 9, "limit.memory"));
    let limit = cluster.state.tenant_in_tree("acme").spec.limit;
    assert_eq!((limit["cpu"], limit.get("memory")), (3, None));
}

fn force_limit(resource: &str, path: &str) -> Command {
    let mut tenant = TenantInTree::new("acme");
    tenant.spec.limit.insert(resource.to_owned(), 1);
    Command::ApplyTenants { tenants: vec![(tenant, UpdateMask::of(&[path]))], force: true, admin: None }
}

#[test]
fn only_a_new_limit_on_an_unknown_resource_needs_force() {
    let mut cluster = Cluster::new();
    for path in ["*", "limit", "limit.memroy"] {
        reject(&mut cluster, update_limit("memroy", 1, path), "no node has this resource");
    }
    accept(&mut cluster, update_limit("memroy", 1, "weight"));

    accept(&mut cluster, force_limit("gpu", "limit.gpu"));
    for resource in ["cpu", "memory", "gpu"] {
        accept(&mut cluster, update_limit(resource, 2, &format!("limit.{resource}")));
    }
}

#[test]
fn updates_can_limit_a_bounded_number_of_resources() {
    let mut cluster = Cluster::new();
    for number in 0..RESOURCES_MAX {
        accept(&mut cluster, force_limit(&format!("r{number}"), &format!("limit.r{number}")));
    }
    reject(&mut cluster, force_limit("gpu", "limit.gpu"), "tenants[0].limit: must have at most");
    accept(&mut cluster, force_limit("gpu", "limit"));
}

#[test]
fn a_pool_is_checked_after_merging() {
    let update = |scaling: Option<Scaling>, paths: &[&str]| Command::ApplyPool {
        spec: PoolSpec { name: "p".into(), packing: Packing::Spread, scaling },
        mask: UpdateMask::of(paths),
    };
    let set_min = |min: u32| update(Some(Scaling { min, ..Scaling::default() }), &["scaling.min"]);
    let mut scaling = Scaling { provider: "cloud".into(), max: 3, ..Scaling::default() };
    scaling.shape.resources = test_node("n1").facts.capacity;

    let mut cluster = Cluster::new();
    let required = ["scaling.provider", "scaling.shape", "scaling.max"];
    reject(&mut cluster, set_min(0), "scaling.provider");
    reject(&mut cluster, update(Some(scaling.clone()), &required[..2]), "scaling.max");
    accept(&mut cluster, update(Some(scaling.clone()), &required));

    reject(&mut cluster, set_min(4), "must not exceed `max`");
    reject(&mut cluster, update(None, &["scaling.shape.cpu"]), "scaling.shape");
    accept(&mut cluster, set_min(3));
    accept(&mut cluster, update(None, &["policy"]));
    assert_eq!(cluster.state.pool("p").unwrap().spec.scaling, Some(Scaling { min: 3, ..scaling }));

    // A pool can add and remove a resource that no node has.
    let mut with_gpu = Scaling::default();
    with_gpu.shape.resources.insert("gpu".to_owned(), 1_000);
    reject(&mut cluster, update(Some(with_gpu.clone()), &["scaling.shape.gpus"]), "scaling.shape.gpus");
    accept(&mut cluster, update(Some(with_gpu), &["scaling.shape.gpu"]));
    reject(&mut cluster, update(None, &["scaling.shape.gpus"]), "scaling.shape.gpus");
    accept(&mut cluster, update(None, &["scaling.shape.gpu"]));

    accept(&mut cluster, update(None, &["scaling"]));
    let expected = PoolSpec { name: "p".into(), packing: Packing::Spread, scaling: None };
    assert_eq!(cluster.state.pool("p").unwrap().spec, expected);
}

/// The holidays are valid while Sunday is a business day. Resetting the weekdays would leave seven months
/// without one.
#[test]
fn a_calendar_is_checked_after_merging() {
    let update = |weekdays: &[String], holidays: &[String], path: &str| Command::SetCalendar {
        tenant: "default".into(),
        name: "c".into(),
        calendar: BusinessCalendar::parse(weekdays, holidays).unwrap(),
        mask: UpdateMask::of(&[path]),
    };
    // Every day from January to July, except Sunday, April 4.
    let mut holidays = Vec::new();
    for (month, days) in (1..).zip([31, 28, 31, 30, 31, 30, 31]) {
        holidays.extend((1..=days).map(|day| format!("2027-{month:02}-{day:02}")));
    }
    holidays.retain(|date| date != "2027-04-04");

    let mut cluster = Cluster::new();
    accept(&mut cluster, update(&["sun".to_owned()], &[], "weekdays"));
    accept(&mut cluster, update(&[], &holidays, "holidays"));
    reject(&mut cluster, update(&[], &[], "weekdays"), "no business day");
    accept(&mut cluster, update(&[], &[], "*"));
}

/// Each attribute of 3 kB is valid alone, but the third takes the merged binding over its size limit.
#[test]
fn a_binding_keeps_the_pool_and_other_attributes_within_its_size_limit() {
    let set_attribute = |name: &str, bytes: usize| {
        let attributes = [(name.to_owned(), "x".repeat(bytes))].into();
        let binding = Some(NodeBinding { pool: "default".into(), attributes, tenants: [].into() });
        let mask = UpdateMask { paths: [format!("attributes.{name}")].into() };
        Command::ChangeIdentity { node: "n1".into(), change: IdentityChange::Bind { binding, mask } }
    };
    let mut cluster = Cluster::new();
    let mut node = test_node("n1");
    node.facts.attributes.insert(POOL_ATTRIBUTE.to_owned(), "edge".to_owned());
    cluster.execute(Command::RegisterNode(node));

    accept(&mut cluster, set_attribute("a", 3_000));
    accept(&mut cluster, set_attribute("b", 3_001));
    reject(&mut cluster, set_attribute("c", 3_002), "binding: must have at most");

    let binding = cluster.state.binding("n1").unwrap();
    assert_eq!((binding.pool.as_str(), binding.attributes.len()), ("edge", 2));
}

#[test]
fn only_a_new_semaphore_needs_permits() {
    let update = |permits: Option<u32>, description: &str| Command::SetSemaphore {
        tenant: "default".into(),
        name: "db".into(),
        permits,
        description: Some(description.to_owned()),
    };
    let mut cluster = Cluster::new();
    reject(&mut cluster, update(None, "old"), "`permits` is required");
    accept(&mut cluster, update(Some(2), "old"));
    accept(&mut cluster, update(None, "new"));

    let semaphore = cluster.state.semaphore(TenantHandle(0), "db").unwrap();
    assert_eq!((semaphore.permits, semaphore.description.as_str()), (2, "new"));
}
