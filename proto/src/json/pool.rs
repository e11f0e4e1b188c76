use serde_json::{Value, json};

use crate::v1::{MachineView, PoolView};
use crate::words;

pub fn pool(pool: &PoolView) -> Value {
    let spec = pool.spec.clone().unwrap_or_default();
    json!({
        "name": spec.name,
        "policy": spec.policy,
        "scaling": spec.scaling,
        "nodes": pool.nodes,
        "capacity": pool.capacity,
        "used": pool.used,
        "coming": pool.coming,
        "up": pool.up,
        "leaving": pool.leaving,
        "lacks": pool.lacks,
        "trouble": pool.trouble,
        "machines": pool.machines.iter().map(machine).collect::<Vec<_>>(),
    })
}

fn machine(machine: &MachineView) -> Value {
    json!({
        "name": machine.name,
        "state": words::machine_state(machine.state()),
        "since_ms": machine.since_ms,
        "asked_ms": machine.asked_ms,
        "came_ms": machine.came_ms,
        "why": machine.why,
        "error": machine.error,
    })
}
