//! Berth's protobuf messages, and validated conversions to and from the types in `berth-types`.
//!
//! ```text
//!   .proto files ──> v1, agent, peer (generated)
//!                          │
//!                       convert ──> berth_types
//! ```
//!
//! All external input is validated here, field by field, before the rest of the program sees it. This crate
//! contains no scheduling logic.

/// All messages and services as an encoded `FileDescriptorSet`, for gRPC reflection and the JSON mapping.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Includes generated code and exempts it from the workspace lints.
macro_rules! generated {
    ($(#[$doc:meta])* $module:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(
            clippy::all,
            clippy::allow_attributes_without_reason,
            unused_qualifications,
            missing_debug_implementations,
            unreachable_pub,
            reason = "generated code"
        )]
        pub mod $module {
            tonic::include_proto!($package);
        }
    };
}

/// Generated packages, nested to match the paths that the generated code uses.
pub mod berth {
    generated!(
        /// The public API.
        v1,
        "berth.v1"
    );

    /// The protocol between agents and the leader.
    pub mod agent {
        generated!(
            /// Version 1.
            v1,
            "berth.agent.v1"
        );
    }

    /// The protocol between the servers of one cluster.
    pub mod peer {
        generated!(
            /// Version 1.
            v1,
            "berth.peer.v1"
        );
    }
}

pub use berth::agent::v1 as agent;
pub use berth::peer::v1 as peer;
pub use berth::v1;

pub mod bearer;
pub mod codec;
pub mod convert;
pub mod labels;
