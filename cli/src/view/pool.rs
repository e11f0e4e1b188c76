//! Renders node pools and their instances.

use berth_client::api::{InstanceView, PoolView, Scaling};
use berth_client::time;
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;

use crate::output::table::{Table, key_values};
use crate::output::units;

pub(crate) fn list(pools: &[PoolView]) -> String {
    let mut table = Table::new(["POOL", "POLICY", "NODES", "CPU", "MEMORY", "INSTANCES"]).right([2]);
    for pool in pools {
        let spec = pool.spec.clone().unwrap_or_default();
        let policy = spec.policy().to_string();
        let instances = spec.scaling.map(|scaling| size(pool, &scaling)).unwrap_or_default();
        table.row([
            spec.name,
            policy,
            pool.nodes.to_string(),
            usage(pool, CPU),
            usage(pool, MEMORY),
            if pool.error.is_some() {
                format!("{instances}; cannot scale up (see `berth pool show`)")
            } else {
                instances
            },
        ]);
    }
    table.render()
}

pub(crate) fn show(pool: &PoolView, now_ms: u64) -> String {
    let spec = pool.spec.clone().unwrap_or_default();
    let policy = spec.policy().to_string();
    let size = spec.scaling.as_ref().map(|scaling| size(pool, scaling));
    let shape = spec.scaling.as_ref().map(|scaling| units::limits(&scaling.shape));

    let scaling = spec.scaling.unwrap_or_default();
    let duration = |ms: Option<u64>| ms.map(|ms| Millis(ms).to_string()).unwrap_or_default();
    let attributes: Vec<_> =
        scaling.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let executors: Vec<String> = scaling.executors().map(|kind| kind.to_string()).collect();

    let settings = key_values([
        ("pool", spec.name),
        ("policy", policy),
        ("nodes", pool.nodes.to_string()),
        ("cpu", usage(pool, CPU)),
        ("memory", usage(pool, MEMORY)),
        ("provider", scaling.provider),
        ("cannot scale up", pool.error.clone().unwrap_or_default()),
        ("instances", size.unwrap_or_default()),
        ("shape", shape.unwrap_or_default()),
        ("attributes", attributes.join(", ")),
        ("executors", executors.join(", ")),
        ("missing", pool.missing.join(", ")),
        ("cool-down", duration(scaling.cool_down.map(time::duration_ms))),
        ("start timeout", duration(scaling.start_timeout.map(time::duration_ms))),
    ]);

    if pool.instances.is_empty() {
        settings
    } else {
        format!("{settings}\n{}", instances(&pool.instances, now_ms))
    }
}

fn instances(instances: &[InstanceView], now_ms: u64) -> String {
    let mut table = Table::new(["INSTANCE", "STATE", "REQUESTED", "STARTUP TIME", "REASON"]);
    for instance in instances {
        let requested_ms = time::timestamp_ms(instance.requested_at);
        let startup_time = match instance.registered_at.map(time::timestamp_ms) {
            Some(registered_ms) => units::duration(registered_ms.saturating_sub(requested_ms)),
            None => String::new(),
        };
        let reason = match &instance.error {
            Some(error) => format!("{}; {error}", instance.reason),
            None => instance.reason.clone(),
        };

        table.row([
            instance.name.clone(),
            instance.state().to_string(),
            units::relative(now_ms, requested_ms),
            startup_time,
            reason,
        ]);
    }
    table.render()
}

/// Describes a pool's instance counts and scaling range, such as `2 up, 1 pending (0 to 10)`.
fn size(pool: &PoolView, scaling: &Scaling) -> String {
    let count_suffix = |count, word| if count == 0 { String::new() } else { format!(", {count} {word}") };
    let pending = count_suffix(pool.pending, "pending");
    let terminating = count_suffix(pool.terminating, "terminating");
    format!("{} up{pending}{terminating} ({} to {})", pool.up, scaling.min(), scaling.max())
}

fn usage(pool: &PoolView, resource: &str) -> String {
    let [used, total] = [&pool.used, &pool.capacity]
        .map(|amounts| units::amount(resource, amounts.get(resource).copied().unwrap_or(0)));
    format!("{used} of {total}")
}
