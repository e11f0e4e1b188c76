//! Resolves a task's executable before its process is created.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::Error;
use crate::fault::if_available;
use crate::record::LaunchSpec;
use crate::sandbox::rootfs::{TMP, task_dirs};

/// The part of the host's files that a sandboxed task sees.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) visible: &'a [PathBuf],
    /// The attempt directory.
    pub(crate) dir: &'a Path,
}

impl View<'_> {
    /// Returns where one of the task's own files is on the host.
    fn own_file(self, spec: &LaunchSpec, path: &Path) -> Option<PathBuf> {
        let mut dirs = task_dirs(spec, self.dir).into_iter().filter(|own| own.target != TMP);
        dirs.find_map(|own| Some(own.source.join(path.strip_prefix(own.target).ok()?)))
    }
}

/// Returns the command's path as given if it contains a slash, otherwise the first match in the task's
/// `PATH`.
pub(crate) fn resolve_program(
    spec: &LaunchSpec,
    work_dir: &Path,
    view: Option<View<'_>>,
) -> Result<PathBuf, Error> {
    let program = &spec.command[0];
    let is_hidden =
        |path: &Path| view.is_some_and(|view| !view.visible.iter().any(|dir| path.starts_with(dir)));

    let failed = Error::prepare("look for the task's program");

    if program.contains('/') {
        let path = work_dir.join(program);
        if is_hidden(&path) && if_available(path.metadata()).map_err(&failed)?.is_some() {
            return Err(Error::NotVisible(program.clone()));
        }
        return Ok(program.into());
    }

    let path = spec.search_path();
    let candidates = || std::env::split_paths(path).map(|dir| work_dir.join(dir).join(program));
    let exists_on_host = |path: &Path| match view.and_then(|view| view.own_file(spec, path)) {
        // A file with secrets is a symlink that only the task can follow.
        Some(own) if if_available(own.symlink_metadata())?.is_some_and(|found| found.is_symlink()) => {
            Ok(true)
        }
        Some(own) => is_executable(&own),
        None => is_executable(path),
    };

    for candidate in candidates().filter(|path| !is_hidden(path)) {
        if exists_on_host(&candidate).map_err(&failed)? {
            return Ok(candidate);
        }
    }
    for hidden in candidates().filter(|path| is_hidden(path)) {
        if exists_on_host(&hidden).map_err(&failed)? {
            return Err(Error::NotVisible(hidden.display().to_string()));
        }
    }

    // Omit the task's `PATH` from this user-facing error, because it may contain a secret.
    let shown_path = if spec.secrets.is_some() { "not shown because the task has secrets" } else { path };
    Err(Error::NotInPath { program: program.clone(), path: shown_path.to_owned() })
}

/// Like execvp(3), this passes over a directory in `PATH` that cannot be searched.
fn is_executable(path: &Path) -> io::Result<bool> {
    let found = if_available(fs::metadata(path))?;
    Ok(found.is_some_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0))
}
