//! Reads a job's versions, and converts the description of where a submitted spec came from.

use std::sync::Arc;

use berth_proto::time;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_types::id::JobHandle;
use berth_types::job_spec::JobSpec;
use berth_types::model::JobSource;
use tonic::Status;

use super::NOTE_BYTES_MAX;
use crate::api::{error_status, invalid};

/// Returns a job's retained versions, newest first.
pub(super) fn list(state: &State, job: JobHandle) -> Vec<v1::JobVersionView> {
    let views = state.versions_of(job).map(|(number, version)| {
        let author = version.author.as_deref().cloned().unwrap_or_default();
        v1::JobVersionView {
            version: number,
            applied_at: Some(time::timestamp(version.applied.0)),
            by: author.user,
            note: author.note,
        }
    });
    let mut views: Vec<_> = views.collect();
    views.reverse();
    views
}

pub(super) fn find_spec(state: &State, job: JobHandle, version: u64) -> Result<JobSpec, Status> {
    state.spec_of_version(job, version).ok_or_else(|| {
        let retained: Vec<String> = state.versions_of(job).map(|(number, _)| number.to_string()).collect();
        let name = &state.job(job).name;
        let retained = retained.join(", ");
        let message = format!("job `{name}` has no version {version}; its retained versions are {retained}");
        error_status(ErrorCode::UnknownJob, message)
    })
}

pub(super) fn parse_source(source: v1::JobSource) -> Result<Arc<JobSource>, Status> {
    let v1::JobSource { repository, path, sets_tenant } = source;
    for (field, text) in [("source.repository", &repository), ("source.path", &path)] {
        if !(1..=NOTE_BYTES_MAX).contains(&text.len()) {
            return Err(invalid(field, "must be 1 to 1,000 bytes"));
        }
    }
    Ok(Arc::new(JobSource { repository, path, sets_tenant }))
}
