//! Shows the progress of runs and transfers on stderr while a command waits for them.

pub(crate) mod live_display;
pub(crate) mod run_progress;
