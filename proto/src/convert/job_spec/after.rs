//! Conversions of dependencies on upstream jobs.

use std::collections::BTreeSet;

use berth_types::job_spec::{AFTER_MAX, JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::name::NameKind;

use crate::convert::field::{check_len, check_name, convert_each, parse_keyword};
use crate::convert::{Error, ErrorKind, ProtoEnum};
use crate::v1;

pub(super) fn from_proto(after: v1::After) -> Result<UpstreamJobs, Error> {
    if after.jobs.is_empty() {
        return Err(Error::at("jobs", ErrorKind::Missing));
    }
    check_len(after.jobs.len(), AFTER_MAX, "jobs")?;
    let jobs = convert_each(after.jobs, "jobs", |job| check_name(&job, NameKind::Object, "").map(|()| job))?;
    let mut names = BTreeSet::new();
    if let Some(duplicate) = jobs.iter().find(|job| !names.insert(*job)) {
        return Err(Error::at("jobs", ErrorKind::Duplicate(duplicate.clone())));
    }
    let join = JoinPolicy::from_proto(after.join, "join")?;
    let on =
        parse_keyword(&after.on, &UpstreamResult::ALL, UpstreamResult::as_str, "on")?.unwrap_or_default();
    Ok(UpstreamJobs { jobs, join, on, allow_gaps: after.allow_gaps })
}

pub(super) fn to_proto(after: &UpstreamJobs) -> v1::After {
    v1::After {
        jobs: after.jobs.clone(),
        join: after.join.to_proto(),
        on: on_to_proto(after.on),
        allow_gaps: after.allow_gaps,
    }
}

/// Returns the keyword for `on`, or an empty string for the default.
fn on_to_proto(on: UpstreamResult) -> String {
    if on == UpstreamResult::default() { String::new() } else { on.as_str().to_owned() }
}
