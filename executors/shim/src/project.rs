//! A task's private copy of the project that was uploaded with its job (`docs/adr/0140`).
//!
//! The project is copied into the working directory before the task starts. Once the task's processes are gone, the
//! two are compared, because no other task sees what this one has written there.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use crate::record::fsync::{OUTPUT_MAX, open_output};
use crate::{OUTPUT_FILE, WORK_DIR};

/// The path at which a sandbox or a container mounts the working directory of a task that has a project.
pub const PROJECT_IN_SANDBOX: &str = "/berth/files";
/// The directory of an upload that holds the versions of its Python packages. Only their installer needs it.
pub const PINS_DIR: &str = ".berth-pins";
/// The output that names the files that a task has left behind.
pub const LEFT_BEHIND_KEY: &str = "berth-left-behind";
/// Directories whose content nobody misses. The working directory is also `HOME`.
const CACHES: [&str; 2] = ["__pycache__", ".cache"];
/// The limits of the comparison. The task decides how many files there are.
const ENTRIES_MAX: usize = 100_000;
const DEPTH_MAX: usize = 64;
/// The output is part of the servers' state, for each task of an array.
const NAMED_BYTES_MAX: usize = 160;

/// An uploaded project, and the attempt that works on a copy of it.
#[derive(Debug)]
pub struct Project {
    source: PathBuf,
    attempt_dir: PathBuf,
    /// Paths that are neither copied nor compared.
    skipped: BTreeSet<PathBuf>,
}

/// How a working directory differs from the project. Paths are relative to both.
#[derive(Debug, Default)]
pub struct Comparison {
    work_dir: PathBuf,
    changed: BTreeSet<PathBuf>,
    created: BTreeSet<PathBuf>,
    deleted: BTreeSet<PathBuf>,
    /// Copies that the task has not touched, each before its directory.
    unchanged: Vec<PathBuf>,
    visited: usize,
}

