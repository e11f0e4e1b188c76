//! The text of a job spec, in YAML or JSON, and what can be wrong with it.
//!
//! ```text
//!   bytes ── validate ──> Source ── yaml ──> tree with places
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
mod syntax;
mod width;
mod diagnostic;

mod reader;
mod shape;

mod fields;

mod build;
mod check;

mod parse;
mod schema;
mod tenants;
mod write;

pub use crate::diagnostic::wording::{escape, nearest};
pub use crate::diagnostic::{Diagnostic, Related, Report};
pub use crate::parse::{Parsed, parse, too_long};
pub use crate::schema::explain::{NoSuchField, explain, field_paths};
pub use crate::schema::{json_schema, reference};
pub use crate::shape::secret::looks_like_secret;
pub use crate::shape::standalone::{NotTyped, parse_amount, parse_span};
pub use crate::syntax::source::{Source, Span};
pub use crate::tenants::parse_tenants;
pub use crate::width::truncate;
pub use crate::write::diff::{Change, changes};
pub use crate::write::{bytes, milli, schedule_fields, to_yaml};
pub use berth_types::code::{self, Code, NoSuchCode, Severity, catalogue};

/// The version of the format that this crate reads.
pub use crate::shape::job::API_VERSION;
