//! The client of the `berth-search` indexer. It runs as a separate process so that an index failure cannot
//! crash the server.
//!
//! The indexer reads the segments directly. It reads one JSON line per [`IndexRequest`], writes one per
//! [`IndexResponse`], and exits when its stdin is closed.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::query::Query;
use crate::results::SearchResults;
use crate::segment::SegmentId;

/// The name of the indexer binary.
pub const PROGRAM: &str = "berth-search";
/// The index directory, inside the segment directory.
pub const DIR: &str = "index";
/// The version of the indexer protocol and the index format. Change it whenever the messages or the index
/// fields change, or the rules for splitting lines and words, detecting log levels or grouping errors. An
/// index with another version is rebuilt, and an indexer with another version refuses to start.
pub const FORMAT: &str = "2";
/// An indexer that takes longer than this to respond is considered hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a response beyond the request's own timeout.
const GRACE: Duration = Duration::from_millis(500);

/// Returns the path of the file that requests a purge. The indexer normally only marks the lines of deleted segments.
/// While this file exists, it rewrites the index without them, and then deletes the file.
pub fn purge_request_path(segments_dir: &Path) -> PathBuf {
    segments_dir.join(DIR).join("purge")
}

/// The number of indexed bytes of each segment.
pub type Coverage = BTreeMap<SegmentId, u32>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IndexRequest {
    pub query: Query,
    /// An empty result set for the indexer to fill.
    pub results: SearchResults,
    /// The search returns partial results after this time.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IndexResponse {
    /// The matches within the indexed part of each segment, which `covered` describes.
    pub results: SearchResults,
    pub covered: Coverage,
}

impl IndexRequest {
    /// Returns the response that an empty index would give.
    pub fn empty_response(&self) -> IndexResponse {
        IndexResponse { results: self.results.clone(), covered: Coverage::new() }
    }
}

/// A running indexer. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// When the outstanding request was sent, if there is one.
    pending_since: Option<Instant>,
}

impl Process {
    /// Starts the indexer for a segment directory.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned.
    pub fn start(program: &Path, segments_dir: &Path) -> io::Result<Process> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(program);
        command
            .arg(FORMAT)
            .arg(segments_dir)
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs));
        // Use a separate process group so that Ctrl-C reaches only the server.
        Ok(Process {
            child: command.process_group(0).spawn()?,
            socket: BufReader::new(ours),
            pending_since: None,
        })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a request. Returns `None` if the response is late or an earlier one is still outstanding.
    ///
    /// # Errors
    /// Fails if the indexer has exited or is hung. Do not use this `Process` afterwards.
    pub fn query_index(&mut self, request: &IndexRequest) -> io::Result<Option<IndexResponse>> {
        if self.pending_since.is_some() && self.receive(Duration::from_millis(1))?.is_none() {
            return Ok(None);
        }
        self.socket.get_mut().write_all((serde_json::to_string(request)? + "\n").as_bytes())?;
        self.pending_since = Some(Instant::now());
        Ok(self
            .receive(request.timeout + GRACE)?
            .map(|response| serde_json::from_slice(&response))
            .transpose()?)
    }

    /// Returns the indexing progress.
    ///
    /// # Errors
    /// See [`Process::query_index`].
    pub fn covered(&mut self) -> io::Result<Option<Coverage>> {
        let query = Query { clauses: Vec::new(), time_ms: 0..0 };
        Ok(self
            .query_index(&IndexRequest {
                query,
                results: SearchResults::new(0, None),
                timeout: Duration::ZERO,
            })?
            .map(|response| response.covered))
    }

    /// Reads one response line, or returns `None` on timeout.
    fn receive(&mut self, timeout: Duration) -> io::Result<Option<Vec<u8>>> {
        let mut response = Vec::new();
        self.socket.get_ref().set_read_timeout(Some(timeout))?;
        match self.socket.read_until(b'\n', &mut response) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(self.pending_since.take().map(|_| response)),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            Err(_) if self.pending_since.is_some_and(|at| at.elapsed() > RESPONSE_TIMEOUT) => {
                Err(io::ErrorKind::TimedOut.into())
            }
            Err(_) => Ok(None),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
