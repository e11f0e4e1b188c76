//! Chooses what a bug report may have (`docs/adr/0036`).
//!
//! People put passwords into parameters, notes and addresses, and errors quote them. So of everything that tenants can
//! influence, only the fields in these lists get in: names, numbers, and words of Berth.

use berth_client::api::{JobView, RunView, TenantView};
use serde_json::{Value, json};

use super::checks::judge;
use super::survey::Survey;
use crate::json as form;

const FINDING: &str = "severity check text way_out";
const NODE: &str = "name state lost_ms epoch capacity used attempts attempts_before drain/since_ms drain/deadline_ms \
                    trouble/since_ms executors attributes/kernel.version attributes/cgroup.mode";
const TENANT: &str = "name weight weight_milli limit used jobs active_runs";
const JOB: &str =
    "tenant name version enabled kind priority schedule next_fire_ms updated_ms active_runs pause/since_ms";
const RUN: &str = "id tenant job version state reason/word reason/exit_code reason/signal nominal_ms created_ms ended_ms \
                   tasks tasks_succeeded tasks_failed tasks_running retries";
const NOTICE: &str = "id channel on tenant job run made_ms state at_ms tries";

/// What the tenants do.
#[derive(Debug)]
pub(crate) struct Work {
    pub(crate) tenants: Vec<TenantView>,
    pub(crate) jobs: Vec<JobView>,
    pub(crate) runs: Vec<RunView>,
}

pub(crate) fn bundle(survey: &Survey, work: &Work, now_ms: u64) -> Value {
    let servers = survey.servers.iter().map(|server| {
        let metrics = server.metrics.iter().flat_map(|text| text.lines()).filter(|line| !line.starts_with('#'));
        json!({ "address": server.address, "status": form::status(&server.status), "metrics": metrics.collect::<Value>() })
    });
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "made_ms": now_ms,
        "findings": only(FINDING, judge(survey).iter().map(|finding| json!(finding))),
        "servers": servers.collect::<Value>(),
        "members": survey.members.iter().map(form::member).collect::<Value>(),
        "upgrade": survey.upgrade.as_ref().map(form::upgrade),
        "nodes": only(NODE, survey.nodes.iter().flatten().map(form::node)),
        "tenants": only(TENANT, work.tenants.iter().map(form::tenant)),
        "jobs": only(JOB, work.jobs.iter().map(form::job)),
        "runs": only(RUN, work.runs.iter().map(form::run)),
        "failed_notices": only(NOTICE, survey.failed_notices.iter().map(form::notice)),
    })
}

/// Keeps of each object the fields with these paths.
fn only(paths: &str, objects: impl Iterator<Item = Value>) -> Value {
    let cut = |object: Value| {
        let mut kept = json!({});
        for path in paths.split_whitespace() {
            if let Some(value) = object.pointer(&format!("/{path}")) {
                *path.split('/').fold(&mut kept, |within, name| &mut within[name]) = value.clone();
            }
        }
        kept
    };
    objects.map(cut).collect()
}

#[cfg(test)]
mod tests {
    use berth_client::api::{NodeFacts, NodeView, NoticeView};

    use super::*;
    use crate::doctor::Finding;

    #[test]
    fn each_listed_field_exists() {
        let attributes =
            ["kernel.version", "cgroup.mode"].map(|name| (name.to_owned(), String::new())).into();
        let facts = Some(NodeFacts { attributes, ..NodeFacts::default() });
        let node = NodeView {
            facts,
            drain: Some(Default::default()),
            trouble: Some(Default::default()),
            ..NodeView::default()
        };
        for (paths, object) in [
            (FINDING, json!(Finding::note("", "", ""))),
            (NODE, form::node(&node)),
            (TENANT, form::tenant(&TenantView::default())),
            (JOB, form::job(&JobView { pause: Some(Default::default()), ..JobView::default() })),
            (RUN, form::run(&RunView { reason: Some(Default::default()), ..RunView::default() })),
            (NOTICE, form::notice(&NoticeView::default())),
        ] {
            for path in paths.split_whitespace() {
                assert!(object.pointer(&format!("/{path}")).is_some(), "{path} is not in {object}");
            }
        }
    }
}
