//! Pumps a container's output from the engine into the attempt's segments, each byte once.
//!
//! The engine can repeat its log from a given instant. A cursor on disk holds a message of each stream and
//! the offset at which it begins, and the segments tell how far the stream was written. So after any
//! interruption, the pump knows which bytes it has already. If the engine has dropped that message meanwhile,
//! because its own log is limited, readers see a gap.

use std::fs;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_shim::launch::secrets::Values;
use berth_shim::log::{LOG_DIR, Stream, Writer};
use berth_shim::progress::{Marks, Tracker};
use berth_shim::record::{Error as RecordError, Fields, LogEnds, LogSizes, Record};
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptions;
use futures_util::StreamExt;
use tokio::net::UnixDatagram;
use tokio::time::{sleep, timeout};

use super::container::permissions::said;
use super::engine::Engine;

/// How often the cursor is written, at most.
const CURSOR_EVERY: Duration = Duration::from_secs(2);
/// The longest time between two pieces of the rest of a log.
const REST: Duration = Duration::from_secs(10);
/// How long the pump tries to read the rest of a log, with interruptions. The end of the attempt waits for
/// it.
const REST_MAX: Duration = Duration::from_secs(30);
/// How soon after an interruption the log is read again.
const RETRY: Duration = Duration::from_secs(1);
/// The cursor's file, in the directory of the segments.
const CURSOR_FILE: &str = "engine.rec";

/// The log of one container.
#[derive(Debug)]
pub(super) struct OutputLog {
    cursor_path: PathBuf,
    tracks: [Track; 2],
    saved: Option<Instant>,
    /// The attempt's directory.
    dir: PathBuf,
    marks: Marks,
    progress: Tracker,
}

impl OutputLog {
    /// Goes on where an earlier pump stopped. Without a log directory, the output is dropped.
    pub(super) fn resume(dir: &Path, sizes: LogSizes) -> OutputLog {
        let cursor_path = dir.join(LOG_DIR).join(CURSOR_FILE);
        if let Err(error) = fs::create_dir_all(dir.join(LOG_DIR)) {
            tracing::error!(dir = %dir.display(), %error, "the log directory cannot be made");
        }
        let Cursor(places) = Cursor::read(&cursor_path).ok().flatten().unwrap_or_default();
        let track = |stream, place| Track::new(dir, stream, sizes, place);
        let [stdout, stderr] = places;
        let tracks = [track(Stream::Stdout, stdout), track(Stream::Stderr, stderr)];
        let (dir, marks, progress) = (dir.to_owned(), Marks::default(), Tracker::resume(dir));
        OutputLog { cursor_path, tracks, saved: None, dir, marks, progress }
    }

    /// Shows these secrets to nobody in what the container says of its progress.
    pub(super) fn hide(&mut self, secrets: Values) {
        self.progress.hide(secrets);
    }

    /// How many bytes the disk did not take.
    pub(super) fn lost(&self) -> u64 {
        self.tracks.iter().map(|track| track.writer.lost()).sum()
    }

    /// Pumps until this future is dropped. It does not notice the end of the container. Makes the socket of its progress
    /// anew if there is none from its start.
    pub(super) async fn follow(
        &mut self,
        engine: &Engine,
        container: &str,
        socket: Option<std::os::unix::net::UnixDatagram>,
    ) {
        let socket = socket.map_or_else(|| berth_shim::hear_at(&said(&self.dir)), Ok);
        let socket = socket.and_then(UnixDatagram::from_std);
        if let Err(error) = &socket {
            tracing::warn!(container, %error, "the container cannot say how far it is");
        }
        let socket = socket.ok();
        loop {
            let _ = self.session(engine, container, (true, socket.as_ref())).await;
            sleep(RETRY).await;
        }
    }

    /// Where the streams end now, including the bytes that were lost.
    pub(super) fn ends(&self) -> LogEnds {
        let [stdout, stderr] = self.tracks.each_ref().map(|track| Some(track.writer.offset()));
        LogEnds { stdout, stderr }
    }

    /// Pumps the rest of the log of a container that is over. What the engine does not deliver in time
    /// becomes a gap.
    pub(super) async fn take_rest(&mut self, engine: &Engine, container: &str) {
        let deadline = Instant::now() + REST_MAX;
        while self.session(engine, container, (false, None)).await.is_none() {
            let gone = engine.inspect(container).await.is_err_and(|error| error.is_absent());
            if gone || Instant::now() >= deadline {
                tracing::warn!(container, "the end of the container's log could not be read");
                self.lose_rest();
                break;
            }
            sleep(RETRY).await;
        }
        self.progress.save(&self.dir, true);
        self.save();
    }

    /// Leaves a gap at the end of both streams, because it is not known which of them went on, and how far.
    pub(super) fn lose_rest(&mut self) {
        self.tracks.iter_mut().for_each(|track| track.writer.skip_unknown());
    }

