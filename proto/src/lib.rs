//! Berth's protobuf messages, and validated conversions to and from the types in `berth-types`.
//!
//! ```text
//!   berth-api ─────> v1, internal (with generated servers) ──┐
//!   .proto files ──> agent, peer (generated) ────────────────┴──> convert ──> berth_types
//! ```
//!
//! All external input is validated here, field by field, before the rest of the program sees it. This crate
//! contains no scheduling logic.

/// All messages and services as an encoded `FileDescriptorSet`, including the agent and peer protocols.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Generated packages, nested to match the paths that the generated code uses.
#[allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated code"
)]
pub mod berth {
    /// The public API.
    pub mod v1 {
        pub use berth_api::v1::*;
        include!(concat!(env!("OUT_DIR"), "/servers/berth.v1.rs"));
    }

    /// The services on the client port that only Berth's own programs call.
    pub mod internal {
        /// Version 1.
        pub mod v1 {
            pub use berth_api::internal::*;
            include!(concat!(env!("OUT_DIR"), "/servers/berth.internal.v1.rs"));
        }
    }

    /// The protocol between agents and the leader.
    pub mod agent {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("berth.agent.v1");
        }
    }

    /// The protocol between the servers of one cluster.
    pub mod peer {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("berth.peer.v1");
        }
    }
}

pub use berth::agent::v1 as agent;
pub use berth::internal::v1 as internal;
pub use berth::peer::v1 as peer;
pub use berth::v1;
pub use berth_api::{DESCRIPTORS as API_DESCRIPTORS, FieldMask, spelling, time};

pub mod bearer;
pub mod codec;
pub mod convert;
pub mod labels;
