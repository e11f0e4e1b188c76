//! Finds the files that declare a program's dependencies: inline script metadata (PEP 723), `pyproject.toml` (PEP 621)
//! or a requirements file. uv interprets them. This module only decides what an environment depends on.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use berth_types::job_spec::{Python, PythonEntry};
use serde::Serialize;
use toml::{Table, Value};

use super::{Error, sha256};

const PYPROJECT: &str = "pyproject.toml";
const REQUIREMENTS: &str = "requirements.txt";
/// The directory of an upload that holds the Python SDK.
const SDK_DIR: &str = ".berth";
/// The maximum size of a file that is read, in bytes.
const FILE_BYTES_MAX: usize = 16 << 20;
/// The maximum size of a TOML document that is parsed, in bytes.
const TOML_BYTES_MAX: usize = 256 << 10;

/// Everything in a task and its upload that determines its environment. Paths are relative to the upload.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Dependencies {
    requirements: Vec<String>,
    /// The file that declares the dependencies.
    manifest: Option<String>,
    /// The metadata block, if the manifest is a script. The script's code does not matter.
    inline_metadata: Option<String>,
    lock: Option<String>,
    requires_python: Option<String>,
    /// The digests of the files that uv reads.
    files: BTreeMap<String, String>,
    /// Whether uv may read any other file, such as a local wheel.
    pub(super) uses_upload: bool,
    /// Whether the upload contains the SDK, which is then not installed.
    ships_sdk: bool,
}

impl Dependencies {
    /// Returns `None` if the program requires neither packages nor a version of Python.
    pub(super) fn find(python: &Python, upload: Option<&Path>) -> Result<Option<Dependencies>, Error> {
        let upload = Upload(upload);
        let mut found = match (&python.dependencies, &python.entry) {
            (Some(path), _) => {
                let declared = upload.parse(path, &upload.require(path)?)?;
                Some(declared.ok_or_else(|| Error::Undeclared(path.clone()))?)
            }
            (None, PythonEntry::Script(path)) => upload.parse_script(path, &upload.require(path)?)?,
            (None, PythonEntry::Code(text)) => upload.parse_script(Python::CODE_FILE, text)?,
            (None, PythonEntry::Module(_)) => None,
        };
        for path in [PYPROJECT, REQUIREMENTS] {
            if found.is_none()
                && let Some(text) = upload.read(path)?
            {
                found = upload.parse(path, &text)?;
            }
        }
        let mut found = match found {
            Some(found) => found,
            None => Dependencies { requires_python: upload.requires_python()?, ..Dependencies::default() },
        };
        found.requirements.clone_from(&python.requirements);
        found.uses_upload |= python.requirements.iter().any(|text| may_name_file(text));
        found.ships_sdk = upload.0.is_some_and(|dir| dir.join(SDK_DIR).is_dir());
        let has_packages = found.manifest.is_some() || !found.requirements.is_empty();
        Ok((has_packages || found.requires_python.is_some()).then_some(found))
    }
}

/// The directory of an upload, if there is one. It contains no symlinks.
#[derive(Clone, Copy)]
struct Upload<'a>(Option<&'a Path>);

