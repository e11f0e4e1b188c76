//! A provider that runs a program on the server's host.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::{env, io};

use berth_types::resources;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use toml::Table;

use super::calls::Call;
use crate::notifier::check_keys;

/// How many of the last bytes of each output are kept.
const TAIL: usize = 300;

#[derive(Debug)]
pub(crate) struct Program {
    path: String,
    arguments: Vec<String>,
    env: BTreeMap<String, String>,
}

impl Program {
    pub(super) fn read(section: &Table) -> Result<Program, String> {
        check_keys(section, "a command", &["kind", "command", "env"])?;
        let words: Vec<String> =
            section.get("command").and_then(|words| words.clone().try_into().ok()).unwrap_or_default();
        let (path, arguments) =
            words.split_first().ok_or("it needs a list such as `command = [\"/etc/berth/cloud.sh\"]`")?;
        let env = section.get("env").map(|env| env.clone().try_into()).transpose();
        let env = env.map_err(|_| "its `env` is written as { NAME = \"value\" }")?.unwrap_or_default();
        Ok(Program { path: path.clone(), arguments: arguments.to_vec(), env })
    }

    /// Runs the program, and returns the end of its output. Dropping the future kills the program's process group.
    pub(super) async fn run(&self, call: &Call) -> Result<String, String> {
        let cannot = |error| format!("cannot run {}: {error}", self.path);
        let mut group = Group(self.command(call).spawn().map_err(cannot)?);
        let (stdout, stderr) = group.0.stdout.take().zip(group.0.stderr.take()).expect("both are pipes");
        let (stdout, stderr) = tokio::try_join!(tail(stdout), tail(stderr)).map_err(cannot)?;
        let status = group.0.wait().await.map_err(cannot)?;
        match stderr.split_whitespace().collect::<Vec<_>>().join(" ") {
            _ if status.success() => Ok(stdout),
            said if said.is_empty() => Err(status.to_string()),
            said => Err(format!("{said} ({status})")),
        }
    }

    fn command(&self, call: &Call) -> Command {
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).args([call.kind.word(), &call.machine, &call.pool]);
        // The server's own settings may hold the word with which it has joined.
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

/// The leader of a process group. The group is killed unless the leader was waited for.
struct Group(Child);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id() {
            // It may have ended just now.
            let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Reads an output to its end, and returns its last bytes.
async fn tail(mut output: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut kept = Vec::with_capacity(16 * TAIL);
    while output.read_buf(&mut kept).await? > 0 {
        kept.drain(..kept.len().saturating_sub(TAIL));
    }
    Ok(String::from_utf8_lossy(&kept).into_owned())
}
