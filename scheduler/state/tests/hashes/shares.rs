//! Hash examples for the tenant tree, reservations and preemptions.
//!
//! `hashes.add(name, value)` records a hash, which `main.rs` compares with the entry of that name in
//! `golden.txt`, so that hashes stay the same across releases. `add_all` numbers its values by position. The
//! values are arbitrary. Existing examples must keep their values and names, even where a type now has
//! another name.

use berth_types::command::{Command, DeleteScope, Reserve, TenantInTree};
use berth_types::id::{AttemptHandle, NodeHandle, RunId, StepHandle, TenantHandle, TenantId};
use berth_types::job_spec::{PlacementOptions, Spread};
use berth_types::model::{
    DataHost, Deletion, PostponedWork, Preemption, Reservation, ReservationKind, Tenant, TenantDay,
    TenantPolicy, Timer,
};
use berth_types::time::{Millis, Timestamp};

use crate::Hashes;

pub(crate) fn add(hashes: &mut Hashes) {
    let cpu = |amount| [("cpu".into(), amount)].into();
    let terms = TenantPolicy {
        guarantee: cpu(1),
        running_max: Some(4),
        queued_max: Some(5),
        submissions_per_second: Some(6),
        weight_thousandths: 7,
        memory_overcommit: true,
    };
    let deletion = Some(Deletion { at: Timestamp(1), number: Some(2), name_released: true });
    hashes.add(
        "tenant terms",
        &Tenant { policy: terms.clone(), deletion, ..Tenant::new(TenantId(3), "a".into()) },
    );
    let tenants = vec![TenantInTree { parent: "p".into(), policy: terms, ..TenantInTree::new("a") }];
    hashes.add("apply-tenants", &Command::replace_tenants(tenants, true));
    hashes.add("delete-tenant", &Command::delete_tenant("a", DeleteScope::Subtree));
    hashes.add("release-tenant-name", &Command::ReleaseTenantName { name: "a".into() });
    let host = DataHost::Node(NodeHandle(1));
    hashes.add("confirm-erasures", &Command::ConfirmErasures { host, through: 2 });

    let reserve = |kind| Reserve {
        step: StepHandle(1),
        reservation: Some(Reservation {
            kind,
            nodes: vec![NodeHandle(2)],
            since: Timestamp(3),
            free_at: Some(Timestamp(4)),
        }),
        victims: vec![AttemptHandle(5)],
    };
    hashes.add(
        "reserve",
        &Command::Reserve([ReservationKind::Preempts, ReservationKind::Waits].map(reserve).into()),
    );
    hashes
        .add("preemption", &Preemption { for_tenant: TenantHandle(1), for_run: RunId(2), at: Timestamp(3) });

    hashes.add("tenant day", &TenantDay { owed_s: 3, longest_owed_s: 4, last_owed: (5, 6), preempted: 7 });
    let spread = Some(Spread { over: "dc".into(), shares: [("a".into(), 2)].into() });
    hashes.add(
        "placing",
        &PlacementOptions {
            gang: true,
            gang_timeout: Some(Millis(1)),
            spread,
            ..PlacementOptions::default()
        },
    );
    hashes.add("timer stop gang", &Timer::StopGang(StepHandle(1)));
    hashes.add("timer gang", &Timer::GangTimeout { step: StepHandle(1), attempts: 2, retried: 3 });
    hashes.add("timer postponed", &Timer::Postponed(PostponedWork::Batch(1)));
}
