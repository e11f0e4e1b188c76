use std::collections::BTreeMap;

use berth_proto::convert::notify;
use berth_proto::convert::tenant::terms_to_proto;
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{ResourceHandle, TenantHandle};
use berth_types::model::TenantDay;

use super::named;
use crate::api::job_list::jobs_of;

/// A tenant with what it uses.
pub(in crate::api) fn tenant(state: &State, handle: TenantHandle) -> v1::TenantView {
    let tenant = state.tenant(handle);
    let jobs = || jobs_of(state, handle, "");
    v1::TenantView {
        name: tenant.name.clone(),
        weight: tenant.weight,
        limit: tenant.limit.iter().map(|(name, amount)| (name.clone(), *amount)).collect(),
        used: named(state, state.index().used_by(handle)),
        grants: tenant.grants,
        jobs: jobs().count() as u64,
        active_runs: jobs().flat_map(|job| state.index().active_runs_of(job)).count() as u64,
        parent: tenant.parent.map(|parent| state.tenant(parent).name.clone()).unwrap_or_default(),
        terms: Some(terms_to_proto(&tenant.terms)),
        running: state.index().ledger.account(handle).tree.running,
        queued: state.queued_below(handle),
        notify: notify::to_proto(&tenant.notify),
    }
}

pub(in crate::api) fn tenant_usage(state: &State, handle: TenantHandle, sum: &TenantDay) -> v1::TenantUsage {
    let hours = |seconds: &BTreeMap<ResourceHandle, u128>| {
        let hours = seconds
            .iter()
            .map(|(resource, sum)| (*resource, u64::try_from(sum.div_ceil(3600)).unwrap_or(u64::MAX)));
        named(state, &hours.collect())
    };
    v1::TenantUsage {
        name: state.tenant(handle).name.clone(),
        guarantee: named(state, &state.index().ledger.account(handle).tree.guarantee),
        used_hours: hours(&sum.used),
        borrowed_hours: hours(&sum.borrowed),
        owed_ms: sum.owed_s * 1000,
        longest_owed_ms: sum.longest_owed_s * 1000,
        preempted: sum.preempted,
    }
}