impl Project {
    /// `task_files` are the paths of the task's own `files`, which take the place of the project's.
    pub fn new<'a>(source: &Path, attempt_dir: &Path, task_files: impl Iterator<Item = &'a str>) -> Project {
        let skipped = task_files.chain([PINS_DIR]).map(PathBuf::from).collect();
        Project { source: source.to_owned(), attempt_dir: attempt_dir.to_owned(), skipped }
    }

    /// Returns the project as the builder of a Python environment sees it, with the pins.
    pub(crate) fn for_builder(source: &Path, builder_dir: &Path) -> Project {
        Project { source: source.to_owned(), attempt_dir: builder_dir.to_owned(), skipped: BTreeSet::new() }
    }

    /// Copies the project into the working directory, which must not be in use yet. `owner` is `(uid, gid)`; `None`
    /// keeps this process's IDs.
    ///
    /// # Errors
    /// Returns an error if the disk is full, or if one of the task's files is inside a file of the project.
    pub fn copy(&self, owner: Option<(u32, u32)>) -> io::Result<()> {
        let work_dir = self.attempt_dir.join(WORK_DIR);
        let (user, group) = owner.unzip();
        let mut pending = vec![PathBuf::new()];
        while let Some(dir) = pending.pop() {
            for entry in fs::read_dir(self.source.join(&dir))? {
                let entry = entry?;
                let path = dir.join(entry.file_name());
                if self.skipped.contains(&path) {
                    continue;
                }
                let target = work_dir.join(&path);
                let original = entry.metadata()?;
                if original.is_dir() {
                    // The directory exists if one of the task's files is in it.
                    fs::create_dir_all(&target)?;
                    fs::set_permissions(&target, Permissions::from_mode(0o755))?;
                    lchown(&target, user, group)?;
                    pending.push(path);
                    continue;
                }
                let mut copy = File::create_new(target)?;
                // On XFS and Btrfs, this shares the blocks instead of copying them (copy_file_range(2)).
                io::copy(&mut File::open(entry.path())?, &mut copy)?;
                copy.set_permissions(original.permissions())?;
                // A later write then shows in the modification time, however soon it follows.
                copy.set_modified(original.modified()?)?;
                fchown(&copy, user, group)?;
            }
        }
        Ok(())
    }

    /// Compares the working directory with the project. The task must have no processes left, because it could
    /// otherwise replace a directory with a symlink while this function is inside it.
    pub fn compare(mut self) -> Comparison {
        let mut found = Comparison { work_dir: self.attempt_dir.join(WORK_DIR), ..Comparison::default() };
        if !fs::symlink_metadata(&found.work_dir).is_ok_and(|metadata| metadata.is_dir()) {
            return found;
        }
        let outputs = self.output_files();
        // An output that is a symlink may lead to any of the copies.
        let needs_copies = outputs.iter().any(|path| found.work_dir.join(path).is_symlink());
        self.skipped.extend(outputs);
        self.compare_dir(Path::new(""), 0, &mut found);
        if needs_copies {
            found.unchanged.clear();
        }
        found
    }

    fn compare_dir(&self, dir: &Path, depth: usize, found: &mut Comparison) {
        let names = |root: &Path| {
            let entries = fs::read_dir(root.join(dir)).into_iter().flatten().flatten();
            entries.map(|entry| dir.join(entry.file_name())).filter(|path| !self.skipped.contains(path))
        };
        let is_missing = |path: &PathBuf| fs::symlink_metadata(found.work_dir.join(path)).is_err();
        found.deleted.extend(names(&self.source).filter(is_missing));
        for path in names(&found.work_dir) {
            found.visited += 1;
            if found.visited > ENTRIES_MAX {
                return;
            }
            let Ok(copy) = fs::symlink_metadata(found.work_dir.join(&path)) else { continue };
            match fs::symlink_metadata(self.source.join(&path)).ok() {
                None if CACHES.iter().any(|cache| path.ends_with(cache)) => {}
                // The project's own depth is limited by the length of its paths.
                original if copy.is_dir() && (original.is_some() || depth < DEPTH_MAX) => {
                    self.compare_dir(&path, depth + 1, found);
                    found.unchanged.extend(original.map(|_| path));
                }
                Some(original) if is_untouched(&copy, &original) => found.unchanged.push(path),
                Some(_) => drop(found.changed.insert(path)),
                None => drop(found.created.insert(path)),
            }
        }
    }

    /// Returns the files in the working directory that the task passes on with `KEY<PATH`.
    fn output_files(&self) -> Vec<PathBuf> {
        let Some(output) = open_output(&self.attempt_dir) else { return Vec::new() };
        let work_dir = std::path::absolute(self.attempt_dir.join(WORK_DIR)).unwrap_or_default();
        let path_in = |line: String| {
            let path = Path::new(line.split_at(line.find(['=', '<'])?).1.strip_prefix('<')?);
            let roots = [Path::new(PROJECT_IN_SANDBOX), &work_dir, Path::new(".")];
            Some(roots.iter().find_map(|root| path.strip_prefix(root).ok()).unwrap_or(path).to_owned())
        };
        let lines = BufReader::new(output.take(OUTPUT_MAX)).lines().map_while(Result::ok);
        lines.filter_map(path_in).take(ENTRIES_MAX).collect()
    }
}

fn is_untouched(copy: &Metadata, original: &Metadata) -> bool {
    copy.is_file() && copy.len() == original.len() && copy.modified().ok() == original.modified().ok()
}

impl Comparison {
    /// Names the files that the task has left behind, such as `rates.json (changed), out/1.csv and 2 more`. Returns
    /// `None` if there are none.
    pub fn summary(&self) -> Option<String> {
        let kinds = [(&self.changed, " (changed)"), (&self.created, ""), (&self.deleted, " (deleted)")];
        let mut names = kinds.into_iter().flat_map(|(paths, label)| {
            paths.iter().map(move |path| {
                let name = path.to_string_lossy().replace(char::is_control, "?");
                format!("{}{label}", &name[..name.floor_char_boundary(NAMED_BYTES_MAX)])
            })
        });
        let mut summary = names.next()?;
        while let Some(name) = names.next() {
            if summary.len() + name.len() > NAMED_BYTES_MAX {
                return Some(format!("{summary} and {} more", 1 + names.count()));
            }
            summary.extend([", ", &name]);
        }
        Some(summary)
    }

