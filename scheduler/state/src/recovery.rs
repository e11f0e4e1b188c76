//! Restores, promotions, clock resets and poison entries. It may call every other subsystem.

mod backup;
mod clock;
pub mod forecast;
pub mod poison;
mod restore;
mod restored;
mod share;
mod tables;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::backup::{record_backup, start_backups};
pub(crate) use self::clock::{advance_clock, reset_clock};
pub(crate) use self::poison::confirm_skip;
pub(crate) use self::restore::{
    adopt_all, downstream_run_recovered, replay_conditions, resume, store_recovered_attempts,
    update_recovered,
};
pub(crate) use self::restored::replayed_run;
pub(crate) use self::share::{erase_unknown_volumes, take_unknown_volumes};
pub(crate) use self::tables::{OwnIndexes, OwnTables};
