//! Terminal modes, size and prompts.

use std::io::{self, BufRead, IsTerminal};
use std::os::fd::AsFd;

use nix::sys::termios::{LocalFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

use crate::failure::Failure;
use crate::output::{say, to_stderr};

/// Another mode of the terminal, until this value is dropped.
#[derive(Debug)]
pub(crate) struct Mode(Termios);

impl Mode {
    /// Passes every key on as it is.
    pub(crate) fn raw() -> io::Result<Mode> {
        Mode::enter(cfmakeraw)
    }

    fn enter(change: fn(&mut Termios)) -> io::Result<Mode> {
        let before = tcgetattr(io::stdin().as_fd())?;
        let mut changed = before.clone();
        change(&mut changed);
        tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, &changed)?;
        Ok(Mode(before))
    }
}

impl Drop for Mode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSADRAIN, &self.0);
    }
}

/// Asks for a line that nobody sees.
pub(crate) fn ask_unseen(question: &str) -> Result<String, Failure> {
    to_stderr(question);
    let _unseen = Mode::enter(|mode| mode.local_flags.remove(LocalFlags::ECHO))?;
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    say("");
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Clears what it shows, but not what can be scrolled back to, and goes to its beginning.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// Its rows and columns.
pub(crate) fn size() -> (u16, u16) {
    terminal_size::terminal_size().map_or((24, 80), |(width, height)| (height.0, width.0))
}

/// Goes on only after a yes. `yes` is that of the command line.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    let mut answer = String::new();
    if !yes && io::stdin().is_terminal() {
        to_stderr(&format!("{question} [yes/no] "));
        io::stdin().read_line(&mut answer)?;
    }
    match yes || matches!(answer.trim(), "yes" | "y") {
        true => Ok(()),
        false => Err(Failure::usage(format!("{question} Without a yes, nothing was changed"))
            .help("--yes gives the answer")),
    }
}
