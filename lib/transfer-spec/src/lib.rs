//! The vocabulary of a transfer: its stores, its options, and the rules for combining them.
//!
//! `berth job validate`, the API and `berth-transfer` all call [`rules::check`], so a transfer that cannot
//! work is rejected with the same message wherever it is first seen. This crate does no I/O.

pub mod azure;
pub mod cast;
pub mod compression;
pub mod connection;
pub mod csv;
pub mod definition;
pub mod document;
pub mod event;
pub mod options;
pub mod parquet;
mod remote_job;
pub mod plan;
pub mod provenance;
pub mod reference;
pub mod rules;
pub mod secrets;
pub mod selection;
mod store;
pub mod tree;

pub use remote_job::RemoteJobState;
pub use store::Store;

/// An invalid option or combination of options. The message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The name or path of the option at fault, or the name of its group.
    pub option: String,
    pub message: String,
}

impl Error {
    pub(crate) fn new(option: &str, message: impl Into<String>) -> Error {
        Error { option: option.to_owned(), message: message.into() }
    }
}
