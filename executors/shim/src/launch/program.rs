//! Finds the program of a task before its process is made.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{DEFAULT_PATH, Error};
use crate::record::LaunchSpec;
use crate::sandbox::{Sandbox, image};

/// Returns the program's path: the given one when it has a slash, else the first match in the task's `PATH`.
pub(crate) fn find(
    order: &LaunchSpec,
    work_dir: &Path,
    sandbox: Option<&Sandbox<'_>>,
) -> Result<PathBuf, Error> {
    let program = &order.command[0];
    let hidden = |path: &Path| sandbox.is_some_and(|sandbox| !sandbox.shows(path));
    let image = order.sandbox.as_ref().and_then(|sandbox| sandbox.image.as_deref());
    if program.contains('/') {
        let path = work_dir.join(program);
        return if image.is_none() && hidden(&path) && path.exists() {
            Err(Error::Hidden(program.clone()))
        } else {
            Ok(program.into())
        };
    }
    let path = order.environment.iter().rev().find(|(key, _)| key == "PATH");
    let path = path.map_or(DEFAULT_PATH, |(_, value)| value);
    let candidates = || std::env::split_paths(path).map(|dir| work_dir.join(dir).join(program));
    let as_seen = |path: &Path| match hidden(path) {
        true => image::find(image?, path)?.metadata().ok(),
        false => fs::metadata(path).ok(),
    };
    let found = candidates().find(|path| as_seen(path).is_some_and(is_program));
    let on_machine = |path: &PathBuf| image.is_none() && fs::metadata(path).is_ok_and(is_program);
    found.ok_or_else(|| match candidates().find(on_machine) {
        Some(hidden) => Error::Hidden(hidden.display().to_string()),
        // What the task's environment has may be a secret, and people read this.
        None if order.secrets.is_some() => {
            Error::NotInPath { program: program.clone(), path: "the task's own".to_owned() }
        }
        None => Error::NotInPath { program: program.clone(), path: path.to_owned() },
    })
}

fn is_program(found: fs::Metadata) -> bool {
    found.is_file() && found.permissions().mode() & 0o111 != 0
}
