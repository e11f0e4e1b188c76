//! Test helpers for building job specs and submitting requests.

use berth_proto::convert::job_spec;
use berth_proto::v1::{ErrorDetail, SubmitRequest};
use berth_scheduler::auth::Peer;
use berth_scheduler::auth::{Action, Resource, authorize};
use berth_scheduler::auth::{AllowAll, Identify};
use berth_scheduler::raft_log::Deadlines;
use berth_scheduler::server::Server;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::fixtures::{self, test_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{JobSpec, TaskSpec};

/// Returns a job in the `default` tenant with short tasks of these names.
pub(crate) fn test_job(tasks: &[&str]) -> JobSpec {
    let resources = || [("cpu".to_owned(), 100), ("memory".to_owned(), 16 << 20)].into();
    let task = |name: &&str| TaskSpec { resources: resources(), ..test_task(name, &[]) };
    fixtures::test_job("j", tasks.iter().map(task).collect())
}

/// Builds a request that registers a job, and starts it if `start` is set.
pub(crate) fn submission(spec: &JobSpec, start: bool, key: u8) -> SubmitRequest {
    SubmitRequest {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(job_spec::to_proto(spec)),
        start,
        idempotency_key: vec![key; 16].into(),
        ..SubmitRequest::default()
    }
}

/// Applies a client command directly, without gRPC.
pub(crate) async fn write(
    server: &Server,
    key: Option<RequestId>,
    command: Command,
) -> Result<(u64, Reply), ErrorDetail> {
    let caller = AllowAll.identify(&http::HeaderMap::new(), Peer::Local { user: 0 }).unwrap();
    let grant = authorize(&caller, Action::Operate, Resource::Cluster).unwrap();
    grant.write(server.log(), Deadlines::from_now(), key, command).await
}
