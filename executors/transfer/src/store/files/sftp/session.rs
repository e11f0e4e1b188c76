//! One SFTP connection, which many threads share: a blocking interface to `russh-sftp`, which speaks version 3
//! of the protocol (draft-ietf-secsh-filexfer-02).

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use russh_sftp::client::error::Error as ClientError;
use russh_sftp::client::{Config, RawSftpSession};
use russh_sftp::extensions::LIMITS;
use russh_sftp::protocol::{FileAttributes, Packet, StatusCode};
use rustix::fs::FileType;
use tokio::time::timeout;

use super::adapter::{MAX_PACKET_SIZE, adapt};
use super::error::unless;
use super::error::{SftpError, Status, invalid_response};
use super::partial::hidden_sibling;
use super::ssh::{Link, Ssh};
use crate::error::{Error, Kind};
use crate::store::files::walk::PARTIAL_SUFFIX;
use crate::task::progress;

/// Timeout for the response to a request. It can be long, because SSH keepalives detect a dead server sooner.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which a waiting request checks that the connection is still open.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of bytes per read or write request that every server supports. Many servers advertise larger
/// limits.
const DEFAULT_CHUNK: usize = 32 << 10;
const MIN_CHUNK: usize = 1 << 10;
const MAX_CHUNK: usize = 255 << 10;
const POSIX_RENAME: &str = "posix-rename@openssh.com";

pub(super) struct Session {
    pub(super) client: RawSftpSession,
    link: Link,
    is_lost: AtomicBool,
    /// Protocol extensions that the server supports, with their versions.
    extensions: HashMap<String, String>,
    /// Bytes per read request.
    pub(super) read_chunk: usize,
    /// Bytes per write request.
    pub(super) write_chunk: usize,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("extensions", &self.extensions).finish_non_exhaustive()
    }
}

/// A request that has been sent. Dropping it discards the response.
pub(super) struct Pending<'a, T>(Pin<Box<dyn Future<Output = Result<T, ClientError>> + 'a>>);

/// Whether a path that names a symlink stands for the link or for its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Symlinks {
    Follow,
    NoFollow,
}

