//! The text of a job spec, in YAML or JSON, and what can be wrong with it.
//!
//! ```text
//!   bytes ── encoding ──> Source ── yaml ──> tree with places
//!                                              │  fields (tables) + shape (types of values)
//!                                              ▼
//!   Report <── mistakes ── reader, check ── fields with places ── build ──> JobSpec
//! ```
//!
//! All mistakes are found at once, each with its line and column. The module `fields` is the only place that
//! says which fields there are, what they hold, what they mean and what their defaults are. Reading, "did you
//! mean", the JSON schema and the documentation follow from it.
//!
//! This crate never reads files and never asks a server. Callers add what only a cluster knows (its largest
//! node, its tenants) with [`Parsed::diagnostic_at`].

pub mod limits;
mod quote;

mod source;

mod diagnostic;
mod explain;
mod render;
mod report;

mod encoding;
mod suggest;
mod tree;
mod yaml;

mod object;
mod reader;
mod shape;

mod fields;
mod gather;
mod when;

mod build;
mod changes;
mod check;
mod conditions;
mod data;

mod parse;
mod schema;
mod typed;
mod tenants;
mod write;

pub use crate::changes::{Change, changes};
pub use crate::diagnostic::{Diagnostic, Related};
pub use crate::explain::{NoSuchField, explain, field_paths};
pub use crate::parse::{Parsed, parse, too_long};
pub use crate::quote::escape;
pub use crate::report::Report;
pub use crate::schema::{json_schema, reference};
pub use crate::shape::secret::looks_like_secret;
pub use crate::source::{Source, Span};
pub use crate::suggest::nearest;
pub use crate::tenants::parse_tenants;
pub use crate::typed::{NotTyped, parse_amount, parse_span};
pub use crate::write::{bytes, milli, schedule_fields, to_yaml};
pub use berth_types::code::{self, Code, NoSuchCode, Severity, catalogue};

/// The version of the format that this crate reads.
pub use crate::shape::document::API_VERSION;
