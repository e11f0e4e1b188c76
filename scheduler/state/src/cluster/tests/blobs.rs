//! What keeps a blob alive, and when it is collected.
//!
//! A blob is a file named by its hash. It is first reserved, which protects it for `LEASE`, and then
//! committed. An upload is a manifest blob that lists file blobs. `store_blobs(files, manifest)` takes their
//! contents, and does both steps.

use berth_types::blob::{Blob, Digest};
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Command, CommitBlobs, TenantInTree};
use berth_types::fixtures::{test_job, test_task};
use berth_types::job_spec::{JobSpec, upload};
use berth_types::time::Millis;

use crate::cluster::blobs::LEASE;
use crate::testing::{Cluster, submit};

fn job(manifest: &str) -> JobSpec {
    let upload = Some(upload::name("default", Digest::of(manifest.as_bytes())));
    JobSpec { upload, ..test_job("j", vec![test_task("a", &[])]) }
}

/// Reserves blobs, and returns the command that commits them.
fn reserve(cluster: &mut Cluster, count: u32) -> CommitBlobs {
    let blobs: Vec<Blob> = (0..count).map(|number| Blob::of(&number.to_le_bytes())).collect();
    let digests = blobs.iter().map(|blob| blob.digest).collect();
    assert_eq!(cluster.execute(Command::ReserveBlobs { tenant: "default".into(), blobs }), Reply::Done);
    CommitBlobs {
        tenant: "default".into(),
        digests,
        confirmed_index: cluster.index,
        manifest: None,
        run: None,
    }
}

/// Lets time pass, collects garbage, and counts the remaining blobs.
fn blobs_after(cluster: &mut Cluster, time: Millis) -> usize {
    cluster.sleep(time);
    cluster.advance();
    cluster.advance_all();
    while cluster.state.expired_blob(cluster.state.time()).is_some() {
        cluster.execute(Command::CollectBlobs);
    }
    cluster.state.tables.blobs().len()
}

fn is_invalid(reply: &Reply) -> bool {
    matches!(reply, Reply::Rejected(Rejection::Invalid(_)))
}

#[test]
fn spec_needs_a_committed_manifest_of_its_own_tenant() {
    let mut cluster = Cluster::new();
    cluster.execute(Command::apply_tenant(TenantInTree::new("other").spec));
    cluster.store_blobs(&["file"], Some("manifest"));
    for spec in [job("unknown"), job("file"), JobSpec { tenant: "other".into(), ..job("manifest") }] {
        assert!(is_invalid(&cluster.execute(submit(spec, None))));
    }
    assert!(matches!(cluster.execute(submit(job("manifest"), None)), Reply::Submitted { .. }));
}

#[test]
fn upload_lives_as_long_as_a_version_refers_to_it() {
    let mut cluster = Cluster::new();
    cluster.store_blobs(&["shared", "abandoned"], Some("never submitted"));
    for version in ["one", "two"] {
        cluster.store_blobs(&["shared"], Some(version));
        cluster.execute(submit(job(version), None));
    }

    // There are two files and three manifests. Only `shared`, `one` and `two` outlive the lease.
    assert_eq!(blobs_after(&mut cluster, Millis(1)), 5);
    assert_eq!(blobs_after(&mut cluster, LEASE), 3);
    cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "j".into() });
    assert_eq!(blobs_after(&mut cluster, Millis(1)), 0);
    assert_eq!(cluster.state.blob_space_used(), 0);
}

/// A budget of 20 transitions per log entry spreads the release of 100 blobs over several entries. The run is
/// past its retention after 60 days.
#[test]
fn run_holds_its_outputs_until_it_is_compacted() {
    let mut cluster = Cluster::new();
    cluster.state.limits.transitions = 20;
    let run = cluster.run(test_job("j", vec![test_task("a", &[])]));
    let commit = CommitBlobs { run: Some(run), ..reserve(&mut cluster, 100) };
    assert_eq!(cluster.execute(Command::CommitBlobs(commit)), Reply::Done);
    assert_eq!(blobs_after(&mut cluster, LEASE), 100);
    cluster.execute(Command::KillRun { run: cluster.state.run(run).id });
    assert_eq!(blobs_after(&mut cluster, Millis(1)), 100);
    assert_eq!(blobs_after(&mut cluster, Millis::from_secs(60 * 24 * 3600)), 0);
}

/// A delayed commit vouches for a file that may have been deleted since, even if the blob was reserved again.
#[test]
fn confirmation_is_void_once_its_blob_has_been_collected() {
    let mut cluster = Cluster::new();
    let half = Millis(LEASE.0 / 2);
    let delayed = reserve(&mut cluster, 1);
    cluster.sleep(half);
    reserve(&mut cluster, 1);
    assert_eq!(blobs_after(&mut cluster, half), 1, "the lease was renewed");
    assert_eq!(blobs_after(&mut cluster, half), 0);
    let current = reserve(&mut cluster, 1);
    assert!(is_invalid(&cluster.execute(Command::CommitBlobs(delayed))));
    assert_eq!(cluster.execute(Command::CommitBlobs(current)), Reply::Done);
}
