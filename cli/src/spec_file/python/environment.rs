//! Chooses the interpreter for a job file: `BERTH_PYTHON`, the active virtualenv, the project's `.venv`, a temporary
//! virtualenv that uv builds from the declared dependencies, or `python3`, whichever is available first.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use super::run;
use crate::failure::Failure;
use crate::spec_file::{cannot_read, work_tree};

const SYSTEM_PYTHON: &str = "python3";
const VENV_PYTHON: &str = "bin/python";
const PYPROJECT: &str = "pyproject.toml";
/// The SDK is embedded, so a dependency on it is never fetched from an index.
const SDK_PACKAGE: &str = "berth";

/// The virtualenvs built so far, by the file that declares their dependencies.
#[derive(Debug, Default)]
pub(super) struct Environments(BTreeMap<PathBuf, TempDir>);

impl Environments {
    /// Returns an interpreter that has the dependencies of `file`, as far as that is possible.
    pub(super) fn interpreter(&mut self, file: &str) -> Result<PathBuf, Failure> {
        let path = resolve(file)?;
        if let Some(python) = configured_interpreter(&path) {
            return Ok(python);
        }
        let text = fs::read(&path).map_err(|error| cannot_read(file, &error))?;
        let has_metadata = String::from_utf8_lossy(&text).lines().any(|line| line == "# /// script");
        let declaration = if has_metadata { Some(path) } else { project_file(&path) };
        let Some(declaration) = declaration.filter(|_| has_uv()) else { return Ok(SYSTEM_PYTHON.into()) };
        let venv = match self.0.entry(declaration) {
            Entry::Occupied(built) => built.into_mut(),
            Entry::Vacant(missing) => {
                let venv = build(missing.key(), file)?;
                missing.insert(venv)
            }
        };
        Ok(venv.path().join(VENV_PYTHON))
    }
}

/// Returns an interpreter for `file` without building a virtualenv.
pub(super) fn existing_interpreter(file: &str) -> Result<PathBuf, Failure> {
    Ok(configured_interpreter(&resolve(file)?).unwrap_or_else(|| SYSTEM_PYTHON.into()))
}

/// Makes a path absolute. A symlink to a file belongs to the project that contains the link.
fn resolve(file: &str) -> Result<PathBuf, Failure> {
    let path = Path::new(".").join(file);
    let dir = fs::metadata(&path).and_then(|_| path.parent().unwrap_or(&path).canonicalize());
    Ok(dir.map_err(|error| cannot_read(file, &error))?.join(path.file_name().unwrap_or_default()))
}

fn configured_interpreter(file: &Path) -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let in_project =
        || project_dirs(file).map(|dir| dir.join(".venv").join(VENV_PYTHON)).find(|python| python.exists());
    variable("BERTH_PYTHON").or_else(|| Some(variable("VIRTUAL_ENV")?.join(VENV_PYTHON))).or_else(in_project)
}

/// Returns the directories that the SDK's `find_root` searches: the file's ancestors within the Git work tree, or
/// without one, up to the parent of its package and of `src`.
fn project_dirs(file: &Path) -> impl Iterator<Item = &Path> {
    let is_inner = |dir: &Path| dir.join("__init__.py").is_file() || dir.ends_with("src");
    let top = work_tree(file).or_else(|| file.ancestors().skip(1).find(|dir| !is_inner(dir))).unwrap_or(file);
    file.ancestors().skip(1).take_while(move |dir| dir.starts_with(top))
}

/// Returns the file that declares the dependencies of the project that contains `file`.
fn project_file(file: &Path) -> Option<PathBuf> {
    let mut candidates = project_dirs(file).map(|dir| [dir.join(PYPROJECT), dir.join("requirements.txt")]);
    let in_root = candidates.find(|paths| paths.iter().any(|path| path.is_file()))?;
    in_root.into_iter().find(|path| path.is_file() && !lacks_dependencies(path))
}

/// Returns true for a valid pyproject.toml that declares no dependencies, such as one that only configures tools.
fn lacks_dependencies(path: &Path) -> bool {
    let declares = |document: Value| {
        let dynamic = document["project"]["dynamic"].as_array();
        ["/project/dependencies", "/tool/poetry"].iter().any(|key| document.pointer(key).is_some())
            || dynamic.is_some_and(|fields| fields.iter().any(|field| field == "dependencies"))
    };
    let parse = || toml::from_str::<Value>(&fs::read_to_string(path).ok()?).ok();
    path.ends_with(PYPROJECT) && !parse().is_none_or(declares)
}

fn has_uv() -> bool {
    env::var_os("PATH").is_some_and(|path| env::split_paths(&path).any(|dir| dir.join("uv").is_file()))
}

/// Builds a virtualenv. It writes nothing to the project, which is about to be uploaded.
fn build(declaration: &Path, file: &str) -> Result<TempDir, Failure> {
    let venv = tempfile::Builder::new().prefix("berth-venv-").tempdir()?;
    let project = declaration.parent().unwrap_or(declaration);
    let uv = |arguments: &[&str]| {
        let mut command = Command::new("uv");
        command.args(arguments).current_dir(project);
        command.env("VIRTUAL_ENV", venv.path()).env("UV_PROJECT_ENVIRONMENT", venv.path());
        command
    };
    if declaration.ends_with(PYPROJECT) && project.join("uv.lock").is_file() {
        let mut sync = uv(&["sync", "--frozen", "--no-default-groups", "--no-install-project"]);
        run(sync.args(["--no-install-package", SDK_PACKAGE]), file)?;
        return Ok(venv);
    }
    let mut create = uv(&["venv", "--allow-existing"]);
    if declaration.extension().is_some_and(|extension| extension == "py") {
        let found =
            run(uv(&["python", "find", "--script"]).arg(declaration).env_remove("VIRTUAL_ENV"), file)?;
        create.args(["--no-project", "--python", String::from_utf8_lossy(&found.stdout).trim()]);
    }
    run(create.arg(venv.path()), file)?;
    let excludes = venv.path().join("excludes.txt");
    fs::write(&excludes, SDK_PACKAGE)?;
    let mut install = uv(&["pip", "install", "--python"]);
    run(install.arg(venv.path()).arg("--excludes").arg(excludes).arg("-r").arg(declaration), file)?;
    Ok(venv)
}
