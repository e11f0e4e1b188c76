//! API messages that explain why tasks are waiting and where they would be placed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_planner::{explain, placement, scaling};
use berth_proto::v1;
use berth_state::State;
use berth_state::quota::Quota;
use berth_types::id::{AttemptHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::model::{Preemption, PreemptionCause};
use berth_types::resources::Resources;

use super::named;
use super::task::node_name;
use crate::auth::Scope;

const STEPS_MAX: usize = 20;
const HOLDERS_MAX: usize = 10;
const PREEMPTIONS_MAX: usize = 100;
const PLACED_MAX: usize = 1_000;

/// Why these steps of a run wait.
pub(in crate::api) fn why(
    state: &State,
    scope: &Scope,
    providers: &[String],
    run: RunHandle,
    mut steps: Vec<StepHandle>,
) -> v1::WhyReply {
    let (id, tenant) = (state.run(run).id, state.job(state.run(run).job).tenant);
    let is_about_it = |(attempt, preemption): &(&AttemptHandle, &Preemption)| {
        preemption.for_run == id
            || steps.binary_search(&state.task(state.attempt(**attempt).task).step).is_ok()
    };
    let mut preempted: Vec<_> = state.tables().preemptions.iter().filter(is_about_it).collect();
    preempted.sort_by_key(|(_, preemption)| preemption.at);
    let last = &preempted[preempted.len().saturating_sub(PREEMPTIONS_MAX)..];
    let mut asked = Resources::NONE;
    steps.iter().for_each(|step| asked.add(state.request_of(state.step(*step))));

    steps.retain(|step| state.queue_key(*step).is_some() || explain::step_waits(state, *step).is_some());
    steps.sort_by_key(|step| state.queue_key(*step).is_none());
    let line = placement::order_of_tenants(state);
    let ahead = &line[..line.iter().position(|other| *other == tenant).unwrap_or(0)];
    v1::WhyReply {
        steps: steps
            .iter()
            .take(STEPS_MAX)
            .filter_map(|step| waiting(state, scope, providers, *step, ahead))
            .collect(),
        waiting_steps: u32::try_from(steps.len()).unwrap_or(u32::MAX),
        preemptions: last
            .iter()
            .map(|(attempt, record)| preemption(state, scope, **attempt, record))
            .collect(),
        preempted: preempted.len() as u64,
        quota: quota(state, scope, tenant, &asked),
    }
}

/// What has become of a run in a dry run.
pub(in crate::api) fn plan(
    state: &State,
    scope: &Scope,
    providers: &[String],
    run: RunHandle,
) -> v1::PlanReply {
    let steps: Vec<StepHandle> = state.run(run).step_handles().collect();
    let mut counts = BTreeMap::new();
    for step in &steps {
        state.nodes_of(state.step(*step)).for_each(|node| *counts.entry((*step, node)).or_insert(0u32) += 1);
    }
    let placed = counts.iter().take(PLACED_MAX).map(|(&(step, node), &count)| v1::PlannedTasks {
        task: state.task_spec(state.step(step)).name.clone(),
        node: node_name(state, node),
        count,
    });
    v1::PlanReply {
        placed: placed.collect(),
        placed_tasks: counts.values().copied().map(u64::from).sum(),
        then: Some(why(state, scope, providers, run, steps)),
        refusal: String::new(),
    }
}

fn waiting(
    state: &State,
    scope: &Scope,
    providers: &[String],
    handle: StepHandle,
    ahead: &[TenantHandle],
) -> Option<v1::WaitingStep> {
    let (step, reason) = (state.step(handle), explain::step_waits(state, handle)?);
    let task = state.task_spec(step).name.clone();
    let short = v1::WaitingStep {
        task,
        word: reason.word().to_owned(),
        text: reason.to_string(),
        ..Default::default()
    };
    let Some(why) = explain::why(state, handle) else { return Some(short) };
    let ruled_out = why.ruled_out.into_iter().map(|out| v1::RuledOut {
        text: out.text,
        count: out.count as u64,
        nodes: out.nodes,
    });
    let keepers = why.keepers.iter().filter_map(|tenant| seen(state, scope, *tenant)).take(HOLDERS_MAX);
    let lending =
        keepers.map(|name| format!("a higher `--lending-limit` of tenant {name}, which keeps room idle"));
    let lacks_nodes = matches!(reason, berth_types::reason::WaitReason::Placement { .. });
    Some(v1::WaitingStep {
        ready: step.ready(),
        asks: named(state, state.request_of(step)),
        tasks_ahead: why.tasks_ahead,
        tenants_ahead: ahead.len() as u64,
        shares: ahead
            .first()
            .map(|first| shares(state, scope, [state.tenant_of_step(step), *first]))
            .unwrap_or_default(),
        ruled_out: ruled_out.collect(),
        holders: holders(state, scope, why.holders),
        advice: why.advice.into_iter().chain(lending).collect(),
        pools: scaling::outlook(state, providers, state.step_class(step))
            .filter(|_| lacks_nodes)
            .unwrap_or_default(),
        ..short
    })
}

/// What decides the order of two tenants: a line for each of them, and for each tenant above them.
fn shares(state: &State, scope: &Scope, tenants: [TenantHandle; 2]) -> Vec<String> {
    let (total, mut told) = (state.capacity(), BTreeSet::new());
    let largest = |amounts: &Resources| {
        let parts = amounts.iter().filter(|(_, amount)| *amount > 0).filter_map(|(resource, amount)| {
            Some(((u128::from(amount) * 1000).checked_div(u128::from(total.get(resource)))?, resource))
        });
        match parts.max() {
            Some((part, resource)) => {
                format!("{}.{}% of all {}", part / 10, part % 10, state.resource_name(resource))
            }
            None => "nothing".to_owned(),
        }
    };
    let paths = tenants.into_iter().flat_map(|tenant| state.index().ledger.path(tenant));
    let lines = paths.filter(|(tenant, _)| told.insert(*tenant)).filter_map(|(tenant, account)| {
        let (name, balance) = (seen(state, scope, tenant)?, &account.tree);
        let weight = berth_spec::milli(state.tenant(tenant).weight_milli());
        let mut line = format!("{name}: weight {weight}, holds {}", largest(&balance.used));
        if !balance.guarantee.is_empty() {
            let mut borrowed = balance.used.clone();
            borrowed.saturating_sub(&balance.guarantee);
            line += &format!(", borrows {}", largest(&borrowed));
        }
        Some(line)
    });
    lines.collect()
}

/// All tenants that the caller does not see are one holder.
fn holders(state: &State, scope: &Scope, all: BTreeMap<TenantHandle, (u64, Resources)>) -> Vec<v1::Holder> {
    let mut by_name: BTreeMap<String, (u64, Resources)> = BTreeMap::new();
    for (tenant, (tasks, used)) in all {
        let sum = by_name.entry(seen(state, scope, tenant).unwrap_or_default()).or_default();
        sum.0 += tasks;
        sum.1.add(&used);
    }
    let mut holders: Vec<_> = by_name
        .into_iter()
        .map(|(tenant, (tasks, used))| v1::Holder { tenant, tasks, used: named(state, &used) })
        .collect();
    holders.sort_by_key(|holder| Reverse(holder.tasks));
    holders.truncate(HOLDERS_MAX);
    holders
}

fn quota(state: &State, scope: &Scope, tenant: TenantHandle, asked: &Resources) -> Vec<v1::QuotaLine> {
    let lines = state.index().ledger.path(tenant).flat_map(|(owner, account)| {
        asked.iter().filter_map(move |(resource, _)| {
            let name = state.resource_name(resource);
            Some(v1::QuotaLine {
                tenant: seen(state, scope, owner)?,
                resource: name.to_owned(),
                used: account.tree.used.get(resource),
                guarantee: account.tree.guarantee.get(resource),
                limit: Quota::of(state, owner).limit(name).map(|(most, _)| most),
            })
        })
    });
    lines.collect()
}

fn preemption(
    state: &State,
    scope: &Scope,
    attempt: AttemptHandle,
    record: &Preemption,
) -> v1::PreemptionView {
    let (step, attempt) = (state.step_of_attempt(attempt), state.attempt(attempt));
    let (node, cause) = (node_name(state, attempt.node), record.cause.words().to_owned());
    let mut view = v1::PreemptionView { node, cause, at_ms: record.at.0, ..Default::default() };
    if let Some(tenant) = seen(state, scope, state.tenant_of_step(step)) {
        (view.tenant, view.run) = (tenant, state.run(step.run).id.to_string());
        (view.task, view.index) = (state.task_spec(step).name.clone(), state.task(attempt.task).index);
    }
    if let Some(tenant) = seen(state, scope, record.for_tenant) {
        (view.for_tenant, view.for_run) = (tenant, record.for_run.to_string());
    }
    if let Some(above) =
        guarantor(state, record, state.tenant_of_step(step)).and_then(|above| seen(state, scope, above))
    {
        view.cause = format!("{} (guarantee of {above})", view.cause);
    }
    view
}

/// The tenant whose guarantee a tenant below it has reclaimed, as the tree is now. `None` if that one has its own.
fn guarantor(state: &State, record: &Preemption, victim: TenantHandle) -> Option<TenantHandle> {
    let ledger = &state.index().ledger;
    let mut side =
        ledger.path(record.for_tenant).take_while(|(above, _)| !ledger.is_within(victim, Some(*above)));
    let (owner, _) = side.find(|(_, account)| !account.tree.guarantee.is_empty())?;
    (record.cause == PreemptionCause::Reclaim && owner != record.for_tenant).then_some(owner)
}

/// The name of a tenant that the caller sees.
fn seen(state: &State, scope: &Scope, tenant: TenantHandle) -> Option<String> {
    Some(&state.tenant(tenant).name).filter(|name| scope.sees(name)).cloned()
}
