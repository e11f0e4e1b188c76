//! Tests the requests that a server rejects, and its error messages.
//!
//! `submission(spec, start, key)` is a request that registers a job under an idempotency key, and also runs
//! it if `start` is true.

use std::sync::Arc;

use berth_proto::convert::status;
use berth_proto::time;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::{ErrorCode, GetJobRequest, ListJobsRequest};
use berth_raft::config::Settings;
use berth_scheduler::config::Config;
use berth_scheduler::raft_log::rate_limit::RateLimit;
use berth_types::job_spec::{Overlap, Pattern, Recurrence, Schedule};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::{Cluster, DEADLINE, FakeAgent, cluster, cluster_with, wait_for_leader};
use crate::requests::{submission, test_job};

const JOBS: u8 = 100;

async fn submit(cluster: &Cluster, number: u8) -> Result<(), Status> {
    let mut spec = test_job(&["a"]);
    spec.name = format!("j{number}");
    JobsClient::new(cluster.channel.clone()).submit(submission(&spec, false, number)).await.map(|_| ())
}

/// Submits all jobs concurrently, and retries each rejected one after the suggested delay until all are
/// accepted. Returns the number of rejections.
async fn submit_all_with_retries(change: impl FnOnce(Config) -> Config) -> u32 {
    let cluster = Arc::new(cluster_with(change).await);
    wait_for_leader(&cluster).await;

    let mut waiting = JoinSet::new();
    for number in 1..=JOBS {
        let cluster = Arc::clone(&cluster);
        waiting.spawn(async move {
            let mut rejected = 0;
            while let Err(error) = submit(&cluster, number).await {
                assert_eq!(error.code(), Code::Unavailable, "{error}");
                let detail = status::from_status(&error).unwrap();
                assert_eq!((detail.error(), detail.code.as_str()), (ErrorCode::Overloaded, "E903"));
                let pause = time::to_std(detail.retry_after);
                assert!(!pause.is_zero(), "the error has no retry delay");
                tokio::time::sleep(pause).await;
                rejected += 1;
            }
            rejected
        });
    }
    let rejected = tokio::time::timeout(DEADLINE, waiting.join_all()).await.unwrap();

    let mut jobs = JobsClient::new(cluster.channel.clone());
    let list = jobs.list(ListJobsRequest { page_size: 500, ..Default::default() }).await.unwrap();
    assert_eq!(list.into_inner().jobs.len(), usize::from(JOBS), "each job is registered once");

    cluster.tasks.begin_shutdown();
    rejected.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_returns_retry_delay() {
    let small = |config| Config { raft: Settings { pending_max: 4, ..Settings::default() }, ..config };
    assert!(submit_all_with_retries(small).await > 0, "the queue was never full");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_returns_retry_delay() {
    let slow = |config| Config { rate_limit: RateLimit { per_second: 40, burst: 2 }, ..config };
    assert!(submit_all_with_retries(slow).await > 0, "the rate limit was never hit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_request_gets_original_reply_despite_admission() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let mut spec = test_job(&["a"]);

    // The task needs 5 cores, and the fake agent's node will have 1. While there is no node, the job is
    // accepted.
    spec.tasks[0].resources.insert("cpu".into(), 5_000);
    let request = |key: u8| submission(&spec, true, key);
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let first = jobs.submit(request(1)).await.unwrap().into_inner();
    // Register a single node that is too small for the job. The agent's first message arrives once the node
    // is in the state.
    let mut agent = FakeAgent::connect(&cluster.channel, "n1").await;
    agent.next().await;

    // A new key is now rejected, but a repetition of the first key gets the original reply.
    let rejected = status::from_status(&jobs.submit(request(2)).await.unwrap_err()).unwrap();
    assert_eq!((rejected.error(), rejected.code.as_str()), (ErrorCode::NeverFits, "E802"), "{rejected:?}");
    let again = jobs.submit(request(1)).await.unwrap().into_inner();
    assert_eq!((again.run, again.version), (first.run, first.version));
    cluster.tasks.begin_shutdown();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_schedule_and_lists_next_times() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let cron = |text: &str| Pattern::Cron(text.to_owned());
    let mut spec = test_job(&["a"]);
    let when = Recurrence { timezone: "Europe/Berlin".to_owned(), ..Recurrence::new(cron("0 2 * * *")) };

    // There are two errors: the second exception has only four fields, and `Berlin` is not an IANA time zone.
    let except = vec![cron("0 2 1 1 *"), cron("0 2 * *")];
    let invalid = Recurrence { except, timezone: "Berlin".to_owned(), ..when.clone() };
    spec.schedule = Some(Schedule::new(invalid, Overlap::Skip));
    let mut jobs = JobsClient::new(cluster.channel.clone());
    let rejected = jobs.submit(submission(&spec, false, 1)).await.unwrap_err();
    let detail = status::from_status(&rejected).unwrap();
    let paths: Vec<(&str, &str)> =
        detail.violations.iter().map(|invalid| (&*invalid.path, &*invalid.code)).collect();
    assert_eq!(paths, [("schedule.timezone", "E742"), ("schedule.except.cron[1]", "E741")]);

    spec.schedule = Some(Schedule { count: Some(3), ..Schedule::new(when, Overlap::Skip) });
    jobs.submit(submission(&spec, false, 1)).await.unwrap();
    let request = GetJobRequest { tenant: spec.tenant, job: spec.name, ..Default::default() };
    let job = jobs.get(request).await.unwrap().into_inner().job.unwrap();
    assert_eq!(job.next_times.len(), 3, "the schedule ends after three runs");
    assert!(job.next_times.into_iter().map(time::timestamp_ms).is_sorted());
}
