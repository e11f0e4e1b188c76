//! Conversions of the jobs that a job follows.

use std::collections::BTreeSet;

use berth_types::job_spec::{AFTER_MAX, After, Join, Upon};
use berth_types::name::Named;

use crate::convert::field::{each, length, name, worded};
use crate::convert::{Choice, Error, Fault};
use crate::v1;

pub(super) fn from_proto(after: v1::After) -> Result<After, Error> {
    if after.jobs.is_empty() {
        return Err(Error::at("jobs", Fault::Missing));
    }
    length(after.jobs.len(), AFTER_MAX, "jobs")?;
    let jobs = each(after.jobs, "jobs", |job| name(&job, Named::Ours, "").map(|()| job))?;
    let mut names = BTreeSet::new();
    if let Some(twice) = jobs.iter().find(|job| !names.insert(*job)) {
        return Err(Error::at("jobs", Fault::Twice(twice.clone())));
    }
    let join = Join::from_proto(after.join, "join")?;
    let on = worded(&after.on, &Upon::ALL, Upon::word, "on")?.unwrap_or_default();
    Ok(After { jobs, join, on })
}

pub(super) fn to_proto(after: &After) -> v1::After {
    v1::After { jobs: after.jobs.clone(), join: after.join.to_proto(), on: said(after.on) }
}

/// The word for the ends, or nothing for the default.
fn said(on: Upon) -> String {
    if on == Upon::default() { String::new() } else { on.word().to_owned() }
}
