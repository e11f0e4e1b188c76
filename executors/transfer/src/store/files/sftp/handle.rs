//! Handles to open remote files and directories, with pipelined reads and writes.
//!
//! Waiting for each response before the next request would limit a transfer to one chunk per round trip.
//! Instead, `Session::send` starts a request and `Session::receive` waits for its response, which lets reads
//! and writes keep a sliding window of requests in flight.

use std::collections::VecDeque;
use std::ops::Range;

use russh_sftp::extensions::FSYNC;
use russh_sftp::protocol::{FileAttributes, Handle, OpenFlags, SftpHandle, StatusCode};

use super::error::{SftpError, invalid_response, unless};
use super::session::{Attributes, Session};
use crate::error::{Error, Kind};

/// Maximum number of bytes in flight per file. This is enough to saturate a high-latency network link.
const MAX_IN_FLIGHT_BYTES: usize = 2 << 20;
/// Maximum memory for the listing of one directory, which is about two million names.
const MAX_DIRECTORY_BYTES: usize = 160 << 20;

/// How a file is opened. A mode applies if the file is created, and the server applies its umask to it.
#[derive(Debug, Clone, Copy)]
pub(super) enum OpenMode {
    Read,
    /// Write to an existing file.
    Write,
    /// Create the file if it does not exist.
    Create {
        mode: Option<u32>,
    },
    /// Create or truncate the file.
    Truncate {
        mode: Option<u32>,
    },
    /// Create the file or append to it.
    Append,
}

#[derive(Debug)]
pub(super) struct FileHandle<'a> {
    session: &'a Session,
    handle: SftpHandle,
    /// False once a close request has been sent, so that `drop` does not send another.
    is_open: bool,
}

impl Session {
    /// Lists a directory in arbitrary order. In names, the library replaces invalid UTF-8 with U+FFFD.
    pub(super) fn read_dir(&self, path: &str) -> Result<Vec<(String, Attributes)>, SftpError> {
        let dir = FileHandle::new(self, self.request(self.client.opendir(path))?);
        let mut found = Vec::new();
        let mut bytes = 0;
        while let Some(page) = unless(StatusCode::Eof, self.request(self.client.readdir(&dir.handle)))? {
            for file in page.files {
                bytes += size_of::<(String, Attributes)>() + file.filename.len();
                if !matches!(file.filename.as_str(), "." | "..") {
                    found.push((file.filename, Attributes::from(file.attrs)));
                }
            }

            if bytes > MAX_DIRECTORY_BYTES {
                let message = format!("cannot read directory {path}: it has too many entries; split it");
                return Err(SftpError::Fatal(Error::new(Kind::Rejected, message)));
            }
        }
        Ok(found)
    }

    pub(super) fn open_file(&self, path: &str, mode: OpenMode) -> Result<FileHandle<'_>, SftpError> {
        let create = OpenFlags::WRITE | OpenFlags::CREATE;
        let (flags, permissions) = match mode {
            OpenMode::Read => (OpenFlags::READ, None),
            OpenMode::Write => (OpenFlags::WRITE, None),
            OpenMode::Create { mode } => (create, mode),
            OpenMode::Truncate { mode } => (create | OpenFlags::TRUNCATE, mode),
            OpenMode::Append => (create | OpenFlags::APPEND, None),
        };

        let attributes = FileAttributes { permissions, ..FileAttributes::empty() };
        let handle = self.request(self.client.open(path, flags, attributes))?;
        Ok(FileHandle::new(self, handle))
    }
}

impl<'a> FileHandle<'a> {
    fn new(session: &'a Session, Handle { handle, .. }: Handle) -> FileHandle<'a> {
        FileHandle { session, handle, is_open: true }
    }

    /// Fills the buffer. Returns `false` on a premature EOF.
    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, SftpError> {
        let session = self.session;
        let chunk = self.session.read_chunk;
        let length = buffer.len();
        let send = |range: Range<usize>| {
            let length = u32::try_from(range.len()).unwrap_or(u32::MAX);
            (session.send(session.client.read(&self.handle, offset + range.start as u64, length)), range)
        };

        let mut ranges = (0..length).step_by(chunk).map(|start| start..length.min(start + chunk));
        let mut in_flight: VecDeque<_> =
            ranges.by_ref().take(MAX_IN_FLIGHT_BYTES / chunk).map(send).collect();
        while let Some((pending, range)) = in_flight.pop_front() {
            let Some(response) = unless(StatusCode::Eof, session.receive(pending))? else { return Ok(false) };
            if response.data.is_empty() || response.data.len() > range.len() {
                return Err(invalid_response());
            }

            let end = range.start + response.data.len();
            buffer[range.start..end].copy_from_slice(&response.data);

            // Short reads are allowed, so request the remainder.
            let next = if end < range.end { Some(end..range.end) } else { ranges.next() };
            in_flight.extend(next.map(send));
        }
        Ok(true)
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), SftpError> {
        let session = self.session;
        let chunk = self.session.write_chunk;
        let mut requests = (offset..)
            .step_by(chunk)
            .zip(bytes.chunks(chunk))
            .map(|(offset, bytes)| session.send(session.client.write(&self.handle, offset, bytes.to_vec())));

        // The iterator sends each request as it yields it. Fill the window, then send one more for each response.
        let mut in_flight: VecDeque<_> = requests.by_ref().take(MAX_IN_FLIGHT_BYTES / chunk).collect();
        while let Some(pending) = in_flight.pop_front() {
            session.receive(pending)?;
            in_flight.extend(requests.next());
        }
        Ok(())
    }

    pub(super) fn stat(&self) -> Result<Attributes, SftpError> {
        Ok(self.session.request(self.session.client.fstat(&self.handle))?.attrs.into())
    }

    /// Sets the access and modification times of `times` if the server allows that, flushes the file to disk
    /// and closes it, all in one round trip.
    pub(super) fn finish(mut self, times: Attributes) -> Result<(), SftpError> {
        let session = self.session;
        let client = &self.session.client;
        let atime = Some(times.accessed);
        let mtime = Some(times.modified);
        let attributes = FileAttributes { atime, mtime, ..FileAttributes::empty() };

        let times_set = session.send(client.fsetstat(&self.handle, attributes));
        let synced = session.supports(FSYNC).then(|| session.send(client.fsync(&self.handle)));
        self.is_open = false;
        let closed = session.send(client.close(&self.handle));

        // A server may refuse to set times. A lost connection is noticed in the requests that follow.
        let _ = session.receive(times_set);
        if let Some(synced) = synced {
            session.receive(synced)?;
        }
        session.receive(closed)?;
        Ok(())
    }

    /// Flushes the file to disk, if the server supports the fsync extension.
    pub(super) fn sync(&self) -> Result<(), SftpError> {
        if self.session.supports(FSYNC) {
            self.session.request(self.session.client.fsync(&self.handle))?;
        }
        Ok(())
    }

    /// Closes a file that was written. Some servers report a failed write only now.
    pub(super) fn close(mut self) -> Result<(), SftpError> {
        self.is_open = false;
        self.session.request(self.session.client.close(&self.handle)).map(drop)
    }
}

impl Drop for FileHandle<'_> {
    fn drop(&mut self) {
        if self.is_open {
            // Send the request without waiting for its response.
            drop(self.session.send(self.session.client.close(&self.handle)));
        }
    }
}
