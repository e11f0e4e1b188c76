//! Conversions of dependencies on upstream jobs.

use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult};

use crate::convert::{Error, ProtoEnum};
use crate::v1;

pub(super) fn from_proto(after: v1::After, has_schedule: bool) -> Result<UpstreamJobs, Error> {
    let join =
        JoinPolicy::from_optional(after.join, "join")?.unwrap_or(JoinPolicy::default_for(has_schedule));
    let on = UpstreamResult::from_optional(after.on, "on")?.unwrap_or_default();
    Ok(UpstreamJobs { join, on, allow_gaps: after.allow_gaps, ..UpstreamJobs::from_entries(after.jobs) })
}

pub(super) fn to_proto(after: &UpstreamJobs) -> v1::After {
    v1::After {
        jobs: after.entries(),
        join: after.join.to_proto(),
        on: after.on.to_proto(),
        allow_gaps: after.allow_gaps,
    }
}
