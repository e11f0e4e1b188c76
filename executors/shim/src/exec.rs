//! `berth exec`: runs a user's command next to a task, with the task's user, files, network and limits.
//!
//! ```text
//! agent --order, input, size--> visit --fork--> the program, in the namespaces of the task
//!       <---- output, end -----
//! ```
//! Each visit has a process of its own, the `berth` binary again, because a process cannot leave the namespaces that it has
//! entered. Its standard input is a socket. A frame on it is a byte for its kind, the length of its body as a little-endian
//! u32, and the body.

use std::io::{self, Read};

use crate::log::Stream;
use crate::record::{Error, Fields, Record};

pub(crate) use helper::receive;

mod helper;
mod relay;

/// Stands in place of the attempt's directory, which is the next argument.
pub const VISIT: &str = "--visit";
/// The length of what comes before the body of a frame.
pub const HEAD: usize = 5;
/// The most bytes in the body of a frame.
pub const BODY_MAX: usize = 1 << 20;

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub rows: u16,
    pub columns: u16,
}

/// What a visitor runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecSpec {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Variables beside those of the task, and before them.
    pub environment: Vec<(String, String)>,
    /// The size of the program's terminal; `None` if it has none.
    pub terminal: Option<Size>,
}

/// What is said between the agent and the process of a visit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The first one of the agent.
    Order(ExecSpec),
    Input(Vec<u8>),
    EndOfInput,
    /// The visitor's terminal has another size now.
    Size(Size),
    /// The program runs.
    Begun,
    Output(Stream, Vec<u8>),
    /// The last one: the program is over, with this exit code.
    Ended(i32),
    /// The last one: there was no program, for this reason.
    Failed(String),
}

impl Frame {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Frame::Order(order) => frame(1, &order.encode()),
            Frame::Input(bytes) => frame(2, bytes),
            Frame::EndOfInput => frame(3, &[]),
            Frame::Size(Size { rows, columns }) => {
                frame(4, &[rows.to_le_bytes(), columns.to_le_bytes()].concat())
            }
            Frame::Output(Stream::Stdout, bytes) => frame(5, bytes),
            Frame::Output(Stream::Stderr, bytes) => frame(6, bytes),
            Frame::Ended(code) => frame(7, &code.to_le_bytes()),
            Frame::Failed(why) => frame(8, why.as_bytes()),
            Frame::Begun => frame(9, &[]),
        }
    }

    /// The length of the body that follows.
    ///
    /// # Errors
    /// It is longer than any.
    pub fn length(head: [u8; HEAD]) -> io::Result<usize> {
        let [_, length @ ..] = head;
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if length > BODY_MAX { Err(malformed()) } else { Ok(length) }
    }

    /// # Errors
    /// It is none.
    pub fn decode(head: [u8; HEAD], body: Vec<u8>) -> io::Result<Frame> {
        let number = |at: usize| body.get(at..at + 2).map(|two| u16::from_le_bytes([two[0], two[1]]));
        Ok(match head[0] {
            1 => Frame::Order(ExecSpec::decode(&body).map_err(io::Error::other)?),
            2 => Frame::Input(body),
            3 => Frame::EndOfInput,
            4 => {
                let (rows, columns) = number(0).zip(number(2)).ok_or_else(malformed)?;
                Frame::Size(Size { rows, columns })
            }
            5 => Frame::Output(Stream::Stdout, body),
            6 => Frame::Output(Stream::Stderr, body),
            7 => Frame::Ended(i32::from_le_bytes(body.try_into().map_err(|_| malformed())?)),
            8 => Frame::Failed(String::from_utf8(body).map_err(|_| malformed())?),
            9 => Frame::Begun,
            _ => return Err(malformed()),
        })
    }

    /// Reads the next frame; `None` at the end.
    fn read(from: &mut impl Read) -> io::Result<Option<Frame>> {
        let mut head = [0; HEAD];
        match from.read_exact(&mut head) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let mut body = vec![0; Frame::length(head)?];
        from.read_exact(&mut body)?;
        Frame::decode(head, body).map(Some)
    }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("bodies are short");
    let mut frame = vec![kind];
    frame.extend(length.to_le_bytes());
    frame.extend(body);
    frame
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "what was said of a visit makes no sense")
}

impl Record for ExecSpec {
    const KIND: &'static str = "visit";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        for argument in &self.command {
            fields.put("arg", argument);
        }
        for (key, value) in &self.environment {
            fields.put("env", format_args!("{key}={value}"));
        }
        fields.put_some("rows", self.terminal.map(|size| size.rows));
        fields.put_some("columns", self.terminal.map(|size| size.columns));
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, Error> {
        let environment = fields.all("env").filter_map(|line| line.split_once('='));
        let size = fields.get("rows")?.zip(fields.get("columns")?);
        Ok(ExecSpec {
            command: fields.all("arg").map(str::to_owned).collect(),
            environment: environment.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            terminal: size.map(|(rows, columns)| Size { rows, columns }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_frame_reads_back_and_what_is_none_is_refused() {
        let terminal = Some(Size { rows: 24, columns: 300 });
        let environment = vec![("TERM".to_owned(), "a=b".to_owned())];
        let order = ExecSpec { command: vec!["sh".into(), "two\nlines".into()], environment, terminal };
        let frames = [
            Frame::Order(order),
            Frame::Input(b"ls\n".to_vec()),
            Frame::EndOfInput,
            Frame::Size(Size { rows: 1, columns: 65_535 }),
            Frame::Output(Stream::Stdout, vec![0, 255]),
            Frame::Output(Stream::Stderr, Vec::new()),
            Frame::Begun,
            Frame::Ended(-1),
            Frame::Failed("why".to_owned()),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
        let mut rest = &bytes[..];
        for frame in frames {
            assert_eq!(Frame::read(&mut rest).unwrap(), Some(frame));
        }
        assert_eq!(Frame::read(&mut rest).unwrap(), None);
        for wrong in
            [&[99, 0, 0, 0, 0][..], &[2, 255, 255, 255, 255], &[4, 1, 0, 0, 0, 0], &[2, 5, 0, 0, 0, 1]]
        {
            assert!(Frame::read(&mut &*wrong).is_err(), "{wrong:?}");
        }
    }
}
