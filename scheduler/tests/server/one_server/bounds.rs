//! Tests that no spec or request can exceed what a server or an agent can handle.
//!
//! - `submit(cluster, spec, key)` starts a run. `key` is the idempotency key, so equal numbers mean the same
//!   request.
//! - `submission(spec, start, key)` builds a request that registers a job, and also runs it if `start` is
//!   true.
//! - `agent.assignments(n)` waits until a fake agent is told to start `n` attempts, and returns them with its
//!   epoch.

use berth_types::job_spec::{Count, Param, ParamKind};
use berth_types::time::Millis;

use super::*;

/// Returns a job whose task has `variables` environment variables, each with `uses` copies of 16 kB.
fn expanding_job(variables: usize, uses: usize) -> JobSpec {
    let mut spec = JobSpec { name: "big".into(), ..test_job(&["a"]) };
    let default = Some(Template::literal("x".repeat(16_000)));
    spec.params = vec![Param { name: "p".into(), kind: ParamKind::Text, default, ..Param::default() }];
    let value = Template::parse(&"${params.p}".repeat(uses)).unwrap();
    spec.tasks[0].env = (0..variables).map(|number| (format!("X{number}"), value.clone())).collect();
    spec
}

/// A fake agent sends no heartbeats, and on a slow host a large spec takes longer than the default lease.
async fn cluster_with_long_lease() -> Cluster {
    let leader = leader::Config { lease: Millis::from_secs(600), ..leader::Config::default() };
    cluster_with(|config| Config { leader, ..config }).await
}

async fn result_of(cluster: &Cluster, run: String) -> v1::EndReason {
    let mut runs = RunsClient::new(cluster.channel.clone());
    let ended = async {
        loop {
            let view = runs.get(v1::GetRunRequest { run: run.clone(), ..Default::default() }).await.unwrap();
            match view.into_inner().run.unwrap().reason {
                Some(reason) => return reason,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, ended).await.unwrap()
}

async fn next_stop(agent: &mut FakeAgent) -> agent::Stop {
    loop {
        if let Some(to_agent::Message::Desired(mut desired)) = agent.next().await.message
            && let Some(assignment::Intent::Stop(stop)) = desired.set.pop().and_then(|item| item.intent)
        {
            return stop;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spec_that_expands_fails_only_its_own_attempt() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;

    // One variable of 1.1 GB, one of 19 MB, and 300 of 64 kB. The limits are 128 KiB for each and at most 1
    // MiB in total.
    for (key, spec) in (1..).zip([expanding_job(1, 70_000), expanding_job(1, 1_200), expanding_job(300, 4)]) {
        let run = submit(&cluster, &spec, key).await.run;
        // A fake agent sends no heartbeats, so one lease might not last for all three jobs.
        let _agent = FakeAgent::connect(&cluster.channel, "n1").await;
        let reason = result_of(&cluster, run).await;
        assert_eq!(reason.kind(), v1::end_reason::Kind::StartFailed, "{reason:?}");
    }

    // The server still runs other jobs.
    let mut agent = FakeAgent::connect(&cluster.channel, "n1").await;
    submit(&cluster, &test_job(&["good"]), 9).await;
    assert!(agent.assignments(1).await.0[0].name.contains(".good."));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn array_of_large_launch_specs_is_placed_over_several_entries() {
    let cluster = cluster_with_long_lease().await;
    wait_for_leader(&cluster).await;
    let mut agent = FakeAgent::connect(&cluster.channel, "n1").await;
    // The variables cost enough work for one entry to place only some of the tasks.
    let mut spec = test_job(&["a"]);
    let task = &mut spec.tasks[0];
    task.env = vec![("X".into(), Template::parse(&"${attempt}".repeat(60_000)).unwrap())];

    // The allowed work grows with a task's memory. 12 * 80 MiB just fit into the fake agent's 1 GiB.
    (task.count, task.resources) =
        (Count::Fixed(12), [("cpu".into(), 1), ("memory".into(), 80 << 20)].into());
    submit(&cluster, &spec, 1).await;
    assert_eq!(agent.assignments(12).await.0.len(), 12);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grace_period_is_limited_and_can_be_cut_short() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    let mut agent = FakeAgent::connect(&cluster.channel, "n1").await;
    let mut spec = test_job(&["a"]);
    spec.tasks[0].runtime.stop_grace = Millis::from_secs(100 * 365 * 86_400);
    let rejected = JobsClient::new(cluster.channel.clone()).submit(submission(&spec, true, 1)).await;
    let message = "spec.tasks[0].stop_grace: must be between 0ms and 1h, got 36500d";
    assert_eq!(rejected.unwrap_err().message(), message);

    spec.tasks[0].runtime.stop_grace = Millis::from_secs(3_600);
    let run = submit(&cluster, &spec, 2).await.run;
    agent.assignments(1).await;
    for (force, grace_ms) in [(false, 3_600_000), (true, 0)] {
        let request = v1::CancelRunRequest { run: run.clone(), force, ..Default::default() };
        RunsClient::new(cluster.channel.clone()).cancel(request).await.unwrap();
        assert_eq!(next_stop(&mut agent).await.grace_ms, grace_ms);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_too_many_items_is_rejected_before_it_is_decoded() {
    let cluster = cluster().await;
    wait_for_leader(&cluster).await;
    // Field 1 of the request is the spec, and field 6 of the spec is a task. A `Vec<u8>` encodes as field 1.
    // Each pair of bytes is an empty task: the tag of field 6 with wire type 2 (length-delimited), and the
    // length 0.
    let request = tonic::Request::new([(6_u8 << 3) | 2, 0].repeat(1_000_000));
    let mut client = tonic::client::Grpc::new(cluster.channel.clone());
    client.ready().await.unwrap();
    let path = "/berth.v1.Jobs/Validate".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<Vec<u8>, ()>::default();
    let rejected = client.unary(request, path, codec).await.unwrap_err();
    assert!(rejected.message().contains("too many items"), "{rejected}");
}
