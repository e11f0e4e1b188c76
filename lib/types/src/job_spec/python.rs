//! The `python` task, which runs a script, a module or inline code with its dependencies (`docs/design/python.md`).
//!
//! This module defines and validates the task's settings. Paths refer to the *upload*, the directory that the
//! client sends along with the job spec. The node installs the dependencies with uv.

use super::upload::PINS_DIR;
use super::{ExecutorKind, TEXT_BYTES_MAX, TaskFile};
use crate::blob::Digest;
use crate::encoding::canonical::canonical;
use crate::name::is_secret_name;

/// The maximum number of `requirements`.
const REQUIREMENTS_MAX: usize = 256;
/// The maximum number of modules in `preload`.
const PRELOAD_MAX: usize = 64;
/// The maximum length of a requirement, a module name or a setting of the index, in bytes.
const LINE_BYTES_MAX: usize = 1_024;

/// A Python program and its dependencies. It contains no templates, so it reaches the node unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Python {
    pub entry: PythonEntry,
    /// Dependency specifiers (PEP 508), in addition to those of `dependencies`.
    pub requirements: Vec<String>,
    /// The path of the uploaded file that declares the dependencies. If `None`, the project's file is used.
    pub dependencies: Option<String>,
    /// `None` uses the node's default.
    pub index: Option<PackageIndex>,
    /// Modules that are imported once, by a process from which the tasks of a run are forked (`docs/design/sandbox.md#slots`).
    pub preload: Vec<String>,
}

canonical!(Python { 1: entry, 2: requirements, 3: dependencies, 4: index, 5: preload });

/// What the interpreter runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PythonEntry {
    /// The path of an uploaded file.
    Script(String),
    /// The name of a module, as for `python -m`.
    Module(String),
    /// Source code.
    Code(String),
}

canonical!(enum PythonEntry { 1: Script(path), 2: Module(name), 3: Code(text) });

/// A package index that serves the simple repository API (PEP 503).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageIndex {
    pub url: String,
    pub username: Option<String>,
    /// The name of the tenant's secret that holds the password or token.
    pub password_secret: Option<String>,
}

canonical!(PackageIndex { 1: url, 2: username, 3: password_secret });

impl PythonEntry {
    /// Returns the name and the value of the entry's field in a spec.
    pub fn field(&self) -> (&'static str, &str) {
        match self {
            PythonEntry::Script(path) => ("script", path),
            PythonEntry::Module(name) => ("module", name),
            PythonEntry::Code(text) => ("code", text),
        }
    }

    fn validation_error(&self) -> Option<String> {
        match self {
            PythonEntry::Script(path) => path_error("script", path),
            PythonEntry::Module(name) if !is_module_name(name) => {
                Some("`module` must be a module name such as `etl.load`".to_owned())
            }
            PythonEntry::Code(text)
                if text.is_empty() || text.len() > TEXT_BYTES_MAX || text.contains('\0') =>
            {
                Some(format!("`code` must have 1 to {TEXT_BYTES_MAX} bytes, none of them NUL"))
            }
            PythonEntry::Module(_) | PythonEntry::Code(_) => None,
        }
    }
}

impl Python {
    /// The file in the working directory that holds [`PythonEntry::Code`].
    pub const CODE_FILE: &'static str = "__main__.py";

    /// Returns true if the program refers to files next to its spec.
    pub fn needs_upload(&self) -> bool {
        !matches!(self.entry, PythonEntry::Code(_)) || self.dependencies.is_some()
    }

    /// Returns the path in the upload at which a client stores the resolved versions of the program's packages. It
    /// depends on all fields that declare them, so a changed declaration never finds the old versions.
    /// `docs/reference/api.md` specifies it.
    pub fn pins_path(&self) -> String {
        let (field, value) = self.entry.field();
        let dependencies = self.dependencies.as_deref().unwrap_or_default();
        let index = self.index.as_ref().map_or("", |index| &index.url);
        let requirements = self.requirements.iter().map(String::as_str);
        let parts: Vec<&str> = [field, value, dependencies, index].into_iter().chain(requirements).collect();
        format!("{PINS_DIR}/{}.txt", Digest::of(parts.join("\0").as_bytes()))
    }

    /// Returns the name of the secret that holds the password for the index.
    pub fn index_secret(&self) -> Option<&String> {
        self.index.as_ref()?.password_secret.as_ref()
    }

    /// Returns an error message if the program is invalid.
    pub fn validation_error(&self) -> Option<String> {
        if self.requirements.len() > REQUIREMENTS_MAX {
            return Some(format!(
                "`requirements` can have at most {REQUIREMENTS_MAX} entries; use `dependencies`"
            ));
        }

        // uv checks the syntax later. This check only rejects lines such as `--index-url ...`, which a
        // requirements file would treat as options.
        let is_specifier =
            |text: &String| is_line(text) && text.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !self.requirements.iter().all(is_specifier) {
            return Some("each of `requirements` must be one dependency, such as `pandas>=2`".to_owned());
        }

        if self.preload.len() > PRELOAD_MAX || !self.preload.iter().all(|name| is_module_name(name)) {
            return Some(format!(
                "`preload` must list at most {PRELOAD_MAX} module names as `import` takes them, such as `sklearn.svm`"
            ));
        }

        self.entry
            .validation_error()
            .or_else(|| path_error("dependencies", self.dependencies.as_ref()?))
            .or_else(|| self.index.as_ref()?.validation_error().map(str::to_owned))
    }

    /// Returns an error message if one of the task's files would replace the program.
    pub(super) fn files_error(&self, files: &[TaskFile]) -> Option<String> {
        let is_taken = files.iter().any(|file| file.path == Python::CODE_FILE);
        (is_taken && matches!(self.entry, PythonEntry::Code(_)))
            .then(|| format!("`{}` is reserved for the task's `code`", Python::CODE_FILE))
    }
}

impl PackageIndex {
    fn validation_error(&self) -> Option<&'static str> {
        let rest = self.url.strip_prefix("https://").or_else(|| self.url.strip_prefix("http://"));
        let authority = rest.and_then(|rest| rest.split('/').next()).unwrap_or_default();
        if authority.is_empty() || !is_line(&self.url) || self.url.contains([' ', '{']) {
            Some("`index.url` must be an HTTP or HTTPS URL without variables")
        } else if authority.contains('@') {
            Some("`index.url` must not contain credentials; use `username` and `password: ${secrets.NAME}`")
        } else if !self.username.as_deref().is_none_or(is_line) {
            Some("`index.username` must be one line of text")
        } else if !self.password_secret.as_deref().is_none_or(is_secret_name) {
            Some("`index.password` must name a secret, such as `packages/token`")
        } else {
            None
        }
    }
}

fn is_module_name(text: &str) -> bool {
    let is_name = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || c == '_');
    is_line(text) && text.split('.').all(is_name)
}

fn is_line(text: &str) -> bool {
    (1..=LINE_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

fn path_error(field: &str, path: &str) -> Option<String> {
    if TaskFile::path_error(path, ExecutorKind::Exec).is_none() && !path.contains("${") {
        return None;
    }

    Some(format!("`{field}` must be a path relative to the spec's directory, without `.`, `..` or variables"))
}
