//! The messages of Berth's protocols, and checked conversions between them and the types of `berth-types`.
//!
//! ```text
//!   .proto files ──> v1, agent, peer (generated)
//!                          │
//!                       convert ──> berth_types
//! ```
//!
//! Everything from outside is checked here, field by field, before the rest of the program sees it. This
//! crate decides nothing: it only converts.

/// All messages and services as an encoded `FileDescriptorSet`, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Includes generated code, which does not follow the lints of the workspace.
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

/// The packages with their versions, nested as the generated code refers to them.
pub mod berth {
    generated!(
        /// The public API.
        v1,
        "berth.v1"
    );

    /// The protocol between agents and the leader.
    pub mod agent {
        generated!(
            /// The first version.
            v1,
            "berth.agent.v1"
        );
    }

    /// The protocol between the servers of one cluster.
    pub mod peer {
        generated!(
            /// The first version.
            v1,
            "berth.peer.v1"
        );
    }
}

pub use berth::agent::v1 as agent;
pub use berth::peer::v1 as peer;
pub use berth::v1;

pub mod bearer;
pub mod convert;
pub mod json;
pub mod words;
