//! A task's private copy of the project that was uploaded with its job (`docs/design/python.md#the-working-copy`).
//!
//! The project is copied into the working directory before the task starts. Once the task's processes are gone, the
//! two are compared, because no other task sees what this one has written there.
//!
//! The comparison runs as root, and another task may still hold a descriptor of the working directory and replace its
//! entries with symlinks. It therefore reaches each entry through the descriptor of its directory (openat(2)).
//!
//! No file contents are compared. Each copy gets a distinctive modification time (`copy_time`), and is
//! untouched if it has kept that and its size. Differences become a warning for the user, and untouched
//! copies are deleted. A task can also publish a file, with a line `KEY<PATH` in its output file. Such a file
//! is neither reported as new nor deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, openat, openat2, unlinkat};

use crate::fault::{self, if_available, with_context};
use crate::layout::PROJECT_IN_SANDBOX;
use crate::record::LaunchSpec;
use crate::record::fsync::open_output;
use crate::{OUTPUT_FILE, SANDBOX_DIR, WORK_DIR};
pub use spare::SPARE_COPIES_DIR;
pub(crate) use spare::{ChangeTime, SpareCopy};

mod spare;

/// The directory of an upload that holds the versions of its Python packages. Only their installer needs it.
pub const PINS_DIR: &str = ".berth-pins";
/// The output that names the files that a task has left behind.
pub const LEFT_BEHIND_KEY: &str = "berth-left-behind";
/// The directory in which Python looks for the bytecode of the modules next to it (PEP 3147).
const PYCACHE: &str = "__pycache__";
/// The entries of `HOME` in which common tools keep their caches and settings.
const TOOL_ENTRIES: &[&str] = &[
    ".ansible",
    ".aws",
    ".azure",
    ".bash_history",
    ".bun",
    ".cache",
    ".cargo",
    ".conda",
    ".config",
    ".dbt",
    ".docker",
    ".dotnet",
    ".duckdb",
    ".gnupg",
    ".gradle",
    ".gsutil",
    ".ipython",
    ".ivy2",
    ".java",
    ".jupyter",
    ".keras",
    ".kube",
    ".local",
    ".m2",
    ".matplotlib",
    ".mypy_cache",
    ".npm",
    ".nv",
    ".pki",
    ".pytest_cache",
    ".python_history",
    ".ruff_cache",
    ".rustup",
    ".ssh",
    ".terraform.d",
    ".triton",
    ".wget-hsts",
    ".yarn",
];
/// The limits of the comparison, which runs outside the task's cgroups. The task decides how many files there are.
const NEW_ENTRIES_MAX: usize = 10_000;
const DEPTH_MAX: usize = 64;
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const OUTPUT_FILES_MAX: usize = 1_024;
const NAMES_MAX: usize = 32;
/// Limits the length of the summary, which the servers store for each task of an array.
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
#[derive(Debug)]
pub struct Comparison {
    project: Project,
    /// `None` if the task has replaced it.
    work_dir: Option<File>,
    /// The inodes of the files that the task passes on with `KEY<PATH`.
    outputs: BTreeSet<u64>,
    /// True if no copy may be deleted, because the path of an output may lead through any of them.
    needs_copies: bool,
    /// The first [`NAMES_MAX`] differences, with truncated paths.
    named: BTreeSet<(Difference, String)>,
    differences: usize,
    new_entries: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Changed,
    Created,
    Deleted,
    /// Unreadable, or beyond the limits.
    Unchecked,
}

