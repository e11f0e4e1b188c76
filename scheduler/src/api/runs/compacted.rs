//! The tasks of a compacted run, as far as the log store knows them (`docs/design/observability.md#compacted-runs`).

use std::collections::BTreeMap;

use berth_logstore::attempts::AttemptFilter;
use berth_logstore::catalog::Catalog;
use berth_logstore::chunk::Source;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::id::RunId;
use tonic::Status;

use crate::api::logs::unreadable_log;
use crate::api::{error_status, pagination};
use crate::logs::tenant;

/// Maximum number of log streams that one request examines. An attempt has two.
const STREAMS_MAX: usize = 10_000;
/// The time after a run's end within which its output is expected to be stored.
const SHIPPING_DELAY_MS: u64 = 3_600_000;

/// What identifies the logs of a run of which only a summary remains.
#[derive(Debug)]
pub(in crate::api) struct CompactedRun {
    id: String,
    pub(in crate::api) tenant_key: String,
    pub(in crate::api) created_ms: u64,
    ended_ms: u64,
}

impl CompactedRun {
    pub(in crate::api) fn new(state: &State, id: RunId) -> CompactedRun {
        let summary = state.tables().summaries().get(&id).expect("the summary was just looked up");
        let tenant_key = tenant::key_of_job(state, summary.job);
        CompactedRun {
            id: id.to_string(),
            tenant_key,
            created_ms: summary.created.0,
            ended_ms: summary.ended.0,
        }
    }

    /// Finds the attempt whose log a request refers to.
    pub(in crate::api) fn find_attempt(
        &self,
        catalog: &Catalog,
        request: &v1::ReadLogsRequest,
    ) -> Result<Source, Status> {
        let attempts = self.attempts(catalog, &request.task, Some(request.index))?;
        if let Some(other) = attempts.iter().find(|source| source.task != attempts[0].task) {
            let message = format!("the run has several tasks; specify one, such as `{}`", other.task);
            return Err(error_status(ErrorCode::UnknownTask, message));
        }

        // Attempt 0 stands for the latest one.
        let found =
            attempts.into_iter().rfind(|source| request.attempt == 0 || request.attempt == source.attempt);
        let message = "the run was compacted, and no output of this attempt is stored on the servers";
        found.ok_or_else(|| error_status(ErrorCode::LogsUnavailable, message))
    }

    /// Returns a page of the tasks that have stored logs, in order of placement, and the next page token.
    pub(in crate::api) fn task_page(
        &self,
        catalog: &Catalog,
        request: &v1::ListTasksRequest,
    ) -> Result<(Vec<v1::TaskView>, String), Status> {
        // The results and outputs of the tasks are gone.
        let ended = i32::from(v1::TaskState::Ended);
        let wants_ended = request.states.is_empty() || request.states.contains(&ended);
        if request.with_outputs || request.failed_only || !wants_ended {
            return Ok((Vec::new(), String::new()));
        }

        let mut tasks = group_by_task(self.attempts(catalog, &request.task, request.index)?);
        if request.skip_arrays {
            tasks.retain(|task| !task.array);
        }

        let first: usize = pagination::parse_token(&request.page_token)?.unwrap_or(0);
        Ok(pagination::paginate(
            first..tasks.len(),
            pagination::size(request.page_size),
            |position| tasks[*position].clone(),
            usize::to_string,
        ))
    }

    /// Returns the stored attempts of a task, or of all tasks if the name is empty.
    fn attempts(&self, catalog: &Catalog, task: &str, index: Option<u32>) -> Result<Vec<Source>, Status> {
        let task = (!task.is_empty()).then_some(task);
        let filter = AttemptFilter {
            tenant_key: &self.tenant_key,
            run: &self.id,
            since_ms: self.created_ms,
            until_ms: self.ended_ms.saturating_add(SHIPPING_DELAY_MS),
            task,
            index,
        };
        let message = "cannot list the tasks of a compacted run: too many match; select a task and an index";
        let found = filter.find(catalog, STREAMS_MAX).map_err(|error| unreadable_log(&error))?;
        found.ok_or_else(|| error_status(ErrorCode::Invalid, message))
    }
}

/// Groups attempts into tasks, in the order in which each task first appears.
fn group_by_task(attempts: Vec<Source>) -> Vec<v1::TaskView> {
    let mut tasks: Vec<v1::TaskView> = Vec::new();
    let mut positions = BTreeMap::new();
    for source in attempts {
        let position = *positions.entry((source.task.clone(), source.index)).or_insert(tasks.len());
        if position == tasks.len() {
            tasks.push(v1::TaskView {
                name: source.task,
                index: source.index.unwrap_or(0),
                array: source.index.is_some(),
                state: v1::TaskState::Ended.into(),
                ..Default::default()
            });
        }

        tasks[position].attempts.push(v1::AttemptView {
            number: source.attempt,
            node: source.node,
            state: v1::AttemptState::Ended.into(),
            ..Default::default()
        });
    }

    tasks
}
