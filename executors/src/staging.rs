//! Stages a task's input files: those that its spec lists, and uploaded directories.

use std::path::{Path, PathBuf};

use berth_shim::record::{self, FileSpec};
use berth_types::assignment::{FileSource, LaunchFile, Part};

/// Returns the directory of an upload's files. The agent fills it before it starts an attempt that needs it.
pub fn upload_dir(uploads: &Path, name: &str) -> PathBuf {
    uploads.join(name).join("files")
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
