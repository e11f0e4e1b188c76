//! Requests of the tests: jobs, their submission, and commands in a client's name.

use berth_proto::convert::job_spec;
use berth_proto::v1::{ErrorDetail, SubmitRequest};
use berth_scheduler::auth::Peer;
use berth_scheduler::auth::{Action, Resource, authorize};
use berth_scheduler::auth::{Everyone, Identify};
use berth_scheduler::raft_log::Deadlines;
use berth_scheduler::server::Server;
use berth_types::command::Command;
use berth_types::command::reply::Reply;
use berth_types::fixtures::{self, a_task};
use berth_types::id::RequestId;
use berth_types::job_spec::{JobSpec, TaskSpec};

/// A job of the tenant `default` with tasks of these names. The tasks end quickly.
pub(crate) fn a_job(tasks: &[&str]) -> JobSpec {
    let task = |name: &&str| TaskSpec { resources: [("cpu".to_owned(), 100)].into(), ..a_task(name, &[]) };
    fixtures::a_job("j", tasks.iter().map(task).collect())
}

/// Registers a job under a key, and starts it if `start` is set.
pub(crate) fn submission(spec: &JobSpec, start: bool, key: u8) -> SubmitRequest {
    SubmitRequest {
        tenant: spec.tenant.clone(),
        job: spec.name.clone(),
        spec: Some(job_spec::to_proto(spec)),
        start,
        key: vec![key; 16].into(),
        ..SubmitRequest::default()
    }
}

/// Has a command applied for a client, without gRPC.
pub(crate) async fn write(
    server: &Server,
    key: Option<RequestId>,
    command: Command,
) -> Result<(u64, Reply), ErrorDetail> {
    let everyone = Everyone.identify(&http::HeaderMap::new(), Peer::Local { user: 0 }).unwrap();
    let grant = authorize(&everyone, Action::Operate, Resource::Cluster).unwrap();
    grant.write(server.log(), Deadlines::from_now(), key, command).await
}
