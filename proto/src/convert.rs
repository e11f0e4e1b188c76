//! Checked conversions between the messages and the types of `berth-types`, in both directions. `from_proto` checks
//! everything that the types of `berth-types` promise. `to_proto` cannot fail.

mod error;
pub mod facts;
mod field;
pub mod job_spec;
pub mod notify;
pub mod order;
pub mod pool;
pub mod progress;
pub mod reason;
pub mod report;
pub mod status;
pub mod tenant;
pub mod token;

pub use error::{Error, Fault};
pub use field::Choice;
