use std::os::unix::fs::symlink;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use super::*;

/// A run's directory and that of an attempt, with some files.
fn ground() -> (tempfile::TempDir, Places) {
    let home = tempfile::tempdir().unwrap();
    let places = Places { attempt: home.path().join("attempt"), run: home.path().join("run") };
    fs::create_dir_all(places.attempt.join(WORK_DIR).join("deep/er")).unwrap();
    fs::create_dir_all(&places.run).unwrap();
    fs::write(home.path().join("secret"), "of the agent").unwrap();
    fs::write(places.attempt.join(WORK_DIR).join("report"), "3 rows\n").unwrap();
    fs::write(places.attempt.join(WORK_DIR).join("deep/er/large"), vec![7; DATA_MAX + 1]).unwrap();
    fs::write(places.run.join("shared"), "for all").unwrap();
    (home, places)
}

fn asked(places: &Places, path: &str, recursive: bool, data: bool) -> Result<Vec<Part>, Error> {
    let mut parts = Vec::new();
    let wanted = Wanted { task: None, path: path.to_owned(), recursive, data };
    show(places, &wanted, |part| {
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
fn places_directories_and_files_are_shown_by_their_paths() {
    let (_home, places) = ground();
    assert_eq!(paths(&asked(&places, "", false, false).unwrap()), ["run", "work"]);
    assert_eq!(paths(&asked(&places, "work", false, false).unwrap()), ["work/deep", "work/report"]);
    let all = asked(&places, "/work/", true, true).unwrap();
    assert_eq!(paths(&all), ["work/deep", "work/report", "work/deep/er", "work/deep/er/large"]);
    assert_eq!(data(&all).len(), DATA_MAX + 8);
    assert_eq!(data(&asked(&places, "run/shared", false, true).unwrap()), b"for all");
    assert!(matches!(asked(&places, "work/deep", false, true), Err(Error::Directory(_))));
    assert!(matches!(asked(&places, "work/none", false, true), Err(Error::Absent(_))));
    assert!(matches!(asked(&places, "tmp", false, false), Err(Error::Absent(_))));
}

#[test]
fn nothing_leads_out_of_the_directories_of_the_task() {
    let (home, places) = ground();
    let work = places.attempt.join(WORK_DIR);
    symlink(home.path().join("secret"), work.join("absolute")).unwrap();
    symlink("../../../secret", work.join("relative")).unwrap();
    symlink("..", work.join("up")).unwrap();
    symlink("report", work.join("within")).unwrap();
    for path in ["work/absolute", "work/relative", "work/up/../../secret", "work/up/output"] {
        let refused = asked(&places, path, false, true);
        assert!(matches!(refused, Err(Error::Outside(_) | Error::Path(_))), "{path}: {refused:?}");
    }
    for path in ["../secret", "secret", "work/../../secret", "run/../secret"] {
        assert!(matches!(asked(&places, path, false, true), Err(Error::Path(_))), "{path}");
    }
    assert_eq!(data(&asked(&places, "work/within", false, true).unwrap()), b"3 rows\n");
    let all = data(&asked(&places, "", true, true).unwrap());
    assert!(!String::from_utf8_lossy(&all).contains("of the agent"));
}

#[test]
fn a_pipe_is_told_and_never_waited_for() {
    let (_home, places) = ground();
    mkfifo(&places.run.join("pipe"), Mode::from_bits_truncate(0o600)).unwrap();
    let all = asked(&places, "run", true, true).unwrap();
    assert_eq!(paths(&all), ["run/pipe", "run/shared"]);
    assert!(matches!(asked(&places, "run/pipe", false, true), Err(Error::NoFile(_))));
}

#[test]
fn a_reader_who_has_seen_enough_ends_it() {
    let (_home, places) = ground();
    let wanted = Wanted { task: None, path: "work".to_owned(), recursive: true, data: true };
    let mut left = 2;
    show(&places, &wanted, |_| {
        left -= 1;
        left > 0
    })
    .unwrap();
    assert_eq!(left, 0);
}

#[test]
fn a_place_that_the_task_has_replaced_is_refused_and_keeps_nobody_waiting() {
    let (home, places) = ground();
    let work = places.attempt.join(WORK_DIR);
    fs::rename(&work, home.path().join("moved")).unwrap();
    symlink("/", &work).unwrap();
    for path in ["work", "work/etc/passwd", "work/tmp"] {
        assert!(matches!(asked(&places, path, true, true), Err(Error::Replaced(_))), "{path}");
    }
    assert_eq!(paths(&asked(&places, "", true, true).unwrap()), ["run", "run/shared"]);
    fs::remove_file(&work).unwrap();
    mkfifo(&work, Mode::S_IRWXU).unwrap();
    assert!(matches!(asked(&places, "work", false, false), Err(Error::Replaced(_))));
    // The same one level higher.
    let own = places.attempt.join(berth_shim::OWN_DIR);
    fs::remove_dir_all(&own).unwrap();
    symlink("/", &own).unwrap();
    assert!(matches!(asked(&places, "work", false, false), Err(Error::Replaced(_))));
}
