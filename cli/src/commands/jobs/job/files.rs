//! Arguments that select spec files, and the search of directories for them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use berth_types::name::pluralize;
use clap::{Args, ValueHint};

use super::specs::Batch;
use crate::failure::Failure;
use crate::output::Output;
use crate::spec_file::{self, Loader, Spec, UploadArgs, cannot_read};

/// Maximum number of skipped files that the note names. JSON output lists all of them.
const SKIPPED_SHOWN: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct SpecFiles {
    /// YAML or Python files, or directories to search recursively for files that define jobs; - reads YAML from
    /// stdin
    #[arg(value_name = "FILE|DIR", required = true, value_hint = ValueHint::AnyPath)]
    pub(super) paths: Vec<String>,
    /// Only use the job with this name (repeatable)
    #[arg(long = "job", value_name = "NAME")]
    jobs: Vec<String>,
    /// Tenant for specs that do not set one [default: default]
    #[arg(long, env = "BERTH_TENANT")]
    pub(super) tenant: Option<String>,
}

impl SpecFiles {
    /// Loads the selected jobs, and prints a note about skipped files. An argument that has no jobs is an error,
    /// unless `allow_empty` is set.
    pub(super) fn load(
        &self,
        output: Output,
        upload: UploadArgs,
        allow_empty: bool,
    ) -> Result<Batch, Failure> {
        let mut loader = Loader::new(output, self.tenant.clone(), upload);
        let mut batch = Batch::default();
        for path in &self.paths {
            let is_dir = Path::new(path).is_dir();
            let count_before = batch.count();
            let files = if is_dir { find_candidates(Path::new(path))? } else { vec![path.clone()] };
            for file in files {
                let loaded = if is_dir { load_candidate(&mut loader, &file) } else { loader.load(&file) };
                match loaded {
                    Ok(specs) if !specs.is_empty() => batch.specs.extend(specs),
                    Ok(_) => batch.skipped.push(file),
                    Err(failure) => batch.failures.push(failure),
                }
            }

            if batch.count() == count_before && !allow_empty {
                return Err(spec_file::no_jobs(path));
            }
        }

        if !batch.skipped.is_empty() {
            output.info(&skipped_note(&batch.skipped));
        }

        // Apply `--job` only if all files have loaded. Otherwise the named job may be in a broken file, and
        // an error about an unknown name would hide the real one.
        if !self.jobs.is_empty() && batch.failures.is_empty() {
            spec_file::select(&mut batch.specs, &self.jobs)?;
        }
        batch.sorted()
    }

    /// Returns true if the arguments name exactly one job. JSON output is then a single object instead of a list.
    pub(super) fn is_one_job(&self) -> bool {
        matches!(self.paths.as_slice(), [only] if !Path::new(only).is_dir() && !spec_file::is_python(only))
    }
}

/// Loads a file that was found in a directory. Returns no specs if it is not meant to define jobs.
fn load_candidate(loader: &mut Loader, file: &str) -> Result<Vec<Spec>, Failure> {
    if !loader.is_job_file(file)? {
        return Ok(Vec::new());
    }

    loader.load(file)
}

fn skipped_note(files: &[String]) -> String {
    let count = files.len();
    let shown = berth_spec::escape(&files[..count.min(SKIPPED_SHOWN)].join(", "));
    let more = if count > SKIPPED_SHOWN { ", ..." } else { "" };
    format!("note: skipped {} with tests or without jobs: {shown}{more}", pluralize(count, "file"))
}

/// Returns the YAML and Python files below a directory, sorted by name, except hidden files and installed packages.
fn find_candidates(dir: &Path) -> Result<Vec<String>, Failure> {
    let read_error = |error| cannot_read(&dir.display().to_string(), &error);
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(read_error)?;
    let paths: BTreeSet<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();

    let mut files = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') || name == "node_modules" || path.join("pyvenv.cfg").exists() {
            continue;
        }

        let is_candidate = [".yaml", ".yml", ".py"].iter().any(|extension| name.ends_with(extension));
        // Do not follow symlinks to directories, which could form a cycle. Keep a dangling symlink with a
        // spec's extension, so that it causes an error instead of being silently ignored.
        if path.is_dir() && !path.is_symlink() {
            files.extend(find_candidates(&path)?);
        } else if is_candidate && (path.is_file() || !path.exists()) {
            files.push(path.display().to_string());
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_candidates_outside_hidden_files_and_virtualenvs() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        for name in ["b.py", "a/c.yml", "a/notes.txt", ".git/x.yaml", ".x.yaml", "env/pyvenv.cfg", "env/x.py"]
        {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), "").unwrap();
        }
        std::os::unix::fs::symlink(dir, dir.join("a/up")).unwrap();
        let expected = ["a/c.yml", "b.py"].map(|name| dir.join(name).display().to_string());
        assert_eq!(find_candidates(dir).unwrap(), expected);
    }
}
