//! Warns when a run's tasks ran with reduced isolation.

use std::collections::BTreeSet;

use berth_client::api::RunView;
use berth_client::{Client, TaskFilter};
use futures_util::StreamExt;

use crate::session::{Session, rights};
use crate::spec_file;

/// Number of tasks whose nodes are checked.
const TASKS_MAX: usize = 10;

/// Warns about isolation features missing on the nodes of the run's first tasks. Request errors are ignored.
pub(super) async fn warn_if_reduced(session: &Session, client: &Client, run: &RunView) {
    if !rights::can_view_cluster(client).await {
        return;
    }

    let mut tasks = client.tasks(&run.id, TaskFilter::default()).take(TASKS_MAX);
    let mut nodes = BTreeSet::new();
    while let Some(Ok(mut task)) = tasks.next().await {
        nodes.extend(task.attempts.pop().map(|attempt| attempt.node));
    }

    let mut degraded = Vec::new();
    for name in nodes {
        let Ok(node) = client.node(&name).await else { continue };
        for status in node.facts.unwrap_or_default().executors {
            if !status.missing.is_empty() {
                degraded.push((name.clone(), status));
            }
        }
    }
    if degraded.is_empty() {
        return;
    }

    // Warn only about the executors that the run uses.
    let Ok(Some(spec)) = client.run_spec(&run.id).await else { return };
    let Ok(spec) = spec_file::from_api(spec) else { return };
    for (node, status) in degraded {
        let executor = status.kind().to_string();
        let detail = &status.detail;
        if spec.tasks.iter().any(|task| task.executor().is_some_and(|kind| kind.as_str() == executor)) {
            session
                .output
                .warn(&format!("`{executor}` tasks have reduced isolation on node {node}: {detail}"));
        }
    }
}
