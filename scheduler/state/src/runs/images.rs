//! The `PinImage` command: the first report of an image's digest decides what the whole run uses (`docs/design/sandbox.md`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::charges::recharge_records;
use berth_types::command::ImageReport;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::{AttemptHandle, RunHandle};
use berth_types::image_reference::{REFERENCE_BYTES_MAX, Reference};
use berth_types::model::{Attempt, AttemptImage, ImageDigest, ImagePin, ImagePins};

use super::tables;
use crate::store::{Change, Memory};
use crate::{State, hooks, store};

/// The maximum number of image names per run, and per release of a service.
pub(super) const IMAGES_MAX: usize = 1_000;
/// The estimated size of an [`AttemptImage`] in its table.
const ATTEMPT_IMAGE_BYTES: u64 = 80;

pub(crate) fn pin_image(cx: &mut Change<'_>, report: &ImageReport) -> Result<Reply, Rejection> {
    check_report(cx.state, report)?;

    // The agent repeats a report whose reply was lost.
    if let Some(image) = cx.state.tables.attempt_images().get(&report.attempt) {
        return Ok(Reply::ImagePinned(image.digest));
    }

    let run = cx.state.step_of_attempt(report.attempt).run;
    let mut pin = match current_pin(cx.state, run, &report.name) {
        Some(pin) => pin.clone(),
        None => first_pin(cx, run, report)?,
    };
    pin.runtimes.insert(report.runtime);

    let image = AttemptImage { digest: pin.digest, runtime: report.runtime };
    store_pin(cx, run, &report.name, pin);
    tables::attempt_images::insert(cx.state, report.attempt, image);
    recharge_records(cx, run, 0, ATTEMPT_IMAGE_BYTES);
    Ok(Reply::ImagePinned(image.digest))
}

fn check_report(state: &State, report: &ImageReport) -> Result<(), Rejection> {
    if !state.tables.attempts().get(report.attempt).is_some_and(Attempt::is_live) {
        return Err(Rejection::Invalid("the attempt has already finished".into()));
    }

    let warning_bytes = report.warning.as_ref().map_or(0, String::len);
    if report.name.len() > REFERENCE_BYTES_MAX || warning_bytes > ImageReport::WARNING_BYTES_MAX {
        return Err(Rejection::Invalid("the image's name or warning is too long".into()));
    }
    Ok(())
}

/// Returns the pin for a name that a run has not resolved yet. An instance takes it from its service.
fn first_pin(cx: &mut Change<'_>, run: RunHandle, report: &ImageReport) -> Result<ImagePin, Rejection> {
    store::check_overdraft(cx.state, cx.state.job(cx.state.run(run).job).tenant)?;

    let own = new_pin(cx.state.tables.run_images().get(&run).map(Arc::as_ref), report)?;
    let shared = hooks::pin_service_image(cx, run, report)?;
    Ok(shared.unwrap_or(own))
}

/// Returns the pin that a report would add to `pins`, where its name is missing or has expired.
pub(crate) fn new_pin(pins: Option<&ImagePins>, report: &ImageReport) -> Result<ImagePin, Rejection> {
    let earlier = pins.and_then(|pins| pins.get(&report.name));
    if earlier.is_none() && pins.is_some_and(|pins| pins.len() >= IMAGES_MAX) {
        let what = "different images per run or version of a service".into();
        return Err(Rejection::Full { what, limit: IMAGES_MAX as u64 });
    }

    Ok(ImagePin {
        digest: report.digest,
        previous: earlier.map(|pin| pin.digest).filter(|digest| *digest != report.digest),
        warning: report.warning.clone(),
        runtimes: BTreeSet::new(),
        expired: false,
    })
}

fn store_pin(cx: &mut Change<'_>, run: RunHandle, name: &str, pin: ImagePin) {
    if current_pin(cx.state, run, name) == Some(&pin) {
        return;
    }

    let stored = tables::run_images::remove(cx.state, &run);
    let bytes_before = stored.as_ref().map_or(0, |pins| pins.memory());
    let mut pins = stored.unwrap_or_default();
    Arc::make_mut(&mut pins).insert(name.to_owned(), pin);

    cx.spend_on_reads(pins.len());
    recharge_records(cx, run, bytes_before, pins.memory());
    tables::run_images::insert(cx.state, run, pins);
}

/// Lets the next report replace each of these pins.
pub(crate) fn expire_pins(pins: &mut Arc<ImagePins>) {
    for pin in Arc::make_mut(pins).values_mut() {
        pin.expired = true;
    }
}

/// Deletes the image record of an old attempt of a run that continues.
pub(super) fn discard_attempt_image(cx: &mut Change<'_>, run: RunHandle, attempt: AttemptHandle) {
    if tables::attempt_images::remove(cx.state, &attempt).is_some() {
        recharge_records(cx, run, ATTEMPT_IMAGE_BYTES, 0);
    }
}

fn current_pin<'a>(state: &'a State, run: RunHandle, name: &str) -> Option<&'a ImagePin> {
    state.tables.run_images().get(&run)?.get(name).filter(|pin| !pin.expired)
}

/// Returns the digest that a run uses for an image, however its name is spelled, or `None` if a node must resolve it.
pub(super) fn pinned_digest(state: &State, run: RunHandle, image: &str) -> Option<ImageDigest> {
    let name = image.parse::<Reference>().ok()?.to_string();
    let pin = current_pin(state, run, &name).or_else(|| hooks::service_pin(state, run, &name))?;
    Some(pin.digest)
}
