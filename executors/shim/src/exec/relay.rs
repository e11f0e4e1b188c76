//! Relays input and output for `berth exec`, which runs a command inside a running task.
//!
//! On one side is a socket that carries frames from and to the client, and on the other are the command's
//! pipes or pseudoterminal. When the command exits, its remaining output is forwarded before its exit code.
//! If the client disconnects first, the command is killed.
//!
//! The relay is a single poll(2) loop, because a process that has joined another PID namespace cannot create
//! threads.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::Winsize;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use super::{Frame, Resize};
use crate::log::Stream;
use crate::process::Pidfd;
use crate::sys;

/// Idle timeout for draining output after the command exits, since another process may hold the pipe open.
const DRAIN_MS: u16 = 300;
/// Maximum number of bytes to drain after the command exits. Equal to the maximum capacity of a pipe.
const DRAIN_BYTES: usize = 1 << 20;
/// Maximum output bytes per frame.
const OUTPUT_BYTES: usize = 32 << 10;
/// Ctrl-D, which signals end of input on a terminal.
const EOT: u8 = 4;
/// As in shells, a command that a signal has killed exits with this code plus the number of the signal.
const SIGNAL_EXIT_BASE: i32 = 128;

#[derive(Debug)]
pub(super) struct Relay<'a> {
    client: &'a UnixStream,
    child: Pid,
    pidfd: Pidfd,
    /// The command's stdin, or `None` once it is closed.
    input: Option<File>,
    /// Input that the command has not read yet. No more is read from the client while this is non-empty.
    pending_input: Vec<u8>,
    outputs: Vec<(Stream, File)>,
    /// If true, input and output are the same pseudoterminal.
    has_terminal: bool,
    /// The command's exit code, once it has exited.
    code: Option<i32>,
    /// Bytes forwarded since the command exited.
    drained: usize,
}

/// A polled file descriptor.
#[derive(Debug, Clone, Copy)]
enum Source {
    Child,
    Client,
    Input,
    /// An index into `outputs`.
    Output(usize),
}

impl<'a> Relay<'a> {
    pub(super) fn new(
        client: &'a UnixStream,
        child: Pid,
        input: File,
        outputs: Vec<(Stream, File)>,
        has_terminal: bool,
    ) -> io::Result<Relay<'a>> {
        for file in outputs.iter().map(|(_, file)| file).chain([&input]) {
            fcntl(file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }

        let pidfd = Pidfd::of_child(child.as_raw())?;
        let pending_input = Vec::new();
        let input = Some(input);
        Ok(Relay {
            client,
            child,
            pidfd,
            input,
            pending_input,
            outputs,
            has_terminal,
            code: None,
            drained: 0,
        })
    }

    /// Runs until the command exits or the client disconnects. Returns the final frame for the client.
    pub(super) fn run(mut self) -> io::Result<Frame> {
        let last = self.relay();
        if self.code.is_none() {
            // The client is gone, so kill the command and its process group.
            let _ = kill(self.child, Signal::SIGKILL);
            let _ = killpg(self.child, Signal::SIGKILL);
        }
        last
    }

