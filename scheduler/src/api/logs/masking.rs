//! Masks secret values in a log stream before it reaches the reader.

use std::collections::BTreeMap;

use berth_proto::v1::{self, log_chunk};
use futures_util::StreamExt;
use tokio_stream::Stream;
use tonic::Status;

use crate::api::Replies;
use crate::auth::vault::Mask;

/// Where the reader wants to begin. The node begins earlier, so that a value is known as a whole.
#[derive(Debug, Clone, Copy)]
pub(super) enum Begin {
    /// At this byte of each stream.
    At(u64),
    /// So many bytes after the first one that comes, unless that is the first of the log.
    After(u64),
}

/// One stream of a log whose values are hidden.
struct Masked {
    mask: Mask,
    /// The first byte that the reader gets.
    begin: u64,
    /// The byte that comes next, and whose stream it is.
    next: v1::LogChunk,
}

impl Masked {
    /// The chunk with these bytes, without those that the reader has not asked for. `None` if nothing is left.
    fn chunk(&self, offset: u64, mut data: Vec<u8>) -> Option<v1::LogChunk> {
        let surplus =
            usize::try_from(self.begin.saturating_sub(offset)).unwrap_or(usize::MAX).min(data.len());
        data.drain(..surplus);
        let locator = self.next.locator.clone();
        let piece = Some(log_chunk::Piece::Data(data.into()));
        let written_ms = self.next.written_ms;
        let chunk = v1::LogChunk { locator, offset: offset + surplus as u64, piece, written_ms };
        matches!(&chunk.piece, Some(log_chunk::Piece::Data(data)) if !data.is_empty()).then_some(chunk)
    }
}

/// Hides values in both streams of a log.
pub(super) fn hidden(
    chunks: Replies<v1::LogChunk>,
    mask: Mask,
    begin: Begin,
) -> impl Stream<Item = Result<v1::LogChunk, Status>> + Send {
    let streams: BTreeMap<i32, Masked> = BTreeMap::new();
    futures_util::stream::unfold((chunks, streams, mask), move |(mut chunks, mut streams, mask)| async move {
        let mut out = Vec::new();
        match chunks.next().await? {
            Ok(v1::LogChunk { locator, offset, piece: Some(log_chunk::Piece::Data(data)), written_ms }) => {
                let stream = locator.as_ref().map_or(0, |locator| locator.stream);
                let own = streams.entry(stream).or_insert_with(|| Masked {
                    mask: mask.clone(),
                    begin: match begin {
                        Begin::At(begin) => begin,
                        Begin::After(_) if offset == 0 => 0,
                        Begin::After(surplus) => offset + surplus,
                    },
                    next: v1::LogChunk::default(),
                });
                let (before, shown) = own.mask.next(&data);
                own.next =
                    v1::LogChunk { locator, offset: offset + data.len() as u64, piece: None, written_ms };
                out.extend(own.chunk(offset - before as u64, shown).map(Ok));
            }
            // Nothing follows directly on what is held back.
            other => {
                for own in streams.values_mut() {
                    let rest = own.mask.rest();
                    let offset = own.next.offset - rest.len() as u64;
                    out.extend(own.chunk(offset, rest).map(Ok));
                    own.mask = mask.clone();
                }
                out.push(other);
            }
        }
        Some((futures_util::stream::iter(out), (chunks, streams, mask)))
    })
    .flatten()
}