impl LaunchSpec {
    /// Returns the project that the attempt in `dir` works on, if it has one.
    pub(crate) fn project_in(&self, dir: &Path) -> Option<Project> {
        Some(Project::new(self.project.as_ref()?, dir, self.files.iter().map(|file| file.path.as_str())))
    }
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
                    fault::create_dir_all(&target)?;
                    fs::set_permissions(&target, Permissions::from_mode(0o755))?;
                    lchown(&target, user, group)?;
                    pending.push(path);
                    continue;
                }

                let mut copy = File::create_new(target).map_err(|error| {
                    with_context(format!("cannot copy the uploaded file `{}`", path.display()), error)
                })?;
                // On XFS and Btrfs, this shares the blocks instead of copying them (copy_file_range(2)).
                io::copy(&mut File::open(entry.path())?, &mut copy)?;
                copy.set_permissions(original.permissions())?;
                copy.set_modified(copy_time(&path, &original))?;
                fchown(&copy, user, group)?;
            }
        }
        Ok(())
    }

    /// Compares the working directory with the project.
    pub fn compare(self) -> Comparison {
        let open = || {
            Path::new(WORK_DIR)
                .iter()
                .try_fold(File::open(&self.attempt_dir)?, |dir, name| open_dir(&dir, name))
        };
        let work_dir = fault::retry(open).ok();
        let mut found = Comparison {
            project: self,
            work_dir: None,
            outputs: BTreeSet::new(),
            needs_copies: false,
            named: BTreeSet::new(),
            differences: 0,
            new_entries: 0,
        };

        if let Some(dir) = &work_dir {
            found.find_outputs(dir);
            found.compare_dir(dir, Path::new(""));
        }
        Comparison { work_dir, ..found }
    }

    /// Returns the entries of one of the project's directories that are copied.
    fn originals(&self, dir: &Path) -> io::Result<BTreeMap<OsString, Metadata>> {
        let mut originals = BTreeMap::new();
        for entry in fs::read_dir(self.source.join(dir))? {
            let entry = entry?;
            if !self.skipped.contains(&dir.join(entry.file_name())) {
                originals.insert(entry.file_name(), entry.metadata()?);
            }
        }
        Ok(originals)
    }
}

/// Returns the modification time that a copy is given, and by which it is later recognized as untouched.
///
/// The time is in the second before the original's, so even a write in the same clock tick as the copying
/// changes it. Its fraction is a hash of the path, so overwriting the file with another of the project's
/// files changes it too, even with `mv` or `cp -p`, which preserve times.
fn copy_time(path: &Path, original: &Metadata) -> SystemTime {
    // Some file systems store only whole seconds.
    let has_fractions = original.ctime_nsec() != 0;
    let micros = if has_fractions { crc32c::crc32c(path.as_os_str().as_bytes()) % 1_000_000 } else { 0 };

    let seconds = u64::try_from(original.mtime() - 1).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::new(seconds, micros * 1000)
}

fn is_untouched(path: &Path, copy: &Metadata, original: &Metadata) -> bool {
    copy.is_file() && copy.len() == original.len() && copy.modified().ok() == Some(copy_time(path, original))
}

/// Returns true for Python's bytecode, and for the files of known tools: the working directory is also `HOME`.
fn belongs_to_tool(path: &Path) -> bool {
    path.ends_with(PYCACHE) || TOOL_ENTRIES.iter().any(|entry| path.starts_with(entry))
}

fn open_dir(parent: &File, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?.into())
}

/// Opens the entry of `parent` whose path from the working directory is `path`, unless that is too deep.
fn descend(parent: &File, path: &Path) -> Option<File> {
    if path.iter().count() > DEPTH_MAX {
        return None;
    }
    open_dir(parent, path.file_name()?).ok()
}

/// Returns `None` if the task has removed the entry, or has made it inaccessible.
fn entry_metadata(parent: &File, name: &OsStr) -> io::Result<Option<Metadata>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if_available(openat(parent, name, flags, Mode::empty()))?
        .map(|entry| File::from(entry).metadata())
        .transpose()
}

impl Comparison {
    /// Finds the files that the task passes on with `KEY<PATH` lines, which are neither reported nor deleted.
    fn find_outputs(&mut self, work_dir: &File) {
        let Ok(output) = open_output(&self.project.attempt_dir) else {
            // An unreadable output may refer to any of the copies.
            self.needs_copies = true;
            return;
        };
        let Some(output) = output else { return };

        let mut bytes = Vec::new();
        let read = output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes);
        let text = String::from_utf8_lossy(&bytes);
        // The first separator decides, because the value in `KEY=VALUE` may contain `<`.
        let mut paths = text.lines().filter_map(|line| line[line.find(['=', '<'])?..].strip_prefix('<'));

        // A task can know its working directory under any of these absolute paths.
        let on_host = std::path::absolute(self.project.attempt_dir.join(WORK_DIR)).unwrap_or_default();
        let roots = [PROJECT_IN_SANDBOX.into(), Path::new(SANDBOX_DIR).join(WORK_DIR), on_host];
        for path in paths.by_ref().take(OUTPUT_FILES_MAX).map(Path::new) {
            let path = roots.iter().find_map(|root| path.strip_prefix(root).ok()).unwrap_or(path);
            self.add_output(work_dir, path);
        }

