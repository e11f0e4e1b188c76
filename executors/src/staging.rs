//! Stages a task's input files: those that its spec lists, and uploaded directories. The agent stores an
//! upload as separate parts, which are unpacked when a task first needs the upload.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use berth_shim::record::{self, FileSpec};
use berth_types::assignment::{FileSource, LaunchFile, Part};
use berth_types::job_spec::upload::unpack;

/// Directory of the unpacked upload, next to its parts.
pub const UNPACKED_DIR: &str = "files";

/// Ensures that only one thread unpacks an upload at a time.
static UNPACKING: Mutex<()> = Mutex::new(());

/// Unpacks the upload whose parts are in `dir`, if necessary, and returns its directory. It is world-readable
/// and not writable by tasks. An invalid upload fails with `InvalidData`.
pub(crate) fn unpack_upload(dir: &Path) -> io::Result<PathBuf> {
    let _guard = UNPACKING.lock().unwrap_or_else(PoisonError::into_inner);
    let files = dir.join(UNPACKED_DIR);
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
    let temp_dir = dir.join("new");
    let _ = fs::remove_dir_all(&temp_dir);
    // Set each mode explicitly, because the agent's umask could exclude task users.
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    fs::create_dir_all(&temp_dir)?;
    set_mode(&temp_dir, 0o755)?;
    for file in unpack(&packed).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))? {
        let path = temp_dir.join(&file.path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
            for dir in parent.ancestors().take_while(|dir| *dir != temp_dir) {
                set_mode(dir, 0o755)?;
            }
        }
        let mut written = OpenOptions::new().write(true).create_new(true).open(&path)?;
        written.write_all(&file.content.0)?;
        set_mode(&path, if file.executable { 0o755 } else { 0o644 })?;
    }
    fs::rename(&temp_dir, &files)?;
    Ok(files)
}

/// Converts task files to the shim's format.
pub(crate) fn file_specs(files: &[LaunchFile]) -> Vec<FileSpec> {
    let to_spec = |file: &LaunchFile| FileSpec {
        path: file.path.clone(),
        executable: file.executable,
        source: match file.source.clone() {
            FileSource::Text(text) => record::FileSource::Text(text),
            FileSource::SecretText(parts) => record::FileSource::SecretText(record_parts(&parts)),
            FileSource::Output { .. } => record::FileSource::Staged,
            FileSource::Download { url, sha256, unpack } => {
                record::FileSource::Download { url, sha256, unpack }
            }
        },
    };
    files.iter().map(to_spec).collect()
}

/// Converts a string that contains secrets to the shim's format.
pub(crate) fn record_parts(parts: &[Part]) -> Vec<record::Part> {
    let convert = |part| match part {
        Part::Text(text) => record::Part::Text(text),
        Part::Secret(name) => record::Part::Secret(name),
    };
    parts.iter().cloned().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::upload::{Bytes, UploadedFile, pack};

    use super::*;

    #[test]
    fn unpacks_upload_from_parts() {
        let home = tempfile::tempdir().unwrap();
        let file = |path: &str| UploadedFile {
            path: path.to_owned(),
            executable: false,
            content: Bytes(path.as_bytes().to_vec()),
        };
        let packed = pack(&vec![file("one"), file("deep/two")]);
        let (first, second) = packed.split_at(5);
        fs::write(home.path().join("0"), first).unwrap();
        assert!(unpack_upload(home.path()).is_err(), "a part is missing");
        fs::write(home.path().join("1"), second).unwrap();
        for _ in 0..2 {
            let unpack_upload = unpack_upload(home.path()).unwrap();
            assert_eq!(fs::read_to_string(unpack_upload.join("deep/two")).unwrap(), "deep/two");
        }
    }

    #[test]
    fn invalid_upload_is_the_fault_of_the_task() {
        let home = tempfile::tempdir().unwrap();
        let file = UploadedFile { path: "../../../x".into(), executable: false, content: Bytes::default() };
        fs::write(home.path().join("0"), pack(&vec![file])).unwrap();
        let error = unpack_upload(home.path()).unwrap_err();
        assert_eq!(record::FailureSource::of_file_error(&error), record::FailureSource::Task);
    }
}
