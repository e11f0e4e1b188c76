//! Finds the programs that the user's shell can run, so that tasks can run them too (`docs/design/sandbox.md#berth-dev`).
//!
//! A sandbox shows only the host's system directories. Programs from pyenv, conda, Homebrew or Nix are elsewhere, and
//! need the libraries that were installed with them.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use berth_executors::policy::Workstation;
use berth_shim::DEFAULT_PATH;

/// The directories that every sandbox has, and that all users can read. An installation in `/opt` may be private.
const SYSTEM_DIRS: [&str; 7] = ["/bin", "/etc", "/lib", "/lib32", "/lib64", "/sbin", "/usr"];
/// The packages in these directories refer to each other by absolute paths.
const PACKAGE_STORES: [&str; 2] = ["/gnu/store", "/nix/store"];
/// The names of the directories in which an installation prefix has its programs.
const PROGRAM_DIRS: [&str; 5] = ["bin", "condabin", "libexec", "sbin", "shims"];
/// The directories that mark an installation prefix.
const LIBRARY_DIRS: [&str; 3] = ["lib", "lib64", "libexec"];
/// What else programs need of their prefix, including those of Homebrew and of version managers. The rest stays
/// hidden, because a project with `bin` and `lib` looks like a prefix too.
const SUPPORT_FILES: [&str; 10] =
    ["Cellar", "etc/ssl", "include", "opt", "plugins", "pyvenv.cfg", "share", "ssl", "version", "versions"];
/// The number of symlinks that Linux follows in one path; see path_resolution(7).
const LINKS_MAX: usize = 40;
const PYTHON_TIMEOUT: Duration = Duration::from_secs(10);
const PRINT_PYTHON_PATHS: &str = "import sys; print(sys.executable, sys.prefix, sys.base_prefix, sep='\\n')";

/// Returns the `PATH` for tasks and the files that its programs need, given the user's `PATH` and home directory.
pub(super) fn find(user_path: &OsStr, home: Option<&Path>) -> Workstation {
    // A relative entry would mean another directory in a task.
    let is_usable = |dir: &PathBuf| dir.is_absolute() && dir.to_str().is_some() && dir.is_dir();
    let mut dirs: Vec<PathBuf> = env::split_paths(user_path).filter(is_usable).collect();
    let mut finder = Finder { home: home.and_then(|home| home.canonicalize().ok()), paths: BTreeSet::new() };
    finder.add_python(&mut dirs);

    dirs.extend(env::split_paths(DEFAULT_PATH));
    let mut seen = BTreeSet::new();
    dirs.retain(|dir| seen.insert(dir.clone()));
    for dir in &dirs {
        finder.add_programs(dir);
    }

    let search_path = Vec::from_iter(dirs.iter().map(|dir| dir.to_string_lossy())).join(":");
    Workstation { search_path, program_paths: finder.outermost_paths() }
}

struct Finder {
    /// The canonical path of the user's home directory.
    home: Option<PathBuf>,
    paths: BTreeSet<PathBuf>,
}

impl Finder {
    /// Adds the installation of `python3`. If that name belongs to a version manager's wrapper, which depends on the
    /// user's environment, this also puts the interpreter's own directory before it in `dirs`.
    fn add_python(&mut self, dirs: &mut Vec<PathBuf>) {
        let Some(position) = dirs.iter().position(|dir| dir.join("python3").is_file()) else { return };
        let python = dirs[position].join("python3");
        if is_system(&python) && python.canonicalize().is_ok_and(|real| is_system(&real)) {
            return;
        }

        let printed = ask_python(&python).unwrap_or_default();
        let [executable, prefix, base_prefix] = *Vec::from_iter(printed.lines().map(Path::new)) else {
            return;
        };

        for prefix in [prefix, base_prefix] {
            self.add_prefix(prefix);
        }
        if let Some(dir) = executable.parent().filter(|dir| dir.is_absolute()) {
            dirs.insert(position, dir.to_owned());
        }
    }

