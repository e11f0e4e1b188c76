use berth_client::api::{MachineView, PoolView, Scaling};
use berth_types::resources::{CPU, MEMORY};
use berth_types::time::Millis;

use crate::output::table::{Table, facts};
use crate::output::{units, words};

pub(crate) fn list(pools: &[PoolView]) -> String {
    let mut table = Table::new(["POOL", "POLICY", "NODES", "CPU", "MEMORY", "MACHINES"]).right([2]);
    for pool in pools {
        let spec = pool.spec.clone().unwrap_or_default();
        let machines = spec.scaling.map(|scaling| size(pool, &scaling)).unwrap_or_default();
        table.row([
            spec.name,
            spec.policy,
            pool.nodes.to_string(),
            share(pool, CPU),
            share(pool, MEMORY),
            if pool.trouble.is_some() {
                format!("{machines}; cannot grow, see `berth pool show`")
            } else {
                machines
            },
        ]);
    }
    table.render()
}

pub(crate) fn show(pool: &PoolView, now_ms: u64) -> String {
    let spec = pool.spec.clone().unwrap_or_default();
    let size = spec.scaling.as_ref().map(|scaling| size(pool, scaling));
    let shape = spec.scaling.as_ref().map(|scaling| units::limits(&scaling.shape));
    let scaling = spec.scaling.unwrap_or_default();
    let span = |ms: Option<u64>| ms.map(|ms| Millis(ms).to_string()).unwrap_or_default();
    let attributes: Vec<_> =
        scaling.attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let settings = facts([
        ("pool", spec.name),
        ("policy", spec.policy),
        ("nodes", pool.nodes.to_string()),
        ("cpu", share(pool, CPU)),
        ("memory", share(pool, MEMORY)),
        ("provider", scaling.provider),
        ("cannot grow", pool.trouble.clone().unwrap_or_default()),
        ("machines", size.unwrap_or_default()),
        ("shape", shape.unwrap_or_default()),
        ("attributes", attributes.join(", ")),
        ("executors", scaling.executors.join(", ")),
        ("came without", pool.lacks.join(", ")),
        ("cool-down", span(scaling.cool_down_ms)),
        ("start timeout", span(scaling.start_timeout_ms)),
    ]);
    if pool.machines.is_empty() {
        settings
    } else {
        format!("{settings}\n{}", machines(&pool.machines, now_ms))
    }
}

fn machines(machines: &[MachineView], now_ms: u64) -> String {
    let mut table = Table::new(["MACHINE", "STATE", "ASKED", "CAME AFTER", "WHY"]);
    for machine in machines {
        table.row([
            machine.name.clone(),
            words::machine_state(machine.state()).to_owned(),
            units::relative(now_ms, machine.asked_ms),
            machine
                .came_ms
                .map(|came| units::span(came.saturating_sub(machine.asked_ms)))
                .unwrap_or_default(),
            machine
                .error
                .as_ref()
                .map_or_else(|| machine.why.clone(), |error| format!("{}; {error}", machine.why)),
        ]);
    }
    table.render()
}

/// Such as `2 up, 1 coming (0 to 10)`.
fn size(pool: &PoolView, scaling: &Scaling) -> String {
    let some = |count, word| if count == 0 { String::new() } else { format!(", {count} {word}") };
    let (coming, leaving) = (some(pool.coming, "coming"), some(pool.leaving, "leaving"));
    format!("{} up{coming}{leaving} ({} to {})", pool.up, scaling.min, scaling.max)
}

fn share(pool: &PoolView, resource: &str) -> String {
    let [used, all] = [&pool.used, &pool.capacity]
        .map(|of| units::amount(resource, of.get(resource).copied().unwrap_or(0)));
    format!("{used} of {all}")
}
