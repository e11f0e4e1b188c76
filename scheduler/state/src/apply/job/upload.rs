//! Keeps the folders that come along with specs, and makes room for new ones.

use std::sync::Arc;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::id::JobHandle;
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::upload::{PART_BYTES_MAX, PARTS_MAX, UploadPart, is_name_of};
use berth_types::model::Upload;
use berth_types::time::Millis;

use crate::State;
use crate::apply::Change;

/// A folder stays for this long without a spec, because the spec comes after it.
const YOUNG: Millis = Millis(3_600_000);
/// As above, once a spec has named it.
const NAMED: Millis = Millis(60_000);

impl State {
    /// True if the cluster has this part of a folder already.
    pub fn has_part(&self, sent: &UploadPart) -> bool {
        let known = self.tables.uploads.get(&sent.name);
        is_name_of(&sent.tenant, &sent.name)
            && known.is_some_and(|upload| upload.parts == sent.parts && sent.part < upload.here)
    }
}

impl Change<'_> {
    /// Takes a part of a folder. A part may come any number of times.
    pub(in crate::apply) fn take_upload(&mut self, sent: UploadPart) -> Result<Reply, Refusal> {
        let UploadPart { tenant, name, parts, part, bytes } = sent;
        self.state.known_tenant(&tenant)?;
        let fits = (1..=PARTS_MAX).contains(&parts) && part < parts && bytes.0.len() <= PART_BYTES_MAX;
        if !fits || !is_name_of(&tenant, &name) {
            return Err(Refusal::Invalid("this is no part of a folder".to_owned()));
        }
        let known = self.state.tables.uploads.get(&name).cloned();
        let mut upload =
            known.unwrap_or(Upload { parts, here: 0, bytes: 0, used: self.now, jobs: Vec::new() });
        if upload.parts != parts || part > upload.here {
            return Err(Refusal::Invalid("parts of the folder are missing before this one".to_owned()));
        }
        upload.used = self.now;
        if part == upload.here {
            let size = bytes.0.len() as u64;
            let limit = self.state.ceilings.upload_bytes_of_tenant;
            self.make_room(&name, size, (&format!("{tenant}."), limit))?;
            self.make_room(&name, size, ("", self.state.ceilings.upload_bytes))?;
            upload.here += 1;
            upload.bytes += size;
            self.state.tables.upload_parts.insert((name.clone(), part), Arc::new(bytes));
        }
        self.state.tables.uploads.insert(name, upload);
        Ok(Reply::Done)
    }

    /// Refuses a spec whose folder is not there as a whole.
    pub(super) fn check_upload(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let Some(name) = &spec.upload else { return Ok(()) };
        let whole = |upload: &Upload| upload.here == upload.parts;
        match is_name_of(&spec.tenant, name) && self.state.tables.uploads.get(name).is_some_and(whole) {
            true => Ok(()),
            false => Err(Refusal::Invalid("the folder of the spec is not there: upload it again".to_owned())),
        }
    }

    /// Notes that a job has named a folder.
    pub(super) fn use_upload(&mut self, name: &String, job: JobHandle) {
        let now = self.now;
        self.state.tables.uploads.update(name, |upload| {
            upload.used = now;
            if !upload.jobs.contains(&job) {
                upload.jobs.push(job);
            }
        });
    }

    /// Forgets folders whose names begin with `prefix` until `size` more bytes of the folder `grows` fit below the limit.
    /// Those that were used last stay longest, and those that are needed stay.
    fn make_room(&mut self, grows: &str, size: u64, (prefix, limit): (&str, u64)) -> Result<(), Refusal> {
        let all = || self.state.tables.uploads.iter().filter(|(name, _)| name.starts_with(prefix));
        let mut bytes: u64 = all().map(|(_, upload)| upload.bytes).sum();
        if bytes + size <= limit {
            return Ok(());
        }
        let old = all().filter(|(name, upload)| {
            let stays = if upload.jobs.is_empty() { YOUNG } else { NAMED };
            *name != grows && upload.used + stays <= self.now && !self.needs_upload(name, upload)
        });
        let mut old: Vec<_> = old.map(|(name, upload)| (upload.used, name.clone(), upload.clone())).collect();
        old.sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
        for (_, name, upload) in old {
            if bytes + size <= limit {
                break;
            }
            bytes -= upload.bytes;
            for part in 0..upload.here {
                self.state.tables.upload_parts.remove(&(name.clone(), part));
            }
            self.state.tables.uploads.remove(&name);
        }
        match bytes + size <= limit {
            true => Ok(()),
            false => {
                let whose = if prefix.is_empty() { "" } else { " of the tenant" };
                Err(Refusal::Full { what: format!("bytes of uploaded folders{whose}"), limit })
            }
        }
    }

    /// True if a job or a run that is not over needs the folder.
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
    use berth_types::fixtures::{a_job, a_task};
    use berth_types::job_spec::upload::{self, Bytes};

    use super::*;
    use crate::testing::{Cluster, submit};

    fn part(content: &str, part: u32, parts: u32) -> Command {
        let (tenant, name) = ("default".to_owned(), upload::name("default", content.as_bytes()));
        Command::Upload(UploadPart { tenant, name, parts, part, bytes: Bytes(vec![1; 100]) })
    }

    #[test]
    fn a_spec_needs_its_whole_folder_and_a_part_may_come_twice() {
        let mut cluster = Cluster::new();
        let upload = Some(upload::name("default", b"x"));
        let spec = JobSpec { upload, ..a_job("j", vec![a_task("a", &[])]) };
        assert!(matches!(cluster.ask(part("x", 1, 2)), Reply::Refused(Refusal::Invalid(_))));
        assert_eq!(cluster.ask(part("x", 0, 2)), Reply::Done);
        assert!(matches!(cluster.ask(submit(spec.clone(), None)), Reply::Refused(Refusal::Invalid(_))));
        assert_eq!(cluster.ask(part("x", 1, 2)), Reply::Done);
        assert_eq!(cluster.ask(part("x", 0, 2)), Reply::Done);
        assert!(matches!(cluster.ask(submit(spec, None)), Reply::Submitted { .. }));
    }

    #[test]
    fn old_folders_make_room_except_for_those_that_a_job_needs() {
        let mut cluster = Cluster::new();
        cluster.state.ceilings.upload_bytes_of_tenant = 800;
        let send = |cluster: &mut Cluster, content: &str| {
            (0..2).map(|place| cluster.ask(part(content, place, 2))).find(|reply| *reply != Reply::Done)
        };
        for content in ["needed", "old", "newer", "newest"] {
            assert_eq!(send(&mut cluster, content), None);
            cluster.pass(Millis(1));
        }
        let upload = Some(upload::name("default", b"needed"));
        let spec = JobSpec { upload, ..a_job("j", vec![a_task("a", &[])]) };
        assert!(matches!(cluster.ask(submit(spec, None)), Reply::Submitted { .. }));
        assert!(matches!(send(&mut cluster, "another"), Some(Reply::Refused(Refusal::Full { .. }))));
        cluster.pass(YOUNG);
        assert_eq!(send(&mut cluster, "another"), None);
        let there = |content: &str| {
            cluster.state.tables().uploads.get(&upload::name("default", content.as_bytes())).is_some()
        };
        assert_eq!(
            ["needed", "old", "newer", "newest", "another"].map(there),
            [true, false, true, true, true]
        );
    }
}
