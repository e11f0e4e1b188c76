//! Framing: a type byte, the length of the body as a big-endian `u32`, and the body, which is JSON.

use std::borrow::Cow;
use std::io::{self, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, Row};

/// Maximum length of a body. It leaves room for a 16 MiB document with escapes or in hexadecimal.
pub const MAX_FRAME_BYTES: u32 = 64 << 20;

const CONTROL: u8 = b'C';
const ROWS: u8 = b'R';
const ERROR: u8 = b'E';

/// One frame. `M` is [`crate::Request`] towards a connector, and [`crate::Reply`] from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame<'a, M> {
    Control(M),
    Rows(Cow<'a, [Row]>),
    Error(Error),
}

impl<M: Serialize + DeserializeOwned> Frame<'_, M> {
    /// Reads a frame. Returns `None` if the stream ends before its first byte.
    ///
    /// # Errors
    /// `UnexpectedEof` if the frame is incomplete, and `InvalidData` if it is malformed or too long.
    pub fn read(from: &mut impl Read) -> io::Result<Option<Self>> {
        let mut tag = [0];
        match from.read_exact(&mut tag) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            result => result?,
        }
        Ok(Some(match tag[0] {
            CONTROL => Frame::Control(read_body(from)?),
            ROWS => Frame::Rows(read_body(from)?),
            ERROR => Frame::Error(read_body(from)?),
            other => return Err(invalid(format!("unknown frame type `{}`", other.escape_ascii()))),
        }))
    }

    /// Writes and flushes the frame.
    ///
    /// # Errors
    /// `InvalidData`, with nothing written, if the body is longer than [`MAX_FRAME_BYTES`].
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let (tag, body) = match self {
            Frame::Control(message) => (CONTROL, serde_json::to_vec(message)?),
            Frame::Rows(rows) => (ROWS, serde_json::to_vec(rows)?),
            Frame::Error(error) => (ERROR, serde_json::to_vec(error)?),
        };
        let length = check_length(u32::try_from(body.len()).unwrap_or(u32::MAX))?;
        to.write_all(&[&[tag][..], &length.to_be_bytes()].concat())?;
        to.write_all(&body)?;
        to.flush()
    }
}

fn read_body<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut body = vec![0; check_length(u32::from_be_bytes(length))? as usize];
    from.read_exact(&mut body)?;
    serde_json::from_slice(&body).map_err(|error| invalid(format!("malformed frame: {error}")))
}

fn check_length(length: u32) -> io::Result<u32> {
    if length <= MAX_FRAME_BYTES {
        return Ok(length);
    }
    Err(invalid(format!("a frame is longer than {} MiB", MAX_FRAME_BYTES >> 20)))
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Reply;

    #[test]
    fn truncated_frame_is_never_taken_for_the_end_of_the_stream() {
        let frame = Frame::<Reply>::Rows(vec![vec![None, Some(String::new())]].into());
        let mut bytes = Vec::new();
        frame.write(&mut bytes).unwrap();
        assert_eq!(bytes, b"R\0\0\0\x0b[[null,\"\"]]");
        assert_eq!(Frame::read(&mut &bytes[..]).unwrap(), Some(frame));
        assert_eq!(Frame::<Reply>::read(&mut &bytes[..0]).unwrap(), None);
        for length in 1..bytes.len() {
            let error = Frame::<Reply>::read(&mut &bytes[..length]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn rejects_stray_output_and_long_frames() {
        for mut bytes in [&b"hello\n"[..], b"Connecting...\n", b"C\0\0\0\x02{}"] {
            assert_eq!(Frame::<Reply>::read(&mut bytes).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
