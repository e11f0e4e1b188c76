//! Copies a container's output from the engine into the attempt's log segments, each byte exactly once.
//!
//! The engine can replay its log from a timestamp. An on-disk cursor stores a message timestamp and its byte
//! offset for each stream, and the segments show how much has been written. After any interruption, this
//! identifies the bytes that were already copied. If the engine has since rotated that message out of its own
//! log, readers see a gap.
//!
//! For example, the cursor says that the message of time T starts at offset 1,000, and the segments end at
//! 1,250. The replay drops the messages before T, counts offsets from 1,000, and skips 250 bytes before it
//! writes again. The cursor may thus lag behind the segments, and is saved only every few seconds.
//!
//! The task's secrets are masked on the way. That keeps all offsets, but holds back bytes that could start a secret.

use std::fs;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_mask::Matcher;
use berth_shim::fault;
use berth_shim::log::{LOG_DIR, Stream, Writer};
use berth_shim::progress::{MarkerScanner, Tracker};
use berth_shim::record::{LogEnds, LogSizes, Record};
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptions;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::net::UnixDatagram;
use tokio::time::{sleep, timeout};

use super::container::permissions::progress_dir;
use super::encryption::Decryption;
use super::engine::Engine;
use crate::executor::Kind;
use crate::secrets::Secrets;

/// Minimum interval between cursor writes.
const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the engine may stay silent while it sends the log of an exited container. It reads the log from its
/// start to find the first message, which takes minutes on an overloaded host.
const DRAIN_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// How long failed requests for that log are repeated while none yields new output. The attempt's result is not
/// reported until draining ends.
const DRAIN_RETRY_PERIOD: Duration = Duration::from_secs(30);
/// Delay before reading the log again after an interruption.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Name of the file in the log directory that records how much of the engine's log has been copied.
const CURSOR_FILE: &str = "engine.rec";
/// How far into a log entry to look for the end of its timestamp.
const TIMESTAMP_BYTES_MAX: usize = 64;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The log of one container.
#[derive(Debug)]
pub(super) struct OutputLog {
    cursor_path: PathBuf,
    /// False until the saved cursor has been read.
    has_cursor: bool,
    streams: [StreamState; 2],
    saved: Option<Instant>,
    /// The attempt's directory.
    dir: PathBuf,
    marks: MarkerScanner,
    progress: Tracker,
    /// The store and the attempt's name in it, until the secrets to mask have been read.
    unread_secrets: Option<(Secrets, String)>,
    matcher: Arc<Matcher>,
    decryption: Decryption,
}

impl OutputLog {
    /// Resumes from the saved cursor. If the log directory cannot be created, output is discarded.
    pub(super) fn resume(dir: &Path, sizes: LogSizes) -> OutputLog {
        let cursor_path = dir.join(LOG_DIR).join(CURSOR_FILE);
        if let Err(error) = fault::retry_briefly(|| fs::create_dir_all(dir.join(LOG_DIR))) {
            tracing::error!(dir = %dir.display(), %error, "cannot create log directory");
        }

        let streams = [Stream::Stdout, Stream::Stderr]
            .map(|stream| StreamState::new(dir, stream, sizes, Position::default()));

        let mut log = OutputLog {
            cursor_path,
            has_cursor: false,
            unread_secrets: None,
            matcher: Arc::default(),
            decryption: Decryption::default(),
            streams,
            saved: None,
            dir: dir.to_owned(),
            marks: MarkerScanner::default(),
            progress: Tracker::resume(dir),
        };
        // After an error, `find_ends` tries again.
        let _ = log.read_cursor();
        log
    }

    /// Makes the output of a new container follow that of the attempt's earlier ones.
    pub(super) fn begin_container(mut self) -> io::Result<()> {
        self.find_ends()?;

        for stream in &mut self.streams {
            stream.position = Position { time: 0, offset: stream.writer.offset() };
        }
        self.write_cursor()
    }

    /// Finds out how much of each stream is on disk. Until then, new output cannot be told from replayed output.
    fn find_ends(&mut self) -> io::Result<()> {
        self.read_cursor()?;
        self.streams.iter_mut().try_for_each(|stream| stream.writer.find_end())
    }