        // An output that was not examined may refer to any of the copies.
        let is_incomplete = read.is_err() || bytes.len() as u64 == OUTPUT_BYTES_MAX || paths.next().is_some();
        self.needs_copies |= is_incomplete;
    }

    /// Records the inode of an output, and also that of its target if it is a symlink.
    fn add_output(&mut self, work_dir: &File, path: &Path) {
        let inode = |flags: OFlags, resolve: ResolveFlags| {
            let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
            let file = openat2(work_dir, path, flags, Mode::empty(), resolve | ResolveFlags::BENEATH);
            if_available(file)?.map(|file| File::from(file).metadata().map(|found| found.ino())).transpose()
        };
        let find_all = || -> io::Result<_> {
            Ok([
                inode(OFlags::empty(), ResolveFlags::NO_SYMLINKS)?,
                inode(OFlags::empty(), ResolveFlags::NO_MAGICLINKS)?,
                inode(OFlags::NOFOLLOW, ResolveFlags::NO_MAGICLINKS)?,
            ])
        };
        let Ok([direct, target, link]): io::Result<[Option<u64>; 3]> = find_all() else {
            self.needs_copies = true;
            return;
        };

        // A path through a symlink or `..` could stop resolving if other entries were deleted, so all copies
        // must stay in that case.
        let is_direct = direct.is_some() && path.components().all(|part| part != Component::ParentDir);
        self.needs_copies |= path.is_relative() && !is_direct;

        self.outputs.extend(target.into_iter().chain(link));
    }

    fn compare_dir(&mut self, dir: &File, dir_path: &Path) {
        // A directory that the task has created has no originals.
        let Ok(originals) = berth_durable::if_exists(self.project.originals(dir_path)) else {
            return self.add(Difference::Unchecked, &Path::new(".").join(dir_path));
        };
        let originals = originals.unwrap_or_default();
        for (name, original) in &originals {
            let path = dir_path.join(name);
            match entry_metadata(dir, name) {
                Err(_) => self.add(Difference::Unchecked, &path),
                Ok(None) => self.add(Difference::Deleted, &path),
                Ok(Some(copy)) if copy.is_dir() && original.is_dir() => self.compare_subdir(dir, &path),
                Ok(Some(copy)) if is_untouched(&path, &copy, original) => {}
                Ok(Some(_)) => self.add(Difference::Changed, &path),
            }
        }

        // New entries come last, so that they cannot crowd out the project's own files.
        let Ok(entries) = Dir::read_from(dir) else { return };
        for entry in entries.map_while(Result::ok) {
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            let path = dir_path.join(name);
            let is_known = originals.contains_key(name) || self.project.skipped.contains(&path);
            if name == "." || name == ".." || is_known {
                continue;
            }

            self.new_entries += 1;
            if self.new_entries > NEW_ENTRIES_MAX {
                self.add(Difference::Unchecked, &path);
                return;
            }
            if belongs_to_tool(&path) {
                continue;
            }

            match entry_metadata(dir, name) {
                Err(_) => self.add(Difference::Unchecked, &path),
                Ok(Some(new)) if new.is_dir() => self.compare_subdir(dir, &path),
                Ok(Some(new)) if !self.outputs.contains(&new.ino()) => self.add(Difference::Created, &path),
                Ok(Some(_) | None) => {}
            }
        }
    }

    fn compare_subdir(&mut self, parent: &File, path: &Path) {
        match descend(parent, path) {
            Some(dir) => self.compare_dir(&dir, path),
            None => self.add(Difference::Unchecked, path),
        }
    }

    fn add(&mut self, difference: Difference, path: &Path) {
        let name = path.to_string_lossy();
        let name = name[..name.floor_char_boundary(NAMED_BYTES_MAX)].replace(char::is_control, "?");

        self.differences += 1;
        self.named.insert((difference, name));
        if self.named.len() > NAMES_MAX {
            self.named.pop_last();
        }
    }

    /// Names the files that the task has left behind, such as `rates.json (changed), out/1.csv and 2 more`. Returns
    /// `None` if there are none.
    fn summary(&self) -> Option<String> {
        let mut names = self.named.iter().map(|(difference, name)| match difference {
            Difference::Changed => format!("{name} (changed)"),
            Difference::Created => name.clone(),
            Difference::Deleted => format!("{name} (deleted)"),
            Difference::Unchecked => format!("{name} (not compared)"),
        });

        let mut summary = names.next()?;
        let mut more = self.differences - 1;
        for name in names {
            if summary.len() + name.len() > NAMED_BYTES_MAX {
                break;
            }
            summary.extend([", ", &name]);
            more -= 1;
        }

        let bound = if self.new_entries > NEW_ENTRIES_MAX { "at least " } else { "" };
        Some(if more == 0 { summary } else { format!("{summary} and {bound}{more} more") })
    }

    /// Returns the warning for the task's log, if it has left files behind.
    pub fn warning(&self) -> Option<String> {
        let summary = self.summary()?;
        Some(format!(
            "warning: no other task or run sees what this task left in its working directory: {summary}"
        ))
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
        if self.needs_copies {
            return;
        }
        if let Some(dir) = &self.work_dir {
            self.remove_in(dir, Path::new(""));
        }
    }

    fn remove_in(&self, dir: &File, dir_path: &Path) {
        // Whatever cannot be examined stays.
        for (name, original) in self.project.originals(dir_path).unwrap_or_default() {
            let path = dir_path.join(&name);
            let is_unused =
                |copy: Metadata| is_untouched(&path, &copy, &original) && !self.outputs.contains(&copy.ino());
            if original.is_dir()
                && let Some(subdir) = descend(dir, &path)
            {
                self.remove_in(&subdir, &path);
                // A directory stays if the task has left something in it.
                let _ = unlinkat(dir, &name, AtFlags::REMOVEDIR);
            } else if entry_metadata(dir, &name).is_ok_and(|copy| copy.is_some_and(is_unused)) {
                let _ = unlinkat(dir, &name, AtFlags::empty());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a script in a copy of a project. Returns the summary, and the files that remain on the disk.
    fn run(script: &str) -> (Option<String>, String) {
        run_with_race(script, "")
    }

    /// Also runs `racing` between the comparison and the deletion.
    fn run_with_race(script: &str, racing: &str) -> (Option<String>, String) {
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
             echo true > tool; chmod +x tool; echo 2 > twin; touch -d yesterday rates twin
             cp -p rates ../outside",
        );

        let attempt = home.path().join("attempt");
        let project = Project::new(&home.path().join("project"), &attempt, ["given"].into_iter());
        project.copy(None).unwrap();
        shell(&attempt.join(WORK_DIR), script);

        let comparison = project.compare();
        let summary = comparison.summary();
        assert!(comparison.named.len() <= NAMES_MAX);

        shell(&attempt.join(WORK_DIR), racing);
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
        assert_eq!(run("mkdir -p .dbt .config/a; touch .dbt/hint_ts.json .config/a/b .wget-hsts").0, None);
    }

    #[test]
    fn names_every_kind_of_write() {
        for (script, expected) in [
            ("touch out/1.csv", "out/1.csv"),
            ("mkdir -p .state/a; touch .state/a/b", ".state/a/b"),
            ("touch .last_run .cache-key", ".cache-key, .last_run"),
            ("echo 2 > rates", "rates (changed)"),
            ("echo 2 > new; mv new rates", "rates (changed)"),
            ("cp -p twin rates", "rates (changed)"),
            ("echo 2 > rates; echo 'k<rates' > ../output", "rates (changed)"),
            ("mkdir out/.cache; touch out/.cache/state", "out/.cache/state"),
            ("rm rates; mkdir rates", "rates (changed)"),
            ("mv rates out", "out/rates, rates (deleted)"),
            ("rm -r out; ln -s ../../../outside out", "out (changed)"),
            ("touch 'a\nkey=b'", "a?key=b"),
        ] {
            assert_eq!(run(script).0.as_deref(), Some(expected), "{script}");
        }

        let many = run("cd out; touch $(seq 1000 1999)").0.unwrap();
        let unnamed = 1_000 - NAMED_BYTES_MAX / "out/1000, ".len();
        assert!(many.starts_with("out/1000, ") && many.ends_with(&format!(" and {unnamed} more")), "{many}");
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

    #[test]
    fn never_deletes_through_a_symlink_that_appears_later() {
        let racing = "cp -a . ../../../outside/work; cd ..; mv work old; ln -s ../../outside/work work";
        assert_eq!(run_with_race("", racing).1, "given out/.keep rates tool twin ");
        assert_eq!(run_with_race("", "mv out other; ln -s other out").1, "given other/.keep ");
    }

    #[test]
    fn keeps_the_copies_that_an_output_may_need() {
        for script in
            ["echo 'k<out/../rates'", "ln -s out last; echo 'k<last/.keep'", "yes k=v | head -n 300000"]
        {
            assert_eq!(
                run(&format!("{script} > ../output")).1,
                "given out/.keep rates tool twin ",
                "{script}"
            );
        }
    }

    #[test]
    fn limits_do_not_hide_a_changed_file() {
        let many = run("echo 2 > rates; cd out; seq 10100 | xargs touch").0.unwrap();
        assert!(many.starts_with("rates (changed), ") && many.contains("at least"), "{many}");
        assert!(run("mkdir -p $(seq -s / 70)").0.unwrap().ends_with("(not compared)"));
    }
}
