//! Finds and hashes the files that may declare a program's dependencies: inline script metadata (PEP 723),
//! `pyproject.toml` (PEP 621) or a requirements file.
//!
//! This runs as root and outside the task's limits, so it parses none of them. It only searches them for words that decide
//! whether a build is needed and what its cache key covers. `build.py` interprets them in the sandbox.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use berth_types::job_spec::{Python, PythonEntry};
use serde::Serialize;

use super::{Error, sha256};

const PYPROJECT: &str = "pyproject.toml";
const REQUIREMENTS: &str = "requirements.txt";
/// The directory of an upload that holds the Python SDK.
const SDK_DIR: &str = ".berth";
/// The maximum size of a file that is read, in bytes.
const FILE_BYTES_MAX: usize = 16 << 20;
/// The maximum size of a script's metadata, in bytes. It is part of the builder's argument, which Linux limits to 128 KiB.
const METADATA_BYTES_MAX: usize = 64 << 10;

/// Everything in a task and its upload that determines its environment. Paths are relative to the upload.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Dependencies {
    requirements: Vec<String>,
    /// The files that may declare the dependencies, in order of precedence.
    candidates: Vec<String>,
    /// Whether the task names its only candidate, which must then declare dependencies.
    is_explicit: bool,
    /// The metadata block, if the candidate is a script. The script's code does not matter.
    inline_metadata: Option<String>,
    /// The digests of the files that the builder reads.
    files: BTreeMap<String, String>,
    /// Whether the builder may read any other file, such as a local wheel.
    pub(super) uses_upload: bool,
    /// Whether the upload contains the SDK, which is then not installed.
    ships_sdk: bool,
}

impl Dependencies {
    /// Returns `None` if the program requires neither packages nor a version of Python.
    pub(super) fn find(python: &Python, upload: Option<&Path>) -> Result<Option<Dependencies>, Error> {
        let mut search = Search { upload, found: Dependencies::default(), needs_build: false };
        match (&python.dependencies, &python.entry) {
            (Some(path), _) => search.add_explicit(path)?,
            (None, PythonEntry::Script(path)) => search.add_script(path, &search.require(path)?)?,
            (None, PythonEntry::Code(text)) => search.add_script(Python::CODE_FILE, text)?,
            (None, PythonEntry::Module(_)) => {}
        }
        if search.found.candidates.is_empty() {
            search.add_candidate(PYPROJECT)?;
            search.add_candidate(REQUIREMENTS)?;
        }
        let Search { mut found, needs_build, .. } = search;
        found.requirements.clone_from(&python.requirements);
        found.uses_upload |= python.requirements.iter().any(|text| may_name_file(text));
        found.ships_sdk = upload.is_some_and(|dir| dir.join(SDK_DIR).is_dir());
        Ok((needs_build || found.is_explicit || !found.requirements.is_empty()).then_some(found))
    }
}

struct Search<'a> {
    /// The directory of the upload, if there is one. It contains no symlinks.
    upload: Option<&'a Path>,
    found: Dependencies,
    /// Whether a file may declare packages or a version of Python.
    needs_build: bool,
}

