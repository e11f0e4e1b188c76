//! Terminal modes, size and prompts.

use std::io::{self, BufRead, IsTerminal};
use std::os::fd::AsFd;

use nix::sys::termios::{LocalFlags, SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};

use crate::failure::Failure;
use crate::output::{info, to_stderr};

/// Linux discards the rest of a line that is typed into a terminal after this many bytes (termios(3)).
const LINE_BYTES_MAX: usize = 4095;

/// Restores the previous terminal mode when dropped.
#[derive(Debug)]
pub(crate) struct ModeGuard(Termios);

impl ModeGuard {
    /// Enters raw mode.
    pub(crate) fn raw() -> io::Result<ModeGuard> {
        ModeGuard::enter(cfmakeraw)
    }

    fn enter(change: fn(&mut Termios)) -> io::Result<ModeGuard> {
        let before = tcgetattr(io::stdin().as_fd())?;
        let mut changed = before.clone();
        change(&mut changed);
        tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, &changed)?;
        Ok(ModeGuard(before))
    }
}

impl Drop for ModeGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSADRAIN, &self.0);
    }
}

/// Prompts for a line with echo disabled.
pub(crate) fn prompt_hidden(question: &str) -> Result<String, Failure> {
    to_stderr(question);
    let _no_echo = ModeGuard::enter(|mode| mode.local_flags.remove(LocalFlags::ECHO))?;
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    info("");

    if line.len() > LINE_BYTES_MAX {
        return Err(Failure::usage("cannot read the value: the terminal may have truncated so long a line")
            .help("pass it on stdin, from a file or a pipe"));
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Clears the screen, but not the scrollback, and moves the cursor home.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// The terminal's rows and columns.
pub(crate) fn size() -> (u16, u16) {
    terminal_size::terminal_size().map_or((24, 80), |(width, height)| (height.0, width.0))
}

/// Asks for confirmation, unless `yes` (the `--yes` flag) is set. Fails if the user does not confirm.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    let mut answer = String::new();
    if !yes && io::stdin().is_terminal() {
        to_stderr(&format!("{question} [yes/no] "));
        io::stdin().read_line(&mut answer)?;
    }
    if yes || matches!(answer.trim(), "yes" | "y") {
        Ok(())
    } else {
        Err(Failure::usage(format!("{question} Not confirmed; nothing was changed"))
            .help("pass --yes to confirm"))
    }
}
