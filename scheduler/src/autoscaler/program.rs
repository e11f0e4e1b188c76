//! A provider that runs a command on the server's host.

use std::collections::BTreeMap;
use std::process::{ExitStatus, Stdio};
use std::{env, io};

use berth_types::resources;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use toml::Table;

use super::calls::Call;
use crate::notifier::check_keys;

/// Number of trailing bytes retained from stdout and stderr.
const TAIL_BYTES: usize = 300;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot run {path}")]
    Run { path: String, source: io::Error },
    #[error("{message} ({status})")]
    Failed { message: String, status: ExitStatus },
    #[error("{0}")]
    FailedSilently(ExitStatus),
}

#[derive(Debug)]
pub(crate) struct CommandProvider {
    path: String,
    arguments: Vec<String>,
    env: BTreeMap<String, String>,
}

impl CommandProvider {
    pub(super) fn read(section: &Table) -> Result<CommandProvider, String> {
        check_keys(section, "a command", &["kind", "command", "env"])?;
        let argv: Vec<String> =
            section.get("command").and_then(|argv| argv.clone().try_into().ok()).unwrap_or_default();
        let (path, arguments) = argv
            .split_first()
            .ok_or("`command` must be a list, such as `command = [\"/etc/berth/cloud.sh\"]`")?;
        let env = section.get("env").map(|env| env.clone().try_into()).transpose();
        let env = env.map_err(|_| "`env` must be a table, such as { NAME = \"value\" }")?.unwrap_or_default();
        Ok(CommandProvider { path: path.clone(), arguments: arguments.to_vec(), env })
    }

    /// Runs the command and returns the tail of its stdout. Dropping the future kills its process group.
    pub(super) async fn run(&self, call: &Call) -> Result<String, Error> {
        let run_error = |source| Error::Run { path: self.path.clone(), source };

        let mut group = ProcessGroup(self.command(call).spawn().map_err(run_error)?);
        let (stdout, stderr) = group.0.stdout.take().zip(group.0.stderr.take()).expect("both are pipes");
        let (stdout, stderr) = tokio::try_join!(tail(stdout), tail(stderr)).map_err(run_error)?;
        let status = group.0.wait().await.map_err(run_error)?;
        if status.success() {
            return Ok(stdout);
        }

        let message = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        if message.is_empty() {
            return Err(Error::FailedSilently(status));
        }
        Err(Error::Failed { message, status })
    }

    fn command(&self, call: &Call) -> Command {
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).args([call.kind.as_str(), &call.instance, &call.pool]);
        // Remove the server's own `BERTH_` variables, which may contain its join token.
        command
            .env_clear()
            .envs(env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"BERTH_")));
        for (name, amount) in &call.shape {
            let amount = resources::display(name, *amount);
            command.env(format!("SHAPE_{}", name.to_uppercase().replace(['.', '-'], "_")), amount);
        }
        command.envs(&self.env).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// A process group leader. Dropping it kills the group, unless the leader has been reaped.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            // The process may already have exited.
            let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Reads a stream to EOF and returns its last bytes.
async fn tail(mut output: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut buffer = Vec::with_capacity(16 * TAIL_BYTES);
    while output.read_buf(&mut buffer).await? > 0 {
        buffer.drain(..buffer.len().saturating_sub(TAIL_BYTES));
    }
    Ok(String::from_utf8_lossy(&buffer).into_owned())
}