    /// Adds a directory of the `PATH`, and whatever its symlinks lead to.
    fn add_programs(&mut self, dir: &Path) {
        self.add_installation(dir);
        let Ok(dir) = dir.canonicalize() else { return };
        self.add_installation(&dir);

        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            if file.is_symlink() {
                self.add_link_targets(entry.path());
            } else if file.is_file() && file.mode() & 0o101 == 0o100 {
                // Only its owner may run this program, so it needs a mount of its own even in a system directory.
                self.paths.insert(entry.path());
            }
        }
    }

    fn add_link_targets(&mut self, mut link: PathBuf) {
        for _ in 0..LINKS_MAX {
            let (Ok(target), Some(dir)) = (link.read_link(), link.parent()) else { return };
            link = dir.join(target);

            let (Some(dir), Some(name)) = (link.parent(), link.file_name()) else { return };
            let Ok(real_dir) = dir.canonicalize() else { return };
            if is_program_dir(dir) || PACKAGE_STORES.iter().any(|store| real_dir.starts_with(store)) {
                self.add_installation(dir);
                self.add_installation(&real_dir);
            } else if !is_system(&real_dir) && link.is_file() {
                // The other files in a directory such as `~/Downloads` do not belong to the program.
                self.paths.insert(real_dir.join(name));
            }
        }
    }

    /// Adds a directory of programs. If it is part of an installation prefix, this adds its libraries too.
    fn add_installation(&mut self, dir: &Path) {
        if is_system(dir) || dir.components().any(|part| part == Component::ParentDir) {
            return;
        }
        if let Some(store) = PACKAGE_STORES.iter().find(|store| dir.starts_with(store)) {
            self.paths.insert(store.into());
            return;
        }

        if !self.holds_personal_files(dir) {
            self.paths.insert(dir.to_owned());
        }
        let has_libraries = |prefix: &&Path| LIBRARY_DIRS.iter().any(|name| prefix.join(name).is_dir());
        if is_program_dir(dir)
            && let Some(prefix) = dir.parent().filter(has_libraries)
        {
            self.add_prefix(prefix);
        }
    }

    fn add_prefix(&mut self, prefix: &Path) {
        if is_system(prefix) {
            return;
        }

        let mut names = LIBRARY_DIRS.to_vec();
        let is_top_level = prefix.components().count() <= 2;
        if !is_top_level && !self.holds_personal_files(prefix) {
            names.extend(PROGRAM_DIRS.iter().chain(&SUPPORT_FILES));
        }

        let paths = names.iter().map(|name| prefix.join(name));
        self.paths.extend(paths.filter(|path| !is_system(path) && path.exists()));
    }

    /// Returns true for a home directory, its `.local` and their ancestors, which hold a user's credentials.
    fn holds_personal_files(&self, dir: &Path) -> bool {
        let Ok(dir) = dir.canonicalize() else { return true };
        let contains_home = self.home.as_ref().is_some_and(|home| home.starts_with(&dir));

        // Under sudo, the `PATH` can lead into the home directory of another user.
        let is_other_home = [".ssh", ".profile", ".config"].iter().any(|name| dir.join(name).exists());
        dir.parent().is_none() || dir.ends_with(".local") || contains_home || is_other_home
    }

    /// Returns the paths that are not inside another one.
    fn outermost_paths(self) -> Vec<PathBuf> {
        let mut paths = Vec::from_iter(self.paths);
        paths.dedup_by(|path, earlier| path.starts_with(earlier));
        paths
    }
}

/// Returns what [`PRINT_PYTHON_PATHS`] prints, which is nothing if the interpreter hangs.
fn ask_python(python: &Path) -> io::Result<String> {
    let mut command = Command::new(python);
    command
        .args(["-I", "-c", PRINT_PYTHON_PATHS])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn()?;

    let deadline = Instant::now() + PYTHON_TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            child.wait()?;
            return Ok(String::new());
        }
        thread::sleep(Duration::from_millis(5));
    }
    Ok(String::from_utf8_lossy(&child.wait_with_output()?.stdout).into_owned())
}

fn is_program_dir(dir: &Path) -> bool {
    PROGRAM_DIRS.iter().any(|name| dir.ends_with(name))
}

fn is_system(path: &Path) -> bool {
    SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn finds_installations_but_no_personal_files() {
        let home = tempfile::tempdir().unwrap();
        let home = &home.path().canonicalize().unwrap();
        for dir in [
            ".cargo/bin",
            ".local/bin",
            ".local/lib",
            ".local/share/keyrings",
            ".local/share/tool/bin",
            ".local/share/tool/lib",
            "bin",
            "conda/bin",
            "conda/lib",
        ] {
            fs::create_dir_all(home.join(dir)).unwrap();
        }
        symlink("../share/tool/bin/tool", home.join(".local/bin/tool")).unwrap();
        fs::write(home.join(".local/share/keyrings/show"), "").unwrap();
        symlink(home.join(".local/share/keyrings/show"), home.join("bin/show")).unwrap();

        let dirs = ["conda/bin", ".local/bin", "bin", "", ".cargo/bin", "absent"].map(|dir| home.join(dir));
        let found = find(&env::join_paths(dirs.iter().chain([&".".into()])).unwrap(), Some(home));

        let in_home =
            Vec::from_iter(found.program_paths.iter().filter_map(|path| path.strip_prefix(home).ok()));
        let expected = [
            ".cargo/bin",
            ".local/bin",
            ".local/lib",
            ".local/share/keyrings/show",
            ".local/share/tool/bin",
            ".local/share/tool/lib",
            "bin",
            "conda/bin",
            "conda/lib",
        ];
        assert_eq!(in_home, expected.map(Path::new));
        assert!(found.program_paths.iter().all(|path| !home.starts_with(path)));

        let own = env::join_paths(&dirs[..5]).unwrap();
        assert_eq!(found.search_path, format!("{}:{DEFAULT_PATH}", own.display()));
    }
}
