//! Runs `berth-transfer` in a scratch directory.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_transfer_spec::document::{Document, Subject, Wait};
use tempfile::TempDir;

use super::{documents, stdout_of};

/// Returns bytes that do not compress or repeat. The same length always gives the same bytes.
pub(crate) fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&length.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// A scratch directory with a spec directory in it. It is the working directory of its transfers.
pub(crate) struct Workspace {
    home: TempDir,
}

impl Workspace {
    pub(crate) fn new() -> Result<Workspace> {
        let workspace = Workspace { home: tempfile::tempdir()? };
        // When the tests run as root, some servers run as other users and need access.
        fs::set_permissions(workspace.dir(), Permissions::from_mode(0o755))?;
        fs::create_dir(workspace.spec_dir())?;
        Ok(workspace)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.dir().join(relative)
    }

    /// Returns the directory with the spec, the connections and other secrets.
    pub(crate) fn spec_dir(&self) -> PathBuf {
        self.path("spec")
    }

    /// Writes a file, creating its directory if necessary, and returns its path.
    pub(crate) fn write(&self, relative: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().context("the path has no parent")?)?;
        fs::write(&path, content)?;
        Ok(path)
    }

    pub(crate) fn read(&self, relative: impl AsRef<Path>) -> Result<Vec<u8>> {
        let path = self.path(relative);
        fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Creates or replaces a connection. `text` has `NAME=VALUE` lines, an empty line and the secret.
    pub(crate) fn connect(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.spec_dir().join(format!("{name}.connection")), text)?)
    }

    /// Does what `berth connection test` does.
    pub(crate) fn test_connection(&self, name: &str) -> Result<Run> {
        self.run_document(&Document::Wait(Wait::once(Subject::Connection(name.to_owned()))))
    }

    /// Returns the command for a [`documents::transfer`], in which `$DIR` stands for the workspace.
    pub(crate) fn command(&self, spec: &str) -> Result<Command> {
        self.command_for(&documents::transfer(&spec.replace("$DIR", &self.dir().to_string_lossy()))?)
    }

    /// Writes a document, and returns the command that runs it.
    pub(crate) fn command_for(&self, document: &Document) -> Result<Command> {
        documents::write(&self.spec_dir(), document)?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        command.arg(self.spec_dir()).current_dir(self.dir());
        for inherited in ["BERTH_RUN_ID", "BERTH_TASK", "BERTH_OUTPUT", "BERTH_SOCK"] {
            command.env_remove(inherited);
        }
        Ok(command)
    }

    /// Runs a spec to its end. See [`Workspace::command`].
    pub(crate) fn run(&self, spec: &str) -> Result<Run> {
        Ok(Run { spec: spec.to_owned(), ..Run::of(&mut self.command(spec)?)? })
    }

    pub(crate) fn run_document(&self, document: &Document) -> Result<Run> {
        Run::of(&mut self.command_for(document)?)
    }

    /// Runs a spec as a user to whom file modes apply. As root, it gives the workspace to that user.
    pub(crate) fn run_unprivileged(&self, spec: &str) -> Result<Run> {
        const NOBODY: u32 = 65_534;
        if nix::unistd::geteuid().is_root() { self.run_as(NOBODY, spec) } else { self.run(spec) }
    }

    /// Gives the workspace to the user and group `id`, and runs a spec as that user.
    pub(crate) fn run_as(&self, id: u32, spec: &str) -> Result<Run> {
        // The build directory may be private.
        let program = self.command(spec)?.get_program().display().to_string();
        self.sh(&format!("cp -u '{program}' transfer; chown -R {id}:{id} ."))?;
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={id}"), format!("--regid={id}")]).arg("--clear-groups");
        Run::of(command.arg("./transfer").arg(self.spec_dir()).current_dir(self.dir()))
    }

    /// Runs a shell script that must succeed, and returns its standard output.
    pub(crate) fn sh(&self, script: &str) -> Result<String> {
        stdout_of(Command::new("sh").args(["-ec", script]).current_dir(self.dir()))
    }
}

/// The result of running the binary.
#[derive(Debug)]
pub(crate) struct Run {
    spec: String,
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    /// The task's outputs. Of several with the same name, the last one.
    pub(crate) outputs: BTreeMap<String, String>,
}

impl Run {
    /// Runs a command from [`Workspace::command`], for example after adding environment variables.
    pub(crate) fn of(command: &mut Command) -> Result<Run> {
        let file = tempfile::NamedTempFile::new()?;
        // The command may run as another user.
        file.as_file().set_permissions(Permissions::from_mode(0o666))?;
        let output = command.env("BERTH_OUTPUT", file.path()).output()?;
        let outputs = fs::read_to_string(file.path())?;
        let outputs = outputs.lines().filter_map(|line| line.split_once('='));
        Ok(Run {
            spec: String::new(),
            code: output.status.code().with_context(|| format!("the process was killed: {output:?}"))?,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            outputs: outputs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        })
    }

    /// Checks the exit code, and that stderr contains `text`.
    pub(crate) fn expect(self, code: i32, text: &str) -> Result<Run> {
        ensure!(self.code == code && self.stderr.contains(text), "expected {code} and `{text}`: {self:#?}");
        Ok(self)
    }

    /// Checks the value of an output.
    pub(crate) fn expect_output(self, name: &str, value: impl ToString) -> Result<Run> {
        let value = value.to_string();
        ensure!(self.output(name) == value, "expected {name}={value}: {self:#?}");
        Ok(self)
    }

    /// Returns the value of an output, or an empty string if there is none.
    pub(crate) fn output(&self, name: &str) -> &str {
        self.outputs.get(name).map_or("", String::as_str)
    }
}
