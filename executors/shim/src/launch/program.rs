//! Resolves a task's executable before its process is created.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::Error;
use crate::record::LaunchSpec;
use crate::sandbox::Sandbox;

/// Returns the command's path as given if it contains a slash, otherwise the first match in the task's
/// `PATH`.
pub(crate) fn resolve_program(
    spec: &LaunchSpec,
    work_dir: &Path,
    sandbox: Option<&Sandbox<'_>>,
) -> Result<PathBuf, Error> {
    let program = &spec.command[0];
    let is_hidden = |path: &Path| sandbox.is_some_and(|sandbox| !sandbox.is_visible(path));
    if program.contains('/') {
        let path = work_dir.join(program);
        return if spec.container().is_none() && is_hidden(&path) && path.exists() {
            Err(Error::NotVisible(program.clone()))
        } else {
            Ok(program.into())
        };
    }
    let path = spec.search_path();
    let candidates = || std::env::split_paths(path).map(|dir| work_dir.join(dir).join(program));
    let exists_on_host = |path: &PathBuf| fs::metadata(path).is_ok_and(is_executable);
    let found = candidates().find(|path| !is_hidden(path) && exists_on_host(path));
    found.ok_or_else(|| match candidates().find(exists_on_host) {
        Some(host_path) => Error::NotVisible(host_path.display().to_string()),
        // Omit the task's `PATH` from this user-facing error, because it may contain a secret.
        None if spec.secrets.is_some() => Error::NotInPath {
            program: program.clone(),
            path: "not shown because the task has secrets".to_owned(),
        },
        None => Error::NotInPath { program: program.clone(), path: path.to_owned() },
    })
}

fn is_executable(metadata: fs::Metadata) -> bool {
    metadata.is_file() && metadata.permissions().mode() & 0o111 != 0
}
