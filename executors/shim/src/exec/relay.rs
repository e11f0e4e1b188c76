//! Relays input and output between the client and the command.
//!
//! One thread does all of it, because a process that has entered the namespaces of a task cannot start threads.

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

use super::{Frame, Size};
use crate::log::Stream;
use crate::process::Pidfd;
use crate::sys;

/// How many milliseconds output may pause after the end of the program. Something else may hold it open.
const DRAIN_MS: u16 = 300;
/// The most bytes that are still passed on after the end of the program: as much as a pipe can hold.
const DRAIN_BYTES: usize = 1 << 20;
/// The most bytes of output in one frame.
const OUTPUT_BYTES: usize = 32 << 10;
/// What ends the input of a program on a terminal.
const END_OF_TRANSMISSION: u8 = 4;

#[derive(Debug)]
pub(super) struct Relay<'a> {
    visitor: &'a UnixStream,
    program: Pid,
    end: Pidfd,
    /// `None` when the program gets no more input.
    input: Option<File>,
    /// Input that the program has not taken yet. Nothing more is read from the visitor meanwhile.
    waiting: Vec<u8>,
    outputs: Vec<(Stream, File)>,
    /// The input is a terminal, and the output is the same.
    has_terminal: bool,
    /// The program's exit code, when it has ended.
    code: Option<i32>,
    /// The bytes that were passed on since then.
    drained: usize,
}

/// Something that is ready.
#[derive(Debug, Clone, Copy)]
enum Source {
    Program,
    Visitor,
    Input,
    /// Its place in the list.
    Output(usize),
}

impl<'a> Relay<'a> {
    pub(super) fn new(
        visitor: &'a UnixStream,
        program: Pid,
        input: File,
        outputs: Vec<(Stream, File)>,
        has_terminal: bool,
    ) -> io::Result<Relay<'a>> {
        for file in outputs.iter().map(|(_, file)| file).chain([&input]) {
            fcntl(file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        let end = Pidfd::of_child(program.as_raw())?;
        let (waiting, input) = (Vec::new(), Some(input));
        Ok(Relay { visitor, program, end, input, waiting, outputs, has_terminal, code: None, drained: 0 })
    }

    /// Runs until the program has ended, or the visitor is gone. Returns the last frame for the visitor.
    pub(super) fn run(mut self) -> io::Result<Frame> {
        let last = self.pass_on();
        if self.code.is_none() {
            // Nobody else wants the program, or what it has started.
            let _ = kill(self.program, Signal::SIGKILL);
            let _ = killpg(self.program, Signal::SIGKILL);
        }
        last
    }

    fn pass_on(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(code) = self.code
                && (self.outputs.is_empty() || self.drained > DRAIN_BYTES)
            {
                return Ok(Frame::Ended(code));
            }
            let ready = self.wait()?;
            if let (Some(code), true) = (self.code, ready.is_empty()) {
                return Ok(Frame::Ended(code));
            }
            // From the last one on, because an output that is over leaves the list.
            for source in ready.into_iter().rev() {
                match source {
                    Source::Program => self.code = Some(self.exit_code()),
                    Source::Visitor if self.hear_visitor() => {}
                    Source::Visitor => return Ok(Frame::Ended(128 + Signal::SIGKILL as i32)),
                    Source::Input => self.give_input(),
                    Source::Output(place) => self.pass_output(place)?,
                }
            }
        }
    }

    /// Waits until something is ready. After the end of the program it gives up soon.
    fn wait(&self) -> io::Result<Vec<Source>> {
        let (read, nothing) = (PollFlags::POLLIN, PollFlags::empty());
        let visitor = if self.waiting.is_empty() { read } else { nothing };
        let mut sources = vec![(Source::Visitor, PollFd::new(self.visitor.as_fd(), visitor))];
        if self.code.is_none() {
            sources.push((Source::Program, PollFd::new(self.end.as_fd(), read)));
        }
        if let (Some(input), false) = (&self.input, self.waiting.is_empty()) {
            sources.push((Source::Input, PollFd::new(input.as_fd(), PollFlags::POLLOUT)));
        }
        for (place, (_, output)) in self.outputs.iter().enumerate() {
            sources.push((Source::Output(place), PollFd::new(output.as_fd(), read)));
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

    /// Takes a frame of the visitor. Returns false when the visitor is gone.
    fn hear_visitor(&mut self) -> bool {
        // While input waits, only the end of the connection makes it ready.
        if !self.waiting.is_empty() {
            return false;
        }
        let Ok(Some(frame)) = Frame::read(&mut self.visitor) else { return false };
        match frame {
            Frame::Input(bytes) if self.input.is_some() => self.waiting = bytes,
            Frame::EndOfInput if self.has_terminal => self.waiting = vec![END_OF_TRANSMISSION],
            Frame::EndOfInput => self.input = None,
            Frame::Size(size) if self.has_terminal => {
                if let Some(terminal) = &self.input {
                    sys::set_terminal_size(terminal.as_fd(), window(size));
                }
            }
            _ => {}
        }
        true
    }

    fn give_input(&mut self) {
        let Some(input) = &mut self.input else { return };
        match input.write(&self.waiting) {
            Ok(count) => drop(self.waiting.drain(..count)),
            Err(error) if is_for_later(&error) => {}
            // A program that does not take its input is no reason to end it.
            Err(_) => {
                self.waiting.clear();
                self.input = None;
            }
        }
    }

    fn pass_output(&mut self, place: usize) -> io::Result<()> {
        let (stream, output) = &mut self.outputs[place];
        let mut buffer = vec![0; OUTPUT_BYTES];
        match output.read(&mut buffer) {
            Err(error) if is_for_later(&error) => Ok(()),
            // A terminal without programs gives an error.
            Ok(0) | Err(_) => {
                self.outputs.remove(place);
                Ok(())
            }
            Ok(count) => {
                buffer.truncate(count);
                self.drained += if self.code.is_some() { count } else { 0 };
                self.visitor.write_all(&Frame::Output(*stream, buffer).encode())
            }
        }
    }

    fn exit_code(&self) -> i32 {
        match waitpid(self.program, None) {
            Ok(WaitStatus::Exited(_, code)) => code,
            Ok(WaitStatus::Signaled(_, signal, _)) => 128 + signal as i32,
            Ok(_) | Err(_) => 128,
        }
    }
}

fn is_for_later(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

pub(super) fn window(size: Size) -> Winsize {
    Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 }
}