impl Upload<'_> {
    fn read(self, path: &str) -> Result<Option<String>, Error> {
        let Some(dir) = self.0 else { return Ok(None) };
        let mut bytes = Vec::new();
        let file = File::open(dir.join(path));
        match file.and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)) {
            Ok(0..=FILE_BYTES_MAX) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Ok(_) => Err(Error::TooLarge { path: path.to_owned(), max: FILE_BYTES_MAX }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(Error::Read { path: path.to_owned(), source }),
        }
    }

    fn require(self, path: &str) -> Result<String, Error> {
        self.read(path)?.ok_or_else(|| Error::NotUploaded(path.to_owned()))
    }

    /// Returns the `requires-python` of the top-level project.
    fn requires_python(self) -> Result<Option<String>, Error> {
        let Some(text) = self.read(PYPROJECT)? else { return Ok(None) };
        let document = parse_toml(PYPROJECT, &text)?;
        Ok(document
            .get("project")
            .and_then(|project| from_metadata(PYPROJECT, project, &document).requires_python))
    }

    /// Returns `None` if the file says nothing about dependencies. A file that declares none has no `manifest`.
    fn parse(self, path: &str, text: &str) -> Result<Option<Dependencies>, Error> {
        if path.ends_with(".py") {
            return self.parse_script(path, text);
        }
        let (mut found, lock) = if sibling(path, PYPROJECT) == path {
            let Some(found) = parse_pyproject(path, text)? else { return Ok(None) };
            (found, Some(sibling(path, "uv.lock")))
        } else {
            let requires_python = self.requires_python()?;
            (Dependencies { requires_python, ..parse_requirements(path, text) }, None)
        };
        found.files.insert(path.to_owned(), sha256(text));
        self.add_companions(found, path, lock).map(Some)
    }

    fn parse_script(self, path: &str, text: &str) -> Result<Option<Dependencies>, Error> {
        let lines = text.trim_start_matches('\u{feff}').lines().skip_while(|line| *line != "# /// script");
        let comments = lines.take_while(|line| *line == "#" || line.starts_with("# "));
        // A slice is eight times as large as the shortest line, so limit their number first.
        let comments: Vec<&str> = comments.take(TOML_BYTES_MAX + 1).collect();
        if comments.len() > TOML_BYTES_MAX {
            return Err(Error::TooLarge { path: path.to_owned(), max: TOML_BYTES_MAX });
        }
        let Some(end) = comments.iter().rposition(|line| *line == "# ///") else { return Ok(None) };
        let content: Vec<&str> =
            comments[1..end].iter().map(|line| line.get(2..).unwrap_or_default()).collect();
        let metadata = parse_toml(path, &content.join("\n"))?;
        let mut found = from_metadata(path, &metadata, &metadata);
        found.inline_metadata = found.manifest.is_some().then(|| comments[..=end].join("\n") + "\n");
        self.add_companions(found, path, Some(format!("{path}.lock"))).map(Some)
    }

    /// Adds the lock file and uv's configuration file, if they exist.
    fn add_companions(
        self,
        mut found: Dependencies,
        manifest: &str,
        lock: Option<String>,
    ) -> Result<Dependencies, Error> {
        if let Some(path) = lock.filter(|_| found.manifest.is_some())
            && let Some(text) = self.read(&path)?
        {
            found.files.insert(path.clone(), sha256(&text));
            found.lock = Some(path);
        }
        let path = sibling(manifest, "uv.toml");
        if let Some(text) = self.read(&path)? {
            found.uses_upload |= may_refer_to_files(&parse_toml(&path, &text)?);
            found.files.insert(path, sha256(&text));
        }
        Ok(found)
    }
}

fn sibling(path: &str, name: &str) -> String {
    Path::new(path).with_file_name(name).display().to_string()
}

fn parse_toml(path: &str, text: &str) -> Result<Value, Error> {
    if text.len() > TOML_BYTES_MAX {
        return Err(Error::TooLarge { path: path.to_owned(), max: TOML_BYTES_MAX });
    }
    let table = text.parse::<Table>().map(Value::Table);
    table.map_err(|error| Error::Toml { path: path.to_owned(), message: error.message().to_owned() })
}

fn parse_pyproject(path: &str, text: &str) -> Result<Option<Dependencies>, Error> {
    let document = parse_toml(path, text)?;
    let empty = Value::Table(Table::new());
    let project = document.get("project").unwrap_or(&empty);
    let found = from_metadata(path, project, &document);
    if project.get("dependencies").is_some() {
        return Ok(Some(found));
    }
    // The build backend computes these dependencies, from any of the project's files.
    let dynamic = project.get("dynamic").and_then(Value::as_array);
    let is_dynamic = dynamic
        .is_some_and(|fields| fields.iter().any(|field| field.as_str() == Some("dependencies")))
        || document.get("tool").and_then(|tool| tool.get("poetry")).is_some();
    Ok(is_dynamic.then(|| Dependencies { manifest: Some(path.to_owned()), uses_upload: true, ..found }))
}

/// Reads the keys that scripts and projects have in common. `document` holds the `tool` table.
fn from_metadata(path: &str, metadata: &Value, document: &Value) -> Dependencies {
    let listed = metadata.get("dependencies").filter(|list| !list.as_array().is_some_and(Vec::is_empty));
    let settings = document.get("tool").and_then(|tool| tool.get("uv"));
    Dependencies {
        manifest: listed.map(|_| path.to_owned()),
        requires_python: metadata.get("requires-python").and_then(Value::as_str).map(str::to_owned),
        uses_upload: listed.into_iter().chain(settings).any(may_refer_to_files),
        ..Dependencies::default()
    }
}

fn parse_requirements(path: &str, text: &str) -> Dependencies {
    let lines = text.lines().map(|line| line.split(" #").next().unwrap_or(line).trim());
    let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    Dependencies {
        manifest: lines.peek().map(|_| path.to_owned()),
        uses_upload: lines.any(may_name_file),
        ..Dependencies::default()
    }
}

