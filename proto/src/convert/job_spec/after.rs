//! Conversions of dependencies on upstream jobs.

use berth_types::job_spec::{JoinPolicy, UpstreamJobs, UpstreamResult};

use crate::convert::field::parse_keyword;
use crate::convert::{Error, ProtoEnum};
use crate::v1;

pub(super) fn from_proto(after: v1::After) -> Result<UpstreamJobs, Error> {
    let join = JoinPolicy::from_proto(after.join, "join")?;
    let on =
        parse_keyword(&after.on, &UpstreamResult::ALL, UpstreamResult::as_str, "on")?.unwrap_or_default();
    Ok(UpstreamJobs { join, on, allow_gaps: after.allow_gaps, ..UpstreamJobs::from_entries(after.jobs) })
}

pub(super) fn to_proto(after: &UpstreamJobs) -> v1::After {
    v1::After {
        jobs: after.entries(),
        join: after.join.to_proto(),
        on: on_to_proto(after.on),
        allow_gaps: after.allow_gaps,
    }
}

/// Returns the keyword for `on`, or an empty string for the default.
fn on_to_proto(on: UpstreamResult) -> String {
    if on == UpstreamResult::default() { String::new() } else { on.as_str().to_owned() }
}
