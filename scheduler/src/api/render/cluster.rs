//! API messages for pools, nodes, tenants and notifications.

use std::collections::BTreeMap;

use berth_proto::convert::tenant::terms_to_proto;
use berth_proto::convert::{self, Choice, facts, notify};
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{NodeHandle, NoticeHandle, ResourceHandle, TenantHandle};
use berth_types::model::{MachineState, NodeState, Notice, NoticeState, Packing, Pool, PoolSpec, TenantDay};
use berth_types::resources::{self, NamedResources};

use super::named;
use crate::api::jobs::list::jobs_of;

/// All pools that have settings or nodes, without their machines.
pub(in crate::api) fn pools(state: &State) -> BTreeMap<&str, v1::PoolView> {
    let applied = state.tables().pools.iter().map(|(name, _)| (name.as_str(), without_nodes(state, name)));
    let mut pools: BTreeMap<_, _> = applied.collect();
    for handle in state.index().nodes.values() {
        let facts = &state.node(*handle).facts;
        let pool = pools.entry(facts.pool()).or_insert_with(|| without_nodes(state, facts.pool()));
        pool.nodes += 1;
        add(&mut pool.capacity, facts.capacity.clone());
        add(&mut pool.used, named(state, state.index().used_on(*handle)));
    }
    pools
}

/// The machines of a pool, oldest first.
pub(in crate::api) fn machines(state: &State, pool: &str) -> Vec<v1::MachineView> {
    let machines = state.machines_of(pool).map(|(name, machine)| v1::MachineView {
        name: name.clone(),
        state: machine.state.to_proto(),
        since_ms: machine.since.0,
        asked_ms: machine.asked.0,
        came_ms: machine.came.map(|came| came.0),
        why: machine.why.clone(),
        error: machine.error.clone(),
    });
    let mut machines: Vec<_> = machines.collect();
    machines.sort_by_key(|machine| machine.asked_ms);
    machines
}

fn without_nodes(state: &State, name: &str) -> v1::PoolView {
    let plain = PoolSpec { name: name.to_owned(), packing: Packing::default(), scaling: None };
    v1::PoolView {
        spec: Some(convert::pool::to_proto(state.pool(name).map_or(&plain, |pool| &pool.spec))),
        coming: state.count_machines(name, MachineState::is_coming),
        up: state.count_machines(name, |state| state == MachineState::Up),
        leaving: state.count_machines(name, |state| state == MachineState::Leaving),
        trouble: state.failure_to_grow(name).map(str::to_owned),
        lacks: state.pool(name).map(lacks).unwrap_or_default(),
        ..v1::PoolView::default()
    }
}

/// What the latest machine of a pool lacks of its shape.
fn lacks(pool: &Pool) -> Vec<String> {
    let (Some(promised), Some(seen)) = (pool.promised(), &pool.seen) else { return Vec::new() };
    let amounts = promised.capacity.iter().filter_map(|(name, amount)| {
        let missing = amount.saturating_sub(seen.capacity.get(name).copied().unwrap_or(0));
        (missing > 0).then(|| format!("{} {name}", resources::display(name, missing)))
    });
    let attributes =
        promised.attributes.iter().filter(|(name, value)| seen.attributes.get(*name) != Some(value));
    let executors =
        promised.executors.keys().filter(|kind| seen.executors.get(kind).is_none_or(|offer| !offer.ready));
    amounts
        .chain(attributes.map(|(name, value)| format!("the attribute {name}={value}")))
        .chain(executors.map(|kind| format!("the executor {}", kind.word())))
        .collect()
}

fn add(sums: &mut NamedResources, amounts: NamedResources) {
    for (name, amount) in amounts {
        let sum = sums.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }
}

/// A node with the attempts that it holds.
pub(in crate::api) fn node(state: &State, handle: NodeHandle) -> v1::NodeView {
    let node = state.node(handle);
    let before = state.index().replaced_under(&node.name);
    let (node_state, lost_ms) = match node.state {
        NodeState::Ready => (v1::NodeState::Ready, None),
        NodeState::Lost { at } | NodeState::Replaced { at } => (v1::NodeState::Lost, Some(at.0)),
        NodeState::Dead => (v1::NodeState::Lost, None),
    };
    v1::NodeView {
        name: node.name.clone(),
        state: node_state.into(),
        lost_ms,
        drain: node.drain.as_ref().map(|drain| v1::DrainView {
            by: drain.by.clone(),
            since_ms: drain.since.0,
            deadline_ms: drain.deadline.map(|deadline| deadline.0),
        }),
        epoch: node.epoch.0,
        // Every tenant sees nodes, and must not learn of the volumes of others.
        facts: Some(v1::NodeFacts { over_budget: BTreeMap::new(), ..facts::to_proto(&node.facts) }),
        used: named(state, state.index().used_on(handle)),
        attempts: state.index().attempts_on(handle).count() as u64,
        trouble: node
            .trouble
            .as_ref()
            .map(|trouble| v1::TroubleView { text: trouble.text.clone(), since_ms: trouble.since.0 }),
        barred_tenants: node.facts.over_budget.len() as u64,
        attempts_before: before.map(|before| state.index().attempts_on(before).count() as u64).sum(),
    }
}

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

/// A message to people, with what became of it.
pub(in crate::api) fn notice(handle: NoticeHandle, notice: &Notice) -> v1::NoticeView {
    let (state, at) = match notice.state {
        NoticeState::Waiting { at } => (v1::NoticeState::Waiting, at),
        NoticeState::Delivered { at } => (v1::NoticeState::Delivered, at),
        NoticeState::GivenUp { at } => (v1::NoticeState::GivenUp, at),
    };
    v1::NoticeView {
        id: handle.into(),
        channel: notice.channel.clone(),
        occasion: notice.news.occasion().map(Choice::to_proto),
        tenant: notice.tenant.clone(),
        job: notice.job.clone(),
        run: notice.news.run().map(|run| run.to_string()).unwrap_or_default(),
        made_ms: notice.made.0,
        state: state.into(),
        at_ms: at.0,
        tries: notice.tries,
        error: notice.error.clone(),
    }
}
