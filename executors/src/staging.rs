//! Stages a task's input files: those that its spec lists, and uploaded directories.

use std::io;
use std::path::{Path, PathBuf};

use berth_shim::project::Project;
use berth_shim::record::{self, FileSpec};
use berth_types::assignment::{FileSource, LaunchFile, Part};
use berth_types::job_spec::upload::PINS_DIR;

use crate::executor::Launch;

/// The subdirectory of the working directory that holds a container's files with absolute paths.
pub(crate) const ABSOLUTE_FILES_DIR: &str = ".berth-files";

/// Returns the directory of an upload's files. The agent fills it before it starts an attempt that needs it.
pub fn upload_dir(uploads: &Path, name: &str) -> PathBuf {
    uploads.join(name).join("files")
}

/// Returns the directory of the launch's upload, unless that has only the pins of Python packages.
pub(crate) fn project_dir(uploads: &Path, launch: &Launch) -> io::Result<Option<PathBuf>> {
    let Some(name) = &launch.params.upload else { return Ok(None) };
    let dir = upload_dir(uploads, name);
    if !berth_durable::exists(dir.join(PINS_DIR))? {
        return Ok(Some(dir));
    }

    for entry in dir.read_dir()? {
        if entry?.file_name() != PINS_DIR {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// Returns the project that a container works on, if its job has one.
pub(crate) fn project(uploads: &Path, launch: &Launch) -> io::Result<Option<Project>> {
    let files = launch.params.files.iter().map(|file| file.path.as_str()).chain([ABSOLUTE_FILES_DIR]);
    Ok(project_dir(uploads, launch)?.map(|dir| Project::new(&dir, &launch.dir, files)))
}

/// Returns where a task's file is written, relative to the working directory. An absolute path has a meaning only
/// inside the image, so such a file is named by its position.
pub(crate) fn stored_path(number: usize, file: &LaunchFile) -> String {
    if file.path.starts_with('/') { format!("{ABSOLUTE_FILES_DIR}/{number}") } else { file.path.clone() }
}

/// Converts task files to the shim's format.
pub(crate) fn file_specs(files: &[LaunchFile]) -> Vec<FileSpec> {
    let to_spec = |(number, file): (usize, &LaunchFile)| FileSpec {
        path: stored_path(number, file),
        executable: file.executable,
        source: match file.source.clone() {
            FileSource::Text(text) => record::FileSource::Text(text),
            FileSource::SecretText(parts) => record::FileSource::SecretText(record_parts(&parts)),
            FileSource::Output { unpack: false, .. } => record::FileSource::Staged,
            FileSource::Output { unpack: true, .. } => record::FileSource::StagedArchive,
            FileSource::Download { url, sha256, unpack } => {
                record::FileSource::Download { url, sha256, unpack }
            }
        },
    };
    files.iter().enumerate().map(to_spec).collect()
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
    use berth_shim::project;
    use berth_types::job_spec::upload;
    use berth_types::model::Outputs;

    /// The shim does not depend on the crate of the types, to stay small.
    #[test]
    fn shim_and_servers_use_the_same_names() {
        assert_eq!(berth_shim::PROJECT_IN_SANDBOX, upload::UPLOAD_DIR);
        assert_eq!(project::PINS_DIR, upload::PINS_DIR);
        assert_eq!(project::LEFT_BEHIND_KEY, Outputs::LEFT_BEHIND_KEY);
    }
}
