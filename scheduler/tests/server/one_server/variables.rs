//! Tests tenants' variables through the API: what a child sees, and which changes and specs are refused.
//!
//! The tenant `shop` has the child `shop--acme`.

use berth_proto::convert::status;
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::runs_client::RunsClient;
use berth_proto::v1::tenants_client::TenantsClient;
use berth_proto::v1::variables_client::VariablesClient;
use berth_proto::v1::{self, ErrorCode};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::template::Template;
use tonic::Status;

use super::{Cluster, cluster, submit, wait_for_leader};
use crate::requests::{submission, test_job};
use crate::secure_cluster::error_code;

const PARENT: &str = "shop";
const CHILD: &str = "shop--acme";

async fn cluster_with_tenants() -> Cluster {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    for name in [PARENT, CHILD] {
        let tenants = vec![v1::TenantSpec { name: name.into(), ..Default::default() }];
        let request = v1::ApplyTenantsRequest { tenants, ..Default::default() };
        TenantsClient::new(cluster.channel.clone()).apply(request).await.unwrap();
    }
    cluster
}

fn setting(tenant: &str, name: &str, value: Option<&str>, shared: Option<bool>) -> v1::SetVariableRequest {
    let value = value.map(str::to_owned);
    v1::SetVariableRequest { tenant: tenant.into(), name: name.into(), value, shared, ..Default::default() }
}

async fn set(cluster: &Cluster, request: v1::SetVariableRequest) -> Result<(), Status> {
    VariablesClient::new(cluster.channel.clone()).set(request).await.map(drop)
}

async fn delete(cluster: &Cluster, tenant: &str, name: &str, force: bool) -> Result<(), Status> {
    let request =
        v1::DeleteVariableRequest { tenant: tenant.into(), name: name.into(), force, ..Default::default() };
    VariablesClient::new(cluster.channel.clone()).delete(request).await.map(drop)
}

/// Lists variables one page at a time, as `TENANT NAME=VALUE OWNER`.
async fn list(cluster: &Cluster, tenant: &str) -> Vec<String> {
    let mut request = v1::ListVariablesRequest { tenant: tenant.into(), page_size: 1, ..Default::default() };
    let mut lines = Vec::new();
    loop {
        let page =
            VariablesClient::new(cluster.channel.clone()).list(request.clone()).await.unwrap().into_inner();
        for v1::VariableView { tenant, name, value, inherited_from, .. } in page.variables {
            lines.push(format!("{tenant} {name}={value} {inherited_from}").trim_end().to_owned());
        }
        if page.next_page_token.is_empty() {
            return lines;
        }
        request.page_token = page.next_page_token;
    }
}

fn job_with_region() -> JobSpec {
    let mut spec = JobSpec { tenant: CHILD.into(), ..test_job(&["a"]) };
    spec.tasks[0].env.push(("REGION".into(), Template::parse("${vars.region}").unwrap()));
    spec
}

fn message(result: Result<(), Status>) -> String {
    status::from_status(&result.unwrap_err()).unwrap().message
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child_sees_only_its_own_and_shared_variables() {
    let cluster = cluster_with_tenants().await;
    set(&cluster, setting(PARENT, "margin", Some("30"), None)).await.unwrap();
    set(&cluster, setting(PARENT, "plan", Some("small"), Some(true))).await.unwrap();
    set(&cluster, setting(PARENT, "region", Some("us"), Some(true))).await.unwrap();
    set(&cluster, setting(CHILD, "plan", Some(""), None)).await.unwrap();

    // A new value leaves the variable shared.
    set(&cluster, setting(PARENT, "region", Some("eu"), None)).await.unwrap();
    assert_eq!(list(&cluster, CHILD).await, ["shop--acme plan=", "shop--acme region=eu shop"]);
    assert_eq!(
        list(&cluster, "").await,
        ["shop margin=30", "shop plan=small", "shop region=eu", "shop--acme plan="]
    );

    let hidden =
        v1::ListVariablesRequest { tenant: CHILD.into(), name: "margin".into(), ..Default::default() };
    let found = VariablesClient::new(cluster.channel.clone()).list(hidden).await;
    assert_eq!(error_code(found), ErrorCode::UnknownVariable);
    assert_eq!(error_code(delete(&cluster, CHILD, "region", true).await), ErrorCode::UnknownVariable);
    assert_eq!(
        error_code(set(&cluster, setting(CHILD, "region", None, Some(true))).await),
        ErrorCode::Invalid
    );

    let audit =
        AuditClient::new(cluster.channel.clone()).list(v1::ListAuditEventsRequest::default()).await.unwrap();
    let change = ["- shared value: \"us\"", "+ shared value: \"eu\""];
    assert!(audit.get_ref().audit_events.iter().any(|event| event.diff == change), "{audit:?}");
    cluster.tasks.begin_shutdown();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_needs_its_variables_and_a_run_keeps_them() {
    let cluster = cluster_with_tenants().await;
    let spec = job_with_region();
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let missing = "tenant `shop--acme` has no variable `region`";

    set(&cluster, setting(PARENT, "region", Some("eu"), None)).await.unwrap();
    assert_eq!(message(jobs.submit(submission(&spec, false, 1)).await.map(drop)), missing);

    set(&cluster, setting(PARENT, "region", None, Some(true))).await.unwrap();
    let run = submit(&cluster, &spec, 2).await.run;
    set(&cluster, setting(PARENT, "region", Some("us"), None)).await.unwrap();
    let reply =
        RunsClient::new(cluster.channel.clone()).get(v1::GetRunRequest { run, ..Default::default() }).await;
    assert_eq!(reply.unwrap().into_inner().run.unwrap().variables["region"], "eu");

    let unshare = setting(PARENT, "region", None, Some(false));
    assert!(message(set(&cluster, unshare.clone()).await).contains("it is used by job shop--acme/j"));
    assert!(
        message(delete(&cluster, PARENT, "region", false).await).contains("it is used by job shop--acme/j")
    );

    // The child's own variable makes it independent of its parent's.
    set(&cluster, setting(CHILD, "region", Some("asia"), None)).await.unwrap();
    set(&cluster, unshare).await.unwrap();
    assert_eq!(error_code(delete(&cluster, CHILD, "region", false).await), ErrorCode::JobBusy);
    delete(&cluster, CHILD, "region", true).await.unwrap();

    let start = v1::SubmitRequest { spec: None, ..submission(&spec, true, 3) };
    assert_eq!(message(jobs.submit(start).await.map(drop)), missing);
    cluster.tasks.begin_shutdown();
}
