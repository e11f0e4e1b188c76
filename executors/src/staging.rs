//! Stages a task's input files: those that its spec lists, and uploaded directories. The agent stores the parts of an upload,
//! and the first task that needs it unpacks it.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use berth_shim::record::{self, FileSpec};
use berth_types::assignment::{FileSource, LaunchFile};
use berth_types::job_spec::upload::unpack;

/// The unpacked folder, beside its parts.
const FILES: &str = "files";

/// Only one thread unpacks at a time.
static UNPACKING: Mutex<()> = Mutex::new(());

/// Returns the folder whose parts are in this directory. All users can read it, and nobody can change it.
pub(crate) fn folder(dir: &Path) -> io::Result<PathBuf> {
    let _alone = UNPACKING.lock().unwrap_or_else(PoisonError::into_inner);
    let files = dir.join(FILES);
    if files.exists() {
        return Ok(files);
    }
    let mut packed = Vec::new();
    for part in 0.. {
        match fs::read(dir.join(part.to_string())) {
            Ok(bytes) => packed.extend(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound && part > 0 => break,
            Err(error) => return Err(error),
        }
    }
    let draft = dir.join("new");
    let _ = fs::remove_dir_all(&draft);
    // The agent's umask may keep the users of tasks out, so each mode is set.
    let open_to_all = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    fs::create_dir_all(&draft)?;
    open_to_all(&draft, 0o755)?;
    for file in unpack(&packed).map_err(io::Error::other)? {
        let path = draft.join(&file.path);
        if let Some(above) = path.parent() {
            fs::create_dir_all(above)?;
            for dir in above.ancestors().take_while(|dir| *dir != draft) {
                open_to_all(dir, 0o755)?;
            }
        }
        let mut written = OpenOptions::new().write(true).create_new(true).open(&path)?;
        written.write_all(&file.content.0)?;
        open_to_all(&path, if file.executable { 0o755 } else { 0o644 })?;
    }
    fs::rename(&draft, &files)?;
    Ok(files)
}

/// The files in the form in which shims take them.
pub(crate) fn orders(files: &[LaunchFile]) -> Vec<FileSpec> {
    let order = |file: &LaunchFile| FileSpec {
        path: file.path.clone(),
        executable: file.executable,
        source: match file.source.clone() {
            FileSource::Text(text) => record::FileSource::Text(text),
            FileSource::Download { url, sha256, unpack } => {
                record::FileSource::Download { url, sha256, unpack }
            }
        },
    };
    files.iter().map(order).collect()
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::upload::{Bytes, UploadedFile, pack};

    use super::*;

    #[test]
    fn a_folder_is_unpacked_from_its_parts() {
        let home = tempfile::tempdir().unwrap();
        let file = |path: &str| UploadedFile {
            path: path.to_owned(),
            executable: false,
            content: Bytes(path.as_bytes().to_vec()),
        };
        let packed = pack(&vec![file("one"), file("deep/two")]);
        let (first, second) = packed.split_at(5);
        fs::write(home.path().join("0"), first).unwrap();
        assert!(folder(home.path()).is_err(), "a part is missing");
        fs::write(home.path().join("1"), second).unwrap();
        for _ in 0..2 {
            let folder = folder(home.path()).unwrap();
            assert_eq!(fs::read_to_string(folder.join("deep/two")).unwrap(), "deep/two");
        }
    }
}
