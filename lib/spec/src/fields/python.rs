//! Field definitions for the `python` task.

use crate::reader::Spanned;
use crate::reader::object::object;
use crate::shape::secret::SecretReference;
use crate::shape::template::Argument;
use crate::shape::text::FreeText;

object! {
    /// Runs one of `script`, `module` and `code`. The dependencies are pinned with `uv` when the job is applied, and
    /// nodes cache them.
    PythonFields, "python" {
        /// Path of a script, relative to the spec's directory. That directory is uploaded with the job, and its
        /// modules can be imported.
        optional script: FreeText, aka "file", aka "path";
        /// Module to run, as with `python -m`. The spec's directory is uploaded with the job.
        optional module: FreeText;
        /// Source code to run. Variables are not expanded in it: pass them in `args` or `env`.
        optional code: FreeText, aka "source", aka "run";
        /// Arguments of the program. Variables are expanded as in `exec.command`.
        optional args: Vec<Spanned<Argument>>, with Variables, aka "arguments", aka "argv";
        /// Packages to install in addition to `dependencies`, such as `["pandas>=2"]`.
        optional requirements: Vec<Spanned<FreeText>>, aka "packages", aka "pip", aka "with";
        /// Path of a `pyproject.toml`, a requirements file, or a script with inline metadata (PEP 723). Defaults
        /// to the program's own metadata, then to the nearest project.
        optional dependencies: FreeText, aka "project", aka "requirements_file";
        /// Package index to install from. Defaults to the node's.
        optional index: IndexFields, aka "index_url", aka "index_urls";
        /// Modules to import once for consecutive tasks of a run on a node, such as `[pandas]`. Each task starts as a
        /// fork of the process that has imported them.
        optional preload: Vec<Spanned<FreeText>>, aka "preload_modules";
    }
}

object! {
    /// An index of Python packages.
    IndexFields, "index" {
        /// URL of the index, such as `https://packages.example.com/simple`.
        required url: FreeText;
        /// User name for HTTP basic authentication.
        optional username: FreeText, aka "user";
        /// Password or token, as `${secrets.NAME}`. The task's program does not receive it.
        optional password: SecretReference, aka "token";
    }
}
