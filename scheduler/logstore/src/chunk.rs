//! A chunk holds pieces of many logs of one tenant. Sealed, it is one zstd frame with a checksum, and never changes.
//!
//! The numbers of the fields are the format on the disk.

use std::io;

use prost::Message;

/// The most bytes of text in a piece. A longer line goes on in the next piece.
pub const PIECE_BYTES_MAX: usize = 64 << 10;
/// A chunk of this length takes no more pieces. To show one line, a reader unpacks its whole chunk.
const FULL_BYTES: usize = 192 << 10;
/// A frame that unpacks to more than this is no chunk.
const OPEN_BYTES_MAX: usize = 1 << 20;
/// What a line weighs beside its text. It takes about so many bytes in the index, however short it is.
const LINE_WEIGHT: usize = 32;

/// What limits count: bytes before compression, and some more for each line. The same line a million times takes almost no
/// room in a pack, but much time and much room in the index.
pub type Weight = u64;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Chunk {
    #[prost(message, repeated, tag = "1")]
    pub pieces: Vec<Piece>,
}

/// Lines of one source that were written at about the same time.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Piece {
    #[prost(message, required, tag = "1")]
    pub source: Source,
    /// The place of the first byte in its stream. For other kinds, a number that tells events of the same time apart.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// As it was written; not always UTF-8.
    #[prost(bytes = "vec", tag = "4")]
    pub text: Vec<u8>,
    /// The stream ends with this piece.
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// It is the end of the standard error of a task that failed, so its last line probably says why.
    #[prost(bool, tag = "6")]
    pub has_cause: bool,
}

/// Where lines come from. What does not apply is empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Source {
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    #[prost(string, tag = "2")]
    pub job: String,
    /// The full id.
    #[prost(string, tag = "3")]
    pub run: String,
    #[prost(string, tag = "4")]
    pub task: String,
    /// Only for the tasks of an array.
    #[prost(uint32, optional, tag = "5")]
    pub index: Option<u32>,
    /// Counted from 1.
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
    /// Something happened to a run or a node.
    Event = 2,
    /// An attempt or a node failed.
    Error = 3,
    /// Somebody did something.
    Audit = 4,
}

impl Kind {
    /// The word for `kind:` in queries.
    pub fn word(self) -> &'static str {
        match self {
            Kind::Stdout | Kind::Stderr => "log",
            Kind::Event => "event",
            Kind::Error => "error",
            Kind::Audit => "audit",
        }
    }

    /// The word for `stream:` in queries; `None` for what no task wrote.
    pub fn stream(self) -> Option<&'static str> {
        match self {
            Kind::Stdout => Some("stdout"),
            Kind::Stderr => Some("stderr"),
            Kind::Event | Kind::Error | Kind::Audit => None,
        }
    }
}

impl Source {
    /// Names a stream of an attempt in the lists of packs; `None` for what no task wrote.
    pub fn stream_key(&self) -> Option<u64> {
        self.kind().stream().map(|_| self.attempt_handle << 1 | u64::from(self.kind() == Kind::Stderr))
    }
}

impl Piece {
    /// The offset behind its last byte.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.text.len() as u64)
    }

    /// The offset of its last byte that is no white space.
    pub(crate) fn last_sign(&self) -> u64 {
        self.offset.saturating_add(self.text.trim_ascii_end().len() as u64).saturating_sub(1)
    }

    pub fn weight(&self) -> Weight {
        let lines = memchr::memchr2_iter(b'\n', b'\r', &self.text).count() + 1;
        (self.encoded_len() + lines * LINE_WEIGHT) as u64
    }
}

impl Chunk {
    /// Puts pieces into as few chunks as their length allows, in their order.
    pub fn gather(pieces: impl IntoIterator<Item = Piece>) -> Vec<Chunk> {
        let (mut chunks, mut chunk, mut bytes) = (Vec::new(), Chunk::default(), 0);
        for piece in pieces {
            bytes += piece.encoded_len();
            chunk.pieces.push(piece);
            if bytes >= FULL_BYTES {
                chunks.push(std::mem::take(&mut chunk));
                bytes = 0;
            }
        }
        chunks.extend((bytes > 0).then_some(chunk));
        chunks
    }

    pub(crate) fn seal(&self) -> io::Result<Vec<u8>> {
        let mut compressor = zstd::bulk::Compressor::new(zstd::DEFAULT_COMPRESSION_LEVEL)?;
        compressor.include_checksum(true)?;
        compressor.compress(&self.encode_to_vec())
    }

    /// `None` if the bytes are damaged.
    pub(crate) fn open(sealed: &[u8]) -> Option<Chunk> {
        Chunk::decode(&zstd::bulk::decompress(sealed, OPEN_BYTES_MAX).ok()?[..]).ok()
    }
}
