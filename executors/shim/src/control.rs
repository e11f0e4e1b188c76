//! The shim's control socket, which the local agent uses to query and stop the task.
//!
//! A frame consists of the remaining length as a little-endian `u32`, a version byte, a kind byte, and a body
//! of at most [`BODY_MAX`] bytes. Shims outlive agents, so new releases may only add kinds and fields. A shim
//! rejects unknown versions and kinds.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

use crate::process::Pidfd;

pub(crate) use server::Server;

mod server;

/// The socket's name in the attempt directory.
pub const SOCKET: &str = "control";
/// The frame format version.
pub const VERSION: u8 = 1;
/// Maximum length of a frame body in bytes.
pub const BODY_MAX: usize = 4096;
/// The client's read and write timeout.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A request to a shim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Queries the task's status.
    Status,
    /// Sends the stop signal now, and kills the whole task after the grace period.
    Stop { grace_ms: u64 },
}

/// A shim's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The request succeeded.
    Done,
    /// The task's status, as lines of `key value`: `state running|stopping`, `pid N`.
    Status(String),
    /// The request was rejected for this reason.
    Rejected(String),
}

impl Request {
    fn encode(self) -> Vec<u8> {
        match self {
            Request::Status => frame(1, b""),
            Request::Stop { grace_ms } => frame(3, grace_ms.to_string().as_bytes()),
        }
    }

    /// Parses a frame without its length prefix.
    fn decode(frame: &[u8]) -> Result<Request, String> {
        let (kind, body) = parse_frame(frame)?;
        let invalid = || format!("invalid body for frame kind {kind}");
        match kind {
            1 => Ok(Request::Status),
            3 => body.parse().map(|grace_ms| Request::Stop { grace_ms }).map_err(|_| invalid()),
            _ => Err(format!("unknown frame kind {kind}")),
        }
    }
}

impl Reply {
    fn encode(&self) -> Vec<u8> {
        match self {
            Reply::Done => frame(128, b""),
            Reply::Status(text) => frame(129, text.as_bytes()),
            Reply::Rejected(cause) => frame(130, cause.as_bytes()),
        }
    }

    fn decode(frame: &[u8]) -> Result<Reply, String> {
        let (kind, body) = parse_frame(frame)?;
        match kind {
            128 => Ok(Reply::Done),
            129 => Ok(Reply::Status(body.to_owned())),
            130 => Ok(Reply::Rejected(body.to_owned())),
            _ => Err(format!("unknown frame kind {kind}")),
        }
    }
}

/// A connection to a shim.
#[derive(Debug)]
pub struct Client(UnixStream);

impl Client {
    /// Connects to the shim of the attempt in `dir`.
    ///
    /// # Errors
    /// Returns `NotFound` or `ConnectionRefused` if the shim has not started listening or has exited.
    pub fn connect(dir: &Path) -> io::Result<Client> {
        // Socket paths are limited to 108 bytes, so connect through `/proc/self/fd`.
        let dir_fd = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir)?;
        let stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", dir_fd.as_raw_fd()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Client(stream))
    }

    /// Returns a pidfd for the process at the other end of the socket, which is the shim unless it has
    /// exited.
    ///
    /// # Errors
    /// Returns an error if the process has exited, or file descriptors are exhausted.
    pub fn shim(&self) -> io::Result<Pidfd> {
        Pidfd::open(getsockopt(&self.0, PeerCredentials)?.pid())
    }

    /// Sends a request without waiting for the response.
    ///
    /// # Errors
    /// Returns an error if the shim has exited.
    pub fn send(&mut self, request: Request) -> io::Result<()> {
        self.0.write_all(&request.encode())
    }

    /// Sends a request and waits up to two seconds for the response.
    ///
    /// # Errors
    /// Returns an error if the shim has exited, timed out, or sent an invalid frame.
    pub fn call(&mut self, request: Request) -> io::Result<Reply> {
        self.send(request)?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let length = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
        if length > BODY_MAX + 2 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the shim's response is too long"));
        }
        let mut frame = vec![0; length];
        self.0.read_exact(&mut frame)?;
        Reply::decode(&frame).map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))
    }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let body = &body[..body.len().min(BODY_MAX)];
    let length = u32::try_from(body.len() + 2).expect("the body is truncated to BODY_MAX");
    let mut frame = length.to_le_bytes().to_vec();
    frame.extend_from_slice(&[VERSION, kind]);
    frame.extend_from_slice(body);
    frame
}

/// Returns the kind and the body of a frame.
fn parse_frame(frame: &[u8]) -> Result<(u8, &str), String> {
    match frame {
        [VERSION, kind, body @ ..] => std::str::from_utf8(body)
            .map(|body| (*kind, body))
            .map_err(|_| "the frame body is not valid UTF-8".to_owned()),
        [version, _, ..] => Err(format!("unsupported version {version}; this shim supports {VERSION}")),
        _ => Err("the frame is too short".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shim of an earlier release may still be running.
    #[test]
    fn frames_keep_their_bytes() {
        assert_eq!(Request::Status.encode(), b"\x02\0\0\0\x01\x01");
        assert_eq!(Request::Stop { grace_ms: 250 }.encode(), b"\x05\0\0\0\x01\x03250");
        assert_eq!(Reply::Done.encode(), b"\x02\0\0\0\x01\x80");
        assert_eq!(Reply::Status("pid 7".into()).encode(), b"\x07\0\0\0\x01\x81pid 7");
        assert_eq!(Reply::Rejected("no".into()).encode(), b"\x04\0\0\0\x01\x82no");
    }

    #[test]
    fn requests_and_replies_round_trip() {
        for request in [Request::Status, Request::Stop { grace_ms: 2000 }] {
            assert_eq!(Request::decode(&request.encode()[4..]), Ok(request));
        }
        for reply in [Reply::Done, Reply::Status("state running\n".into()), Reply::Rejected("no".into())] {
            assert_eq!(Reply::decode(&reply.encode()[4..]), Ok(reply));
        }
    }

    #[test]
    fn rejects_unknown_version_and_kind() {
        assert!(Request::decode(&[9, 1]).unwrap_err().contains("version 9"));
        assert!(Request::decode(&[VERSION, 77]).unwrap_err().contains("kind 77"));
        assert!(Request::decode(&[VERSION, 3, b'x']).is_err());
        assert!(Request::decode(&[]).is_err());
    }
}
