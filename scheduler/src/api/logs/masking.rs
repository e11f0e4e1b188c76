//! Masks secret values in a log stream before it reaches the reader.

use std::collections::BTreeMap;

use berth_proto::v1::{self, log_chunk};
use futures_util::StreamExt;
use tokio_stream::Stream;
use tonic::Status;

use crate::api::ReplyStream;
use crate::auth::vault::Mask;

/// The position in the log from which the client wants to read. The node starts reading earlier, so that a
/// secret that straddles this position is still masked.
#[derive(Debug, Clone, Copy)]
pub(super) enum StartPosition {
    /// At this byte offset in each stream.
    At(u64),
    /// This many bytes after the first byte received from the node. If that first byte is the start of the
    /// log, nothing is skipped.
    After(u64),
}

impl StartPosition {
    /// Returns the offset of the first byte to send, given that of the first byte received from the node.
    fn resolve(self, first_received: u64) -> u64 {
        match self {
            StartPosition::At(offset) => offset,
            StartPosition::After(_) if first_received == 0 => 0,
            StartPosition::After(skip) => first_received.saturating_add(skip),
        }
    }
}

/// Masking state for one stream of a log.
struct MaskedStream {
    mask: Mask,
    /// Offset of the first byte to send to the client.
    begin: u64,
    /// A template for the next chunk, with the stream's locator and next offset.
    next: v1::LogChunk,
}

impl MaskedStream {
    /// Builds a chunk from `data`, trimming the bytes before the start position. Returns `None` if nothing
    /// remains.
    fn chunk(&self, offset: u64, mut data: Vec<u8>) -> Option<v1::LogChunk> {
        let skip = usize::try_from(self.begin.saturating_sub(offset)).unwrap_or(usize::MAX).min(data.len());
        data.drain(..skip);
        if data.is_empty() {
            return None;
        }

        let locator = self.next.locator.clone();
        let piece = Some(log_chunk::Piece::Data(data.into()));
        let written_at = self.next.written_at;
        Some(v1::LogChunk { locator, offset: offset.saturating_add(skip as u64), piece, written_at })
    }
}

/// Masks secrets in both streams of a log.
pub(super) fn mask_secrets(
    chunks: ReplyStream<v1::LogChunk>,
    mask: Mask,
    begin: StartPosition,
) -> impl Stream<Item = Result<v1::LogChunk, Status>> + Send {
    let streams: BTreeMap<i32, MaskedStream> = BTreeMap::new();
    futures_util::stream::unfold((chunks, streams, mask), move |(mut chunks, mut streams, mask)| async move {
        let mut out = Vec::new();
        match chunks.next().await? {
            Ok(v1::LogChunk { locator, offset, piece: Some(log_chunk::Piece::Data(data)), written_at }) => {
                // The node chooses the stream number and the offset, so neither can be relied on.
                let stream = locator.as_ref().map_or(0, |locator| locator.stream().into());
                let masked = streams.entry(stream).or_insert_with(|| MaskedStream {
                    mask: mask.clone(),
                    begin: begin.resolve(offset),
                    next: v1::LogChunk::default(),
                });

                // The output starts with the bytes that the mask held back from earlier chunks.
                let (held_back, output) = masked.mask.push(&data);
                masked.next = v1::LogChunk {
                    locator,
                    offset: offset.saturating_add(data.len() as u64),
                    piece: None,
                    written_at,
                };
                out.extend(masked.chunk(offset.saturating_sub(held_back as u64), output).map(Ok));
            }
            // After a gap, error or end, buffered bytes cannot complete a secret, so flush them.
            other => {
                for masked in streams.values_mut() {
                    let rest = masked.mask.flush();
                    let offset = masked.next.offset.saturating_sub(rest.len() as u64);
                    out.extend(masked.chunk(offset, rest).map(Ok));
                    masked.mask = mask.clone();
                }
                out.push(other);
            }
        }

        Some((futures_util::stream::iter(out), (chunks, streams, mask)))
    })
    .flatten()
}
