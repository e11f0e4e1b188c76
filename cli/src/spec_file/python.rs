//! Evaluates Python job files and resolves dependencies with the SDK, whose sources are embedded in the binary.
//!
//! The CLI unpacks the SDK into a temporary directory, and calls it as `python -m berth._cli FUNCTION DIR`.
//! The function reads `DIR/request.json`, and writes its result or error message to `DIR/reply.json`, so
//! whatever the user's code prints cannot corrupt the reply.
//!
//! Each job comes back as a JSON spec, which the ordinary spec parser validates. So that errors point at the
//! user's Python code instead of that JSON, the SDK also reports each value's origin: the place that set it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::{env, fs};

use berth_spec::{Origin, Source, Span};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::cannot_read;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::temp_dir;

/// The path and text of each source file of the SDK.
const SDK: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/python_sdk.rs"));
const DEFINES_JOBS: &str = include_str!("python/defines_jobs.py");
/// A line that marks a job file in which no job is visible, because another module creates them.
const MARKER: &str = "# berth: jobs";

/// What a Python file defines.
#[derive(Debug, Deserialize)]
pub(super) struct Export {
    /// The project's directory.
    pub(super) root: PathBuf,
    /// Files to add to the upload of `root`, by path.
    pub(super) extra_files: BTreeMap<String, String>,
    pub(super) jobs: Vec<ExportedJob>,
    /// What the file printed while it was imported.
    #[serde(skip)]
    pub(super) printed: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct ExportedJob {
    pub(super) spec: Value,
    pub(super) warnings: Vec<String>,
    /// Where each value of the spec is set, by a pointer such as `/tasks/0/retry`.
    origins: BTreeMap<String, ExportedOrigin>,
}

#[derive(Debug, Deserialize)]
struct ExportedOrigin {
    file: PathBuf,
    line: u32,
    column: u32,
    length: u32,
}

impl ExportedJob {
    /// Returns the origin of each line of the pretty-printed spec.
    pub(super) fn origins_by_line(&self) -> BTreeMap<u32, Origin> {
        let mut pointers = Vec::new();
        push_line_pointers(&self.spec, "", &mut pointers);

        let mut programs = BTreeMap::new();
        let mut origins = BTreeMap::new();
        for (number, pointer) in (1..).zip(&pointers) {
            let Some(origin) = self.origins.get(pointer) else { continue };
            let source = programs.entry(&origin.file).or_insert_with(|| read_program(&origin.file)).clone();
            let span = Span { line: origin.line, column: origin.column, length: origin.length };
            origins.insert(number, Origin { source, span });
        }
        origins
    }
}

/// Appends, for each line that `value` takes as pretty-printed JSON, the pointer to the value on that line.
///
/// ```text
/// {               (empty pointer)
///   "args": [     /args
///     "-v"        /args/0
///   ]             /args
/// }               (empty pointer)
/// ```
fn push_line_pointers(value: &Value, pointer: &str, pointers: &mut Vec<String>) {
    pointers.push(pointer.to_owned());
    let opened = pointers.len();

    for (key, member) in value.as_object().into_iter().flatten() {
        push_line_pointers(member, &format!("{pointer}/{key}"), pointers);
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        push_line_pointers(item, &format!("{pointer}/{index}"), pointers);
    }

    // A closing bracket has its own line, unless the collection is empty.
    if pointers.len() > opened {
        pointers.push(pointer.to_owned());
    }
}

/// Reads a Python file for excerpts. If that fails, messages have only its name and the line number.
fn read_program(file: &Path) -> Source {
    let name = file.strip_prefix(env::current_dir().unwrap_or_default()).unwrap_or(file);
    Source::new(name.display().to_string(), berth_text::read_file(file).unwrap_or_default())
}

/// Inspects and evaluates Python files.
#[derive(Debug, Default)]
pub(super) struct Python {
    /// Holds the SDK's sources, and the virtualenvs that have been built so far. Created on first use.
    scratch: Option<TempDir>,
}

impl Python {
    /// Returns true if importing a file may define a job. It does not execute the file.
    pub(super) fn defines_jobs(&mut self, file: &str) -> Result<bool, Failure> {
        let text = fs::read(file).map_err(|error| cannot_read(file, &error))?;
        let text = berth_text::decode_lossy(&text);
        if text.lines().any(|line| line.trim_end() == MARKER) {
            return Ok(true);
        }

        let imports_berth = |line: &str| line.contains("import") && line.contains("berth");
        if is_test(file, &text) || !text.lines().any(imports_berth) {
            return Ok(false);
        }

        let inspect =
            |python: PathBuf| run(Command::new(python).args(["-I", "-c", DEFINES_JOBS, file]), file);
        // Parsing needs no dependencies, but it may need the project's version of Python.
        let output = inspect(default_interpreter()).or_else(|_| inspect(self.interpreter(file)?))?;
        Ok(output.stdout.trim_ascii().ends_with(b"True"))
    }