impl Search<'_> {
    fn read(&self, path: &str) -> Result<Option<String>, Error> {
        let Some(dir) = self.upload else { return Ok(None) };
        let mut bytes = Vec::new();
        let file = File::open(dir.join(path));
        match file.and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)) {
            Ok(0..=FILE_BYTES_MAX) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Ok(_) => Err(Error::TooLarge { path: path.to_owned(), max: FILE_BYTES_MAX }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(Error::Read { path: path.to_owned(), source }),
        }
    }

    fn require(&self, path: &str) -> Result<String, Error> {
        self.read(path)?.ok_or_else(|| Error::NotUploaded(path.to_owned()))
    }

    /// Makes a file part of the cache key if it exists, and returns its content.
    fn add_file(&mut self, path: &str) -> Result<Option<String>, Error> {
        let text = self.read(path)?;
        self.found.files.extend(text.as_ref().map(|text| (path.to_owned(), sha256(text))));
        Ok(text)
    }

    fn add_explicit(&mut self, path: &str) -> Result<(), Error> {
        self.found.is_explicit = true;
        let text = self.require(path)?;
        if path.ends_with(".py") {
            self.add_script(path, &text)?;
        } else {
            // The top-level project may require a version of Python.
            self.add_file(PYPROJECT)?;
            self.add_candidate(path)?;
        }
        if self.found.candidates.is_empty() { Err(Error::Undeclared(path.to_owned())) } else { Ok(()) }
    }

    /// Adds a project or a requirements file, if it exists.
    fn add_candidate(&mut self, path: &str) -> Result<(), Error> {
        let Some(text) = self.add_file(path)? else { return Ok(()) };
        if sibling(path, PYPROJECT) == path {
            self.search_toml(&text);
            self.add_file(&sibling(path, "uv.lock"))?;
        } else {
            let lines = text.lines().map(|line| line.split(" #").next().unwrap_or(line).trim());
            for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
                self.needs_build = true;
                self.found.uses_upload |= may_name_file(line);
            }
        }
        self.add_with_settings(path)
    }

    /// Adds a script, if it has a metadata block.
    fn add_script(&mut self, path: &str, text: &str) -> Result<(), Error> {
        let lines = text.trim_start_matches('\u{feff}').lines().skip_while(|line| *line != "# /// script");
        let mut block = String::new();
        let mut end = None;
        for line in lines.take_while(|line| *line == "#" || line.starts_with("# ")) {
            block.extend([line, "\n"]);
            if line == "# ///" {
                end = Some(block.len());
            }
        }
        let Some(end) = end else { return Ok(()) };
        if end > METADATA_BYTES_MAX {
            return Err(Error::TooLarge { path: path.to_owned(), max: METADATA_BYTES_MAX });
        }
        block.truncate(end);
        self.search_toml(&block);
        // The block has no other purpose, so let the builder report it if it is invalid.
        self.needs_build = true;
        self.found.inline_metadata = Some(block);
        self.add_file(&format!("{path}.lock"))?;
        self.add_with_settings(path)
    }

    /// Adds a candidate, and uv's configuration file next to it.
    fn add_with_settings(&mut self, path: &str) -> Result<(), Error> {
        self.found.candidates.push(path.to_owned());
        if let Some(text) = self.add_file(&sibling(path, "uv.toml"))? {
            self.found.uses_upload |= settings_may_name_file(&text);
        }
        Ok(())
    }

    fn search_toml(&mut self, text: &str) {
        let contains_any = |words: &[&str]| words.iter().any(|word| text.contains(word));
        // A null byte indicates UTF-16, in which no word would be found. The builder reports it.
        self.needs_build |= contains_any(&["dependencies", "requires-python", "poetry", "\0"]);
        // A build backend computes the dependencies that are listed as `dynamic`, from any of the project's files.
        self.found.uses_upload |=
            contains_any(&["\"dependencies\"", "'dependencies'", "tool.poetry", "file:"])
                || text
                    .split(" @ ")
                    .skip(1)
                    .any(|rest| !rest.starts_with("http") && !rest.starts_with("git+"))
                || (text.contains("tool.uv") && settings_may_name_file(text));
    }
}

fn sibling(path: &str, name: &str) -> String {
    Path::new(path).with_file_name(name).display().to_string()
}

/// Returns true if uv's settings may refer to a local file. A false positive only costs rebuilds.
fn settings_may_name_file(text: &str) -> bool {
    let is_key = |key: &&str| {
        let mut found = text.match_indices(key);
        found.any(|(at, _)| {
            !text[..at].ends_with(char::is_alphanumeric)
                && text[at + key.len()..].trim_start().starts_with('=')
        })
    };
    ["path", "workspace", "find-links", "format"].iter().any(is_key)
        || ["file:", "\"./", "'./", "\"../", "'../"].iter().any(|part| text.contains(part))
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
    fn metadata_of_a_script_hides_the_other_files() {
        let candidates = |files: &[(&str, &str)]| find(files).unwrap().unwrap().candidates;
        let all = [("main.py", SCRIPT), (PYPROJECT, PROJECT), (REQUIREMENTS, "c")];
        assert_eq!(candidates(&all), ["main.py"]);
        assert_eq!(candidates(&all[1..]), [PYPROJECT, REQUIREMENTS]);
    }

    #[test]
    fn files_that_declare_nothing_need_no_build() {
        assert_eq!(find(&[(PYPROJECT, "[tool.ruff]"), (REQUIREMENTS, "# nothing\n")]).unwrap(), None);
        assert!(find(&[(PYPROJECT, "project.requires-python = '>=4'")]).unwrap().is_some());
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
        assert!(uses_upload(PYPROJECT, "project.dependencies = ['a @ libs/a']"));
        assert!(uses_upload(PYPROJECT, "project.dynamic = ['dependencies']"));
        let ordinary = "[project]\nreadme = 'docs/a.md'\ndependencies = ['a @ https://example.com/a.whl']\n\
                        [tool.uv]\npackage = false\n[tool.ruff.format]\n[tool.pytest]\npythonpath = ['src']";
        assert!(!uses_upload(PYPROJECT, ordinary));
    }

    #[test]
    fn rejects_endless_metadata() {
        let text = format!("# /// script\n{}# ///", "#\n".repeat(METADATA_BYTES_MAX));
        assert!(matches!(find(&[("main.py", text.as_str())]), Err(Error::TooLarge { .. })));
    }

    #[test]
    fn hostile_files_cannot_crash_the_search() {
        berth_fuzz::check_parser(&[SCRIPT, PROJECT, "tool.uv.sources.a = { path = 'a' }"], |text| {
            let files = [(PYPROJECT, text), (REQUIREMENTS, text), ("uv.toml", text)];
            find(&[("main.py", text)]).is_ok() && find(&files).is_ok()
        });
    }
}