    /// Reads the log once; `None` when it was interrupted. If it is to follow, the container still runs, and may say something at its
    /// socket.
    async fn session(
        &mut self,
        engine: &Engine,
        container: &str,
        (follow, socket): (bool, Option<&UnixDatagram>),
    ) -> Option<()> {
        let client = engine.client().ok()?;
        self.tracks.iter_mut().for_each(Track::rewind);
        // A stream without a message in the cursor had none before those of the other stream. The engine
        // stamps the two streams in two threads, so their sequence can be slightly wrong.
        let known = self.tracks.iter().map(|track| track.place.time).filter(|time| *time > 0);
        let since = (known.min().unwrap_or(0) / 1_000_000_000 - 1).max(0);
        let options = LogsOptions {
            follow,
            stdout: true,
            stderr: true,
            timestamps: true,
            since: i32::try_from(since).unwrap_or(0),
            ..Default::default()
        };
        let mut messages = client.logs(container, Some(options));
        loop {
            // While the container runs, silence means nothing.
            let next = match follow {
                true => tokio::select! {
                    next = messages.next() => next,
                    socket = heard(socket) => {
                        berth_shim::hear(|buffer| socket.try_recv(buffer), &mut self.progress);
                        self.progress.save(&self.dir, false);
                        continue;
                    }
                    () = sleep(RETRY), if self.progress.due_in_ms().is_some() => {
                        self.progress.save(&self.dir, false);
                        continue;
                    }
                },
                false => timeout(REST, messages.next()).await.ok()?,
            };
            let Some(message) = next else { return Some(()) };
            self.take(message.ok()?);
        }
    }

    fn take(&mut self, message: LogOutput) {
        let (track, message) = match message {
            LogOutput::StdOut { message } | LogOutput::Console { message } => (0, message),
            LogOutput::StdErr { message } => (1, message),
            LogOutput::StdIn { .. } => return,
        };
        let fresh = self.tracks[track].take(&message);
        if track == 0 {
            self.marks.find(fresh).into_iter().for_each(|said| self.progress.take(said));
            self.progress.save(&self.dir, false);
        }
        if self.saved.is_none_or(|saved| saved.elapsed() >= CURSOR_EVERY) {
            self.save();
        }
    }

    fn save(&mut self) {
        self.saved = Some(Instant::now());
        let cursor = Cursor(self.tracks.each_ref().map(|track| track.place));
        // The cursor need not be durable, because no container goes on after a loss of power. If it is old or
        // absent, the pump only reads more of the engine's log again.
        let draft = self.cursor_path.with_extension("tmp");
        let _ = fs::write(&draft, cursor.encode()).and_then(|()| fs::rename(&draft, &self.cursor_path));
    }
}

/// Waits until something was said at a socket.
async fn heard(socket: Option<&UnixDatagram>) -> &UnixDatagram {
    match socket {
        Some(socket) if socket.readable().await.is_ok() => socket,
        _ => pending().await,
    }
}

/// A message, and the offset in the stream at which it begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    /// The engine's timestamp of the message, in nanoseconds since the epoch; 0 before the first message.
    time: i64,
    /// The offset of the first message with this timestamp.
    offset: u64,
}

/// One stream between the engine and its segments.
#[derive(Debug)]
struct Track {
    writer: Writer,
    place: Position,
    /// The offset of the next message; `None` until the first one of a session has come.
    at: Option<u64>,
}

impl Track {
    fn new(dir: &Path, stream: Stream, sizes: LogSizes, place: Position) -> Track {
        let writer = Writer::resume(dir, stream, sizes).unwrap_or_else(|error| {
            tracing::error!(dir = %dir.display(), %error, "the log cannot be gone on with");
            Writer::new(dir, stream, sizes)
        });
        Track { writer, place, at: None }
    }

    /// Prepares for a log that the engine repeats from this position or an earlier one.
    fn rewind(&mut self) {
        self.at = None;
    }

    /// Writes a message, and returns the part of it that was not written before.
    fn take<'a>(&mut self, message: &'a [u8]) -> &'a [u8] {
        let (time, bytes) = split(message);
        let time = time.unwrap_or(self.place.time);
        let at = match self.at {
            Some(at) => at,
            None if time < self.place.time => return &[],
            None if time == self.place.time || self.place.time == 0 => self.place.offset,
            // The engine has dropped the message of the cursor, and perhaps others with it. This message is
            // newer.
            None => {
                self.writer.skip_unknown();
                self.writer.offset()
            }
        };
        if time != self.place.time {
            self.place = Position { time, offset: at };
        }
        let known = usize::try_from(self.writer.offset().saturating_sub(at)).unwrap_or(usize::MAX);
        let fresh = bytes.get(known..).unwrap_or_default();
        self.writer.write(fresh);
        self.at = Some(at + u64::try_from(bytes.len()).expect("lengths fit in 64 bits"));
        fresh
    }
}

/// Splits what the engine sends into the timestamp and the message.
fn split(message: &[u8]) -> (Option<i64>, &[u8]) {
    let space = message.iter().take(64).position(|&byte| byte == b' ');
    let parsed = space.and_then(|space| {
        let time: jiff::Timestamp = std::str::from_utf8(&message[..space]).ok()?.parse().ok()?;
        Some((i64::try_from(time.as_nanosecond()).ok()?, &message[space + 1..]))
    });
    parsed.map_or((None, message), |(time, rest)| (Some(time), rest))
}

/// The positions of both streams, as they are on disk.
#[derive(Debug, Default)]
struct Cursor([Position; 2]);

impl Record for Cursor {
    const KIND: &'static str = "engine-log";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        let [stdout, stderr] = self.0;
        fields.put("stdout_time", stdout.time);
        fields.put("stdout_offset", stdout.offset);
        fields.put("stderr_time", stderr.time);
        fields.put("stderr_offset", stderr.offset);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, RecordError> {
        let stdout = Position { time: fields.need("stdout_time")?, offset: fields.need("stdout_offset")? };
        let stderr = Position { time: fields.need("stderr_time")?, offset: fields.need("stderr_offset")? };
        Ok(Cursor([stdout, stderr]))
    }
}

#[cfg(test)]
mod tests;
