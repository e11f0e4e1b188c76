pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::TenantView;
use berth_types::resources::NamedResources;

use crate::output::table::{Table, key_values};
use crate::output::{labels, units};

/// Renders the tenant tree, with children indented under their parent.
pub(crate) fn list(tenants: &[TenantView]) -> String {
    let mut table =
        Table::new(["TENANT", "WEIGHT", "JOBS", "ACTIVE", "QUEUED", "USED", "LIMIT", "GUARANTEE"])
            .right([1, 2, 3, 4]);

    let tree = by_path(tenants);
    let guarantees = guarantees(tree.values().rev().copied());
    for (path, tenant) in tree {
        let is_paused = tenant.policy.as_ref().is_some_and(|policy| policy.max_running == Some(0));
        let indent = "  ".repeat(path.len() - 1);
        let note = if is_paused { " (paused)" } else { "" };
        table.row([
            format!("{indent}{}{note}", tenant.name),
            tenant.weight.to_string(),
            tenant.jobs.to_string(),
            tenant.active_runs.to_string(),
            tenant.queued.to_string(),
            units::amounts(&tenant.used),
            units::limits(&tenant.limit),
            units::limits(&guarantees[&*tenant.name]),
        ]);
    }
    table.render()
}

/// Sorts tenants by their paths from the root, which puts each directly before its descendants.
fn by_path(tenants: &[TenantView]) -> BTreeMap<Vec<&str>, &TenantView> {
    let by_name: BTreeMap<&str, &TenantView> = tenants.iter().map(|tenant| (&*tenant.name, tenant)).collect();
    let with_path = tenants.iter().map(|tenant| {
        let ancestors = std::iter::successors(Some(tenant), |tenant| by_name.get(&*tenant.parent).copied());
        // Bound the walk: the tenant list is read page by page, not atomically, so the parent links could
        // form a cycle.
        let mut path: Vec<&str> = ancestors.take(tenants.len()).map(|tenant| &*tenant.name).collect();
        path.reverse();
        (path, tenant)
    });
    with_path.collect()
}

/// Computes each tenant's effective guarantee, which is at least the sum of its children's guarantees.
fn guarantees<'a>(children_first: impl Iterator<Item = &'a TenantView>) -> BTreeMap<&'a str, NamedResources> {
    let mut all: BTreeMap<&str, NamedResources> = BTreeMap::new();
    for tenant in children_first {
        let own = all.entry(&tenant.name).or_default();
        for (name, amount) in tenant.policy.iter().flat_map(|policy| &policy.guarantee) {
            let sum = own.entry(name.clone()).or_default();
            *sum = (*sum).max(*amount);
        }

        for (name, amount) in own.clone() {
            let sum = all.entry(&tenant.parent).or_default().entry(name).or_default();
            *sum = sum.saturating_add(amount);
        }
    }
    all
}

/// Renders one tenant. The guarantees of its descendants among `tenants` count toward its own.
pub(crate) fn show(tenant: &TenantView, tenants: &[TenantView]) -> String {
    let policy = tenant.policy.clone().unwrap_or_default();
    let with_limit =
        |count: u64, max: Option<u32>| max.map_or(count.to_string(), |max| format!("{count} (limit {max})"));
    let submission_limit = policy.submissions_per_second.map(|max| format!("at most {max} per second"));
    let text = key_values([
        ("tenant", tenant.name.clone()),
        ("id", tenant.id.clone()),
        ("parent", tenant.parent.clone()),
        ("weight", tenant.weight.to_string()),
        ("jobs", tenant.jobs.to_string()),
        ("active runs", tenant.active_runs.to_string()),
        ("running", with_limit(tenant.running, policy.max_running)),
        ("queued", with_limit(tenant.queued, policy.max_queued)),
        ("submissions", submission_limit.unwrap_or_default()),
        ("overcommit", if policy.memory_overcommit { "memory".to_owned() } else { String::new() }),
        ("placements", format!("{} so far", tenant.placements)),
        ("notify", labels::notify(&tenant.notify)),
    ]);

    let mut table = Table::new(["RESOURCE", "USED", "LIMIT", "GUARANTEE"]).right([1, 2, 3]);
    let guarantees = guarantees(by_path(tenants).into_values().rev());
    let settings = [&tenant.limit, guarantees.get(&*tenant.name).unwrap_or(&policy.guarantee)];
    let names: BTreeSet<&String> =
        settings.iter().flat_map(|all| all.keys()).chain(tenant.used.keys()).collect();
    for name in names {
        let used = units::amount(name, tenant.used.get(name).copied().unwrap_or(0));
        let [limit, guarantee] = settings
            .map(|all| all.get(name).map_or_else(|| "none".to_owned(), |&amount| units::exact(name, amount)));
        table.row([name.clone(), used, limit, guarantee]);
    }

    format!("{text}\n{}{}", table.render(), shares(tenant))
}

fn shares(tenant: &TenantView) -> String {
    if tenant.shares.is_empty() {
        return String::new();
    }

    let mut table = Table::new(["ON THE SERVERS", "HELD", "SHARE"]).right([1, 2]);
    for share in &tenant.shares {
        let amount = |amount: u64| if share.is_bytes { units::bytes(amount) } else { amount.to_string() };
        table.row([share.resource().to_string(), amount(share.held), amount(share.limit)]);
    }
    format!("\n{}", table.render())
}

#[cfg(test)]
mod tests {
    use berth_client::api::TenantPolicy;

    use super::*;

    #[test]
    fn list_shows_pauses_and_guarantees_inherited_from_children() {
        let guarantee = [("cpu".to_owned(), 2000)].into();
        let policy = Some(TenantPolicy { guarantee, max_running: Some(0), ..TenantPolicy::default() });
        let named = |name: &str| TenantView { name: name.into(), ..TenantView::default() };
        let child = |name| TenantView { parent: "p".into(), policy: policy.clone(), ..named(name) };
        let tenants = [child("a"), child("b"), named("p")];

        let text = list(&tenants);
        assert!(text.contains("cpu 4\n  a (paused)"), "{text}");
        let text = show(&tenants[2], &tenants);
        assert!(text.ends_with("none          4\n"), "{text}");
    }

    #[test]
    fn shows_usage_and_limits() {
        let tenant = TenantView {
            name: "acme".into(),
            weight: 2.0,
            limit: [("cpu".to_owned(), 4000)].into(),
            used: [("cpu".to_owned(), 500), ("memory".to_owned(), 256 << 20)].into(),
            placements: 1234,
            jobs: 3,
            active_runs: 1,
            ..TenantView::default()
        };
        insta::assert_snapshot!(format!("{}\n{}", list(std::slice::from_ref(&tenant)), show(&tenant, &[])), @r"
        TENANT  WEIGHT  JOBS  ACTIVE  QUEUED  USED                   LIMIT  GUARANTEE
        acme         2     3       1       0  cpu 0.5, memory 256Mi  cpu 4  -

        tenant       acme
        weight       2
        jobs         3
        active runs  1
        running      0
        queued       0
        placements   1234 so far
        notify       none

        RESOURCE   USED  LIMIT  GUARANTEE
        cpu         0.5      4       none
        memory    256Mi   none       none
        ");
    }
}
