//! One connection to an SFTP server, over which many requests are under way at a time.
//!
//! ```text
//! threads ──requests──> queue ──> server
//!    ▲                              │
//!    └──── by number ── Waiting <───┘
//! ```

use std::collections::{HashMap, HashSet};
use std::mem;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;

use super::error::{SftpError, senseless};
use super::packet::*;
use super::ssh::Ssh;
use crate::error::{Error, Kind};

/// The version of the protocol. The first answer has it where all others have the number of their request.
const PROTOCOL: u32 = 3;
/// How long an answer may take. That a server is there at all is looked at more often.
const ANSWER_MAX: Duration = Duration::from_secs(600);
/// The longest answer that makes sense.
const PACKET_MAX: usize = 1 << 20;
/// What all servers read and write at a time. Many take more, and say so.
const CHUNK: usize = 32 << 10;
const CHUNK_MIN: u64 = 1 << 10;
const CHUNK_MAX: u64 = 255 << 10;

/// What comes when the shell of the user prints something before the file service begins.
const NOISE: &str = "it says something that is no SFTP: does a login print any text there?";

const RENAME_OVER: &str = "posix-rename@openssh.com";
const LIMITS: &str = "limits@openssh.com";
pub(super) const FSYNC: &str = "fsync@openssh.com";

/// Those who wait for answers, by the numbers of their requests. They get `None` when the connection is lost.
#[derive(Debug, Default)]
struct Waiting {
    by_id: Mutex<HashMap<u32, SyncSender<Option<Answer>>>>,
    /// Why the connection is lost.
    lost: OnceLock<&'static str>,
}

impl Waiting {
    fn by_id(&self) -> MutexGuard<'_, HashMap<u32, SyncSender<Option<Answer>>>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lose(&self, why: &'static str) {
        let mut by_id = self.by_id();
        self.lost.get_or_init(|| why);
        for waiting in mem::take(&mut *by_id).into_values() {
            let _ = waiting.try_send(None);
        }
    }
}

/// Makes answers of the bytes that come, and hands them out.
struct Reader {
    waiting: Arc<Waiting>,
    bytes: Vec<u8>,
}

impl Reader {
    fn take(&mut self, more: &[u8]) {
        self.bytes.extend_from_slice(more);
        let mut at = 0;
        while let Some(head) = self.bytes.get(at..at + 9) {
            let number = |at: usize| u32::from_be_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
            let (length, kind, id) = (number(0) as usize, head[4], number(5));
            if !(5..=PACKET_MAX).contains(&length) {
                self.waiting.lose(NOISE);
                self.bytes.clear();
                return;
            }
            let Some(body) = self.bytes.get(at + 9..at + 4 + length) else { break };
            // Nobody waits when a file was closed.
            if let Some(waiting) = self.waiting.by_id().remove(&id) {
                // There is room for as many answers as there are requests.
                let _ = waiting.try_send(Some(Answer { id, kind, body: body.to_vec() }));
            }
            at += 4 + length;
        }
        self.bytes.drain(..at);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.waiting.lose("the connection was lost");
    }
}

#[derive(Debug)]
pub(super) struct Session {
    queue: mpsc::Sender<Vec<u8>>,
    waiting: Arc<Waiting>,
    next_id: AtomicU32,
    /// What the server knows beyond the protocol.
    extensions: HashSet<String>,
    pub(super) read_max: usize,
    pub(super) write_max: usize,
}

impl Session {
    pub(super) fn open(ssh: &Ssh) -> Result<Session, SftpError> {
        let waiting = Arc::new(Waiting::default());
        let mut reader = Reader { waiting: waiting.clone(), bytes: Vec::new() };
        let queue = ssh.open(move |bytes| reader.take(bytes))?;
        let mut session = Session {
            queue,
            waiting,
            next_id: AtomicU32::new(PROTOCOL),
            extensions: HashSet::new(),
            read_max: CHUNK,
            write_max: CHUNK,
        };
        let hello = session.ask(Request::new(INIT)).map_err(|error| match session.waiting.lost.get() {
            Some(&NOISE) => SftpError::Fatal(Error::new(Kind::Access, format!("{}: {NOISE}", ssh.address()))),
            _ => error,
        })?;
        let mut fields = hello.of(VERSION)?;
        while let (Some(name), Some(_)) = (fields.bytes(), fields.bytes()) {
            session.extensions.insert(String::from_utf8_lossy(name).into_owned());
        }
        if session.knows(LIMITS) {
            let limits = session.ask(Request::new(EXTENDED).bytes(LIMITS.as_bytes()))?;
            let mut fields = limits.of(EXTENDED_REPLY)?;
            let [_, read, write] = [fields.long(), fields.long(), fields.long()].map(|limit| {
                let limit = limit.filter(|limit| *limit > 0).unwrap_or(CHUNK as u64);
                usize::try_from(limit.clamp(CHUNK_MIN, CHUNK_MAX)).unwrap_or(CHUNK)
            });
            (session.read_max, session.write_max) = (read, write);
        }
        Ok(session)
    }

