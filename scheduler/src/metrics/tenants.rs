//! Allocated and pending resources per tenant, with a bounded number of series.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use berth_state::State;
use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::resources::{CPU, MEMORY, Resources};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

/// The number of tenants that have their own series, for each metric and resource.
const TENANTS_MAX: usize = 100;
const RESOURCES_MAX: usize = 16;
/// The label of the sum of all other tenants. It is not a valid name.
const OTHERS: &str = "(other)";

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let resources = exported_resources(state);
    for (name, what, tenants) in [
        ("tenant_allocated_resources", "allocated to a tenant's own attempts", allocated(state)),
        ("tenant_pending_resources", "requested by a tenant's own waiting tasks", pending(state)),
    ] {
        let help = format!("Cores, bytes or units {what}, by `tenant` and `resource`");
        let mut family = encoder.encode_descriptor(name, &help, None, MetricType::Gauge)?;

        for &(resource, handle) in &resources {
            let scale = if resource == MEMORY { 1.0 } else { 1000.0 };
            let amounts =
                tenants.iter().map(|(tenant, all)| (state.tenant(*tenant).name.as_str(), all.get(handle)));
            for (tenant, amount) in largest(amounts) {
                let labels = [("tenant", tenant), ("resource", resource)];
                ConstGauge::new(amount as f64 / scale).encode(family.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

/// Returns CPU, memory and the resources that nodes offer. A tenant can invent other names.
fn exported_resources(state: &State) -> Vec<(&str, ResourceHandle)> {
    let capacity = state.capacity();
    let is_standard = |name: &str| name == CPU || name == MEMORY;

    let all = state.index().resources().iter().map(|(name, handle)| (name.as_str(), *handle));
    let mut exported: Vec<_> =
        all.filter(|(name, handle)| is_standard(name) || capacity.get(*handle) > 0).collect();
    exported.sort_by_key(|(name, _)| !is_standard(name));
    exported.truncate(RESOURCES_MAX);
    exported
}

fn allocated(state: &State) -> BTreeMap<TenantHandle, Resources> {
    let active = state.index().quotas.accounts().filter(|(_, account)| account.own.running > 0);
    active.map(|(tenant, account)| (tenant, account.own.used.clone())).collect()
}

fn pending(state: &State) -> BTreeMap<TenantHandle, Resources> {
    let mut pending: BTreeMap<TenantHandle, Resources> = BTreeMap::new();
    for key in state.index().queue() {
        let step = state.step(key.step);
        pending.entry(key.tenant).or_default().add(&state.request_of(step).times(state.placeable(step)));
    }
    pending
}

/// Returns the tenants with the largest amounts, followed by the sum of the others.
fn largest<'a>(amounts: impl Iterator<Item = (&'a str, u64)>) -> Vec<(&'a str, u64)> {
    let mut series: Vec<_> = amounts.filter(|(_, amount)| *amount > 0).collect();
    series.sort_by_key(|(_, amount)| Reverse(*amount));

    let others = series.iter().skip(TENANTS_MAX).map(|(_, amount)| *amount).fold(0, u64::saturating_add);
    series.truncate(TENANTS_MAX);
    series.push((OTHERS, others));
    series
}

#[cfg(test)]
mod tests {
    use berth_daemon::metrics::Registry;
    use berth_state::testing::Cluster;
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::{Count, TaskSpec};
    use prometheus_client::collector::Collector;

    use super::*;

    #[derive(Debug)]
    struct Fixed(State);

    impl Collector for Fixed {
        fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
            encode(&mut encoder, &self.0)
        }
    }

    #[test]
    fn g1_exports_allocated_and_pending_cores() {
        let mut cluster = Cluster::new();
        let node = cluster.node("n");
        let run =
            cluster.run(test_job("j", vec![TaskSpec { count: Count::Fixed(3), ..test_task("a", &[]) }]));
        cluster.place(cluster.task(run, 0, 0), node).unwrap();

        let registry = Registry::new();
        registry.component("scheduler").collect(Box::new(Fixed(cluster.state.clone())));
        let text = registry.encode();
        assert!(text.contains(r#"allocated_resources{tenant="default",resource="cpu"} 1.0"#), "{text}");
        assert!(text.contains(r#"pending_resources{tenant="default",resource="cpu"} 2.0"#), "{text}");
    }

    #[test]
    fn smallest_tenants_share_one_series() {
        let series = largest((0..=103).map(|amount| ("t", amount)));
        assert_eq!(series[TENANTS_MAX - 1..], [("t", 4), (OTHERS, 1 + 2 + 3)]);
    }
}
