//! Writes a task's inline files into its working directory before it starts.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use nix::unistd::{Gid, Uid, fchown};

use crate::launch::run_dir;
use crate::record::SecretDir;
use crate::record::{FileSource, FileSpec, Part};
use crate::{INPUTS_DIR, OUTPUT_FILE, TASK_DIR, TMP_DIR, WORK_DIR};

/// The name of an archive that waits to be unpacked, in the directory that it will fill.
pub(crate) const STAGED_ARCHIVE: &str = ".berth-archive";

/// Keeps the directories, the output and the secrets of the attempt in `dir` usable after its container has
/// switched to another user. The task must not have started.
///
/// # Errors
/// Returns an error if one of them does not exist, or the disk is full.
pub fn open_to_all_users(dir: &Path, run_dir: Option<&Path>, secrets: Option<&SecretDir>) -> io::Result<()> {
    // The output exists from the start, so that one user can add to what another has written.
    File::options().append(true).create(true).open(dir.join(OUTPUT_FILE))?;
    let owner = dir.join(TASK_DIR).metadata()?;
    std::os::unix::fs::chown(dir.join(OUTPUT_FILE), Some(owner.uid()), Some(owner.gid()))?;

    for (path, mode) in [(TASK_DIR, 0o777), (WORK_DIR, 0o777), (TMP_DIR, 0o1777), (OUTPUT_FILE, 0o666)] {
        fs::set_permissions(dir.join(path), Permissions::from_mode(mode))?;
    }
    if let Some(run_dir) = run_dir {
        run_dir::open_to_all_users(run_dir)?;
    }
    if let Some(secrets) = secrets {
        secrets.open_to_all_users()?;
    }
    Ok(())
}

/// Writes the inline files into the working directory `dir`, which must not be in use yet, and moves the staged
/// files there.
///
/// A file that contains secrets is stored on tmpfs and symlinked. Scripts are made executable. `owner` is
/// `(uid, gid)`; `None` keeps this process's IDs. `secrets_mount` is where the task sees the files of `secrets`,
/// if not at their host path.
///
/// # Errors
/// Returns an error if a file cannot be written, or two files have the same path.
pub fn write_inline(
    dir: &Path,
    files: &[FileSpec],
    owner: Option<(u32, u32)>,
    secrets: Option<&SecretDir>,
    secrets_mount: Option<&Path>,
) -> io::Result<()> {
    let chown = |file: &File| match owner {
        Some((user, group)) => fchown(file, Some(Uid::from_raw(user)), Some(Gid::from_raw(group))),
        None => Ok(()),
    };

    for (number, file) in files.iter().enumerate() {
        // For a file with secrets, this is the text before the first one.
        let text = match &file.source {
            FileSource::Text(text) => text.as_str(),
            FileSource::SecretText(parts) => match parts.first() {
                Some(Part::Text(text)) => text,
                Some(Part::Secret(_)) | None => "",
            },
            FileSource::Staged | FileSource::StagedArchive => "",
            FileSource::Download { .. } => continue,
        };

        // The parents are created one by one, because each must belong to the owner.
        let path = dir.join(&file.path);
        let parents: Vec<&Path> = path.ancestors().skip(1).take_while(|parent| *parent != dir).collect();
        for parent in parents.into_iter().rev() {
            if berth_durable::exists(parent)? {
                continue;
            }
            DirBuilder::new().mode(0o755).create(parent)?;
            chown(&File::open(parent)?)?;
        }

        let executable = file.executable || text.starts_with("#!");
        if let FileSource::SecretText(parts) = &file.source {
            let secrets = secrets.ok_or_else(|| io::Error::other("the task's secrets were not fetched"))?;
            secrets.write_file(number, parts, executable, owner)?;
            let target = secrets_mount.unwrap_or(&secrets.files()).join(number.to_string());
            symlink(target, &path)?;
            continue;
        }

        let staged = dir.join("../..").join(INPUTS_DIR).join(number.to_string());
        let written = if file.source == FileSource::Staged {
            fs::rename(staged, &path)?;
            File::open(&path)?
        } else if file.source == FileSource::StagedArchive {
            fs::set_permissions(&staged, Permissions::from_mode(0o644))?;
            fs::create_dir(&path)?;
            fs::rename(staged, path.join(STAGED_ARCHIVE))?;
            File::open(&path)?
        } else {
            let mut created = OpenOptions::new().write(true).create_new(true).open(&path)?;
            created.write_all(text.as_bytes())?;
            created
        };

        let executable = executable || written.metadata()?.is_dir();
        written.set_permissions(Permissions::from_mode(if executable { 0o755 } else { 0o644 }))?;
        chown(&written)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_files_with_parents_and_modes() {
        let home = tempfile::tempdir().unwrap();
        let file = |path: &str, executable, text: &str| FileSpec {
            path: path.to_owned(),
            executable,
            source: FileSource::Text(text.to_owned()),
        };
        let files = [file("a/b/run.sh", false, "#!/bin/sh\n"), file("a/empty", false, "")];
        write_inline(home.path(), &files, None, None, None).unwrap();

        let run = home.path().join("a/b/run.sh");
        assert_eq!(fs::read_to_string(&run).unwrap(), "#!/bin/sh\n");
        assert_eq!(fs::metadata(run).unwrap().permissions().mode() & 0o777, 0o755);
        assert_eq!(fs::metadata(home.path().join("a/empty")).unwrap().len(), 0);
        assert!(
            write_inline(home.path(), &files, None, None, None).is_err(),
            "existing files are not overwritten"
        );
    }
}
