//! OpenSSH as an SFTP server. `BERTH_TEST_SSHD` is the path of `sshd`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::{Server, stdout_of};

/// A server that accepts logins from the current user, with a scratch directory as the home directory.
pub(crate) struct Sshd {
    pub(crate) server: Server,
    dir: TempDir,
}

impl Sshd {
    /// Starts the server. Returns `None` if it is not installed.
    pub(crate) fn start() -> Result<Option<Sshd>> {
        Sshd::start_with("internal-sftp")
    }

    /// Starts the server with a command for the SFTP subsystem, to which `-d HOME` is appended.
    pub(crate) fn start_with(subsystem: &str) -> Result<Option<Sshd>> {
        let Some(program) = require_variable("BERTH_TEST_SSHD") else { return Ok(None) };
        let dir = tempfile::tempdir()?;
        let port = free_port();
        for name in ["host", "user"] {
            stdout_of(
                Command::new("ssh-keygen")
                    .args(["-q", "-t", "ed25519", "-N", "", "-f", name])
                    .current_dir(&dir),
            )?;
        }
        // As root, sshd requires its privilege separation directory.
        let _ = fs::create_dir_all("/run/sshd");
        fs::create_dir(dir.path().join("home"))?;
        let root = dir.path().display();
        let settings = dir.path().join("settings");
        let text = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {root}/host\nAuthorizedKeysFile {root}/user.pub\n\
             PidFile none\nStrictModes no\nUsePAM no\nPermitRootLogin prohibit-password\n\
             PasswordAuthentication no\nSubsystem sftp {subsystem} -d {root}/home\n"
        );
        fs::write(&settings, text)?;
        let mut command = Command::new(program);
        command.args(["-D", "-e", "-f"]).arg(settings);
        let server = Server::start(&mut command, port, &dir.path().join("log"), Signal::SIGKILL)?;
        Ok(Some(Sshd { server, dir }))
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    pub(crate) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join("log"))?)
    }

    /// Returns the fingerprint of the host key.
    pub(crate) fn host_key(&self) -> Result<String> {
        let shown = stdout_of(Command::new("ssh-keygen").args(["-lf", "host.pub"]).current_dir(&self.dir))?;
        Ok(shown.split(' ').nth(1).context("ssh-keygen shows no fingerprint")?.to_owned())
    }

    /// Returns the text of a connection.
    pub(crate) fn connection(&self) -> Result<String> {
        let host_key = self.host_key()?;
        let user = stdout_of(Command::new("id").arg("-un"))?;
        let key = fs::read_to_string(self.dir.path().join("user"))?;
        let user = user.trim();
        let port = self.server.port;
        Ok(format!("kind=sftp\nendpoint=127.0.0.1:{port}\naccount={user}\nhost_key={host_key}\n\n{key}"))
    }
}
