//! Starts `berth-search` and asks it. It is a process of its own, so that no fault of an index can stop a server.
//!
//! The process reads the packs by itself. It reads a line of JSON for each [`Question`], writes one for each [`Answer`], and
//! ends when its input ends.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::pack::PackId;
use crate::query::Query;
use crate::tally::Tally;

/// The name of the program.
pub const PROGRAM: &str = "berth-search";
/// The directory of the index, beside the packs.
pub const DIR: &str = "index";
/// Change this with the messages here, the fields of the index, or the rules for lines, words, levels and groups. An index
/// of another format is built again, and a program of another format does not start.
pub const FORMAT: &str = "1";
/// A process that takes longer for an answer hangs.
const ANSWER_MAX: Duration = Duration::from_secs(30);
/// How long a caller waits for an answer, beyond the patience of its question.
const GRACE: Duration = Duration::from_millis(500);

/// How many bytes of each pack are in the index.
pub type Covered = BTreeMap<PackId, u32>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Question {
    pub query: Query,
    /// An empty one.
    pub tally: Tally,
    /// The search stops early after this time.
    pub patience: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Answer {
    /// The matching lines of what is covered.
    pub tally: Tally,
    pub covered: Covered,
}

impl Question {
    /// The answer of an index that has nothing.
    pub fn unanswered(&self) -> Answer {
        Answer { tally: self.tally.clone(), covered: Covered::new() }
    }
}

/// The running program. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// When the question was asked whose answer has not come yet.
    asked: Option<Instant>,
}

impl Process {
    /// Starts the program for a directory of packs.
    ///
    /// # Errors
    /// The program cannot be started.
    pub fn start(program: &Path, packs: &Path) -> io::Result<Process> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(program);
        command
            .arg(FORMAT)
            .arg(packs)
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs));
        // Ctrl-C is for the server.
        Ok(Process { child: command.process_group(0).spawn()?, socket: BufReader::new(ours), asked: None })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// `None` if the answer is late, or if that to an earlier question still is.
    ///
    /// # Errors
    /// The process has ended or hangs. It must not be asked again.
    pub fn ask(&mut self, question: &Question) -> io::Result<Option<Answer>> {
        if self.asked.is_some() && self.receive(Duration::from_millis(1))?.is_none() {
            return Ok(None);
        }
        self.socket.get_mut().write_all((serde_json::to_string(question)? + "\n").as_bytes())?;
        self.asked = Some(Instant::now());
        Ok(self
            .receive(question.patience + GRACE)?
            .map(|answer| serde_json::from_slice(&answer))
            .transpose()?)
    }

    /// How far the index is.
    ///
    /// # Errors
    /// Those of [`Process::ask`].
    pub fn covered(&mut self) -> io::Result<Option<Covered>> {
        let query = Query { clauses: Vec::new(), time_ms: 0..0 };
        Ok(self
            .ask(&Question { query, tally: Tally::new(0, None), patience: Duration::ZERO })?
            .map(|answer| answer.covered))
    }

    /// Reads to the end of an answer; `None` if that does not come in time.
    fn receive(&mut self, within: Duration) -> io::Result<Option<Vec<u8>>> {
        let mut answer = Vec::new();
        self.socket.get_ref().set_read_timeout(Some(within))?;
        match self.socket.read_until(b'\n', &mut answer) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(self.asked.take().map(|_| answer)),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            Err(_) if self.asked.is_some_and(|at| at.elapsed() > ANSWER_MAX) => {
                Err(io::ErrorKind::TimedOut.into())
            }
            Err(_) => Ok(None),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
