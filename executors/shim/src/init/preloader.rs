//! The init's side of the preloader: a Python process that imports modules once, and then forks the tasks of its slot.
//! Its code is in `executors/src/exec/python/preload.py`.
//!
//! Its stdin is a socket. A request has three descriptors: stdout, stderr, and a file of NUL-terminated strings, which are the
//! working directory, the number of arguments, the arguments and the variables. Only the fork reads that file. Each reply
//! is a [`Message`] in text form. The preloader runs the tenant's packages, so it is not trusted.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{MsgFlags, recv};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::channel::send_with_output;
use super::leftovers::Attributes;
use crate::launch::Command;
use crate::sys::{Exit, ExitStatus};

/// The number of bytes that fit in an attempt's result.
const MESSAGE_BYTES_MAX: usize = 960;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// `ready`: the modules are imported.
    Ready,
    /// `declined`: tasks must start an interpreter of their own.
    Declined,
    /// `failed REPORT`: the task must not start. See [`crate::launch::ScriptFailure::parse`].
    Failed(String),
    /// `forked PID`: the fork sends this before it does anything else.
    Forked(Pid),
    /// `exited CODE BYTES MS`: the fork's exit code, which is negative for a signal, its peak size and its CPU time.
    Exited(Exit),
    /// The socket is closed, or the message is invalid.
    Closed,
}

impl Message {
    fn parse(text: &str) -> Option<Message> {
        let (kind, rest) = text.split_once(' ').unwrap_or((text, ""));
        match kind {
            "ready" => Some(Message::Ready),
            "declined" => Some(Message::Declined),
            "failed" => Some(Message::Failed(rest.to_owned())),
            "forked" => rest.parse().ok().filter(|pid| *pid > 1).map(Pid::from_raw).map(Message::Forked),
            "exited" => {
                let [code, bytes, ms] = rest.split(' ').collect::<Vec<_>>()[..] else { return None };
                let status = match code.parse().ok()? {
                    code @ 0..=255 => ExitStatus::Exited(code),
                    code @ -64..0 => ExitStatus::Signaled(-code),
                    _ => return None,
                };
                Some(Message::Exited(Exit {
                    status,
                    resident_peak: bytes.parse().ok()?,
                    cpu_ms: ms.parse().ok()?,
                }))
            }
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Preloader {
    pub(super) pid: Pid,
    socket: OwnedFd,
    /// The attributes that it had before its first fork.
    attributes: Option<Attributes>,
}

impl Preloader {
    pub(super) fn new(pid: Pid, socket: OwnedFd) -> Preloader {
        Preloader { pid, socket, attributes: None }
    }

    /// Returns the next message, or `None` if there is none yet.
    pub(super) fn receive(&mut self) -> Option<Message> {
        let message = self.read(MsgFlags::MSG_DONTWAIT)?;
        if message == Message::Ready {
            self.attributes = Attributes::of(self.pid);
        }
        Some(message)
    }

    /// Starts a task. Returns `None` if the preloader has died without doing so.
    pub(super) fn fork(&self, command: &Command, output: &[OwnedFd; 2]) -> Option<Pid> {
        let mut text = format!("{}\0{}\0", command.work_dir.display(), command.arguments.len());
        text.extend(command.arguments.iter().flat_map(|argument| [argument, "\0"]));
        text.extend(command.environment.iter().flat_map(|(name, value)| [name, "=", value, "\0"]));
        send_with_output(self.socket.as_fd(), text.as_bytes(), output).ok()?;

        let Message::Forked(pid) = self.read(MsgFlags::empty())? else { return None };
        Some(pid)
    }

    /// Returns true if the next fork would inherit the same attributes as the first.
    pub(super) fn is_unchanged(&self) -> bool {
        self.attributes.is_some() && self.attributes == Attributes::of(self.pid)
    }

    pub(super) fn kill(self) {
        if kill(self.pid, Signal::SIGKILL).is_ok() {
            let _ = waitpid(self.pid, None);
        }
    }

    fn read(&self, flags: MsgFlags) -> Option<Message> {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        // To give up on a reply could start the task a second time.
        let received = crate::fault::retry(|| match recv(self.socket.as_raw_fd(), &mut bytes, flags) {
            Err(Errno::EAGAIN) => Ok(None),
            received => received.map(Some),
        });
        let length = received.unwrap_or(Some(0))?;
        Some(Message::parse(&String::from_utf8_lossy(&bytes[..length])).unwrap_or(Message::Closed))
    }
}

impl AsFd for Preloader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
