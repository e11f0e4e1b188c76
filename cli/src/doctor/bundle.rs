//! Debug bundles for bug reports (`docs/design/observability.md#debug-bundles-and-the-doctor`).
//!
//! Parameters, notes and addresses can contain passwords, and errors quote them. Data that tenants can
//! influence is therefore filtered through the allowlists below, which admit only names, numbers and Berth's
//! own keywords.

use berth_client::api::{JobView, RunView, TenantView};
use serde_json::{Value, json};

use super::checks::run_checks;
use super::survey::Survey;
use crate::json;

const FINDING: &str = "severity check text remedy";
const NODE: &str = "name state lost_ms epoch capacity used attempts previous_host_attempts drain/since_ms drain/deadline_ms \
                    unhealthy/since_ms executors attributes/kernel.version attributes/cgroup.mode";
const TENANT: &str = "name weight limit used jobs active_runs";
const JOB: &str =
    "tenant name version enabled kind priority schedule next_fire_ms updated_ms active_runs pause/since_ms";
const RUN: &str = "id tenant job version state reason/kind reason/exit_code reason/signal logical_date_ms created_ms ended_ms \
                   tasks tasks_succeeded tasks_failed tasks_running retries";
const NOTIFICATION: &str = "id channel on tenant job run created_ms state at_ms attempts";

/// The tenants and their workload, as included in a debug bundle.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) tenants: Vec<TenantView>,
    pub(crate) jobs: Vec<JobView>,
    pub(crate) runs: Vec<RunView>,
}

pub(crate) fn bundle(survey: &Survey, workload: &Workload, now_ms: u64) -> Value {
    let servers = survey.servers.iter().map(|server| {
        let metrics = server.metrics.iter().flat_map(|text| text.lines()).filter(|line| !line.starts_with('#'));
        json!({ "address": server.address, "status": json::render(&server.status), "metrics": metrics.collect::<Value>() })
    });
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "created_ms": now_ms,
        "findings": select_fields(FINDING, run_checks(survey).iter().map(|finding| json!(finding))),
        "servers": servers.collect::<Value>(),
        "members": json::render_all(&survey.members),
        "upgrade": survey.upgrade.as_ref().map(json::render),
        "nodes": select_fields(NODE, survey.nodes.iter().flatten().map(json::render)),
        "tenants": select_fields(TENANT, workload.tenants.iter().map(json::render)),
        "jobs": select_fields(JOB, workload.jobs.iter().map(json::render)),
        "runs": select_fields(RUN, workload.runs.iter().map(json::render)),
        "failed_notifications": select_fields(NOTIFICATION, survey.failed_notifications.iter().map(json::render)),
    })
}

/// Reduces each object to the fields at the whitespace-separated `paths`.
fn select_fields(paths: &str, objects: impl Iterator<Item = Value>) -> Value {
    let select = |object: Value| {
        let mut selected = json!({});
        for path in paths.split_whitespace() {
            if let Some(value) = object.pointer(&format!("/{path}")) {
                insert_at(&mut selected, path, value.clone());
            }
        }
        selected
    };
    objects.map(select).collect()
}

/// Sets the field at a slash-separated path. Indexing creates the objects that are missing along the way.
fn insert_at(object: &mut Value, path: &str, value: Value) {
    let mut field = object;
    for name in path.split('/') {
        field = &mut field[name];
    }
    *field = value;
}

#[cfg(test)]
mod tests {
    use berth_client::api::{NodeFacts, NodeView, NotificationView};

    use super::*;
    use crate::doctor::Finding;

    #[test]
    fn allowlisted_fields_exist() {
        let attributes =
            ["kernel.version", "cgroup.mode"].map(|name| (name.to_owned(), String::new())).into();
        let facts = Some(NodeFacts { attributes, ..NodeFacts::default() });
        let node = NodeView {
            facts,
            drain: Some(Default::default()),
            unhealthy: Some(Default::default()),
            ..NodeView::default()
        };
        for (paths, object) in [
            (FINDING, json!(Finding::note("", "", ""))),
            (NODE, json::render(&node)),
            (TENANT, json::render(&TenantView::default())),
            (JOB, json::render(&JobView { pause: Some(Default::default()), ..JobView::default() })),
            (RUN, json::render(&RunView { reason: Some(Default::default()), ..RunView::default() })),
            (NOTIFICATION, json::render(&NotificationView::default())),
        ] {
            for path in paths.split_whitespace() {
                assert!(object.pointer(&format!("/{path}")).is_some(), "{path} is not in {object}");
            }
        }
    }
}
