//! Tests of what the admin of a tenant may do to its descendants.
//!
//! The admin of `shop` may create only tenants named `shop--NAME`, and hand out only what `shop` has.
//! `Command::replace_tenants(tenants, force)` is an operator's request. CPU amounts are in millicores.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, DeleteScope, TenantInTree, UpdateMask};

use crate::store::SharedResource;
use crate::testing::Cluster;

fn under(parent: &str, name: &str) -> TenantInTree {
    TenantInTree { parent: parent.into(), ..TenantInTree::new(name) }
}

fn guaranteed(name: &str, resource: &str, amount: u64) -> TenantInTree {
    let mut tenant = TenantInTree::new(name);
    tenant.policy.guarantee.insert(resource.into(), amount);
    tenant
}

/// Returns a cluster in which `shop` has four CPUs and the child `etl`, and `other` has memory.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    let tenants =
        vec![guaranteed("shop", "cpu", 4_000), under("shop", "etl"), guaranteed("other", "memory", 1)];
    accept(&mut cluster, Command::replace_tenants(tenants, true));
    cluster
}

/// Returns a forced request of an admin of `shop`.
fn apply<const N: usize>(tenants: [TenantInTree; N]) -> Command {
    let tenants = tenants.map(|tenant| (tenant, UpdateMask::all())).into();
    Command::ApplyTenants { tenants, force: true, admin: Some("shop".into()) }
}

fn create(name: &str) -> Command {
    apply([TenantInTree::new(name)])
}

fn delete(name: &str) -> Command {
    Command::DeleteTenant {
        name: name.into(),
        scope: DeleteScope::Subtree,
        id: None,
        admin: Some("shop".into()),
    }
}

#[track_caller]
fn accept(cluster: &mut Cluster, command: Command) {
    assert_eq!(cluster.execute(command), Reply::Done);
}

#[track_caller]
fn reject(cluster: &mut Cluster, command: Command, expected: &str) {
    let Reply::Rejected(rejection) = cluster.execute(command) else { panic!("expected `{expected}`") };
    assert!(rejection.to_string().contains(expected), "{rejection}");
}

#[test]
fn admin_creates_changes_moves_and_deletes_descendants() {
    let mut cluster = cluster();
    accept(&mut cluster, create("shop--acme"));
    assert_eq!(cluster.state.tenant_in_tree("shop--acme").parent, "shop");

    accept(&mut cluster, apply([under("shop--free", "shop--bolt"), TenantInTree::new("shop--free")]));
    accept(&mut cluster, apply([guaranteed("shop--acme", "cpu", 4_000), under("shop--free", "etl")]));
    accept(&mut cluster, delete("shop--free"));
    assert_eq!(cluster.state.tenant_named("etl"), None);
}

#[test]
fn admin_stays_below_its_own_tenant() {
    let mut cluster = cluster();
    for (command, expected) in [
        (apply([under("shop", "acme")]), "use `shop--acme`"),
        (apply([under("shop", "other")]), "use `shop--other`"),
        (create("other--acme"), "use `shop--acme`"),
        (create("shopping--acme"), "use `shop--acme`"),
        (create("shop---acme"), "followed by a letter"),
        (create("shop"), "its own tenant"),
        (delete("shop"), "its own tenant"),
        (delete("other"), "`other`"),
        (apply([under("", "etl")]), "must be `shop` or"),
        (apply([under("other", "shop--acme")]), "must be `shop` or"),
        (apply([under("shop--a", "etl"), under("etl", "shop--a")]), "its own ancestor"),
    ] {
        reject(&mut cluster, command, expected);
    }
}

#[test]
fn admin_cannot_force_more_capacity() {
    let mut overcommitted = TenantInTree::new("shop--a");
    overcommitted.policy.memory_overcommit = true;

    let mut cluster = cluster();
    for (tenant, expected) in [
        (overcommitted, "overcommit memory"),
        (guaranteed("shop--a", "cpu", 5_000), "allows only 4"),
        (guaranteed("shop--a", "memory", 1), "allows only 0"),
        (guaranteed("shop--a", "unheard-of", 0), "no guarantee"),
    ] {
        reject(&mut cluster, apply([tenant]), expected);
    }
}

#[test]
fn separator_is_reserved_for_operators_too() {
    let mut cluster = cluster();
    accept(&mut cluster, apply([under("etl", "shop--acme")]));

    for (tenant, expected) in [
        (TenantInTree::new("nobody--acme"), "create that tenant first"),
        (under("other", "shop--bolt"), "must be a descendant of `shop`"),
        (under("other", "etl"), "must be a descendant of `shop`"),
    ] {
        reject(&mut cluster, Command::replace_tenants(vec![tenant], false), expected);
    }
}

/// A deleted tenant keeps a record, so creating and deleting in a loop must run into a limit. With 32 KiB of
/// state memory, that takes at most 20 rounds.
#[test]
fn deleted_children_count_toward_the_share() {
    let mut cluster = cluster();
    cluster.state.tables.header.state_memory = Some(32 << 10);

    let mut created = 0;
    while created < 20 && cluster.execute(create(&format!("shop--c{created}"))) == Reply::Done {
        accept(&mut cluster, delete(&format!("shop--c{created}")));
        created += 1;
    }

    reject(&mut cluster, create("shop--one-more"), "cannot allocate state memory");
    let shop = cluster.state.tenant_named("shop").unwrap();
    assert!(created > 0);
    assert_eq!(cluster.state.share(shop, SharedResource::Tenants).held, created);
}

#[test]
fn ordinary_sign_up_does_not_rebuild_the_tree() {
    let state = cluster().state.clone();
    let mut limited = TenantInTree::new("shop--acme");
    limited.spec.limit.insert("cpu".into(), 1_000);

    assert!(!state.rebuilds_quota_tree(&limited));
    assert!(state.rebuilds_quota_tree(&guaranteed("shop--acme", "cpu", 1_000)));
}
