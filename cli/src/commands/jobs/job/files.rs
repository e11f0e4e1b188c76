//! Arguments that select spec files, and the search of directories for them.

use std::path::{Path, PathBuf};

use berth_client::{Listing, list_files};
use berth_types::name::pluralize;
use clap::{Args, ValueHint};

use super::specs::Batch;
use crate::failure::Failure;
use crate::output::Output;
use crate::spec_file::{self, Loader, Spec, UploadArgs};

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
            let files = if is_dir {
                let Candidates { files, ignored } = find_candidates(Path::new(path))?;
                if !ignored.is_empty() {
                    output.info(&ignored_note(&ignored));
                }
                files
            } else {
                vec![path.clone()]
            };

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
    format!("note: skipped {} with tests or without jobs: {}", pluralize(files.len(), "file"), list(files))
}

fn ignored_note(paths: &[String]) -> String {
    format!("note: skipped what Git or .berthignore excludes: {}; name a path to include it", list(paths))
}

fn list(paths: &[String]) -> String {
    let shown = berth_spec::escape(&paths[..paths.len().min(SKIPPED_SHOWN)].join(", "));
    let more = if paths.len() > SKIPPED_SHOWN { ", ..." } else { "" };
    format!("{shown}{more}")
}

/// The result of searching a directory, sorted by name. Hidden files and installed packages are in neither list.
#[derive(Debug)]
struct Candidates {
    /// The YAML and Python files.
    files: Vec<String>,
    /// The YAML and Python files and the directories that an upload would leave out.
    ignored: Vec<String>,
}

fn find_candidates(dir: &Path) -> Result<Candidates, Failure> {
    let Listing { mut files, ignored } = list_files(dir)?;
    files.sort();

    let is_visible = |path: &PathBuf| !path.iter().any(|name| name.as_encoded_bytes().starts_with(b"."));
    let files = files.into_iter().filter(is_visible).map(|path| dir.join(path));
    let ignored = ignored.into_iter().filter(is_visible).map(|path| dir.join(path));

    let to_text = |path: PathBuf| path.display().to_string();
    Ok(Candidates {
        files: files.filter(|path| is_candidate(path)).map(to_text).collect(),
        ignored: ignored.filter(|path| path.is_dir() || is_candidate(path)).map(to_text).collect(),
    })
}

/// Returns true for a file with a spec's extension. A dangling symlink counts, so that it causes an error instead of
/// being silently ignored.
fn is_candidate(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(extension, Some("yaml" | "yml" | "py")) && (path.is_file() || !path.exists())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn create(dir: &Path, names: &[&str]) {
        for name in names {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), "").unwrap();
        }
    }

    #[test]
    fn finds_candidates_outside_hidden_files_and_virtualenvs() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        create(
            dir,
            &["b.py", "a/c.yml", "a/notes.txt", ".git/x.yaml", ".x.yaml", "env/pyvenv.cfg", "env/x.py"],
        );
        std::os::unix::fs::symlink(dir, dir.join("a/up")).unwrap();

        let found = find_candidates(dir).unwrap();
        assert_eq!(found.files, ["a/c.yml", "b.py"].map(|name| dir.join(name).display().to_string()));
        assert!(found.ignored.is_empty());
    }

    #[test]
    fn allowlist_applies_to_a_named_directory() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        create(dir, &[".git/config", "jobs/prod.yaml", "jobs/scratch.yaml"]);
        fs::write(dir.join(".gitignore"), "jobs/*\n!jobs/prod.yaml\n").unwrap();

        let found = find_candidates(&dir.join("jobs")).unwrap();
        assert_eq!(found.files, [dir.join("jobs/prod.yaml").display().to_string()]);
    }

    #[test]
    fn skips_what_an_upload_skips_unless_it_is_named() {
        for pattern in ["scratch/", "/scratch", "scratch/*", "scratch/**"] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path();
            let path = |name: &str| dir.join(name).display().to_string();
            create(dir, &[".git/config", "a.yaml", "scratch/b.yaml", "debug.log"]);
            fs::write(dir.join(".gitignore"), format!("*.log\n{pattern}\n")).unwrap();

            let found = find_candidates(dir).unwrap();
            assert_eq!(found.files, [path("a.yaml")], "{pattern}");
            assert!(matches!(&found.ignored[..], [only] if only.starts_with(&path("scratch"))), "{found:?}");

            let named = find_candidates(&dir.join("scratch")).unwrap();
            assert_eq!(named.files, [path("scratch/b.yaml")], "{pattern}");
        }
    }
}
