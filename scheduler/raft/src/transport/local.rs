//! What the transport needs from its own member.

use async_trait::async_trait;
use prost::bytes::Bytes;

use super::admission::Refusal;
use crate::driver::ReadError;
use crate::membership::MemberId;

/// What the transport reports to its own member. These methods do not wait, except where they say so.
#[async_trait]
pub trait Local: Send + Sync + 'static {
    /// A raft message from a peer whose identity was checked. Dropped if the queue is full.
    fn raft_message(&self, from: MemberId, message: Bytes);
    /// A peer and this member have stored each other's incarnation for good. Waits until the member knows.
    async fn met(&self, peer: MemberId, incarnation: u64);
    /// A peer could not be reached. Messages to it were lost.
    fn unreachable(&self, peer: MemberId);
    /// A peer asked for a chunk of a snapshot. `found` is `false` if the snapshot is gone.
    fn chunk_asked(&self, peer: MemberId, index: u64, found: bool);
    /// A peer says that this member may no longer act under its id.
    fn refused(&self, by: MemberId, refusal: Refusal);
    /// Confirms that this member leads, and returns the index for which a read must wait.
    async fn confirm_read(&self) -> Result<u64, ReadError>;
}

/// Handles requests that other members forward to this member.
#[async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Answers a forwarded request. The transport does not interpret the bytes.
    async fn forward(&self, request: Bytes) -> Result<Bytes, tonic::Status>;
}
