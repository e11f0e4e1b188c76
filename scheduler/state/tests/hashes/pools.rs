//! Hash examples for pools and their instances.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::reply::Rejection;
use berth_types::command::{Command, ProviderCall, ProviderResponse, Scale, UpdateMask};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::InstanceState::{Off, Requested, Starting, Terminating, Up};
use berth_types::model::{
    Instance, NodeFacts, Packing, Pool, PoolFailure, PoolFailureCause, PoolSpec, Scaling, Shape,
};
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

    hashes.add(
        "pool",
        &Pool {
            spec: spec.clone(),
            applied: Timestamp(1),
            observed: Some(NodeFacts::default()),
            failure: Some(PoolFailure {
                cause: PoolFailureCause::Missing(vec!["a".into()]),
                at: Timestamp(2),
                repeats: 3,
            }),
        },
    );

    hashes.add(
        "apply-pool",
        &Command::ApplyPool { spec: PoolSpec { packing: Packing::BinPack, ..spec }, mask: UpdateMask::all() },
    );
    hashes.add("delete-pool", &Command::DeletePool { pool: "p".into() });
    hashes.add("unknown-pool", &Rejection::UnknownPool("p".into()));

    let instance = |state| Instance {
        pool: "p".into(),
        provider: "cloud".into(),
        state,
        since: Timestamp(1),
        requested: Timestamp(2),
        registered: Some(Timestamp(3)),
        reason: "why".into(),
        error: Some("error".into()),
    };
    hashes.add_all("machine", &[Requested, Starting, Up, Terminating, Off].map(instance));

    let responded = |call, response| Scale::Responded { instance: "m".into(), call, response };
    let changes = vec![
        Scale::Grow { pool: "p".into(), expected: 1, count: 2, reason: "why".into() },
        Scale::Release { instance: "m".into(), reason: "why".into() },
        responded(ProviderCall::Add, ProviderResponse::Accepted),
        responded(ProviderCall::Status, ProviderResponse::Off),
        responded(ProviderCall::Remove, ProviderResponse::Failed("why".into())),
    ];
    hashes.add("scale", &Command::Scale(changes));
}