    /// Adds the summary, if there is one, to the outputs of the attempt in `dir`.
    ///
    /// # Errors
    /// Returns an error if the task has replaced its output file with another type of file, or the disk is full.
    pub fn add_to_outputs(&self, dir: &Path) -> io::Result<()> {
        let Some(summary) = self.summary() else { return Ok(()) };
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let mut file =
            OpenOptions::new().append(true).create(true).custom_flags(flags).open(dir.join(OUTPUT_FILE))?;
        if !file.metadata()?.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // The task's last line may lack its line feed.
        file.write_all(format!("\n{LEFT_BEHIND_KEY}={summary}\n").as_bytes())
    }

    /// Deletes the untouched copies, which would occupy the disk for as long as the attempt's files are retained.
    pub fn remove_unchanged(self) {
        for path in self.unchanged.iter().map(|path| self.work_dir.join(path)) {
            // A directory stays if the task has left something in it.
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a script in a copy of a project. Returns the summary, and the files that remain on the disk.
    fn run(script: &str) -> (Option<String>, String) {
        let home = tempfile::tempdir().unwrap();
        let shell = |dir: &Path, script: &str| {
            let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap().replace('\n', " ")
        };
        shell(
            home.path(),
            "mkdir -p attempt/task/work project/out project/.berth-pins outside; echo own > attempt/task/work/given
             touch outside/rates; cd project; echo 1 > rates; touch out/.keep given .berth-pins/a
             echo true > tool; chmod +x tool; touch -d yesterday rates; cp -p rates ../outside",
        );
        let attempt = home.path().join("attempt");
        let project = Project::new(&home.path().join("project"), &attempt, ["given"].into_iter());
        project.copy(None).unwrap();
        shell(&attempt.join(WORK_DIR), script);
        let comparison = project.compare();
        let summary = comparison.summary();
        comparison.remove_unchanged();
        assert_eq!(shell(home.path(), "cat project/rates outside/rates"), "1 1 ");
        (summary, shell(&attempt.join(WORK_DIR), "find . -type f | cut -c3- | sort"))
    }

    #[test]
    fn untouched_project_leaves_nothing() {
        let script =
            "./tool; grep -q own given; test ! -e .berth-pins; touch scratch; rm scratch; mkdir empty";
        assert_eq!(run(script), (None, "given ".to_owned()));
        assert_eq!(run("mkdir -p out/__pycache__ .cache; touch out/__pycache__/a .cache/b").0, None);
    }

    #[test]
    fn names_every_kind_of_write() {
        for (script, expected) in [
            ("touch out/1.csv", "out/1.csv"),
            ("mkdir -p .state/a; touch .state/a/b", ".state/a/b"),
            ("echo 2 > rates", "rates (changed)"),
            ("echo 2 > new; mv new rates", "rates (changed)"),
            ("mv rates out", "out/rates, rates (deleted)"),
            ("rm -r out; ln -s ../../../outside out", "out (changed)"),
            ("touch 'a\nkey=b'", "a?key=b"),
        ] {
            assert_eq!(run(script).0.as_deref(), Some(expected), "{script}");
        }
        let many = run("cd out; touch $(seq 1000 1999)").0.unwrap();
        assert!(many.starts_with("out/1000, ") && many.ends_with(" and 984 more"), "{many}");
    }

    #[test]
    fn outputs_are_kept_and_not_reported() {
        let script = r"touch a b; printf 'k<./a\nk</berth/files/b\nk<rates\nv=<tool' > ../output";
        assert_eq!(run(script), (None, "a b given rates ".to_owned()));
    }

    #[test]
    fn never_follows_a_replaced_working_directory() {
        assert_eq!(run("cd ..; mv work old; ln -s ../../outside work"), (None, "rates ".to_owned()));
    }
}
