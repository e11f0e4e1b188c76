//! The JSON representation of API responses, derived from the protobuf descriptors.
//!
//! `berth/v1/json.proto` defines the mapping. [`render`] and [`Schemas`] interpret the same per-message
//! layout, so a new protobuf field appears in the CLI's output, the REST API and the OpenAPI document without
//! further changes.
//!
//! ```
//! use berth_proto::v1::{MemberRole, MemberView};
//!
//! let member = MemberView { id: 2, role: MemberRole::Voter.into(), ..Default::default() };
//! let json = berth_json::render(&member);
//! assert_eq!((json["id"].as_u64(), json["role"].as_str()), (Some(2), Some("voter")));
//! assert!(json["client_address"].is_null());
//! ```

mod descriptors;
mod error;
mod layout;
mod render;
mod schema;
mod summary;
mod time;

pub use crate::descriptors::{DESCRIPTORS, comment, description, enum_values};
pub use crate::error::error_code;
pub use crate::layout::{key, unit_ms};
pub use crate::render::{render, render_all, render_dynamic};
pub use crate::schema::Schemas;
pub use crate::time::TimeType;
