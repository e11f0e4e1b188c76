//! Pools and their machines.

use berth_types::command::reply::Refusal;
use berth_types::command::{Command, ProviderAnswer, ProviderCall, Scale};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::MachineState::{Asked, Leaving, Off, Starting, Up};
use berth_types::model::{Machine, NodeFacts, Packing, Pool, PoolSpec, Scaling, Shape};
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let shape = Shape {
        resources: [("cpu".into(), 1)].into(),
        attributes: [("zone".into(), "a".into())].into(),
        executors: [ExecutorKind::Exec].into(),
    };
    let scaling = Scaling {
        provider: "cloud".into(),
        min: 1,
        max: 2,
        shape,
        cool_down: Millis(3),
        start_timeout: Millis(4),
    };
    let spec = PoolSpec { name: "p".into(), packing: Packing::Spread, scaling: Some(scaling) };
    hashes.add("pool", &Pool { spec: spec.clone(), applied: Timestamp(1), seen: Some(NodeFacts::default()) });
    hashes.add("apply-pool", &Command::ApplyPool(PoolSpec { packing: Packing::BinPack, ..spec }));
    hashes.add("delete-pool", &Command::DeletePool { pool: "p".into() });
    hashes.add("unknown-pool", &Refusal::UnknownPool("p".into()));
    let machine = |state| Machine {
        pool: "p".into(),
        provider: "cloud".into(),
        state,
        since: Timestamp(1),
        asked: Timestamp(2),
        came: Some(Timestamp(3)),
        why: "why".into(),
        error: Some("error".into()),
    };
    hashes.add_all("machine", &[Asked, Starting, Up, Leaving, Off].map(machine));
    let answered = |call, answer| Scale::Answered { machine: "m".into(), call, answer };
    let changes = vec![
        Scale::Grow { pool: "p".into(), had: 1, count: 2, why: "why".into() },
        Scale::Release { machine: "m".into(), why: "why".into() },
        answered(ProviderCall::Add, ProviderAnswer::Taken),
        answered(ProviderCall::Status, ProviderAnswer::Off),
        answered(ProviderCall::Remove, ProviderAnswer::Failed("why".into())),
    ];
    hashes.add("scale", &Command::Scale(changes));
}
