use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::{TenantUsageReply, TenantView};
use berth_types::resources::NamedResources;

use crate::output::table::{Table, facts};
use crate::output::{units, words};

/// Children stand below their parent, further to the right.
pub(crate) fn list(tenants: &[TenantView]) -> String {
    let by_name: BTreeMap<&str, &TenantView> = tenants.iter().map(|tenant| (&*tenant.name, tenant)).collect();
    let with_path = tenants.iter().map(|tenant| {
        let above = std::iter::successors(Some(tenant), |tenant| by_name.get(&*tenant.parent).copied());
        // Pages of the list are read one after the other, so they could show a circle.
        let mut path: Vec<&str> = above.take(tenants.len()).map(|tenant| &*tenant.name).collect();
        path.reverse();
        (path, tenant)
    });
    let mut table =
        Table::new(["TENANT", "WEIGHT", "JOBS", "ACTIVE", "QUEUED", "USED", "LIMIT", "GUARANTEE"])
            .right([1, 2, 3, 4]);
    let tree: BTreeMap<_, _> = with_path.collect();
    let guarantees = guarantees(tree.values().rev().copied());
    for (path, tenant) in tree {
        let is_paused = tenant.terms.as_ref().is_some_and(|terms| terms.max_running == Some(0));
        table.row([
            "  ".repeat(path.len() - 1) + &tenant.name + if is_paused { " (paused)" } else { "" },
            berth_spec::milli(tenant.weight_milli()),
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

/// A parent has at least the sum of the guarantees of its children.
fn guarantees<'a>(children_first: impl Iterator<Item = &'a TenantView>) -> BTreeMap<&'a str, NamedResources> {
    let mut all: BTreeMap<&str, NamedResources> = BTreeMap::new();
    for tenant in children_first {
        let own = all.entry(&tenant.name).or_default();
        for (name, amount) in tenant.terms.iter().flat_map(|terms| &terms.guarantee) {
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

pub(crate) fn show(tenant: &TenantView) -> String {
    let terms = tenant.terms.clone().unwrap_or_default();
    let of = |count: u64, most: Option<u32>| {
        most.map_or(count.to_string(), |most| format!("{count} of at most {most}"))
    };
    let text = facts([
        ("tenant", tenant.name.clone()),
        ("parent", tenant.parent.clone()),
        ("weight", berth_spec::milli(tenant.weight_milli())),
        ("jobs", tenant.jobs.to_string()),
        ("active runs", tenant.active_runs.to_string()),
        ("running", of(tenant.running, terms.max_running)),
        ("queued", of(tenant.queued, terms.max_queued)),
        (
            "submissions",
            terms.submissions_per_second.map(|most| format!("at most {most} a second")).unwrap_or_default(),
        ),
        ("placements", format!("{} so far", tenant.grants)),
        ("tells", words::notify(&tenant.notify)),
    ]);
    let mut table =
        Table::new(["RESOURCE", "USED", "LIMIT", "GUARANTEE", "BORROWING LIMIT", "LENDING LIMIT"])
            .right([1, 2, 3, 4, 5]);
    let settings = [&tenant.limit, &terms.guarantee, &terms.borrowing_limit, &terms.lending_limit];
    let names: BTreeSet<&String> =
        settings.iter().flat_map(|all| all.keys()).chain(tenant.used.keys()).collect();
    for name in names {
        let used = units::amount(name, tenant.used.get(name).copied().unwrap_or(0));
        let [limit, guarantee, borrowing, lending] = settings
            .map(|all| all.get(name).map_or_else(|| "none".to_owned(), |&amount| units::exact(name, amount)));
        table.row([name.clone(), used, limit, guarantee, borrowing, lending]);
    }
    format!("{text}\n{}", table.render())
}

pub(crate) fn usage(usage: &TenantUsageReply) -> String {
    let mut table = Table::new([
        "TENANT",
        "GUARANTEE",
        "USED x HOURS",
        "BORROWED x HOURS",
        "OWED",
        "LONGEST",
        "PREEMPTED",
    ])
    .right([4, 5, 6]);
    let span = |ms| if ms == 0 { "-".to_owned() } else { units::span(ms) };
    for tenant in &usage.tenants {
        table.row([
            tenant.name.clone(),
            units::limits(&tenant.guarantee),
            units::amounts(&tenant.used_hours),
            units::amounts(&tenant.borrowed_hours),
            span(tenant.owed_ms),
            span(tenant.longest_owed_ms),
            tenant.preempted.to_string(),
        ]);
    }
    format!(
        "{}\nsince {}; OWED is how long a task waited although the guarantee covered it\n\
         a parent includes its children; memory 1Gi is 1Gi for one hour\n",
        table.render(),
        units::instant(usage.since_ms)
    )
}

#[cfg(test)]
mod tests {
    use berth_client::api::TenantTerms;

    use super::*;

    #[test]
    fn the_list_shows_pauses_and_the_guarantee_that_a_parent_has_from_its_children() {
        let guarantee = [("cpu".to_owned(), 2000)].into();
        let terms = Some(TenantTerms { guarantee, max_running: Some(0), ..TenantTerms::default() });
        let named = |name: &str| TenantView { name: name.into(), ..TenantView::default() };
        let child = |name| TenantView { parent: "p".into(), terms: terms.clone(), ..named(name) };
        let text = list(&[child("a"), child("b"), named("p")]);
        assert!(text.contains("cpu 4\n  a (paused)"), "{text}");
    }

    #[test]
    fn a_tenant_shows_what_it_uses_of_its_limit() {
        let tenant = TenantView {
            name: "acme".into(),
            weight: 2,
            limit: [("cpu".to_owned(), 4000)].into(),
            used: [("cpu".to_owned(), 500), ("memory".to_owned(), 256 << 20)].into(),
            grants: 1234,
            jobs: 3,
            active_runs: 1,
            ..TenantView::default()
        };
        insta::assert_snapshot!(format!("{}\n{}", list(std::slice::from_ref(&tenant)), show(&tenant)), @r"
        TENANT  WEIGHT  JOBS  ACTIVE  QUEUED  USED                   LIMIT  GUARANTEE
        acme         2     3       1       0  cpu 0.5, memory 256Mi  cpu 4  -

        tenant       acme
        weight       2
        jobs         3
        active runs  1
        running      0
        queued       0
        placements   1234 so far
        tells        nobody

        RESOURCE   USED  LIMIT  GUARANTEE  BORROWING LIMIT  LENDING LIMIT
        cpu         0.5      4       none             none           none
        memory    256Mi   none       none             none           none
        ");
    }
}
