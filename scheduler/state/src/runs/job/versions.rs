//! Retains the versions that a job had before its current one (`docs/design/jobs.md#deployment`).
//!
//! Users can inspect these versions and roll back to them. Each one uses its tenant's share of memory and
//! keeps its uploaded files (blobs) from being deleted, so fewer are retained when the tenant runs short of
//! either.

use std::sync::Arc;

use berth_types::id::JobHandle;
use berth_types::job_spec::JobSpec;
use berth_types::model::{Author, BlobHolder, Job, JobSource, JobVersion};

use crate::runs::tables;
use crate::store::{Change, SharedResource};
use crate::{State, cluster};

/// Maximum number of earlier versions retained per job.
const EARLIER_VERSIONS_MAX: usize = 10;

impl State {
    /// Returns a job's retained versions with their numbers, oldest first. The last is the current one.
    pub fn versions_of(&self, job: JobHandle) -> impl Iterator<Item = (u64, JobVersion)> {
        let earlier = earlier_versions(self, job).map(|(number, version)| (number, version.clone()));
        earlier.chain([current_version(self, job)])
    }

    /// Returns the spec of a retained version, including the tenant and job name.
    pub fn spec_of_version(&self, handle: JobHandle, number: u64) -> Option<JobSpec> {
        let (_, version) = self.versions_of(handle).find(|(retained, _)| *retained == number)?;
        let job = self.job(handle);
        let tenant = self.tenant(job.tenant).name.clone();
        let name = job.name.clone();
        Some(JobSpec { tenant, name, ..JobSpec::clone(&version.spec) })
    }
}

pub(super) fn current_version(state: &State, job: JobHandle) -> (u64, JobVersion) {
    let job = state.job(job);
    let spec = Arc::clone(state.spec(job.spec));

    // A draft is a job that was run but never applied. The remark is added here rather than stored in the
    // job, so it enters the history if the draft is replaced, and disappears if the draft is applied.
    let mut author = job.author.clone();
    if job.draft
        && let Some(author) = &mut author
    {
        let note = format!("(never applied) {}", author.note);
        *author = Arc::new(Author { user: author.user.clone(), note: note.trim_end().to_owned() });
    }

    (job.version, JobVersion { spec, applied: job.updated, author })
}

fn earlier_versions(state: &State, job: JobHandle) -> impl Iterator<Item = (u64, &JobVersion)> {
    let versions = state.tables.job_versions().range((job, 0)..=(job, u64::MAX));
    versions.map(|((_, number), version)| (*number, version))
}

/// If a submission has replaced the version with this number, retains it and records the author of the new one.
pub(super) fn record_version(
    cx: &mut Change<'_>,
    job: JobHandle,
    number: u64,
    version: JobVersion,
    note: String,
) {
    if number == cx.state.job(job).version {
        return;
    }

    let author = Arc::new(Author { user: cx.actor.clone(), note });
    tables::jobs::update(cx.state, job, |job| job.author = Some(author));

    // A job that is derived from a template needs no history, because the template has it. The exception is a
    // restored cluster that has not resumed yet, whose nodes may report attempts of earlier versions.
    let has_history = cx.state.job(job).template.is_none() || cx.state.is_frozen();
    if has_history {
        cluster::hold_upload(cx.state, BlobHolder::Version { job, version: number }, &version.spec);
        tables::job_versions::insert(cx.state, (job, number), version);
        trim_versions(cx, job);
    }
}

pub(super) fn record_source(cx: &mut Change<'_>, job: JobHandle, source: Arc<JobSource>) {
    if cx.state.job(job).source.as_ref() != Some(&source) {
        tables::jobs::update(cx.state, job, |job| job.source = Some(source));
    }
}

/// Deletes the earlier versions, source and author of a deleted job.
pub(super) fn delete_versions(cx: &mut Change<'_>, job: JobHandle) {
    let numbers: Vec<u64> = earlier_versions(cx.state, job).map(|(number, _)| number).collect();
    for number in numbers {
        delete_version(cx, job, number);
    }

    tables::jobs::update(cx.state, job, |job| {
        job.source = None;
        job.author = None;
    });
}

