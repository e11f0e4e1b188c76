//! Hands a task its secrets, as variables and as files.

use std::fs;
use std::io;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::Error;
use super::run_dir::chown_to;
use crate::record::secrets::write;
use crate::record::{LaunchSpec, Part, SecretDir};

/// The name of the file of environment variables. Inline files have numbers as names.
const ENVIRONMENT: &str = "environment";

/// Substitutes secrets into the task's environment, in this process's memory only.
pub(crate) fn substitute_secrets(spec: &mut LaunchSpec) -> Result<(), Error> {
    let values = spec.secrets.as_ref().map(SecretDir::values).transpose();
    let values = values.map_err(Error::Secrets)?.unwrap_or_default();
    for (key, parts) in spec.secret_environment.drain(..) {
        spec.environment.push((key, values.substitute(&parts).map_err(Error::Secrets)?));
    }
    Ok(())
}

impl SecretDir {
    /// Lets every user of a container read the files, like Docker's secrets. The agent's directory keeps the host's
    /// users out.
    ///
    /// # Errors
    /// Returns an error if the directory no longer exists.
    pub fn open_to_all_users(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.files())? {
            let path = entry?.path();
            let is_executable = path.metadata()?.mode() & 0o100 != 0;
            let mode = if is_executable { 0o555 } else { 0o444 };
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;

            // OpenSSH refuses a readable key only if it belongs to the caller.
            chown_to(&path, nix::unistd::geteuid().is_root().then_some(crate::VOLUME_OWNER))?;
        }
        fs::set_permissions(self.files(), fs::Permissions::from_mode(0o755))
    }

    /// Writes environment variables with their secrets substituted, each as `NAME=VALUE` and a NUL byte, to a file
    /// that `user` can read. Returns its path.
    ///
    /// # Errors
    /// Returns an error if a secret is missing or contains NUL, or the directory cannot be written.
    pub fn write_environment(
        &self,
        variables: &[(String, Vec<Part>)],
        user: Option<u32>,
    ) -> io::Result<PathBuf> {
        let values = self.values()?;
        let file = self.files().join(ENVIRONMENT);
        let mut entries = Vec::new();
        for (name, parts) in variables {
            let entry = super::variable(name, &values.substitute(parts)?).map_err(io::Error::other)?;
            entries.extend(entry.as_bytes_with_nul());
        }

        write(&file, &entries, 0o400)?;
        chown_to(&self.files(), user)?;
        chown_to(&file, user)?;
        Ok(file)
    }

    /// Writes an inline file with its secrets substituted. It is named by `number`, its position in the launch spec.
    pub(crate) fn write_file(
        &self,
        number: usize,
        parts: &[Part],
        executable: bool,
        owner: Option<(u32, u32)>,
    ) -> io::Result<()> {
        let user = owner.map(|(user, _)| user);
        chown_to(&self.files(), user)?;
        let file = self.files().join(number.to_string());

        let text = self.values()?.substitute(parts)?;
        if parts
            .iter()
            .any(|part| matches!(part, Part::Secret(name) if crate::record::secrets::is_inherited(name)))
        {
            write_for_one_reader(&file, text.as_bytes())?;
        } else {
            write(&file, text.as_bytes(), if executable { 0o500 } else { 0o400 })?;
        }
        chown_to(&file, user)
    }
}

/// Creates a FIFO that already holds `bytes`, so that they can be read only once; see fifo(7). The task could not
/// delete a regular file, because its secrets are mounted read-only.
fn write_for_one_reader(path: &Path, bytes: &[u8]) -> io::Result<()> {
    nix::unistd::mkfifo(path, nix::sys::stat::Mode::from_bits_truncate(0o600))?;
    let mut fifo = fs::OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    fifo.write_all(bytes)?;

    // The content lasts only while the FIFO is open. This shim takes no further task, so it closes when the attempt ends.
    std::mem::forget(fifo);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::SecretValues;

    #[test]
    fn variable_with_nul_is_rejected_without_its_value() {
        let home = tempfile::tempdir().unwrap();
        let secrets = SecretDir(home.path().join("s"));
        secrets.create(&SecretValues(vec![("k".into(), "hidden\0OTHER=1".into())])).unwrap();
        let error = secrets
            .write_environment(&[("KEY".into(), vec![Part::Secret("k".into())])], None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("`KEY` contains a NUL") && !error.contains("hidden"), "{error}");
    }

    #[test]
    fn file_with_secrets_is_symlink_into_secret_dir() {
        let home = tempfile::tempdir().unwrap();
        let secrets = SecretDir(home.path().join("s"));
        secrets.create(&SecretValues(vec![("k".into(), "v".into())])).unwrap();
        let path = secrets.files().join("0");
        let parts = [Part::Text("-".into()), Part::Secret("k".into()), Part::Text("-".into())];
        secrets.write_file(0, &parts, false, None).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "-v-");
        secrets.replace_file(0, b"renewed").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "renewed");
        assert_eq!(secrets.replace_file(1, b"").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