    fn read_cursor(&mut self) -> io::Result<()> {
        if self.has_cursor {
            return Ok(());
        }

        let Cursor(positions) = Cursor::find(&self.cursor_path)?.unwrap_or_default();
        self.streams.iter_mut().zip(positions).for_each(|(stream, position)| stream.position = position);
        self.has_cursor = true;
        Ok(())
    }

    /// Masks the secrets of the attempt called `name`. Nothing is copied until they can be read.
    pub(super) fn masking(self, secrets: &Secrets, name: &str) -> OutputLog {
        OutputLog { unread_secrets: Some((secrets.clone(), name.to_owned())), ..self }
    }

    /// Returns what recognizes the attempt's secrets.
    pub(super) fn matcher(&mut self) -> io::Result<Arc<Matcher>> {
        if let Some((secrets, name)) = &self.unread_secrets {
            let decryption = Decryption::of(&self.dir, secrets.dir(Kind::Container, name)?.as_ref())?;
            self.mask(secrets.get(Kind::Container, name)?.matcher());
            self.decryption = decryption;
        }
        Ok(Arc::clone(&self.matcher))
    }

    fn mask(&mut self, matcher: Matcher) {
        self.matcher = Arc::new(matcher);
        self.unread_secrets = None;

        self.progress.mask_secrets(Arc::clone(&self.matcher));
        for stream in &mut self.streams {
            stream.writer.mask(Arc::clone(&self.matcher), None);
        }
    }

    fn save_progress(&mut self, is_final: bool) {
        self.progress.save(&self.dir, is_final);
    }

    /// Returns the number of bytes that could not be written to disk.
    pub(super) fn lost(&self) -> u64 {
        self.streams.iter().map(|track| track.writer.lost()).sum()
    }