    fn relay(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(code) = self.code
                && (self.outputs.is_empty() || self.drained > DRAIN_BYTES)
            {
                return Ok(Frame::Exited(code));
            }

            let ready = self.wait()?;
            if let Some(code) = self.code
                && ready.is_empty()
            {
                return Ok(Frame::Exited(code));
            }

            // Iterate in reverse, because closed outputs are removed by index.
            for source in ready.into_iter().rev() {
                match source {
                    Source::Child => self.code = Some(self.exit_code()),
                    Source::Client => {
                        let is_connected = self.read_client();
                        if !is_connected {
                            return Ok(Frame::Exited(SIGNAL_EXIT_BASE + Signal::SIGKILL as i32));
                        }
                    }
                    Source::Input => self.write_input(),
                    Source::Output(index) => self.forward_output(index)?,
                }
            }
        }
    }

    /// Polls until a source is ready. After the command has exited, times out quickly.
    fn wait(&self) -> io::Result<Vec<Source>> {
        let read = PollFlags::POLLIN;
        let none = PollFlags::empty();
        let client = if self.pending_input.is_empty() { read } else { none };
        let mut sources = vec![(Source::Client, PollFd::new(self.client.as_fd(), client))];
        if self.code.is_none() {
            sources.push((Source::Child, PollFd::new(self.pidfd.as_fd(), read)));
        }
        if let Some(input) = &self.input
            && !self.pending_input.is_empty()
        {
            sources.push((Source::Input, PollFd::new(input.as_fd(), PollFlags::POLLOUT)));
        }
        for (index, (_, output)) in self.outputs.iter().enumerate() {
            sources.push((Source::Output(index), PollFd::new(output.as_fd(), read)));
        }

        let (sources, mut fds): (Vec<Source>, Vec<PollFd<'_>>) = sources.into_iter().unzip();
        let timeout = if self.code.is_some() { PollTimeout::from(DRAIN_MS) } else { PollTimeout::NONE };
        while let Err(error) = poll(&mut fds, timeout) {
            if error != Errno::EINTR {
                return Err(error.into());
            }
        }

        let is_ready = |fd: &PollFd<'_>| fd.revents().is_some_and(|events| !events.is_empty());
        Ok(sources.into_iter().zip(&fds).filter(|(_, fd)| is_ready(fd)).map(|(source, _)| source).collect())
    }

    /// Reads one frame from the client. Returns false if the client has disconnected.
    fn read_client(&mut self) -> bool {
        // While input is pending, the socket is only polled for hangup, so readiness means that the client
        // has disconnected.
        if !self.pending_input.is_empty() {
            return false;
        }

        let Ok(Some(frame)) = Frame::read(&mut self.client) else { return false };
        match frame {
            Frame::Input(bytes) if self.input.is_some() => self.pending_input = bytes,
            Frame::EndOfInput if self.has_terminal => self.pending_input = vec![EOT],
            Frame::EndOfInput => self.input = None,
            Frame::Resize(size) if self.has_terminal => {
                if let Some(terminal) = &self.input {
                    sys::set_terminal_size(terminal.as_fd(), winsize(size));
                }
            }
            _ => {}
        }
        true
    }

    fn write_input(&mut self) {
        let Some(input) = &mut self.input else { return };
        match input.write(&self.pending_input) {
            Ok(count) => drop(self.pending_input.drain(..count)),
            Err(error) if is_retryable(&error) => {}
            // The command closed its stdin, but may keep running.
            Err(_) => {
                self.pending_input.clear();
                self.input = None;
            }
        }
    }

    fn forward_output(&mut self, index: usize) -> io::Result<()> {
        let (stream, output) = &mut self.outputs[index];
        let mut buffer = vec![0; OUTPUT_BYTES];
        match output.read(&mut buffer) {
            Err(error) if is_retryable(&error) => Ok(()),
            // A pseudoterminal master returns `EIO` once its slave is closed.
            Ok(0) | Err(_) => {
                self.outputs.remove(index);
                Ok(())
            }
            Ok(count) => {
                buffer.truncate(count);
                if self.code.is_some() {
                    self.drained += count;
                }
                self.client.write_all(&Frame::Output(*stream, buffer).encode())
            }
        }
    }

    fn exit_code(&self) -> i32 {
        match waitpid(self.child, None) {
            Ok(WaitStatus::Exited(_, code)) => code,
            Ok(WaitStatus::Signaled(_, signal, _)) => SIGNAL_EXIT_BASE + signal as i32,
            Ok(_) | Err(_) => SIGNAL_EXIT_BASE,
        }
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

pub(super) fn winsize(size: Resize) -> Winsize {
    Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 }
}
