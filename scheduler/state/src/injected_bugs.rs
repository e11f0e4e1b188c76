//! Bugs that tests inject to prove that they detect them, or that a cluster survives them.
//!
//! Only a test can inject one, by calling a function of this module. Without debug assertions every check is the constant
//! `false`, so release builds contain none of the bugs.

use std::sync::OnceLock;

pub use berth_types::injected_bugs::{Bug, inject};

/// The name of the job whose submission calls the function given to [`inject_crash`].
pub const POISON_JOB: &str = "poison";
const IS_ENABLED: bool = cfg!(debug_assertions);

static CRASH: OnceLock<fn()> = OnceLock::new();

/// Makes every thread of this process call `crash` in the middle of applying a submission of [`POISON_JOB`]. Only
/// the first call has an effect, and none in a release build.
pub fn inject_crash(crash: fn()) {
    CRASH.get_or_init(|| crash);
}

pub(crate) fn crash_if_poison(job: &str) {
    if IS_ENABLED
        && job == POISON_JOB
        && let Some(crash) = CRASH.get()
    {
        crash();
    }
}
