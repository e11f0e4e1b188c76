//! Whatever happens to a service, the invariants hold, and it converges once its spec and its nodes work again.
//!
//! The test performs random operations, heals all nodes, and applies a working version: the original `v1` or
//! the new `fixed`. The fixture checks the invariants.
//!
//! - The version `exits` crashes at once, and `hangs` never becomes ready.
//! - `run_for(seconds)` simulates the planner and the agents. `deploy` is `apply` followed by 600 such
//!   seconds.
//! - `limits.transitions` is the work budget of one log entry. A low value spreads work over several entries.

use proptest::prelude::*;
use proptest::sample::select;

use super::leader;
use super::*;

const NODES: u32 = 3;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Stateless,
    /// An instance must stop before its successor starts.
    Singleton,
    /// Each instance has a volume.
    Stateful,
}

/// An operation. In the tuple variants, a `usize` selects an instance, a `u32` is a node, and a `u64` is
/// seconds.
#[derive(Debug, Clone)]
enum Op {
    Apply {
        label: &'static str,
        /// `None` uses the kind that the service began with.
        kind: Option<Kind>,
        max_parallel: u32,
        canary: u32,
    },
    Control(ServiceAction),
    Stop,
    Crash(usize),
    Fence(usize),
    /// Every instance reports the image digest that this number stands for.
    PinImages(u8),
    SetReady(usize, bool),
    Drain(u32, Option<u64>),
    Cordon(u32),
    Partition(u32),
    Heal(u32),
    /// Lets one instance take one step.
    React(usize),
    RunFor(u64),
    ResetClock,
}

fn kind() -> impl Strategy<Value = Kind> {
    select(vec![Kind::Stateless, Kind::Stateless, Kind::Singleton, Kind::Stateful])
}

fn op() -> impl Strategy<Value = Op> {
    let labels = select(vec!["v1", "v2", "v3", "exits", "hangs"]);
    let actions = vec![
        ServiceAction::Promote { version: None },
        ServiceAction::Restart { index: None },
        ServiceAction::Rollback { version: None },
    ];
    prop_oneof![
        4 => (labels, prop::option::weighted(0.2, kind()), 1..3u32, 0..2u32)
            .prop_map(|(label, kind, max_parallel, canary)| Op::Apply { label, kind, max_parallel, canary }),
        2 => (0..5u32).prop_map(|replicas| Op::Control(ServiceAction::Scale { replicas })),
        3 => select(actions).prop_map(Op::Control),
        1 => select(vec![Op::Stop, Op::ResetClock]),
        2 => (0..4usize).prop_map(Op::Crash),
        1 => (0..4usize).prop_map(Op::Fence),
        4 => any::<u8>().prop_map(Op::PinImages),
        3 => (0..4usize, any::<bool>()).prop_map(|(at, ready)| Op::SetReady(at, ready)),
        2 => (0..NODES, prop::option::of(0..30u64)).prop_map(|(node, deadline)| Op::Drain(node, deadline)),
        1 => (0..NODES).prop_map(Op::Cordon),
        2 => (0..NODES).prop_map(Op::Partition),
        4 => (0..NODES).prop_map(Op::Heal),
        6 => (0..5usize).prop_map(Op::React),
        // These fall around the waits of the reconciler, which include 5, 10 and 60 seconds.
        8 => select(vec![0, 4, 11, 70]).prop_map(Op::RunFor),
    ]
}

fn spec(label: &str, kind: Kind, per_node: bool) -> JobSpec {
    let mut spec = web(label, 3);
    Arc::make_mut(spec.tasks[0].service.as_mut().unwrap()).health.start_timeout = Millis::from_secs(30);
    // Updates also add and remove the leader.
    if label != "v2" {
        spec = leader::with_leader(spec);
    }
    if per_node {
        spec = with(spec, |service| service.replicas = Replicas::PerNode);
    }
    match kind {
        Kind::Stateless => spec,
        Kind::Stateful if !per_node => with_volume(spec),
        Kind::Singleton | Kind::Stateful => with(spec, |service| service.update.overlap = false),
    }
}

fn perform(world: &mut World, op: &Op, usual: Kind, per_node: bool) {
    let attempts = world.attempts();
    match *op {
        Op::Apply { label, kind, max_parallel, canary } => {
            let spec = spec(label, kind.unwrap_or(usual), per_node);
            world.apply(with(spec, |service| {
                service.update = UpdatePolicy { max_parallel, canary, ..service.update }
            }));
        }
        Op::Control(action) => drop(world.control(action)),
        Op::PinImages(content) => drop(world.pin_images(content)),
        Op::Stop => world.stop(),
        Op::Crash(at) | Op::Fence(at) | Op::SetReady(at, _) if at >= attempts.len() => {}
        Op::Crash(at) => world.crash(attempts[at], 1),
        Op::Fence(at) => world.cluster.end(attempts[at], EndReason::Fenced),
        Op::SetReady(at, ready) => world.set_ready(attempts[at], ready),
        Op::Drain(node, deadline) => world.drain(node, deadline.map(Millis::from_secs)),
        Op::Cordon(node) => drop(world.cluster.execute(Command::CordonNode { node: format!("n{node}") })),
        Op::Partition(node) => world.partition(node),
        Op::Heal(node) => {
            world.cluster.node(&format!("n{node}"));
            world.undrain(node);
        }
        Op::React(at) => {
            if let Some(instance) = world.status().instances.get(at) {
                world.react(instance);
            }
        }
        Op::RunFor(seconds) => world.run_for(seconds),
        Op::ResetClock => {
            let earlier = world.cluster.now - Millis::from_secs(100);
            world.cluster.execute(Command::ResetClock(earlier));
            world.cluster.now = earlier;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 16, max_shrink_time: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn services_converge(
        kind in kind(),
        per_node in prop::bool::weighted(0.2),
        transitions in select(vec![3, 4_096, 4_096]),
        last in select(vec!["v1", "fixed"]),
        ops in prop::collection::vec(op(), 0..30),
    ) {
        let mut world = World::new(NODES, spec("v1", kind, per_node));
        world.cluster.state.limits.transitions = transitions;
        for op in ops.into_iter().chain((0..NODES).map(Op::Heal)) {
            perform(&mut world, &op, kind, per_node);
        }
        world.run_for(120);
        world.apply(spec(last, kind, per_node));
        // Applying an unchanged spec does not resume a paused update.
        if world.rollout() == RolloutState::Paused {
            world.control(ServiceAction::Promote { version: None });
        }
        world.run_for(600);
        let status = world.status();
        prop_assert!(status.settled && world.labels().iter().all(|label| label == last), "{:?} {status:#?}", world.rollout());
    }
}
