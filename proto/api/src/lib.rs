//! The gRPC API of the Berth cluster scheduler: generated messages and clients, and the conventions for tokens,
//! TLS, errors and times that clients and servers share.
//!
//! Most programs should use `berth-client`, which adds failover, retries and idempotency keys.

/// The messages and services of this crate as an encoded `FileDescriptorSet`, for gRPC reflection.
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
mod berth {
    /// The public API.
    pub mod v1 {
        tonic::include_proto!("berth.v1");
    }

    pub mod internal {
        /// The services that only Berth's own programs call. They may change in any release.
        pub mod v1 {
            tonic::include_proto!("berth.internal.v1");
        }
    }
}

#[doc(hidden)]
pub use berth::internal::v1 as internal;
pub use berth::v1;
pub use prost_types::FieldMask;

pub mod bearer;
pub mod spelling;
pub mod status;
pub mod time;
pub mod tls;
pub mod upload;