    /// Imports a file and returns its jobs.
    pub(super) fn export(&mut self, file: &str) -> Result<Export, Failure> {
        let interpreter = self.interpreter(file)?;
        let (export, printed) = self.call(&interpreter, "export", &json!({ "file": file }), file)?;
        Ok(Export { printed, ..export })
    }

    /// Resolves the dependencies that `file` declares. The request and the reply are those of `berth._cli.pin`.
    pub(super) fn pin<T: DeserializeOwned>(&mut self, request: &Value, file: &str) -> Result<T, Failure> {
        let (reply, _printed) = self.call(&default_interpreter(), "pin", request, file)?;
        Ok(reply)
    }

    /// Returns an interpreter that has the dependencies of `file`, as far as that is possible.
    fn interpreter(&mut self, file: &str) -> Result<PathBuf, Failure> {
        fs::metadata(file).map_err(|error| cannot_read(file, &error))?;
        if let Some(python) = configured_interpreter() {
            return Ok(python);
        }

        let request = json!({ "file": file, "environments": self.scratch()?.join("environments") });
        let (python, _printed) = self.call(&default_interpreter(), "interpreter", &request, file)?;
        Ok(python)
    }

    /// Calls a function of `berth._cli`. Returns its reply and what it printed.
    fn call<T: DeserializeOwned>(
        &mut self,
        interpreter: &Path,
        function: &str,
        request: &Value,
        file: &str,
    ) -> Result<(T, String), Failure> {
        let scratch = self.scratch()?;
        let dir = tempfile::tempdir_in(scratch)?;
        fs::write(dir.path().join("request.json"), request.to_string())?;

        let mut command = Command::new(interpreter);
        command.args(["-m", "berth._cli", function]).arg(dir.path());
        // Tasks cannot import from the caller's PYTHONPATH or working directory, so neither may the file.
        command.env("PYTHONPATH", scratch.join("sdk")).env("PYTHONSAFEPATH", "1");
        // A file that iterates over a set must yield the same spec each time.
        command.env("PYTHONHASHSEED", "0");
        let printed = printed(&run(&mut command, file)?);

        let json = fs::read(dir.path().join("reply.json"));
        let json = json.map_err(|_| cannot_load(file, "it exited while it was imported"))?;
        let reply: Result<T, String> =
            serde_json::from_slice(&json).map_err(|error| cannot_load(file, &error.to_string()))?;
        Ok((reply.map_err(|message| cannot_load(file, &message))?, printed))
    }

    fn scratch(&mut self) -> Result<&Path, Failure> {
        let dir = match self.scratch.take() {
            Some(dir) => dir,
            None => unpack_sdk()?,
        };
        Ok(self.scratch.insert(dir).path())
    }
}

fn unpack_sdk() -> Result<TempDir, Failure> {
    // The virtual environments in this directory may have compiled modules.
    let parent = temp_dir::for_programs().unwrap_or_else(env::temp_dir);
    let dir = tempfile::Builder::new().prefix("berth-python-").tempdir_in(&parent).map_err(|error| {
        Failure::cannot_write(&parent, &error).help("set TMPDIR to a directory that you can write to")
    })?;
    for (path, text) in SDK {
        let path = dir.path().join("sdk").join(path);
        let cannot_write = |error: std::io::Error| Failure::cannot_write(&path, &error);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(cannot_write)?;
        }
        fs::write(&path, text).map_err(cannot_write)?;
    }
    Ok(dir)
}