    /// Copies output until the future is dropped. It does not detect the container's exit. Binds a new
    /// progress socket if `socket` is `None`.
    pub(super) async fn follow(
        &mut self,
        engine: &Engine,
        container: &str,
        socket: Option<std::os::unix::net::UnixDatagram>,
    ) {
        let socket = match socket {
            Some(socket) => Ok(socket),
            None => berth_shim::hear_at(&progress_dir(&self.dir)),
        };
        let socket = socket.and_then(UnixDatagram::from_std);
        if let Err(error) = &socket {
            tracing::warn!(container, %error, "cannot bind progress socket");
        }

        let socket = socket.ok();
        loop {
            // However the request ends, the next one resumes from the cursor.
            let _ = self.read_once(engine, container, true, socket.as_ref()).await;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the end offset of each stream, including lost bytes, if it is known.
    pub(super) fn ends(&self) -> LogEnds {
        let [stdout, stderr] = self.streams.each_ref().map(|track| track.writer.end());
        LogEnds { stdout, stderr }
    }

    /// Copies the remaining log of an exited container. If the engine stops delivering it, the rest becomes a
    /// gap.
    pub(super) async fn drain(&mut self, engine: &Engine, container: &str) {
        let mut deadline = Instant::now() + DRAIN_RETRY_PERIOD;
        let mut ends = self.ends();
        while self.read_once(engine, container, false, None).await.is_none() {
            if self.ends() != ends {
                ends = self.ends();
                deadline = Instant::now() + DRAIN_RETRY_PERIOD;
            }

            let gone = engine.inspect(container).await.is_err_and(|error| error.is_not_found());
            if gone || Instant::now() >= deadline {
                tracing::warn!(container, "cannot read the end of the container's log");
                self.mark_truncated();
                break;
            }
            sleep(RETRY_DELAY).await;
        }

        if matches!(self.decryption, Decryption::KeyLost) {
            self.mark_truncated();
        }
        self.streams.iter_mut().for_each(|stream| stream.writer.flush());
        self.save_progress(true);
        self.save();
    }

    /// Appends a line of Berth's own to stderr. The log must have been drained.
    pub(super) fn append_message(&mut self, message: &str) {
        let [_, stderr] = &mut self.streams;
        stderr.writer.write(format!("berth: {message}\n").as_bytes());
        stderr.writer.flush();
    }

    /// Marks the end of the log as lost. A gap is appended to both streams, because it is unknown which of
    /// them had more output, or how much.
    pub(super) fn mark_truncated(&mut self) {
        self.streams.iter_mut().for_each(|track| track.writer.skip_unknown());
    }

    /// Copies the engine's log using a single request. Returns `None` if the request is interrupted. If
    /// `follow` is set, the container is still running and may also report progress on `socket`.
    async fn read_once(
        &mut self,
        engine: &Engine,
        container: &str,
        follow: bool,
        socket: Option<&UnixDatagram>,
    ) -> Option<()> {
        if let Err(error) = self.matcher().and_then(|_| self.find_ends()) {
            // The output stays in the engine's log until the caller tries again.
            tracing::debug!(container, %error, "cannot read the attempt's secrets or the end of its log");
            return None;
        }

        if matches!(self.decryption, Decryption::KeyLost) {
            return Some(());
        }

        let client = engine.client().ok()?;
        self.streams.iter_mut().for_each(StreamState::rewind);

        let options = LogsOptions {
            follow,
            stdout: true,
            stderr: true,
            timestamps: true,
            since: self.replay_start_seconds(),
            ..Default::default()
        };

        let mut messages = client.logs(container, Some(options));
        loop {
            // No timeout while the container runs: it may simply have no output.
            let next = if follow {
                tokio::select! {
                    next = messages.next() => next,
                    socket = readable(socket) => {
                        berth_shim::drain_datagrams(|buffer| socket.try_recv(buffer), &mut self.progress);
                        self.save_progress(false);
                        continue;
                    }
                    () = sleep(RETRY_DELAY), if self.progress.due_in_ms().is_some() => {
                        self.save_progress(false);
                        continue;
                    }
                }
            } else {
                timeout(DRAIN_READ_TIMEOUT, messages.next()).await.ok()?
            };

            let Some(message) = next else { return Some(()) };
            self.append(message.ok()?);
        }
    }

    /// Returns the Unix time from which the engine must replay its log.
    fn replay_start_seconds(&self) -> i32 {
        // Replay from just before the earliest saved position. A stream without a saved position had no
        // messages before then. The margin is needed because the engine timestamps each stream in its own
        // thread, so timestamps can be slightly out of order.
        let known = self.streams.iter().map(|track| track.position.time).filter(|time| *time > 0);
        let earliest_seconds = known.min().unwrap_or(0) / NANOS_PER_SECOND;
        let since = (earliest_seconds - 1).max(0);
        i32::try_from(since).unwrap_or(0)
    }

    fn append(&mut self, message: LogOutput) {
        let [stdout, stderr] = &mut self.streams;
        match message {
            LogOutput::StdOut { message } | LogOutput::Console { message } => {
                let (time, line) = split(&message);
                let decrypted = self.decryption.decrypt(line);
                let new_bytes = stdout.append(time, decrypted.as_deref().unwrap_or(line));
                for report in self.marks.scan(new_bytes) {
                    self.progress.apply(report);
                }
                self.save_progress(false);
            }
            LogOutput::StdErr { message } => {
                let (time, line) = split(&message);
                stderr.append(time, self.decryption.decrypt(line).as_deref().unwrap_or(line));
            }
            LogOutput::StdIn { .. } => return,
        }

        if self.saved.is_none_or(|saved| saved.elapsed() >= CURSOR_SAVE_INTERVAL) {
            self.save();
        }
    }

    fn save(&mut self) {
        self.saved = Some(Instant::now());
        if self.has_cursor
            && let Err(error) = self.write_cursor()
        {
            tracing::debug!(path = %self.cursor_path.display(), %error, "cannot save the log cursor");
        }
    }

    fn write_cursor(&self) -> io::Result<()> {
        let cursor = Cursor(self.streams.each_ref().map(|track| track.position));

        // No fsync is needed, because containers do not survive a power loss. A stale or missing cursor only
        // causes more of the engine's log to be replayed.
        let temp_path = self.cursor_path.with_extension("tmp");
        fs::write(&temp_path, cursor.encode())?;
        fs::rename(&temp_path, &self.cursor_path)
    }
}

/// Waits until the socket is readable. Never completes if there is no socket.
async fn readable(socket: Option<&UnixDatagram>) -> &UnixDatagram {
    if let Some(socket) = socket
        && socket.readable().await.is_ok()
    {
        return socket;
    }
    pending().await
}

/// A message's timestamp and its start offset in the stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    /// The engine's timestamp of the message, in nanoseconds since the epoch; 0 before the first message.
    #[serde(rename = "time")]
    time: i64,
    /// The offset of the first message with this timestamp.
    #[serde(rename = "offset")]
    offset: u64,
}

/// Tracks how much of one output stream has been copied.
#[derive(Debug)]
struct StreamState {
    writer: Writer,
    position: Position,
    /// Offset of the next message. `None` until the first message of a request arrives.
    at: Option<u64>,
    /// The timestamp of the previous message.
    time: i64,
}

impl StreamState {
    fn new(dir: &Path, stream: Stream, sizes: LogSizes, position: Position) -> StreamState {
        let writer = Writer::resume(dir, stream, sizes).unwrap_or_else(|error| {
            tracing::error!(dir = %dir.display(), %error, "cannot resume log");
            Writer::resume_later(dir, stream, sizes)
        });
        StreamState { writer, position, at: None, time: 0 }
    }

