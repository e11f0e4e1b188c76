//! Resource usage and progress of running tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::agent::visit_answer::Message as Answer;
use berth_proto::agent::visit_open::Purpose;
use berth_proto::agent::{Measure, Measured};
use berth_proto::v1;
use berth_state::State;
use berth_types::id::{AttemptHandle, NodeHandle};
use berth_types::job_spec::Count;
use berth_types::model::Attempt;
use berth_types::resources::{CPU, MEMORY};
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Status;

use super::broker::ExecBroker;
use crate::api::runs::list::{FoundRun, run_with_prefix};
use crate::api::sees_job;
use crate::auth::Scope;

/// The most running tasks in one answer.
const TASKS_MAX: usize = 5_000;
/// How long a node may take to measure its tasks. Its engine may not answer.
const MEASURED_WITHIN: Duration = Duration::from_secs(3);

/// Asks the nodes about the tasks in the scope that the request means.
pub(super) async fn of(
    state: &State,
    request: &v1::UsageRequest,
    scope: &Scope,
    visits: &ExecBroker,
) -> Result<v1::UsageReply, Status> {
    let (mut tasks, cut) = running(state, request, scope)?;
    let mut by_node: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (attempt, task) in tasks.iter().filter(|_| !request.unmeasured) {
        by_node.entry(task.node.clone()).or_default().push(attempt.0);
    }
    let asked = by_node.into_iter().map(|(node, attempts)| async {
        let measured = measured(visits, &node, attempts).await;
        (node, measured)
    });
    let mut silent_nodes = Vec::new();
    for (node, measured) in join_all(asked).await {
        match measured {
            None => silent_nodes.push(node),
            Some(measured) => {
                for Measured { attempt, usage, progress } in measured {
                    if let Some(task) = tasks.get_mut(&AttemptHandle(attempt)) {
                        (task.usage, task.progress) = (usage, progress);
                    }
                }
            }
        }
    }
    // Before a task runs, it is only said how far its preparations are.
    tasks.retain(|_, task| task.started_ms > 0 || task.progress.is_some());
    Ok(v1::UsageReply { tasks: tasks.into_values().collect(), silent_nodes, cut })
}

/// The running tasks in the scope that the request means. The flag says that there are more.
fn running(
    state: &State,
    request: &v1::UsageRequest,
    scope: &Scope,
) -> Result<(BTreeMap<AttemptHandle, v1::TaskUsage>, bool), Status> {
    let only = match request.run.is_empty() {
        true => None,
        false => match run_with_prefix(state, &request.run, scope)? {
            FoundRun::Kept(run) => Some(run),
            FoundRun::Summary(_) => return Ok((BTreeMap::new(), false)),
        },
    };
    let seen = state.index().live_attempts().filter_map(|handle| {
        let attempt = state.attempt(handle);
        let step = state.step(state.step_of(attempt.task)?);
        let record = state.run(step.run);
        let wanted = only.is_none_or(|only| only == step.run) && sees_job(scope, state, record.job);
        let task = wanted.then(|| task(state, attempt, attempt.node))??;
        let is_meant = (request.task.is_empty() || request.task == task.task)
            && request.index.is_none_or(|index| index == task.index)
            && (request.node.is_empty() || request.node == task.node);
        is_meant.then_some((handle, task))
    });
    let mut tasks: Vec<_> = seen.take(TASKS_MAX + 1).collect();
    let cut = tasks.len() > TASKS_MAX;
    tasks.truncate(TASKS_MAX);
    Ok((tasks.into_iter().collect(), cut))
}

fn task(state: &State, attempt: &Attempt, node: NodeHandle) -> Option<v1::TaskUsage> {
    let step = state.step(state.step_of(attempt.task)?);
    let (run, spec) = (state.run(step.run), state.task_spec(step));
    let job = state.job(run.job);
    Some(v1::TaskUsage {
        run: run.id.to_string(),
        tenant: state.tenant(job.tenant).name.clone(),
        job: job.name.clone(),
        task: spec.name.clone(),
        index: u32::try_from(attempt.task.0.checked_sub(step.first_task.0)?).ok()?,
        array: spec.count != Count::Single,
        node: state.node(node).name.clone(),
        started_ms: attempt.started.map_or(0, |at| at.0),
        usage: None,
        progress: None,
        cpu_milli: spec.resources.get(CPU).copied().unwrap_or(0),
        memory_max_bytes: spec.memory_max.or_else(|| spec.resources.get(MEMORY).copied()),
    })
}

/// What attempts on a node use, and how far they are; `None` when the node does not answer.
async fn measured(visits: &ExecBroker, node: &str, attempts: Vec<u64>) -> Option<Vec<Measured>> {
    let all = async {
        let mut visit = visits.open(node, Purpose::Measure(Measure { attempts })).await?;
        let mut measured = Vec::new();
        while let Some(Answer::Measured(one)) = visit.next().await {
            measured.push(one);
        }
        Some(measured)
    };
    timeout(MEASURED_WITHIN, all).await.ok().flatten()
}
