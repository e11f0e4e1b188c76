//! Stores directories that are uploaded with job specs, and evicts unused ones (LRU) to free space.

use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::upload::{PART_BYTES_MAX, PARTS_MAX, UploadPart, is_name_of};
use berth_types::model::Upload;
use berth_types::time::Millis;

use crate::State;
use crate::apply::Change;
use crate::shares::{Memory, SharedResource};

/// Minimum retention of an upload that no spec references yet. Clients upload the directory first and submit
/// the spec afterward.
const UNREFERENCED_RETENTION: Millis = Millis(3_600_000);
/// Minimum retention of an upload that a spec has referenced.
const REFERENCED_RETENTION: Millis = Millis(60_000);

impl State {
    /// Returns true if this part of an upload is already stored.
    pub fn has_part(&self, sent: &UploadPart) -> bool {
        let existing = self.tables.uploads.get(&sent.name);
        is_name_of(&sent.tenant, &sent.name)
            && existing.is_some_and(|upload| upload.parts == sent.parts && sent.part < upload.received)
    }
}

impl Change<'_> {
    /// Stores one part of an upload. Idempotent.
    pub(in crate::apply) fn store_upload_part(&mut self, sent: UploadPart) -> Result<Reply, Rejection> {
        let UploadPart { tenant, name, parts, part, bytes } = sent;
        let owner = self.state.resolve_tenant(&tenant)?;
        let fits = (1..=PARTS_MAX).contains(&parts) && part < parts && bytes.0.len() <= PART_BYTES_MAX;
        if !fits || !is_name_of(&tenant, &name) {
            return Err(Rejection::Invalid("invalid upload part".to_owned()));
        }
        let existing = self.state.tables.uploads.get(&name).cloned();
        let charged = existing.as_ref().map_or(0, Upload::memory);
        let mut upload =
            existing.unwrap_or(Upload { parts, received: 0, bytes: 0, used: self.now, jobs: Vec::new() });
        if upload.parts != parts || part > upload.received {
            return Err(Rejection::Invalid(
                "upload part is out of order: earlier parts are missing".to_owned(),
            ));
        }
        upload.used = self.now;
        if part == upload.received {
            upload.received += 1;
            upload.bytes += bytes.0.len() as u64;
            let growth = upload.memory() - charged;
            self.make_room_for_upload(owner, &name, growth)?;
            let index = &mut self.state.index;
            index.ledger.uploads.add(&index.quotas, Some(owner), growth);
            self.state.tables.upload_parts.insert((name.clone(), part), Arc::new(bytes));
        }
        self.state.tables.uploads.insert(name, upload);
        Ok(Reply::Done)
    }

    /// Rejects a spec whose upload is missing or incomplete.
    pub(super) fn check_upload(&self, spec: &JobSpec) -> Result<(), Rejection> {
        let Some(name) = &spec.upload else { return Ok(()) };
        let is_complete = |upload: &Upload| upload.received == upload.parts;
        if is_name_of(&spec.tenant, name) && self.state.tables.uploads.get(name).is_some_and(is_complete) {
            Ok(())
        } else {
            Err(Rejection::Invalid(
                "the spec's upload is missing or incomplete; upload the directory again".to_owned(),
            ))
        }
    }

    /// Records that a job references an upload.
    pub(super) fn use_upload(&mut self, name: &String, job: JobHandle) {
        let (now, tables) = (self.now, &mut self.state.tables);
        tables.uploads.update(name, |upload| {
            upload.used = now;
            if !upload.jobs.contains(&job) {
                upload.jobs.retain(|job| tables.jobs.get(*job).is_some());
                upload.jobs.push(job);
            }
        });
    }

    /// Evicts unused uploads until a tenant's upload named `growing` can grow by `bytes`, or evicts none and fails.
    fn make_room_for_upload(
        &mut self,
        tenant: TenantHandle,
        growing: &str,
        bytes: u64,
    ) -> Result<(), Rejection> {
        let has_room = |state: &State| state.check_share(tenant, SharedResource::Uploads, bytes);
        if has_room(self.state).is_ok() {
            return Ok(());
        }
        let victims = self.evictable_uploads(tenant, growing);
        self.atomically(|change| {
            for name in victims {
                change.delete_upload(name);
                if has_room(change.state).is_ok() {
                    break;
                }
            }
            has_room(change.state)
        })
    }

    /// Returns the unused uploads that a tenant may evict, least recently used first: its own, and those of tenants
    /// that are deleted or hold more than it does.
    fn evictable_uploads(&self, tenant: TenantHandle, growing: &str) -> Vec<String> {
        let (ledger, quotas) = (&self.state.index.ledger, &self.state.index.quotas);
        let held = |tenant| ledger.uploads.held(quotas.top(tenant));
        let may_evict = |other: TenantHandle| {
            other == tenant || self.state.tenant(other).deleted || held(other) > held(tenant)
        };
        let unused = self.state.tables.uploads.iter().filter(|(name, upload)| {
            let retention =
                if upload.jobs.is_empty() { UNREFERENCED_RETENTION } else { REFERENCED_RETENTION };
            *name != growing
                && upload.used + retention <= self.now
                && ledger.holder_of_upload(name).is_none_or(may_evict)
                && !self.needs_upload(name, upload)
        });
        let mut unused: Vec<_> = unused.map(|(name, upload)| (upload.used, name.clone())).collect();
        unused.sort();
        unused.into_iter().map(|(_, name)| name).collect()
    }

    fn delete_upload(&mut self, name: String) {
        let Some(upload) = self.state.tables.uploads.remove(&name) else { return };
        let index = &mut self.state.index;
        index.ledger.uploads.sub(&index.quotas, index.ledger.holder_of_upload(&name), upload.memory());
        for part in 0..upload.received {
            self.state.tables.upload_parts.remove(&(name.clone(), part));
        }
    }

    /// Returns true if a job or an unfinished run references the upload.
    fn needs_upload(&self, name: &str, upload: &Upload) -> bool {
        let names = |spec| self.state.spec(spec).upload.as_deref() == Some(name);
        upload.jobs.iter().filter_map(|job| Some((*job, self.state.tables.jobs.get(*job)?))).any(
            |(handle, job)| {
                let mut runs = self.state.index.active_runs_of(handle);
                (!job.deleted && names(job.spec)) || runs.any(|run| names(self.state.run(run).spec))
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use berth_types::command::Command;
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::job_spec::upload::{self, Bytes};

    use super::*;
    use crate::testing::{Cluster, submit};

    fn part(content: &str, part: u32, parts: u32) -> Command {
        let (tenant, name) = ("default".to_owned(), upload::name("default", content.as_bytes()));
        Command::Upload(UploadPart { tenant, name, parts, part, bytes: Bytes(vec![1; 24 << 10]) })
    }

    #[test]
    fn spec_requires_complete_upload_and_parts_are_idempotent() {
        let mut cluster = Cluster::new();
        let upload = Some(upload::name("default", b"x"));
        let spec = JobSpec { upload, ..test_job("j", vec![test_task("a", &[])]) };
        assert!(matches!(cluster.execute(part("x", 1, 2)), Reply::Rejected(Rejection::Invalid(_))));
        assert_eq!(cluster.execute(part("x", 0, 2)), Reply::Done);
        assert!(matches!(
            cluster.execute(submit(spec.clone(), None)),
            Reply::Rejected(Rejection::Invalid(_))
        ));
        assert_eq!(cluster.execute(part("x", 1, 2)), Reply::Done);
        assert_eq!(cluster.execute(part("x", 0, 2)), Reply::Done);
        assert!(matches!(cluster.execute(submit(spec, None)), Reply::Submitted { .. }));
    }

    #[test]
    fn evicts_old_uploads_unless_referenced() {
        let mut cluster = Cluster::new();
        // The tenant's share is then 256 KiB, and each upload counts as 64 KiB.
        cluster.execute(Command::SetStateMemory { bytes: 1 << 20 });
        let send = |cluster: &mut Cluster, content: &str| {
            (0..2).map(|index| cluster.execute(part(content, index, 2))).find(|reply| *reply != Reply::Done)
        };
        for content in ["needed", "old", "newer", "newest"] {
            assert_eq!(send(&mut cluster, content), None);
            cluster.sleep(Millis(1));
        }
        let upload = Some(upload::name("default", b"needed"));
        let spec = JobSpec { upload, ..test_job("j", vec![test_task("a", &[])]) };
        assert!(matches!(cluster.execute(submit(spec, None)), Reply::Submitted { .. }));
        assert!(matches!(send(&mut cluster, "another"), Some(Reply::Rejected(Rejection::OverShare { .. }))));
        cluster.sleep(UNREFERENCED_RETENTION);
        assert_eq!(send(&mut cluster, "another"), None);
        let exists = |content: &str| {
            cluster.state.tables().uploads.get(&upload::name("default", content.as_bytes())).is_some()
        };
        assert_eq!(
            ["needed", "old", "newer", "newest", "another"].map(exists),
            [true, false, true, true, true]
        );
    }
}
