//! The child process of a connector. Its stderr goes to the task's log.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;
use std::{env, fmt, io, thread};

use berth_connector::{ErrorKind, Frame, Reply, Request};

use crate::error::{Error, Kind};
use crate::task::{shell, shutdown};

/// The binary that contains the bundled connectors.
const BINARY: &str = "berth-connect";
/// How often a wait for a frame checks whether shutdown was requested.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time that a connector has to clean up after its input was closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

type Response = Frame<'static, Reply>;

/// The executable of a connector, by the connector's name.
#[derive(Debug, Clone)]
pub(super) enum Program {
    /// `berth-connect NAME`
    Bundled(String),
    /// `berth-connect-NAME`
    External(String),
}

impl Program {
    /// Looks for the executable next to this binary, and then on `PATH`.
    fn command(&self) -> Command {
        let (file, argument) = match self {
            Program::Bundled(name) => (BINARY.to_owned(), Some(name)),
            Program::External(_) => (self.to_string(), None),
        };

        // If it is unknown whether the file exists, running it reports why.
        let may_exist = |path: &std::path::PathBuf| berth_durable::is_file(path).unwrap_or(true);
        let sibling = env::current_exe().ok().map(|own| own.with_file_name(&file)).filter(may_exist);
        let mut command = Command::new(sibling.unwrap_or_else(|| file.into()));
        command.args(argument);
        command
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Program::Bundled(_) => f.write_str(BINARY),
            Program::External(name) => write!(f, "{BINARY}-{name}"),
        }
    }
}

/// A running connector. The messages of its errors are causes, without the operation that failed.
pub(super) struct Process {
    program: Program,
    child: Child,
    /// `None` once the connector was told to exit.
    pipes: Option<(ChildStdin, Receiver<io::Result<Response>>)>,
}

impl Process {
    pub(super) fn start(program: &Program) -> Result<Process, Error> {
        let mut command = program.command();
        // In a group of its own, it does not get a terminal's Ctrl-C, and can be killed with its descendants.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().map_err(|error| {
            Error::invalid(format!("cannot start {program}: {error}; install it next to berth-transfer"))
        })?;

        let pipes = child.stdin.take().zip(child.stdout.take().map(read_frames));
        Ok(Process { program: program.clone(), child, pipes })
    }

    /// Sends a request and waits for its reply.
    pub(super) fn call(&mut self, request: Request) -> Result<Reply, Error> {
        self.send(&Frame::Control(request))?;
        match self.receive()? {
            Frame::Control(reply) => Ok(reply),
            _ => Err(self.unexpected()),
        }
    }

    pub(super) fn send(&mut self, frame: &Frame<'_, Request>) -> Result<(), Error> {
        let Some((input, _)) = &mut self.pipes else { return Ok(()) };

        match frame.write(input) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(Error::new(Kind::Rejected, format!("{error}; `drop` the column with the largest values")))
            }
            // If the connector has exited, `receive` reports why.
            _ => Ok(()),
        }
    }

    /// Waits for a reply or for rows.
    ///
    /// # Errors
    /// Returns an error if the connector reports one, exits or sends a malformed frame, or on shutdown.
    pub(super) fn receive(&mut self) -> Result<Response, Error> {
        while let Some((_, output)) = &self.pipes {
            if shutdown::is_requested() {
                return Err(Error::stopped());
            }

            match output.recv_timeout(POLL_INTERVAL) {
                Ok(Ok(Frame::Error(error))) => return Err(Error::new(kind_of(error.kind), error.message)),
                Ok(Ok(frame)) => return Ok(frame),
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(self.violation(&error.to_string()));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Ok(Err(_)) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        let status = self.stop().unwrap_or_else(|| "killed".to_owned());
        let cause = format!("{} ended without a reply ({status}); see its output in the log", self.program);
        Err(Error::new(Kind::Unavailable, cause))
    }

    pub(super) fn unexpected(&self) -> Error {
        self.violation("its reply does not fit the request")
    }

    pub(super) fn violation(&self, reason: &str) -> Error {
        let program = &self.program;
        Error::invalid(format!("{program} violates the connector protocol: {reason}; update or correct it"))
    }

    /// Closes the pipes, and returns the exit status unless the connector had to be killed.
    fn stop(&mut self) -> Option<String> {
        self.pipes = None;
        let status = shell::wait(&mut self.child, &self.program.to_string(), EXIT_TIMEOUT);
        status.ok().flatten().map(|status| status.to_string())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Parses frames in another thread. It stays at most one frame ahead, and then the connector blocks.
fn read_frames(mut output: ChildStdout) -> Receiver<io::Result<Response>> {
    let (sender, receiver) = mpsc::sync_channel(0);
    thread::spawn(move || {
        while let Some(frame) = Frame::read(&mut output).transpose() {
            let is_broken = frame.is_err();
            if sender.send(frame).is_err() || is_broken {
                break;
            }
        }
    });
    receiver
}

fn kind_of(kind: ErrorKind) -> Kind {
    match kind {
        ErrorKind::Invalid => Kind::Invalid,
        ErrorKind::NotFound => Kind::NotFound,
        ErrorKind::Unavailable => Kind::Unavailable,
        ErrorKind::Conflict => Kind::Conflict,
        ErrorKind::Disk => Kind::Disk,
        ErrorKind::AccessDenied => Kind::AccessDenied,
        ErrorKind::Rejected => Kind::Rejected,
    }
}
