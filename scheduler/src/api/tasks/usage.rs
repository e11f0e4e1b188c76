//! Resource usage and progress of running tasks.
//!
//! Live measurements are not in the replicated state. For each `Usage` request, the leader selects a page of
//! running attempts from the state, queries their nodes concurrently, and masks secrets in the progress
//! texts. A node that does not respond is named in the reply, and its tasks are listed without measurements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::agent::inspection_frame::Message as NodeMessage;
use berth_proto::agent::inspection_open::Purpose;
use berth_proto::agent::{Measure, Measurement};
use berth_proto::{time, v1};
use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::job_spec::Count;
use berth_types::model::Attempt;
use berth_types::resources::{CPU, MEMORY};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::broker::ExecBroker;
use crate::api::agents::masking::Masks;
use crate::api::runs::list::{FoundRun, find_run_by_prefix};
use crate::api::{can_see_job, pagination};
use crate::auth::Scope;
use crate::auth::vault::Vault;

/// The default and maximum page size.
const TASKS_MAX: usize = 5_000;
/// How long to wait for a node to report its tasks' resource usage. The wait is limited because the node's
/// container engine may be unresponsive.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// Queries the nodes for the usage of the matching tasks in the scope.
pub(super) async fn collect(
    state: &State,
    request: &v1::UsageRequest,
    scope: &Scope,
    broker: &ExecBroker,
    vault: Option<Arc<Vault>>,
) -> Result<v1::UsageReply, Status> {
    let (mut tasks, next_page_token) = running(state, request, scope)?;

    let mut by_node: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    if !request.unmeasured {
        for (attempt, task) in &tasks {
            by_node.entry(task.node.clone()).or_default().push(attempt.0);
        }
    }
    let queries = by_node.into_iter().map(|(node, attempts)| async {
        let measured = measure(broker, &node, attempts, std::convert::identity).await;
        (node, measured)
    });

    let mut disconnected_nodes = Vec::new();
    for (node, measured) in join_all(queries).await {
        let Some(measured) = measured else {
            disconnected_nodes.push(node);
            continue;
        };

        for Measurement { attempt, usage, progress } in measured {
            // A node may report only on its own attempts.
            if let Some(task) = tasks.get_mut(&AttemptHandle(attempt))
                && task.node == node
            {
                task.usage = usage;
                task.progress = progress;
            }
        }
    }

    // Omit tasks that have not started, unless they report progress while being prepared.
    tasks.retain(|_, task| task.started_at.is_some() || task.progress.is_some());
    if let Some(vault) = vault
        && tasks.values().any(|task| task.progress.is_some())
    {
        mask_progress(state, &vault, &mut tasks);
    }

    Ok(v1::UsageReply {
        tasks: tasks.into_values().collect(),
        disconnected_nodes,
        truncated: !next_page_token.is_empty(),
        next_page_token,
    })
}

/// Masks secrets in the progress texts. A task can print the secrets of any task in its run, but its node
/// knows only those of the task itself.
///
/// A mask can be large. This function runs on one of the few threads of the caller's tenant, which bounds the
/// number of masks that a tenant can have in memory this way.
fn mask_progress(state: &State, vault: &Vault, tasks: &mut BTreeMap<AttemptHandle, v1::TaskUsage>) {
    let mut masks = Masks::new(state, vault);
    for (attempt, task) in tasks {
        task.progress.iter_mut().for_each(|progress| masks.mask_progress(*attempt, progress));
    }
}

/// Returns a page of the matching running tasks in the scope, and the next page token.
fn running(
    state: &State,
    request: &v1::UsageRequest,
    scope: &Scope,
) -> Result<(BTreeMap<AttemptHandle, v1::TaskUsage>, String), Status> {
    let only = if request.run.is_empty() {
        None
    } else {
        match find_run_by_prefix(state, &request.run, scope)? {
            FoundRun::Detailed(run) => Some(run),
            FoundRun::Summary(_) => return Ok((BTreeMap::new(), String::new())),
        }
    };

    let first = AttemptHandle(pagination::parse_token(&request.page_token)?.unwrap_or(0));
    let mut live: Vec<_> = state.index().live_attempts().filter(|handle| *handle >= first).collect();
    live.sort_unstable();

    let mut seen = live.into_iter().filter_map(|handle| {
        let attempt = state.attempt(handle);
        let step = state.step(state.step_of(attempt.task)?);
        let record = state.run(step.run);
        let wanted = only.is_none_or(|only| only == step.run) && can_see_job(scope, state, record.job);
        if !wanted {
            return None;
        }

        let task = task(state, attempt, attempt.node)?;
        let is_match = (request.task.is_empty() || request.task == task.task)
            && request.index.is_none_or(|index| index == task.index)
            && (request.node.is_empty() || request.node == task.node);
        if !is_match {
            return None;
        }

        let value = state.task_value(step, task.index).unwrap_or_default();
        Some((handle, v1::TaskUsage { value, ..task }))
    });

    let size = if request.page_size == 0 { TASKS_MAX } else { TASKS_MAX.min(request.page_size as usize) };
    let tasks = seen.by_ref().take(size).collect();
    let next_page_token = seen.next().map(|(handle, _)| handle.0.to_string()).unwrap_or_default();
    Ok((tasks, next_page_token))
}

fn task(state: &State, attempt: &Attempt, node: NodeHandle) -> Option<v1::TaskUsage> {
    let step = state.step(state.step_of(attempt.task)?);
    let run = state.run(step.run);
    let spec = state.task_spec(step);
    let job = state.job(run.job);

    Some(v1::TaskUsage {
        run: run.id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        task: spec.name.clone(),
        index: u32::try_from(attempt.task.0.checked_sub(step.first_task.0)?).ok()?,
        value: String::new(),
        array: spec.count != Count::Single,
        node: state.node(node).name.clone(),
        started_at: attempt.started.map(|at| time::timestamp(at.0)),
        usage: None,
        progress: None,
        cpu_milli: spec.resources.get(CPU).copied().unwrap_or(0),
        memory_max_bytes: spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied()),
    })
}

/// Returns the usage and progress of attempts on a node, or `None` if the node does not respond. `keep`
/// selects the parts of each measurement to hold in memory.
pub(in crate::api) async fn measure(
    broker: &ExecBroker,
    node: &str,
    attempts: Vec<u64>,
    keep: fn(Measurement) -> Measurement,
) -> Option<Vec<Measurement>> {
    let all = async {
        let requested = attempts.len();
        let mut inspection = broker.open(node, Purpose::Measure(Measure { attempts })).await?;

        let mut measured = Vec::new();
        while measured.len() < requested
            && let Some(NodeMessage::Measurement(one)) = inspection.next().await
        {
            measured.push(keep(one));
        }
        Some(measured)
    };

    timeout(MEASURE_TIMEOUT, all).await.ok().flatten()
}
