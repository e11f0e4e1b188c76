//! Checked conversions between the messages and the types of `berth-types`, in both directions. `from_proto` checks
//! everything that the types of `berth-types` promise. `to_proto` cannot fail.

mod error;
mod choice;
mod field;

pub mod reason;

pub mod facts;
pub mod notify;

pub mod job_spec;
pub mod pool;
pub mod tenant;
pub mod token;

pub mod order;
pub mod progress;
pub mod report;

pub mod status;

pub use choice::Choice;
pub use error::{Error, Fault};