/// Deletes a job's oldest versions while it has too many, or while less than a quarter of its tenant's share
/// is free.
fn trim_versions(cx: &mut Change<'_>, job: JobHandle) {
    // Until a restored cluster resumes, nodes may report attempts of any version.
    if cx.state.is_frozen() {
        return;
    }

    let Job { tenant, spec, .. } = *cx.state.job(job);
    let mut count = earlier_versions(cx.state, job).count();

    // Keep the versions that equal the current spec. After a rollback, one of them is its target, which must
    // still exist if the client repeats the request.
    let evictable = earlier_versions(cx.state, job).filter(|(_, old)| old.spec != *cx.state.spec(spec));
    let evictable: Vec<u64> = evictable.map(|(number, _)| number).collect();

    for number in evictable {
        let is_low = |resource| {
            let share = cx.state.share(tenant, resource);
            share.room < share.limit() / 4
        };

        // Deleting a version frees memory at once, so the loop can stop when there is enough. Its blobs are
        // collected only later, so a shortage of blob space cuts the history to a fixed length instead.
        let limit = if is_low(SharedResource::Blobs) { 1 } else { EARLIER_VERSIONS_MAX };
        if count <= limit && !is_low(SharedResource::Memory) {
            break;
        }
        delete_version(cx, job, number);
        count -= 1;
    }
}

fn delete_version(cx: &mut Change<'_>, job: JobHandle, number: u64) {
    if tables::job_versions::remove(cx.state, &(job, number)).is_some() {
        cluster::release_blobs(cx.state, BlobHolder::Version { job, version: number });
        cx.spend_saturating(1);
    }
}

#[cfg(test)]
mod tests {
    use berth_types::command::Command;
    use berth_types::command::reply::Reply;
    use berth_types::fixtures::{test_job, test_task};

    use super::*;
    use crate::testing::{Cluster, submit};

    /// Registers one variant of a job whose spec has `tasks` tasks. Returns the retained version numbers.
    fn register(cluster: &mut Cluster, variant: u8, tasks: usize) -> Vec<u64> {
        let tasks = (0..tasks).map(|index| test_task(&format!("t{index}"), &[])).collect();
        let spec = JobSpec { priority: variant, ..test_job("j", tasks) };
        match cluster.execute(submit(spec.clone(), None)) {
            Reply::Submitted { job, version, .. } => {
                assert_eq!(cluster.state.spec_of_version(job, version), Some(spec));
                cluster.state.versions_of(job).map(|(number, _)| number).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn history_is_bounded_and_refunded() {
        let mut cluster = Cluster::new();
        let unused = cluster.state.state_memory_used();
        assert_eq!(register(&mut cluster, 1, 1), [1]);
        assert_eq!(register(&mut cluster, 1, 1), [1]);
        let one_version = cluster.state.state_memory_used();
        for variant in 2..15 {
            register(&mut cluster, variant, 1);
        }
        assert_eq!(register(&mut cluster, 15, 1), Vec::from_iter(5..=15));
        assert!(cluster.state.state_memory_used() > one_version);
        // A rollback to the oldest version evicts the second oldest.
        assert_eq!(register(&mut cluster, 5, 1)[..2], [5, 7]);

        cluster.execute(Command::DeleteJob { tenant: "default".into(), job: "j".into() });
        assert_eq!(cluster.state.state_memory_used(), unused);
        assert_eq!(register(&mut cluster, 1, 1), [1]);
    }

    #[test]
    fn tried_version_is_marked_until_it_is_applied() {
        let variant = |priority| JobSpec { priority, ..test_job("j", vec![test_task("t", &[])]) };
        let mut cluster = Cluster::new();
        let run = cluster.run(variant(1));
        let job = cluster.state.run(run).job;
        let notes = |state: &State| -> Vec<String> {
            state.versions_of(job).map(|(_, version)| version.author.unwrap().note.clone()).collect()
        };

        cluster.run(variant(2));
        assert_eq!(notes(&cluster.state), ["(never applied)"; 2]);

        cluster.execute(submit(variant(2), None));
        cluster.execute(submit(variant(3), None));
        assert_eq!(notes(&cluster.state), ["(never applied)", "", ""]);
    }

    #[test]
    fn history_leaves_room_for_the_next_version() {
        let mut cluster = Cluster::new();
        cluster.execute(Command::SetStateMemory { bytes: 1 << 20 });
        let retained: Vec<usize> = (1..30).map(|variant| register(&mut cluster, variant, 50).len()).collect();
        assert!(retained[1..].iter().all(|count| (2..=EARLIER_VERSIONS_MAX).contains(count)), "{retained:?}");
    }
}
