//! API messages that explain why tasks are waiting and where they would be placed.
//!
//! The planner works out the reasons. This module renders them for `berth why` and for dry runs. The reasons
//! often involve other tenants, whose names are left out unless they are in the caller's `Scope`.
//!
//! A *step* is one task of a run's spec with all of its indexes. A tenant's *guarantee* is the capacity that
//! it has first claim to. Usage above it is *borrowed*, and can be preempted when another tenant reclaims
//! its guarantee.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_planner::{explain, health, placement, scaling};
use berth_proto::convert::reason::wait_to_proto;
use berth_proto::{time, v1};
use berth_state::State;
use berth_state::quota::Quota;
use berth_types::id::{AttemptHandle, RunHandle, StepHandle, TenantHandle};
use berth_types::model::Preemption;
use berth_types::resources::Resources;

use super::named_resources;
use super::task::node_name;
use crate::auth::Scope;

const STEPS_MAX: usize = 20;
const HOLDERS_MAX: usize = 10;
const PREEMPTIONS_MAX: usize = 100;
const PLACED_MAX: usize = 1_000;

/// Explains why these steps of a run are waiting.
pub(in crate::api) fn why(
    state: &State,
    scope: &Scope,
    providers: &[String],
    run: RunHandle,
    mut steps: Vec<StepHandle>,
) -> v1::WhyReply {
    let id = state.run(run).id;
    let tenant = state.job(state.run(run).job).tenant;

    // Show the latest preemptions that made room for this run, or whose victim belongs to one of these steps.
    let is_related = |(attempt, preemption): &(&AttemptHandle, &Preemption)| {
        preemption.for_run == id
            || steps.binary_search(&state.task(state.attempt(**attempt).task).step).is_ok()
    };
    let mut preempted: Vec<_> = state.tables().preemptions().iter().filter(is_related).collect();
    preempted.sort_by_key(|(_, preemption)| preemption.at);
    let last = &preempted[preempted.len().saturating_sub(PREEMPTIONS_MAX)..];

    let mut requested = Resources::NONE;
    for step in &steps {
        requested.add(state.request_of(state.step(*step)));
    }

    let losses = steps.iter().filter_map(|step| state.repeated_preemption(state.step(*step)));
    let losses = losses.take(STEPS_MAX).collect();

    // List only the steps that wait, and those in the placement queue first.
    steps
        .retain(|step| state.queue_key(*step).is_some() || explain::step_wait_reason(state, *step).is_some());
    steps.sort_by_key(|step| state.queue_key(*step).is_none());

    let ahead = steps.first().map(|step| placement::tenants_ahead(state, *step)).unwrap_or_default();

    let mut trials = explain::Trials::default();
    v1::WhyReply {
        steps: steps
            .iter()
            .take(STEPS_MAX)
            .filter_map(|step| waiting(state, scope, providers, *step, &ahead, &mut trials))
            .collect(),
        waiting_steps: u32::try_from(steps.len()).unwrap_or(u32::MAX),
        preemptions: last
            .iter()
            .map(|(attempt, record)| preemption(state, scope, **attempt, record))
            .collect(),
        preempted: preempted.len() as u64,
        quota: quota(state, scope, tenant, &requested),
        losses,
    }
}

/// Renders the result of a dry run.
pub(in crate::api) fn plan(
    state: &State,
    scope: &Scope,
    providers: &[String],
    run: RunHandle,
) -> v1::PlanReply {
    let record = state.run(run);
    let steps: Vec<StepHandle> = state.task_steps(record).map(|step| record.step(step.position)).collect();

    let mut counts = BTreeMap::new();
    for step in &steps {
        for node in state.nodes_of(state.step(*step)) {
            *counts.entry((*step, node)).or_insert(0u32) += 1;
        }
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
        rejection: String::new(),
    }
}

/// Explains one step, or returns `None` if it is not waiting. `ahead` lists the tenants that placement serves
/// before the step's tenant.
fn waiting(
    state: &State,
    scope: &Scope,
    providers: &[String],
    handle: StepHandle,
    ahead: &[TenantHandle],
    trials: &mut explain::Trials,
) -> Option<v1::WaitingStep> {
    let step = state.step(handle);
    let reason = explain::step_wait_reason(state, handle)?;
    let task = state.task_spec(step).name.clone();
    let short = v1::WaitingStep {
        task,
        kind: wait_to_proto(&reason).kind,
        text: reason.to_string(),
        in_job_health: health::is_in_health(state, step, &reason),
        ..Default::default()
    };

    let viewer = match scope.top() {
        Some(top) => Some(state.tenant_named(top)?),
        None => None,
    };
    let Some(why) = explain::explain_step_with(state, handle, viewer, trials) else { return Some(short) };
    let excluded = why.excluded.into_iter().map(|out| v1::ExcludedNodes {
        text: out.text,
        count: out.count as u64,
        nodes: out.nodes,
    });

    let lacks_nodes = matches!(reason, berth_types::reason::WaitReason::Placement { .. });
    let pools = if lacks_nodes { scaling::outlook(state, providers, step) } else { None };

    Some(v1::WaitingStep {
        ready: state.placeable(step),
        requests: named_resources(state, state.request_of(step)),
        tasks_ahead: why.tasks_ahead,
        tenants_ahead: ahead.len() as u64,
        shares: ahead
            .first()
            .map(|first| shares(state, scope, [state.tenant_of_step(step), *first]))
            .unwrap_or_default(),
        excluded: excluded.collect(),
        holders: holders(state, scope, why.holders),
        advice: why.advice,
        pools: pools.unwrap_or_default(),
        ..short
    })
}