fn may_refer_to_files(value: &Value) -> bool {
    match value {
        Value::String(text) => may_name_file(text),
        Value::Array(items) => items.iter().any(may_refer_to_files),
        Value::Table(table) => table.iter().any(|(key, value)| {
            ["path", "workspace", "find-links", "format"].contains(&key.as_str()) || may_refer_to_files(value)
        }),
        _ => false,
    }
}

/// Returns true if a line of a requirements file may refer to a local file. A false positive only costs rebuilds.
fn may_name_file(line: &str) -> bool {
    let mut words = line.split_whitespace().filter(|word| !word.contains("://") || word.contains("file:"));
    words.any(|word| {
        let is_known_option =
            ["--hash", "-i", "--index-url", "--extra-index-url"].iter().any(|name| word.starts_with(name));
        (word.starts_with(['-', '.']) && !is_known_option)
            || ["/", "file:", ".whl", ".tar", ".zip"].iter().any(|part| word.contains(part))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str =
        "#!/bin/python\n# /// script\n# dependencies = ['a']\n#\n# ///\n# A comment.\nimport a\n";
    const PROJECT: &str = "[project]\ndependencies = ['b']\n";

    fn find(files: &[(&str, &str)]) -> Result<Option<Dependencies>, Error> {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in [("main.py", "")].iter().chain(files) {
            std::fs::write(dir.path().join(path), text).unwrap();
        }
        let entry = PythonEntry::Script("main.py".to_owned());
        let python = Python { entry, requirements: Vec::new(), dependencies: None, index: None };
        Dependencies::find(&python, Some(dir.path()))
    }

    #[test]
    fn uses_the_first_file_that_declares_dependencies() {
        let manifest = |files: &[(&str, &str)]| find(files).unwrap().and_then(|found| found.manifest);
        let all = [("main.py", SCRIPT), (PYPROJECT, PROJECT), (REQUIREMENTS, "c")];
        for (first, (path, _)) in all.iter().enumerate() {
            assert_eq!(manifest(&all[first..]).unwrap(), *path);
        }
        assert_eq!(manifest(&[(PYPROJECT, "[tool.ruff]"), (REQUIREMENTS, "c")]).unwrap(), REQUIREMENTS);
        assert_eq!(manifest(&[(PYPROJECT, "[project]\ndependencies = []")]), None);
        assert_eq!(manifest(&[(REQUIREMENTS, "# nothing\n")]), None);
    }

    #[test]
    fn depends_on_declarations_and_locks_but_not_on_code() {
        let script = |from: &str, to: &str| find(&[("main.py", SCRIPT.replace(from, to).as_str())]).unwrap();
        assert_eq!(script("import a", "pass"), script("comment", "remark"));
        assert_ne!(script("'a'", "'a==1'"), script("'a'", "'a==2'"));
        let locked = |lock| find(&[(PYPROJECT, PROJECT), ("uv.lock", lock)]).unwrap();
        assert_ne!(locked("1"), locked("2"));
    }

    #[test]
    fn local_references_depend_on_the_whole_upload() {
        let uses_upload = |path, text| find(&[(path, text)]).unwrap().unwrap().uses_upload;
        for text in ["-r base.txt", "-e .", "libs/a", "a-1-py3-none-any.whl", "a @ file:///berth/files/a"] {
            assert!(uses_upload(REQUIREMENTS, text), "{text}");
        }
        for text in ["a==1 --hash=sha256:00 # via -r a/b.in", "-i https://example.com/simple\na>=1.2"] {
            assert!(!uses_upload(REQUIREMENTS, text), "{text}");
        }
        assert!(uses_upload(PYPROJECT, "project.dependencies = ['a']\ntool.uv.sources.a.path = 'a'"));
        assert!(uses_upload(PYPROJECT, "project.dynamic = ['dependencies']"));
    }

    #[test]
    fn requires_python_applies_without_dependencies_beside_it() {
        let project = (PYPROJECT, "project.requires-python = '>=4'");
        for file in [
            (REQUIREMENTS, "c"),
            ("main.py", ""),
            ("main.py", "# /// script\n# requires-python = '>=4'\n# ///"),
        ] {
            let found = find(&[project, file]).unwrap().unwrap();
            assert_eq!(found.requires_python.as_deref(), Some(">=4"), "{file:?}");
        }
    }

    #[test]
    fn rejects_endless_metadata() {
        let text = format!("# /// script\n{}", "#\n".repeat(TOML_BYTES_MAX));
        assert!(matches!(find(&[("main.py", text.as_str())]), Err(Error::TooLarge { .. })));
    }

    #[test]
    fn rejects_deeply_nested_toml() {
        let text = format!("a = {}", "[".repeat(100_000));
        assert!(matches!(find(&[(PYPROJECT, text.as_str())]), Err(Error::Toml { .. })));
    }
}
