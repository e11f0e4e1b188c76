//! Examines a cluster: [`survey`] asks, [`judge`] finds what is wrong, and [`bundle`] chooses what may go to strangers. Only
//! the first does I/O.

pub(crate) mod survey;

pub(crate) mod finding;
pub(crate) mod judge;

pub(crate) mod bundle;
