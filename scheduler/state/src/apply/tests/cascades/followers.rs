//! A job with a thousand downstream jobs, whose results reach all of them over several log entries.

use berth_types::command::reply::Reply;
use berth_types::command::{Command, MarkTask};
use berth_types::id::JobHandle;
use berth_types::job_spec::{JobSpec, UpstreamJobs};
use berth_types::model::{Outcome, OutcomeKind};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::Timestamp;

use super::{ACCESSES_MAX, Metered, evil_job, instant_job};
use crate::testing::submit;

const FOLLOWERS: usize = 1_000;
/// Whatever its budget, an entry may look at each downstream job a few times.
const ACCESSES_PER_FOLLOWER: usize = 32;

fn follower(name: &str, upstream: &str) -> JobSpec {
    JobSpec { after: Some(UpstreamJobs::from_entries([upstream])), ..instant_job(name) }
}

/// Returns the job `load`, and a cluster in which many jobs run after `upstream`.
fn with_followers(upstream: &str) -> (Metered, JobHandle) {
    let mut metered = Metered::new();
    metered.accesses_max = ACCESSES_MAX + ACCESSES_PER_FOLLOWER * FOLLOWERS;
    let load = metered.register(evil_job("load"));
    for at in 0..FOLLOWERS {
        metered.register(follower(&format!("report{at}"), upstream));
    }
    (metered, load)
}

fn count_outcomes(metered: &Metered, is_counted: impl Fn(&Outcome) -> bool) -> usize {
    let outcomes = metered.cluster.state.tables.outcomes().iter();
    outcomes.filter(|((_, date), outcome)| *date == Timestamp(1000) && is_counted(outcome)).count()
}

#[test]
fn success_and_its_withdrawal_reach_every_follower() {
    for upstream in ["load", "load.t"] {
        let (mut metered, load) = with_followers(upstream);
        let run = metered.start(load, 1);
        metered.finish(run, &EndReason::Succeeded);
        assert!(metered.settle() > 1);
        assert_eq!(count_outcomes(&metered, |outcome| outcome.succeeded && !outcome.stale), FOLLOWERS + 1);

        let run = metered.cluster.state.run(run).id;
        let mark =
            MarkTask { run, task: "t".into(), succeeded: false, note: String::new(), outputs: Vec::new() };
        metered.execute(Command::MarkTask(mark));
        assert!(metered.settle() > 1);
        assert_eq!(count_outcomes(&metered, |outcome| outcome.stale), FOLLOWERS);
    }
}

#[test]
fn skip_reaches_every_follower() {
    let (mut metered, _) = with_followers("load");
    let first = metered.register(evil_job("first"));
    metered.register(JobSpec { after: follower("load", "first").after, ..evil_job("load") });

    let run = metered.start(first, 1);
    metered.finish(run, &EndReason::FailedExit(1));
    assert!(metered.settle() > 1);
    let skipped = OutcomeKind::Skipped(SkipReason::Upstream);
    assert_eq!(count_outcomes(&metered, |outcome| outcome.kind == skipped), FOLLOWERS + 1);
}

#[test]
fn limit_names_finalize_until_it_is_raised() {
    let (mut metered, _) = with_followers("load");
    let mut cluster = metered.cluster.with_state(metered.cluster.state.clone()).without_checks();
    cluster.state.tables.header.feature_level = 1;
    let Reply::Rejected(rejection) = cluster.execute(submit(follower("more", "load"), None)) else {
        panic!()
    };
    assert!(rejection.to_string().contains("finalize"), "{rejection}");
    metered.register(follower("more", "load"));
}