/// Describes the fair shares that determine which of two tenants goes first. Returns one line for each tenant
/// and for each of their ancestors.
fn shares(state: &State, scope: &Scope, tenants: [TenantHandle; 2]) -> Vec<String> {
    let total = state.capacity();
    let mut listed = BTreeSet::new();

    // Describes the dominant share: the resource of which `amounts` is the largest fraction of the cluster.
    let largest = |amounts: &Resources| {
        let parts = amounts.iter().filter(|(_, amount)| *amount > 0).filter_map(|(resource, amount)| {
            let per_mille = (u128::from(amount) * 1000).checked_div(u128::from(total.get(resource)))?;
            Some((per_mille, resource))
        });
        match parts.max() {
            Some((part, resource)) => {
                format!("{}.{}% of all {}", part / 10, part % 10, state.resource_name(resource))
            }
            None => "nothing".to_owned(),
        }
    };

    let paths = tenants.into_iter().flat_map(|tenant| state.index().quotas.path(tenant));
    let lines = paths.filter(|(tenant, _)| listed.insert(*tenant)).filter_map(|(tenant, account)| {
        let name = visible_name(state, scope, tenant)?;
        let balance = &account.tree;
        let weight = berth_spec::milli(state.tenant(tenant).weight_milli());
        let mut line = format!("{name}: weight {weight}, allocated {}", largest(&balance.used));
        if !balance.guarantee.is_empty() {
            let mut borrowed = balance.used.clone();
            borrowed.saturating_sub(&balance.guarantee);
            line += &format!(", borrowed {}", largest(&borrowed));
        }
        Some(line)
    });
    lines.collect()
}

/// Lists the tenants that are using resources, with their usage. Tenants that are not visible to the caller
/// are merged into one entry without amounts.
fn holders(state: &State, scope: &Scope, all: BTreeMap<TenantHandle, (u64, Resources)>) -> Vec<v1::Holder> {
    let mut by_name: BTreeMap<String, (u64, Resources)> = BTreeMap::new();
    for (tenant, (tasks, used)) in all {
        let name = visible_name(state, scope, tenant);
        let amounts = if name.is_some() { (tasks, used) } else { Default::default() };
        by_name.insert(name.unwrap_or_default(), amounts);
    }

    let mut holders: Vec<_> = by_name
        .into_iter()
        .map(|(tenant, (tasks, used))| v1::Holder { tenant, tasks, used: named_resources(state, &used) })
        .collect();
    holders.sort_by_key(|holder| Reverse(holder.tasks));
    holders.truncate(HOLDERS_MAX);
    holders
}

/// Lists usage, guarantee and limit of each requested resource, for the tenant and its visible ancestors.
fn quota(state: &State, scope: &Scope, tenant: TenantHandle, requested: &Resources) -> Vec<v1::QuotaUsage> {
    let lines = state.index().quotas.path(tenant).flat_map(|(owner, account)| {
        requested.iter().filter_map(move |(resource, _)| {
            let name = state.resource_name(resource);
            Some(v1::QuotaUsage {
                tenant: visible_name(state, scope, owner)?,
                resource: name.to_owned(),
                used: account.tree.used.get(resource),
                guarantee: account.tree.guarantee.get(resource),
                limit: Quota::of(state, owner).limit(name),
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
    let step = state.step_of_attempt(attempt);
    let attempt = state.attempt(attempt);
    let node = node_name(state, attempt.node);
    let cause = v1::PreemptionCause::Reclaim.into();
    let mut view =
        v1::PreemptionView { node, cause, time: Some(time::timestamp(record.at.0)), ..Default::default() };

    // Each party is named only if the caller may see its tenant.
    if let Some(tenant) = visible_name(state, scope, state.tenant_of_step(step)) {
        view.tenant = tenant;
        view.run = state.run(step.run).id.to_string();
        view.task.clone_from(&state.task_spec(step).name);
        view.index = state.task(attempt.task).index;
    }
    if let Some(tenant) = visible_name(state, scope, record.for_tenant) {
        view.for_tenant = tenant;
        view.for_run = record.for_run.to_string();
    }
    if let Some(ancestor) = guarantor(state, record, state.tenant_of_step(step))
        .and_then(|ancestor| visible_name(state, scope, ancestor))
    {
        view.guarantor = ancestor;
    }

    view
}

/// Returns the ancestor of the preempting tenant whose guarantee justified a preemption, according to the
/// current tenant tree. Returns `None` if the preempting tenant has its own guarantee.
fn guarantor(state: &State, record: &Preemption, victim: TenantHandle) -> Option<TenantHandle> {
    let quota_tree = &state.index().quotas;

    // Walk up from the preempting tenant, and stop below the first ancestor that also contains the victim.
    let mut side = quota_tree
        .path(record.for_tenant)
        .take_while(|(ancestor, _)| !quota_tree.is_within(victim, Some(*ancestor)));
    let (owner, _) = side.find(|(_, account)| !account.tree.guarantee.is_empty())?;
    (owner != record.for_tenant).then_some(owner)
}

/// Returns the tenant's name if it is visible to the caller.
fn visible_name(state: &State, scope: &Scope, tenant: TenantHandle) -> Option<String> {
    let name = &state.tenant(tenant).name;
    scope.includes(name).then(|| name.clone())
}