impl Session {
    pub(super) fn open(ssh: &Ssh) -> Result<Session, SftpError> {
        let (link, stream) = ssh.open()?;
        let stream = adapt(stream, &link.runtime);
        let config = Config {
            max_packet_len: MAX_PACKET_SIZE,
            request_timeout_secs: RESPONSE_TIMEOUT.as_secs(),
            ..Config::default()
        };
        let mut session = Session {
            client: link.block_on(async { RawSftpSession::new_with_config(stream, config) }),
            link,
            is_lost: AtomicBool::new(false),
            extensions: HashMap::new(),
            read_chunk: DEFAULT_CHUNK,
            write_chunk: DEFAULT_CHUNK,
        };

        session.extensions = match session.request(session.client.init()) {
            Ok(version) => version.extensions,
            Err(_) if session.link.responds() => {
                let message = format!(
                    "cannot start SFTP at {}: the server sent data that is not SFTP; check that its login \
                     scripts print nothing",
                    ssh.address()
                );
                return Err(SftpError::Fatal(Error::new(Kind::AccessDenied, message)));
            }
            Err(error) => return Err(error),
        };

        if session.supports(LIMITS) {
            let limits = session.request(session.client.limits())?;
            session.read_chunk = chunk_size(limits.max_read_len);
            session.write_chunk = chunk_size(limits.max_write_len);
        }
        Ok(session)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Relaxed) || self.link.is_closed()
    }

    pub(super) fn supports(&self, extension: &str) -> bool {
        self.extensions.contains_key(extension)
    }

    /// Sends a request without waiting for its response. Requests reach the server in the order of the calls.
    pub(super) fn send<'a, T: 'a>(
        &self,
        request: impl Future<Output = Result<T, ClientError>> + 'a,
    ) -> Pending<'a, T> {
        let mut request = Box::pin(request);

        // The library queues a request when it is first polled.
        let first_poll =
            self.link.block_on(async { request.as_mut().poll(&mut Context::from_waker(Waker::noop())) });
        match first_poll {
            Poll::Ready(response) => Pending(Box::pin(std::future::ready(response))),
            Poll::Pending => Pending(request),
        }
    }

    /// Waits for the response to a request.
    pub(super) fn receive<T>(&self, pending: Pending<'_, T>) -> Result<T, SftpError> {
        self.request(pending.0)
    }

    /// Sends a request and waits for its response.
    pub(super) fn request<T>(
        &self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, SftpError> {
        // The library does not fail a request that was queued just as the connection broke.
        let response = self.link.block_on(async {
            let mut request = std::pin::pin!(request);
            loop {
                match timeout(POLL_INTERVAL, &mut request).await {
                    Ok(response) => return Some(response),
                    Err(_) if self.is_lost() => return None,
                    Err(_) => {}
                }
            }
        });

        let cause = match response {
            Some(Ok(response)) => return Ok(response),
            Some(Err(ClientError::Status(status))) => {
                return Err(SftpError::Status(Status {
                    code: status.status_code,
                    message: status.error_message,
                }));
            }
            Some(Err(ClientError::Timeout)) => "the server is not responding",
            Some(Err(ClientError::UnexpectedPacket)) => "the server sent an invalid response",
            Some(Err(_)) | None => "the connection was lost",
        };

        self.is_lost.store(true, Relaxed);
        Err(SftpError::Lost(cause.to_owned()))
    }

    pub(super) fn stat(&self, path: &str, symlinks: Symlinks) -> Result<Attributes, SftpError> {
        let response = match symlinks {
            Symlinks::Follow => self.request(self.client.stat(path)),
            Symlinks::NoFollow => self.request(self.client.lstat(path)),
        };
        Ok(Attributes::from(response?.attrs))
    }

    pub(super) fn read_link(&self, path: &str) -> Result<String, SftpError> {
        let target = self.request(self.client.readlink(path))?.files.pop();
        Ok(target.ok_or_else(invalid_response)?.filename)
    }

    /// Returns the absolute path without symlinks.
    pub(super) fn real_path(&self, path: &str) -> Result<String, SftpError> {
        let resolved = self.request(self.client.realpath(path))?.files.pop();
        Ok(resolved.ok_or_else(invalid_response)?.filename)
    }

    /// Creates a directory. The server applies its umask to `mode`.
    pub(super) fn create_dir(&self, path: &str, mode: Option<u32>) -> Result<(), SftpError> {
        let attributes = FileAttributes { permissions: mode, ..FileAttributes::empty() };
        self.request(self.client.mkdir(path, attributes)).map(drop)
    }

    pub(super) fn set_mode(&self, path: &str, mode: u32) -> Result<(), SftpError> {
        let attributes = FileAttributes { permissions: Some(mode), ..FileAttributes::empty() };
        self.request(self.client.setstat(path, attributes)).map(drop)
    }

    pub(super) fn remove(&self, path: &str) -> Result<(), SftpError> {
        self.request(self.client.remove(path)).map(drop)
    }

    pub(super) fn remove_dir(&self, path: &str) -> Result<(), SftpError> {
        self.request(self.client.rmdir(path)).map(drop)
    }

    /// Renames a file, replacing any existing destination. This is atomic if the server has `posix-rename`.
    pub(super) fn rename(&self, from: &str, to: &str) -> Result<(), SftpError> {
        if self.supports(POSIX_RENAME) {
            return self.posix_rename(from, to);
        }

        let rename = |from: &str, to: &str| self.request(self.client.rename(from, to)).map(drop);
        let aside = hidden_sibling(to, "replaced", PARTIAL_SUFFIX);
        let refusal = match rename(from, to) {
            Ok(()) => {
                // An interrupted attempt may have moved the old file aside. Usually there is nothing to remove.
                let _ = self.remove(&aside);
                return Ok(());
            }
            // Version 3 has no status for an existing destination.
            Err(SftpError::Status(status)) if status.code == StatusCode::Failure => status,
            renamed => return renamed,
        };
        if !self.stat(to, Symlinks::NoFollow).is_ok_and(|found| !found.is_dir()) {
            return Err(SftpError::Status(refusal));
        }

        // The refusal may have had another reason, so the old file is only moved aside until the new one is in
        // place. An interrupted attempt may have left that name in use.
        unless(StatusCode::NoSuchFile, self.remove(&aside))?;
        rename(to, &aside)?;
        if let Err(error) = rename(from, to) {
            rename(&aside, to)?;
            return Err(error);
        }

        if self.remove(&aside).is_err() {
            progress::warn(&format!("cannot delete {aside}, which holds the previous content of {to}"));
        }
        Ok(())
    }

    fn posix_rename(&self, from: &str, to: &str) -> Result<(), SftpError> {
        let arguments =
            russh_sftp::ser::to_bytes(&PosixRename { from, to }).map_err(|_| invalid_response())?;

        self.request(async {
            match self.client.extended(POSIX_RENAME, arguments.into()).await? {
                Packet::Status(status) if status.status_code == StatusCode::Ok => Ok(()),
                Packet::Status(status) => Err(status.into()),
                _ => Err(ClientError::UnexpectedPacket),
            }
        })
    }
}

#[derive(serde::Serialize)]
struct PosixRename<'a> {
    from: &'a str,
    to: &'a str,
}

/// Converts a limit of the server, where 0 means unknown.
fn chunk_size(limit: u64) -> usize {
    match usize::try_from(limit) {
        Ok(0) | Err(_) => DEFAULT_CHUNK,
        Ok(limit) => limit.clamp(MIN_CHUNK, MAX_CHUNK),
    }
}

/// The attributes of a remote file. Times are in seconds since the Unix epoch. What the server omits is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Attributes {
    pub(super) size: u64,
    /// The file type and permissions.
    pub(super) mode: Option<u32>,
    pub(super) accessed: u32,
    pub(super) modified: u32,
    /// True if the server omitted the size or the modification time.
    pub(super) is_incomplete: bool,
}

impl From<FileAttributes> for Attributes {
    fn from(attributes: FileAttributes) -> Attributes {
        Attributes {
            size: attributes.size.unwrap_or_default(),
            mode: attributes.permissions,
            accessed: attributes.atime.unwrap_or_default(),
            modified: attributes.mtime.unwrap_or_default(),
            is_incomplete: attributes.size.is_none() || attributes.mtime.is_none(),
        }
    }
}

impl Attributes {
    pub(super) fn file_type(&self) -> FileType {
        match FileType::from_raw_mode(self.mode.unwrap_or_default()) {
            // Some servers set no type bits for regular files.
            FileType::Unknown => FileType::RegularFile,
            known => known,
        }
    }

    pub(super) fn is_dir(&self) -> bool {
        self.file_type() == FileType::Directory
    }
}
