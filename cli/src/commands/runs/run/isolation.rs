//! Says where the tasks of a run are kept apart less well than usual.

use std::collections::BTreeSet;

use berth_client::api::RunView;
use berth_client::{Client, TaskFilter};
use futures_util::StreamExt;

use crate::output::words;
use crate::session::Session;

/// The nodes of so many tasks are looked at.
const TASKS_MAX: usize = 10;

/// Warns of what the nodes of the run's first tasks lack. Says nothing if it cannot ask.
pub(super) async fn warn_of_missing(session: &Session, client: &Client, run: &RunView) {
    let (mut tasks, mut nodes) =
        (client.tasks(&run.id, TaskFilter::default()).take(TASKS_MAX), BTreeSet::new());
    while let Some(Ok(mut task)) = tasks.next().await {
        nodes.extend(task.attempts.pop().map(|attempt| attempt.node));
    }
    let mut lacking = Vec::new();
    for name in nodes {
        let offers = client.node(&name).await.ok().and_then(|node| node.facts).unwrap_or_default().executors;
        lacking.extend(
            offers.into_iter().filter(|offer| !offer.missing.is_empty()).map(|offer| (name.clone(), offer)),
        );
    }
    if lacking.is_empty() {
        return;
    }
    let Ok(Some(spec)) = client.spec_of_run(&run.id).await else { return };
    for (node, offer) in lacking {
        let (executor, detail) = (words::executor(offer.kind()), &offer.detail);
        if spec.tasks.iter().any(|task| task.executor().word() == executor) {
            session.output.warn(&format!("`{executor}` tasks have less isolation on node {node}: {detail}"));
        }
    }
}
