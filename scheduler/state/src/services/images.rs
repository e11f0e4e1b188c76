//! The image digests that the instances of a service share (`docs/design/sandbox.md#pinned-digests`).
//!
//! Pins belong to a release, which comprises all versions with the same task. Scaling and rolling back create new versions,
//! and so find the pins of the release that they continue. Each instance copies a pin into its own run.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::command::ImageReport;
use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, RunHandle, SpecHandle};
use berth_types::job_spec::JobSpec;
use berth_types::model::{ImagePin, ImagePins, ServiceInstance, SpecRecord};

use super::survey::SPEC_BYTES_PER_READ;
use super::{release_fingerprint, slot_of, tables};
use crate::store::Change;
use crate::{State, runs};

/// A service, and the fingerprint of one of its releases.
type ReleaseKey = (JobHandle, u128);

impl State {
    /// Returns the pins of a service's current version.
    pub fn service_images(&self, job: JobHandle) -> Option<&ImagePins> {
        self.tables.release_images().get(&current_key(self, job)).map(Arc::as_ref)
    }
}

/// Returns the pin that a run takes from its service, if it is an instance and the name has been resolved.
pub(crate) fn service_pin<'a>(state: &'a State, run: RunHandle, name: &str) -> Option<&'a ImagePin> {
    let (key, instance) = find_instance(state, run)?;
    let pin = state.tables.release_images().get(&key)?.get(name)?;

    // Restarting a service expires its pins. A new instance then gets no pin, and resolves the name again. An
    // instance that awaits replacement still gets the expired pin: it may have been assigned the old digest,
    // and its report would otherwise pin that digest for the new instances too.
    let awaits_replacement = instance.restart.is_some();
    if pin.expired && !awaits_replacement {
        return None;
    }
    Some(pin)
}

/// Returns the pin for an instance, after recording its report if that is the first. Returns `None` for any other run.
pub(crate) fn pin_service_image(
    cx: &mut Change<'_>,
    run: RunHandle,
    report: &ImageReport,
) -> Result<Option<ImagePin>, Rejection> {
    if let Some(pin) = service_pin(cx.state, run, &report.name) {
        // A run ignores its own expired pins, so its copy must be valid even if the service's has expired.
        return Ok(Some(ImagePin { expired: false, ..pin.clone() }));
    }

    let Some((key, _)) = find_instance(cx.state, run) else { return Ok(None) };
    let pin = runs::new_pin(cx.state.tables.release_images().get(&key).map(Arc::as_ref), report)?;

    let mut pins = tables::release_images::remove(cx.state, &key).unwrap_or_default();
    Arc::make_mut(&mut pins).insert(report.name.clone(), pin.clone());
    cx.spend_on_reads(pins.len());
    tables::release_images::insert(cx.state, key, pins);
    Ok(Some(pin))
}

/// Lets the next instance of the current version resolve its image again.
pub(super) fn expire_images(cx: &mut Change<'_>, job: JobHandle) {
    let key = current_key(cx.state, job);
    tables::release_images::update(cx.state, &key, runs::expire_pins);
}

/// Deletes the pins of the releases that a service neither runs nor can return to. `replaced` is the spec that a new version
/// has just replaced, which is not in the job's history yet.
pub(super) fn trim_images(cx: &mut Change<'_>, job: JobHandle, replaced: &JobSpec) {
    let state = &*cx.state;
    let mut unused = pinned_releases(state, job);
    if unused.is_empty() {
        return;
    }

    let mut in_use: BTreeSet<SpecHandle> =
        state.instances_of(job).map(|(_, run, _)| state.run(run).spec).collect();
    in_use.extend(state.service(job).and_then(|service| service.stable).map(|stable| stable.spec));
    let mut specs: Vec<Arc<JobSpec>> = state.versions_of(job).map(|(_, version)| version.spec).collect();
    specs.extend(in_use.into_iter().map(|spec| Arc::clone(state.spec(spec))));

    for spec in specs.iter().map(Arc::as_ref).chain([replaced]) {
        unused.remove(&(job, release_fingerprint(spec)));

        let fingerprint_cost_in_reads = SpecRecord::memory_of(spec) / SPEC_BYTES_PER_READ;
        cx.spend_on_reads(usize::try_from(fingerprint_cost_in_reads).unwrap_or(0));
    }
    for key in unused {
        tables::release_images::remove(cx.state, &key);
    }
}

/// Deletes all pins of a service.
pub(super) fn remove_images(cx: &mut Change<'_>, job: JobHandle) {
    for key in pinned_releases(cx.state, job) {
        tables::release_images::remove(cx.state, &key);
    }
}

fn pinned_releases(state: &State, job: JobHandle) -> BTreeSet<ReleaseKey> {
    state.tables.release_images().range((job, 0)..=(job, u128::MAX)).map(|(key, _)| *key).collect()
}

fn current_key(state: &State, job: JobHandle) -> ReleaseKey {
    (job, release_fingerprint(state.spec(state.job(job).spec)))
}

/// Returns the release and the record of a run that is an unfinished instance.
fn find_instance(state: &State, handle: RunHandle) -> Option<(ReleaseKey, &ServiceInstance)> {
    let run = state.run(handle);
    let instance = state.tables.service_instances().get(&(slot_of(run)?, handle))?;
    Some(((run.job, release_fingerprint(state.spec(run.spec))), instance))
}
