//! `berth exec`: runs a command inside a running task, with the task's user, files, network and limits.
//!
//! ```text
//! agent --spec, input, size--> helper --fork--> the command, in the task's namespaces
//!       <--- output, exit ----
//! ```
//! Each exec session has its own helper process, another instance of the `berth` binary, because a process
//! cannot leave the namespaces that it has entered. The helper's stdin is a socket that carries frames: one
//! byte for the type, the body length as a little-endian `u32`, and the body.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};

use crate::log::Stream;
use crate::record::Record;

pub(crate) use helper::serve;

mod helper;
mod relay;

/// Runs the shim as the helper process for `berth exec`. The next argument is the attempt's directory.
pub const EXEC_FLAG: &str = "--visit";
/// Length of a frame header in bytes.
pub const HEADER_LEN: usize = 5;
/// Maximum length of a frame body in bytes.
pub const BODY_MAX: usize = 1 << 20;

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resize {
    #[serde(rename = "rows")]
    pub rows: u16,
    #[serde(rename = "columns")]
    pub columns: u16,
}

/// The command to run in an exec session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSpec {
    /// The program and its arguments.
    #[serde(rename = "command")]
    pub command: Vec<String>,
    /// Additional environment variables, which take precedence over the task's.
    #[serde(rename = "environment")]
    pub environment: Vec<(String, String)>,
    /// The size of the pseudoterminal; `None` to run without one.
    #[serde(rename = "terminal")]
    pub terminal: Option<Resize>,
}

/// A message between the agent and the exec helper.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The command to run. This is the first frame that the agent sends.
    Spec(ExecSpec),
    Input(Vec<u8>),
    EndOfInput,
    /// The client's terminal was resized.
    Resize(Resize),
    /// The command is running.
    Started,
    Output(Stream, Vec<u8>),
    /// Final frame: the command exited with this code.
    Exited(i32),
    /// Final frame: the command could not be started.
    Failed(String),
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Frame::Spec(spec) => frame(1, &spec.encode()),
            Frame::Input(bytes) => frame(2, bytes),
            Frame::EndOfInput => frame(3, &[]),
            Frame::Resize(Resize { rows, columns }) => {
                frame(4, &[rows.to_le_bytes(), columns.to_le_bytes()].concat())
            }
            Frame::Output(Stream::Stdout, bytes) => frame(5, bytes),
            Frame::Output(Stream::Stderr, bytes) => frame(6, bytes),
            Frame::Exited(code) => frame(7, &code.to_le_bytes()),
            Frame::Failed(reason) => frame(8, reason.as_bytes()),
            Frame::Started => frame(9, &[]),
        }
    }

    /// Returns the body length from a header.
    ///
    /// # Errors
    /// Returns an error if the length exceeds [`BODY_MAX`].
    pub fn length(header: [u8; HEADER_LEN]) -> io::Result<usize> {
        let [_, length @ ..] = header;
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if length > BODY_MAX { Err(malformed()) } else { Ok(length) }
    }

    /// Decodes a frame from its header and body.
    ///
    /// # Errors
    /// Returns an error if the frame type is unknown or the body is malformed.
    pub fn decode(header: [u8; HEADER_LEN], body: Vec<u8>) -> io::Result<Frame> {
        let number = |at: usize| body.get(at..at + 2).map(|two| u16::from_le_bytes([two[0], two[1]]));
        Ok(match header[0] {
            1 => Frame::Spec(ExecSpec::decode(&body).map_err(io::Error::other)?),
            2 => Frame::Input(body),
            3 => Frame::EndOfInput,
            4 => {
                let (rows, columns) = number(0).zip(number(2)).ok_or_else(malformed)?;
                Frame::Resize(Resize { rows, columns })
            }
            5 => Frame::Output(Stream::Stdout, body),
            6 => Frame::Output(Stream::Stderr, body),
            7 => Frame::Exited(i32::from_le_bytes(body.try_into().map_err(|_| malformed())?)),
            8 => Frame::Failed(String::from_utf8(body).map_err(|_| malformed())?),
            9 => Frame::Started,
            _ => return Err(malformed()),
        })
    }

    /// Reads the next frame, or returns `None` at EOF.
    fn read(from: &mut impl Read) -> io::Result<Option<Frame>> {
        let mut header = [0; HEADER_LEN];
        match from.read_exact(&mut header) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let mut body = vec![0; Frame::length(header)?];
        from.read_exact(&mut body)?;
        Frame::decode(header, body).map(Some)
    }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("frame bodies are shorter than 4 GiB");
    let mut frame = vec![kind];
    frame.extend(length.to_le_bytes());
    frame.extend(body);
    frame
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed exec frame")
}

impl Record for ExecSpec {
    const KIND: &'static str = "visit";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_invalid_ones_are_rejected() {
        let terminal = Some(Resize { rows: 24, columns: 300 });
        let environment = vec![("TERM".to_owned(), "a=b".to_owned())];
        let spec = ExecSpec { command: vec!["sh".into(), "two\nlines".into()], environment, terminal };
        let frames = [
            Frame::Spec(spec),
            Frame::Input(b"ls\n".to_vec()),
            Frame::EndOfInput,
            Frame::Resize(Resize { rows: 1, columns: 65_535 }),
            Frame::Output(Stream::Stdout, vec![0, 255]),
            Frame::Output(Stream::Stderr, Vec::new()),
            Frame::Started,
            Frame::Exited(-1),
            Frame::Failed("why".to_owned()),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
        let mut rest = &bytes[..];
        for frame in frames {
            assert_eq!(Frame::read(&mut rest).unwrap(), Some(frame));
        }
        assert_eq!(Frame::read(&mut rest).unwrap(), None);
        for invalid in
            [&[99, 0, 0, 0, 0][..], &[2, 255, 255, 255, 255], &[4, 1, 0, 0, 0, 0], &[2, 5, 0, 0, 0, 1]]
        {
            assert!(Frame::read(&mut &*invalid).is_err(), "{invalid:?}");
        }
    }
}
