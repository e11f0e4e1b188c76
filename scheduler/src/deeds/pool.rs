//! Says how the settings of a pool change.

use berth_state::State;
use berth_types::model::PoolSpec;
use berth_types::resources;

/// A line for each setting that differs from what the state has.
pub(super) fn difference(state: &State, spec: &PoolSpec) -> Vec<String> {
    let before = state.pool(&spec.name).map(|pool| settings(&pool.spec)).unwrap_or_default();
    let after = settings(spec);
    let gone = before.iter().filter(|line| !after.contains(line)).map(|line| format!("- {line}"));
    let new = after.iter().filter(|line| !before.contains(line)).map(|line| format!("+ {line}"));
    gone.chain(new).collect()
}

fn settings(spec: &PoolSpec) -> Vec<String> {
    let mut lines = vec![format!("policy: {}", spec.packing.word())];
    let Some(scaling) = &spec.scaling else { return lines };
    lines.extend([
        format!("provider: {}", scaling.provider),
        format!("machines: {} to {}", scaling.min, scaling.max),
        format!("cool-down: {}", scaling.cool_down),
        format!("start timeout: {}", scaling.start_timeout),
    ]);
    let shape = &scaling.shape;
    lines.extend(
        shape.resources.iter().map(|(name, amount)| format!("{name}: {}", resources::display(name, *amount))),
    );
    lines.extend(shape.attributes.iter().map(|(name, value)| format!("attribute: {name}={value}")));
    lines.extend(shape.executors.iter().map(|kind| format!("executor: {}", kind.word())));
    lines
}
