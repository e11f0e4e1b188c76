//! Tests of serving a task's files to users. The task controls those files, so none of its symlinks or FIFOs
//! may expose the host's files or block the agent.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use super::*;

/// Creates a run directory and an attempt directory with a few files.
fn fixture() -> (tempfile::TempDir, Roots) {
    let home = tempfile::tempdir().unwrap();
    let roots = Roots { attempt: home.path().join("attempt"), run: home.path().join("run") };
    fs::create_dir_all(roots.attempt.join(WORK_DIR).join("deep/er")).unwrap();
    fs::create_dir_all(&roots.run).unwrap();
    fs::write(home.path().join("secret"), "of the agent").unwrap();
    fs::write(roots.attempt.join(WORK_DIR).join("report"), "3 rows\n").unwrap();
    fs::write(roots.attempt.join(WORK_DIR).join("deep/er/large"), vec![7; DATA_MAX + 1]).unwrap();
    fs::write(roots.run.join("shared"), "for all").unwrap();
    (home, roots)
}

/// Returns the reply for `path`. `recursive` includes subdirectories, and `data` includes file contents.
fn request(roots: &Roots, path: &str, recursive: bool, data: bool) -> Result<Vec<Part>, Error> {
    let mut parts = Vec::new();
    let query = Wanted { task: None, path: path.to_owned(), recursive, data };
    serve(roots, &query, |part| {
        parts.push(part);
        true
    })?;
    Ok(parts)
}

fn paths(parts: &[Part]) -> Vec<&str> {
    let mut paths = Vec::new();
    for part in parts {
        if let Part::Entry(entry) = part {
            paths.push(entry.path.as_str());
        }
    }
    paths
}

fn data(parts: &[Part]) -> Vec<u8> {
    let mut all = Vec::new();
    for part in parts {
        if let Part::Data(bytes) = part {
            all.extend_from_slice(bytes);
        }
    }
    all
}

#[test]
fn lists_roots_directories_and_files() {
    let (_home, roots) = fixture();
    assert_eq!(paths(&request(&roots, "", false, false).unwrap()), ["run", "work"]);
    assert_eq!(paths(&request(&roots, "work", false, false).unwrap()), ["work/deep", "work/report"]);
    let all = request(&roots, "/work/", true, true).unwrap();
    assert_eq!(paths(&all), ["work/deep", "work/report", "work/deep/er", "work/deep/er/large"]);

    // `large` has `DATA_MAX + 1` bytes, and `report` has 7.
    assert_eq!(data(&all).len(), DATA_MAX + 8);
    assert_eq!(data(&request(&roots, "run/shared", false, true).unwrap()), b"for all");
    assert!(matches!(request(&roots, "work/deep", false, true), Err(Error::Directory(_))));
    assert!(matches!(request(&roots, "work/none", false, true), Err(Error::NotFound(_))));
    assert!(matches!(request(&roots, "tmp", false, false), Err(Error::NotFound(_))));
}

#[test]
fn paths_cannot_escape_task_directories() {
    let (home, roots) = fixture();
    let work = roots.attempt.join(WORK_DIR);
    symlink(home.path().join("secret"), work.join("absolute")).unwrap();
    symlink("../../../secret", work.join("relative")).unwrap();
    symlink("..", work.join("up")).unwrap();
    symlink("report", work.join("within")).unwrap();
    for path in ["work/absolute", "work/relative", "work/up/../../secret", "work/up/output"] {
        let result = request(&roots, path, false, true);
        assert!(matches!(result, Err(Error::Outside(_) | Error::Path(_))), "{path}: {result:?}");
    }
    for path in ["../secret", "secret", "work/../../secret", "run/../secret"] {
        assert!(matches!(request(&roots, path, false, true), Err(Error::Path(_))), "{path}");
    }
    assert_eq!(data(&request(&roots, "work/within", false, true).unwrap()), b"3 rows\n");
    let all = data(&request(&roots, "", true, true).unwrap());
    assert!(!String::from_utf8_lossy(&all).contains("of the agent"));
}

#[test]
fn lists_fifo_without_opening_it() {
    let (_home, roots) = fixture();
    mkfifo(&roots.run.join("pipe"), Mode::from_bits_truncate(0o600)).unwrap();
    let all = request(&roots, "run", true, true).unwrap();
    assert_eq!(paths(&all), ["run/pipe", "run/shared"]);
    assert!(matches!(request(&roots, "run/pipe", false, true), Err(Error::NotRegular(_))));
}

#[test]
fn stops_when_receiver_returns_false() {
    let (_home, roots) = fixture();
    let query = Wanted { task: None, path: "work".to_owned(), recursive: true, data: true };
    let mut left = 2;
    serve(&roots, &query, |_| {
        left -= 1;
        left > 0
    })
    .unwrap();
    assert_eq!(left, 0);
}

#[test]
fn rejects_replaced_root_without_blocking() {
    let (home, roots) = fixture();
    let work = roots.attempt.join(WORK_DIR);
    fs::rename(&work, home.path().join("moved")).unwrap();
    symlink("/", &work).unwrap();
    for path in ["work", "work/etc/passwd", "work/tmp"] {
        assert!(matches!(request(&roots, path, true, true), Err(Error::Replaced(_))), "{path}");
    }
    assert_eq!(paths(&request(&roots, "", true, true).unwrap()), ["run", "run/shared"]);
    fs::remove_file(&work).unwrap();
    mkfifo(&work, Mode::S_IRWXU).unwrap();
    assert!(matches!(request(&roots, "work", false, false), Err(Error::Replaced(_))));
    // Replacing the parent directory is detected too.
    let own = roots.attempt.join(berth_shim::TASK_DIR);
    fs::remove_dir_all(&own).unwrap();
    symlink("/", &own).unwrap();
    assert!(matches!(request(&roots, "work", false, false), Err(Error::Replaced(_))));
}

#[test]
fn hostile_paths_are_safe() {
    let (_home, roots) = fixture();
    berth_fuzz::check_parser(&["work/deep/er"], |path| request(&roots, path, true, false).is_ok());
}

#[test]
fn non_utf8_names_are_listed_but_fail_a_download() {
    let (_home, roots) = fixture();
    fs::write(roots.run.join(OsStr::from_bytes(b"caf\xe9.csv")), "1,2\n").unwrap();
    let dir = roots.attempt.join(TMP_DIR).join(OsStr::from_bytes(b"caf\xe9"));
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("menu"), "tea\n").unwrap();

    for (root, listed) in
        [("run", ["run/caf\u{fffd}.csv", "run/shared"]), ("tmp", ["tmp/caf\u{fffd}", "tmp/caf\u{fffd}/menu"])]
    {
        assert_eq!(paths(&request(&roots, root, true, false).unwrap()), listed);
        let result = request(&roots, root, true, true);
        assert!(matches!(&result, Err(Error::NameNotUtf8(path)) if path == listed[0]), "{result:?}");
    }
    assert_eq!(data(&request(&roots, "run/shared", false, true).unwrap()), b"for all");
}

#[test]
fn too_many_subdirectories_error_names_the_listed_directory() {
    let (_home, roots) = fixture();
    let deep = roots.attempt.join(WORK_DIR).join("deep");
    for index in 0..=PENDING_MAX {
        fs::create_dir(deep.join(index.to_string())).unwrap();
    }

    let error = request(&roots, "work/deep", true, false).unwrap_err();
    assert!(matches!(&error, Error::TooManyEntries(path) if path == "work/deep"), "{error}");
}
