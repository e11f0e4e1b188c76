//! Writes a task's inline files into its working directory before it starts.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use nix::unistd::{Gid, Uid, fchown};

use crate::launch::secrets::{SecretDir, names_some};
use crate::record::{FileSource, FileSpec};

/// Writes the texts among the files into a directory that nobody uses yet. Those with secrets are only links to where the
/// secrets are. Scripts can be executed. All belong to this user and group; `None` means
/// those of this process.
///
/// # Errors
/// A file cannot be written, or there are two of the same path.
pub fn place(
    dir: &Path,
    files: &[FileSpec],
    owner: Option<(u32, u32)>,
    secrets: Option<&SecretDir>,
) -> io::Result<()> {
    let give = |file: &File| match owner {
        Some((user, group)) => fchown(file, Some(Uid::from_raw(user)), Some(Gid::from_raw(group))),
        None => Ok(()),
    };
    for file in files {
        let FileSource::Text(text) = &file.source else { continue };
        let path = dir.join(&file.path);
        let above: Vec<&Path> = path.ancestors().skip(1).take_while(|above| *above != dir).collect();
        for above in above.into_iter().rev().filter(|above| !above.exists()) {
            DirBuilder::new().mode(0o755).create(above)?;
            give(&File::open(above)?)?;
        }
        let executable = file.executable || text.starts_with("#!");
        if let Some(secrets) = secrets.filter(|_| names_some(text)) {
            secrets.place(&path, text, executable, owner)?;
            continue;
        }
        let mut written = OpenOptions::new().write(true).create_new(true).open(&path)?;
        written.write_all(text.as_bytes())?;
        written.set_permissions(Permissions::from_mode(if executable { 0o755 } else { 0o644 }))?;
        give(&written)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn texts_are_there_with_their_directories_and_modes() {
        let home = tempfile::tempdir().unwrap();
        let file = |path: &str, executable, text: &str| FileSpec {
            path: path.to_owned(),
            executable,
            source: FileSource::Text(text.to_owned()),
        };
        let files = [file("a/b/run.sh", false, "#!/bin/sh\n"), file("a/empty", false, "")];
        place(home.path(), &files, None, None).unwrap();
        let run = home.path().join("a/b/run.sh");
        assert_eq!(fs::read_to_string(&run).unwrap(), "#!/bin/sh\n");
        assert_eq!(fs::metadata(run).unwrap().permissions().mode() & 0o777, 0o755);
        assert_eq!(fs::metadata(home.path().join("a/empty")).unwrap().len(), 0);
        assert!(place(home.path(), &files, None, None).is_err(), "nothing is replaced");
    }
}