fn configured_interpreter() -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    variable("BERTH_PYTHON").or_else(|| Some(variable("VIRTUAL_ENV")?.join("bin/python")))
}

/// Returns an interpreter that need not have any packages.
fn default_interpreter() -> PathBuf {
    configured_interpreter().unwrap_or_else(|| "python3".into())
}

/// Returns true for the files in which pytest finds tests or fixtures. Their jobs are not meant for a cluster.
fn is_test(file: &str, text: &str) -> bool {
    let name = Path::new(file).file_name().unwrap_or_default().to_string_lossy();

    // The name alone is not enough: `ab_test.py` may be a job, with a task named `test_variant`.
    let previous_lines = std::iter::once("").chain(text.lines());
    let has_tests = text.lines().zip(previous_lines).any(|(line, previous)| {
        line.trim_start().trim_start_matches("async ").starts_with("def test")
            && !previous.trim_start().starts_with("@berth.")
    });

    name == "conftest.py" || (has_tests && (name.starts_with("test_") || name.ends_with("_test.py")))
}

/// Runs a program that loading `file` requires. If it fails, the error includes its output.
fn run(command: &mut Command, file: &str) -> Result<Output, Failure> {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output().map_err(|error| {
        Failure::other(format!("cannot load `{file}`: cannot start {program}: {error}"))
            .help("install Python, or set BERTH_PYTHON to an interpreter")
    })?;
    if output.status.success() {
        return Ok(output);
    }

    Err(cannot_load(file, &format!("{program} failed ({})\n{}", output.status, printed(&output))))
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).trim_end().to_owned()
}

fn cannot_load(file: &str, cause: &str) -> Failure {
    Failure::new(Exit::InvalidSpec, None, format!("cannot load `{file}`: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_jobs_without_executing_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let inspect = |name: &str, text: &str| {
            let file = dir.path().join(name);
            fs::write(&file, format!("{text}\nraise SystemExit(1)\n")).unwrap();
            Python::default().defines_jobs(file.to_str().unwrap())
        };
        for (expected, text) in [
            (true, "import berth as b\n@b.job(name='x')\ndef f(): pass"),
            (true, "from berth import job as dag\n@dag\ndef f(): pass"),
            (true, "import berth\ndef make(): return berth.Job('j')\nj = make()"),
            (true, "# berth: jobs\nfrom factory import make\nj = make()"),
            (false, "import berth\ndef make() -> berth.Job: return berth.Job('j')"),
            (false, "import berth\n@berth.task\ndef f(): 'Used by @berth.job.'"),
            (false, "import berth\nif __name__ == \"__main__\": berth.Job('j')"),
            (false, "print 'Python 2'"),
        ] {
            assert_eq!(inspect("a.py", text).unwrap(), expected, "{text}");
        }
        for (expected, name, rest) in [
            (true, "ab_test.py", ""),
            (true, "ab_test.py", "@berth.task\ndef test_variant(): pass"),
            (true, "a.py", "def test_j(): pass"),
            (false, "test_a.py", "def test_j(): pass"),
            (false, "a_test.py", "class TestA:\n    async def test_j(self): pass"),
            (false, "conftest.py", ""),
        ] {
            let text = format!("import berth\nj = berth.Job('j')\n{rest}");
            assert_eq!(inspect(name, &text).unwrap(), expected, "{name}: {rest}");
        }
        assert!(inspect("a.py", "import berth\ndef (").unwrap_err().render(false).contains("line 2"));
    }
}
