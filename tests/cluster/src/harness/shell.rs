//! A persistent `bash` session that keeps variables, functions and background jobs between commands, like a
//! reader's terminal.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result};
use berth_test_support::free_port;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::cli::dev::drop_privileges;
use crate::harness::waiting::until;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Shell {
    pub(crate) dir: PathBuf,
    /// The first three bytes of loopback addresses that no other shell uses, such as `127.39.16.`.
    pub(crate) loopback_prefix: String,
    bash: Child,
}

impl Shell {
    /// Starts a shell in `dir`, with `dir` first on its `PATH`.
    pub(crate) fn open(dir: &Path) -> Result<Shell> {
        let mut command = Command::new("bash");
        command.current_dir(dir).env_clear().env("HOME", dir).stdin(Stdio::piped()).process_group(0);
        command.env("PATH", format!("{}:{}", dir.display(), env::var("PATH")?));
        drop_privileges(&mut command);
        // A reserved port serves as a number that is unique on this host.
        let [high, low] = free_port().to_be_bytes();
        Ok(Shell {
            dir: dir.to_owned(),
            loopback_prefix: format!("127.{high}.{low}."),
            bash: command.spawn()?,
        })
    }

    /// Runs a command line. Returns its exit code and combined output.
    pub(crate) async fn run(&mut self, line: &str) -> Result<(i32, String)> {
        // Braces run the line in the shell itself, so its variables persist. `/dev/null` keeps it from
        // reading the shell's own input. `.code` is written last, which signals that the command has
        // finished.
        let input = self.bash.stdin.as_mut().context("the shell's stdin is closed")?;
        writeln!(input, "{{ {line}\n}} < /dev/null > .printed 2>&1; echo $? > .code")?;
        let code_file = self.dir.join(".code");
        let printed_file = self.dir.join(".printed");
        let code =
            until(line, COMMAND_TIMEOUT, async || Ok(fs::read_to_string(&code_file)?.trim().parse().ok()))
                .await?;
        let printed = fs::read_to_string(&printed_file)?;
        // Unlink the file, so that a background job cannot write into the next command's output.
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