    /// Resets the read offset before the engine replays its log from the saved position or an earlier one.
    fn rewind(&mut self) {
        self.at = None;
    }

    /// Returns the offset of the first byte that the writer has not received.
    fn copied(&self) -> u64 {
        self.writer.offset() + self.writer.held_bytes()
    }

    /// Writes the part of a message that has not been written yet, and returns that part.
    fn append<'a>(&mut self, time: Option<i64>, bytes: &'a [u8]) -> &'a [u8] {
        let previous_time = if self.at.is_some() { self.time } else { self.position.time };
        let time = time.unwrap_or(previous_time);

        // Find the message's offset in the stream. At the start of a replay, that is unknown until the
        // message at the saved position arrives. Older messages have been copied already.
        let at = match self.at {
            Some(at) => at,
            None if time < self.position.time => return &[],
            None if time == self.position.time || self.position.time == 0 => self.position.offset,
            // This message is newer than the saved position, so the engine has rotated the message at that
            // position, and possibly others, out of its log.
            None => {
                self.writer.skip_unknown();
                self.writer.offset()
            }
        };

        // The position must not pass bytes that are held back, because a restarted agent has to read them again.
        if time != previous_time && at <= self.writer.offset() {
            self.position = Position { time, offset: at };
        }
        self.time = time;

        let already_written = usize::try_from(self.copied().saturating_sub(at)).unwrap_or(usize::MAX);
        let new_bytes = bytes.get(already_written..).unwrap_or_default();
        self.writer.write(new_bytes);
        self.at = Some(at + u64::try_from(bytes.len()).expect("lengths fit in 64 bits"));
        new_bytes
    }
}

/// Splits an engine log entry into its timestamp and message.
fn split(message: &[u8]) -> (Option<i64>, &[u8]) {
    let Some(space) = message.iter().take(TIMESTAMP_BYTES_MAX).position(|&byte| byte == b' ') else {
        return (None, message);
    };

    match parse_time_ns(&message[..space]) {
        Some(time) => (Some(time), &message[space + 1..]),
        None => (None, message),
    }
}

/// Parses an RFC 3339 timestamp into nanoseconds since the epoch.
fn parse_time_ns(text: &[u8]) -> Option<i64> {
    let time: jiff::Timestamp = std::str::from_utf8(text).ok()?.parse().ok()?;
    i64::try_from(time.as_nanosecond()).ok()
}

/// The on-disk positions of both streams.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Cursor([Position; 2]);

impl Record for Cursor {
    const KIND: &'static str = "engine-log";
}

#[cfg(test)]
mod tests;