    pub(super) fn is_lost(&self) -> bool {
        self.waiting.lost.get().is_some()
    }

    pub(super) fn knows(&self, extension: &str) -> bool {
        self.extensions.contains(extension)
    }

    /// Asks, and waits for the answer.
    pub(super) fn ask(&self, request: Request) -> Result<Answer, SftpError> {
        let questions = Questions::new(self, 1);
        questions.ask(request)?;
        questions.answer()
    }

    /// Sends a request whose answer nobody needs.
    pub(super) fn tell(&self, request: Request) {
        let id = self.next_id.fetch_add(1, Relaxed);
        let _ = self.queue.blocking_send(request.finish(id));
    }

    /// What is at a path. A link is one, and not what it leads to, unless it is followed.
    pub(super) fn look(&self, path: &str, follow: bool) -> Result<Attributes, SftpError> {
        let kind = if follow { STAT } else { LSTAT };
        let answer = self.ask(Request::new(kind).bytes(path.as_bytes()))?;
        answer.of(ATTRIBUTES)?.attributes().ok_or_else(senseless)
    }

    pub(super) fn make_folder(&self, path: &str) -> Result<(), SftpError> {
        self.ask(Request::new(MKDIR).bytes(path.as_bytes()).no_attributes())?.done()
    }

    pub(super) fn remove(&self, path: &str) -> Result<(), SftpError> {
        self.ask(Request::new(REMOVE).bytes(path.as_bytes()))?.done()
    }

    /// Gives a file another name, also if there is a file of that name.
    pub(super) fn rename(&self, from: &str, to: &str) -> Result<(), SftpError> {
        if self.knows(RENAME_OVER) {
            let request = Request::new(EXTENDED).bytes(RENAME_OVER.as_bytes());
            return self.ask(request.bytes(from.as_bytes()).bytes(to.as_bytes()))?.done();
        }
        let rename = || self.ask(Request::new(RENAME).bytes(from.as_bytes()).bytes(to.as_bytes()))?.done();
        match rename() {
            Err(SftpError::No(no)) if !no.is_absent() => {
                self.remove(to)?;
                rename()
            }
            renamed => renamed,
        }
    }
}

/// Requests that are under way together.
#[derive(Debug)]
pub(super) struct Questions<'a> {
    session: &'a Session,
    sender: SyncSender<Option<Answer>>,
    answers: Receiver<Option<Answer>>,
}

impl<'a> Questions<'a> {
    /// At most so many are under way.
    pub(super) fn new(session: &'a Session, most: usize) -> Questions<'a> {
        let (sender, answers) = sync_channel(most);
        Questions { session, sender, answers }
    }

    /// Sends a request, and returns its number.
    pub(super) fn ask(&self, request: Request) -> Result<u32, SftpError> {
        let id = self.session.next_id.fetch_add(1, Relaxed);
        {
            let mut by_id = self.session.waiting.by_id();
            if self.session.is_lost() {
                return Err(self.lost());
            }
            by_id.insert(id, self.sender.clone());
        }
        self.session.queue.blocking_send(request.finish(id)).map_err(|_| self.lost())?;
        Ok(id)
    }

    /// The next answer to any of them.
    pub(super) fn answer(&self) -> Result<Answer, SftpError> {
        match self.answers.recv_timeout(ANSWER_MAX) {
            Ok(Some(answer)) => Ok(answer),
            Ok(None) => Err(self.lost()),
            Err(_) => {
                self.session.waiting.lose("it does not answer");
                Err(self.lost())
            }
        }
    }

    fn lost(&self) -> SftpError {
        let why = self.session.waiting.lost.get().unwrap_or(&"the connection was lost");
        SftpError::Lost((*why).to_owned())
    }
}
