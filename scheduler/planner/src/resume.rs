//! What the leader does to resume a restored cluster, and a dry run of it.

mod adoption;
pub mod forecast;

pub use self::adoption::adoption;
