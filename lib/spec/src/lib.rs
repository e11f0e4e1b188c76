//! Parser and validator for job specs in YAML or JSON.
//!
//! ```text
//!   bytes ── decode ──> Source ── yaml ──> tree with spans
//!                                              │  fields (object layouts) + shape (value types)
//!                                              ▼
//!   Report <── diagnostics ── reader, check ── fields with spans ── build ──> JobSpec
//! ```
//!
//! Each error has its line and column. Those of single fields come first, and then those of the built job, which is
//! checked with `berth_types::job_spec::rules`. The `fields` module is the only definition of the spec's fields, types,
//! defaults and documentation. The parser, "did you mean" suggestions, the JSON Schema and the reference page are all
//! derived from it.
//!
//! This crate does no I/O. Callers add the checks that need cluster state (the largest node, the list of tenants)
//! with [`Parsed::diagnostic_at`].

pub mod limits;
mod syntax;
mod width;
mod diagnostic;

mod reader;
mod shape;

mod fields;

mod build;
mod check;
mod defaults;
mod duckdb;
mod jinja;
mod spec_dir;

mod parse;
mod schema;
mod tenants;
mod write;

pub use crate::diagnostic::wording::{escape, nearest};
pub use crate::diagnostic::{Diagnostic, Related, Report};
pub use crate::parse::{Parsed, is_spec, parse, parse_generated, parse_in, too_long};
pub use crate::schema::explain::{NoSuchField, explain, field_paths};
pub use crate::schema::{json_schema, reference};
pub use crate::shape::job::TODO;
pub use crate::shape::standalone::{ParseValueError, parse_amount, parse_duration};
pub use crate::spec_dir::SPEC_DIR;
pub use crate::syntax::source::{Origin, Source, Span};
pub use crate::tenants::parse_tenants;
pub use crate::width::truncate;
pub use crate::write::diff::{Change, changes};
pub use crate::write::{bytes, milli, schedule_fields, to_yaml};
pub use berth_types::code::{self, Code, ParseCodeError, Severity, catalog};

/// The spec format version that this crate supports.
pub use crate::shape::job::API_VERSION;
