//! The terminal of a reader: one `bash` that keeps its variables, functions and background jobs from line to line.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::cli::dev::as_nobody;
use crate::harness::waiting::until;

const LINE_WITHIN: Duration = Duration::from_secs(120);

pub(crate) struct Shell {
    pub(crate) place: PathBuf,
    bash: Child,
}

impl Shell {
    /// The programs in `place` come first in its `PATH`.
    pub(crate) fn open(place: &Path) -> Result<Shell> {
        let mut command = Command::new("bash");
        command.current_dir(place).env_clear().env("HOME", place).stdin(Stdio::piped()).process_group(0);
        command.env("PATH", format!("{}:{}", place.display(), env::var("PATH")?));
        as_nobody(&mut command);
        Ok(Shell { place: place.to_owned(), bash: command.spawn()? })
    }

    /// Returns the exit code of a line, and all that it has printed.
    pub(crate) async fn run(&mut self, line: &str) -> Result<(i32, String)> {
        let input = self.bash.stdin.as_mut().context("the shell has no input")?;
        writeln!(input, "{{ {line}\n}} < /dev/null > .printed 2>&1; echo $? > .code")?;
        let (code_file, printed_file) = (self.place.join(".code"), self.place.join(".printed"));
        let code = until(line, LINE_WITHIN, async || Ok(fs::read_to_string(&code_file)?.trim().parse().ok()))
            .await?;
        let printed = fs::read_to_string(&printed_file)?;
        // A background job must not write into the output of the next line.
        fs::remove_file(printed_file)?;
        fs::remove_file(code_file)?;
        Ok((code, printed))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.bash.id().cast_signed()), Signal::SIGKILL);
        let _ = self.bash.wait();
    }
}
