//! Chunks: batches of log fragments from one tenant. Each is stored as an immutable, checksummed zstd frame.
//!
//! The protobuf field numbers are part of the on-disk format.

use std::io;

use prost::Message;

/// The maximum text length of a fragment. Longer lines continue in the next fragment.
pub const FRAGMENT_BYTES_MAX: usize = 64 << 10;
/// The size at which a chunk is full. Reading one line requires decompressing its whole chunk.
const FULL_BYTES: usize = 192 << 10;
/// The maximum decompressed size of a valid chunk.
const DECOMPRESSED_BYTES_MAX: usize = 1 << 20;
/// The approximate fixed cost of a line in the search index, in bytes.
const LINE_WEIGHT: usize = 32;

/// The size measure used for retention limits: uncompressed bytes plus a fixed cost per line. Compressed size
/// would be misleading, because a million identical lines take almost no space in a segment but are expensive
/// to index.
pub type Weight = u64;

/// Output is stored, but cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot decode a stored chunk of the log ({0}); use the release that wrote it, or a later one")]
    Unsupported(#[from] prost::DecodeError),
    #[error("cannot read the log segment {0}; the server's own log has the cause")]
    UnreadableSegment(String),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Chunk {
    #[prost(message, repeated, tag = "1")]
    pub fragments: Vec<Fragment>,
}

/// Lines from one source that were written at about the same time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Fragment {
    #[prost(message, required, tag = "1")]
    pub source: Source,
    /// The offset of the first byte in its stream. For an event, this is instead a number that distinguishes
    /// events with the same timestamp.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// The raw bytes, which are not necessarily UTF-8.
    #[prost(bytes = "vec", tag = "4")]
    pub text: Vec<u8>,
    /// Marks the end of the stream.
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// Set on the last fragment of a failed task's stderr, whose last line probably gives the cause of the
    /// failure.
    #[prost(bool, tag = "6")]
    pub has_cause: bool,
}

/// The origin of log lines. Fields that do not apply are empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Source {
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub job: String,
    /// The full run ID.
    #[prost(string, tag = "3")]
    pub run: String,
    #[prost(string, tag = "4")]
    pub task: String,
    /// Set only for array tasks.
    #[prost(uint32, optional, tag = "5")]
    pub index: Option<u32>,
    /// The attempt number, starting at 1.
    #[prost(uint32, tag = "6")]
    pub attempt: u32,
    #[prost(uint64, tag = "7")]
    pub attempt_handle: u64,
    #[prost(string, tag = "8")]
    pub node: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum Kind {
    Stdout = 0,
    Stderr = 1,
    /// A run or node event.
    Event = 2,
    /// The failure of an attempt or a node.
    Error = 3,
    /// An audit event.
    Audit = 4,
}

impl Kind {
    /// Returns the value for `kind:` in queries.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Stdout | Kind::Stderr => "log",
            Kind::Event => "event",
            Kind::Error => "error",
            Kind::Audit => "audit",
        }
    }

    /// Returns the value for `stream:` in queries, or `None` if this is not task output.
    pub fn stream(self) -> Option<&'static str> {
        match self {
            Kind::Stdout => Some("stdout"),
            Kind::Stderr => Some("stderr"),
            Kind::Event | Kind::Error | Kind::Audit => None,
        }
    }
}

impl Source {
    /// Returns the key that identifies this attempt's stream in a segment's chunk list, or `None` if this is
    /// not task output.
    pub fn stream_key(&self) -> Option<u64> {
        let stream_bit = match self.kind() {
            Kind::Stdout => 0,
            Kind::Stderr => 1,
            Kind::Event | Kind::Error | Kind::Audit => return None,
        };
        Some((self.attempt_handle << 1) | stream_bit)
    }
}

impl Fragment {
    /// Returns the stream offset just past the last byte.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.text.len() as u64)
    }

    /// Returns the stream offset of the last non-whitespace byte.
    pub(crate) fn last_non_whitespace(&self) -> u64 {
        self.offset.saturating_add(self.text.trim_ascii_end().len() as u64).saturating_sub(1)
    }

    pub fn weight(&self) -> Weight {
        let lines = memchr::memchr2_iter(b'\n', b'\r', &self.text).count() + 1;
        (self.encoded_len() + lines * LINE_WEIGHT) as u64
    }
}

impl Chunk {
    /// Groups fragments into as few chunks as possible, preserving their order.
    pub fn batch(fragments: impl IntoIterator<Item = Fragment>) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        let mut chunk = Chunk::default();
        let mut bytes = 0;
        for fragment in fragments {
            bytes += fragment.encoded_len();
            chunk.fragments.push(fragment);
            if bytes >= FULL_BYTES {
                chunks.push(std::mem::take(&mut chunk));
                bytes = 0;
            }
        }

        if bytes > 0 {
            chunks.push(chunk);
        }
        chunks
    }

    pub(crate) fn compress(&self) -> io::Result<Vec<u8>> {
        let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        compressor.compress(&self.encode_to_vec())
    }

    /// Decompresses and decodes a chunk. Returns `None` if the data is corrupt, and an error if it is intact but not a
    /// chunk that this release can read.
    pub(crate) fn decompress(compressed: &[u8]) -> Result<Option<Chunk>, Error> {
        let Ok(encoded) = zstd::bulk::decompress(compressed, DECOMPRESSED_BYTES_MAX) else { return Ok(None) };
        Ok(Some(Chunk::decode(encoded.as_slice())?))
    }
}
