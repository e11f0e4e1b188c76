//! Triggers, conditions and transfers must agree with `find` on which files a pattern matches.
//!
//! The tree has every combination of an awkward name, a kind of entry and a directory. Each name has a unique tag, by
//! which a message identifies it however the rest is escaped.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_transfer_spec::document::{Document, Subject, Transfer, Tree, Value, Wait, WaitAttempt};
use nix::sys::stat::Mode;

use crate::support::{Run, Sshd, Workspace, exit};

const NAMES: [&[u8]; 16] = [
    b"",
    b" ",
    b"*",
    b"[1]",
    b"{a,b}?",
    b"%41#",
    b"${x}'\"",
    b"\\xe9",
    b"=<",
    "é\u{2028}".as_bytes(),
    b"\t",
    b"\n",
    b"\r",
    b"\x1b",
    b"\xc2\x85",
    b"\xe9",
];
const DIRECTORIES: [&[u8]; 4] = [b"", b"d [1]", b"d [1]/deep", b"d\xff"];
const KINDS: [Kind; 6] =
    [Kind::File, Kind::FileLink, Kind::DirectoryLink, Kind::BrokenLink, Kind::Cycle, Kind::Fifo];
/// Globs, and the arguments with which `find` selects the same entries.
const PATTERNS: [(&str, &[&str]); 6] = [
    ("", &[]),
    ("*.csv", &["-maxdepth", "1", "-name", "*.csv"]),
    ("**/*.csv", &["-name", "*.csv"]),
    ("d*/*.csv", &["-mindepth", "2", "-maxdepth", "2", "-name", "*.csv"]),
    ("**/*[[]1]*.csv", &["-name", r"*\[1\]*.csv"]),
    ("*[*].{csv,tsv}", &["-maxdepth", "1", "-name", r"*\*.csv"]),
];
/// The time after which a poller that finds nothing fails, in milliseconds.
const POLL_TIMEOUT_MS: i64 = 120_000;

#[derive(Debug, Clone, Copy)]
enum Kind {
    File,
    FileLink,
    DirectoryLink,
    BrokenLink,
    Cycle,
    Fifo,
}

/// An entry other than a directory, as `find` lists it.
#[derive(Debug)]
struct Found {
    path: PathBuf,
    is_fifo: bool,
    /// It is a regular file, or a symlink to one.
    has_content: bool,
}

impl Found {
    fn tag(&self) -> String {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        name.split_inclusive('_').next().unwrap_or_default().to_owned()
    }

    /// Returns the path if the entry must cause an event.
    fn event(&self) -> Option<&str> {
        self.path.to_str().filter(|path| self.has_content && !path.contains(char::is_control))
    }
}

/// The result of a poller's run.
struct Poll {
    /// The hash of each reported file, by its URI.
    events: BTreeMap<String, u64>,
    log: String,
}

/// Writes the tree to `root`, and the targets of its symlinks to the directory `store` of the workspace.
fn generate(workspace: &Workspace, root: &Path) -> Result<()> {
    workspace.write("store/directory/inner.csv", "behind a symlink")?;

    let mut number = 0;
    for directory in DIRECTORIES {
        let directory = root.join(OsStr::from_bytes(directory));
        fs::create_dir_all(&directory)?;

        for name in NAMES {
            let csv = KINDS.map(|kind| (kind, ".csv"));
            for (kind, extension) in csv.into_iter().chain([(Kind::File, ".txt "), (Kind::FileLink, ".txt")])
            {
                number += 1;
                let tag = format!("t{number}_");
                let path =
                    directory.join(OsStr::from_bytes(&[tag.as_bytes(), name, extension.as_bytes()].concat()));
                match kind {
                    Kind::File => fs::write(&path, &tag)?,
                    Kind::FileLink => symlink(workspace.write(format!("store/{tag}"), &tag)?, &path)?,
                    Kind::DirectoryLink => symlink(workspace.path("store/directory"), &path)?,
                    Kind::BrokenLink => symlink("missing", &path)?,
                    Kind::Cycle => symlink(&path, &path)?,
                    Kind::Fifo => nix::unistd::mkfifo(&path, Mode::S_IRWXU)?,
                }
            }
        }
    }
    Ok(())
}

fn find(root: &Path, arguments: &[&str]) -> Result<Vec<Found>> {
    let mut command = Command::new("find");
    command.arg(root).args(arguments).args(["!", "-type", "d", "-printf", r"%y%Y%P\0"]);
    let output = command.env("LC_ALL", "C").output()?;
    ensure!(output.status.success(), "{output:?}");

    let records = output.stdout.split(|byte| *byte == 0).filter(|record| !record.is_empty());
    let parse = |record: &[u8]| Found {
        path: OsStr::from_bytes(&record[2..]).into(),
        is_fifo: record[0] == b'p',
        has_content: record[1] == b'f',
    };
    Ok(records.map(parse).collect())
}

/// Runs a poller until it reports files.
fn poll(workspace: &Workspace, location: &str, known_files: Vec<u64>) -> Result<Poll> {
    let deadline_ms = Some(u64::try_from(jiff::Timestamp::now().as_millisecond() + POLL_TIMEOUT_MS)?);
    let attempt = WaitAttempt { deadline_ms, known_files, ..WaitAttempt::default() };
    let wait = Wait { files: Some(location.to_owned()), every: Some(1), attempt, ..Wait::default() };

    let report = workspace.write("report", "")?;
    let output = workspace.command_for(&Document::Wait(wait))?.env("BERTH_OUTPUT", &report).output()?;
    let log = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{log}");

    let mut events = BTreeMap::new();
    for line in fs::read_to_string(report)?.lines() {
        let event = line.strip_prefix("file=").and_then(|event| event.split_once(' '));
        let (hash, uri) = event.with_context(|| format!("unexpected output: {line}"))?;
        events.insert(uri.to_owned(), u64::from_str_radix(hash, 16)?);
    }
    Ok(Poll { events, log })
}

fn check_once(workspace: &Workspace, subject: Subject, min_count: usize) -> Result<Run> {
    let mut wait = Wait::once(subject);
    wait.conditions[0].options = Tree::from_iter([("min_count", Value::Number(min_count as u64))]);
    workspace.run_document(&Document::Wait(wait))
}

fn copy(workspace: &Workspace, from: &str, to: &str, options: Tree) -> Result<Run> {
    let transfer = Transfer { from: from.to_owned(), to: to.to_owned(), options, ..Transfer::default() };
    workspace.run_document(&Document::Transfer(transfer))?.expect(exit::OK, "complete")
}

fn check_trigger(workspace: &Workspace, base: &str, glob: &str, matches: &[Found]) -> Result<()> {
    let Poll { events, log } = poll(workspace, &format!("{base}{glob}"), Vec::new())?;

    let expected =
        BTreeSet::from_iter(matches.iter().filter_map(Found::event).map(|path| format!("{base}{path}")));
    ensure!(events.keys().eq(&expected), "expected {expected:#?}, got {events:#?}");

    for entry in matches {
        let times_named = log.lines().filter(|line| line.contains(&entry.tag())).count();
        ensure!(times_named == usize::from(entry.event().is_none()), "{entry:?} in:\n{log}");
    }
    ensure!(log.lines().all(|line| line.starts_with("warning: skipped ")), "{log}");
    Ok(())
}

fn check_conditions(workspace: &Workspace, location: &str, matches: &[Found]) -> Result<()> {
    let count = matches.iter().filter(|entry| entry.has_content).count();
    let exists = || Subject::Exists(location.to_owned());

    let met = check_once(workspace, exists(), count)?.expect(exit::OK, "")?;
    for entry in matches {
        ensure!(met.stderr.contains(&entry.tag()) != entry.has_content, "{entry:?} in:\n{}", met.stderr);
    }

    let unmet = format!("has {count} of {} files; skipped ", count + 1);
    check_once(workspace, exists(), count + 1)?.expect(exit::TIMED_OUT, &unmet)?;
    check_once(workspace, Subject::Absent(location.to_owned()), 1)?
        .expect(exit::TIMED_OUT, "still exists")?;
    Ok(())
}

/// A transfer of a directory copies symlinks as they are, and skips FIFOs.
fn check_transfer(workspace: &Workspace, base: &str, glob: &str, matches: &[Found]) -> Result<()> {
    let out = tempfile::tempdir()?;
    let include = Value::List(vec![Value::Text(format!("/{glob}"))]);
    let run = copy(
        workspace,
        base,
        &format!("{}/", out.path().display()),
        Tree::from_iter([("include", include)]),
    )?;

    let copied = BTreeSet::from_iter(find(out.path(), &[])?.into_iter().map(|entry| entry.path));
    let expected =
        BTreeSet::from_iter(matches.iter().filter(|entry| !entry.is_fifo).map(|entry| entry.path.clone()));
    ensure!(copied == expected, "expected {expected:#?}, got {copied:#?}");
    run.expect_output("skipped", matches.len() - expected.len()).map(drop)
}

#[test]
fn triggers_conditions_and_transfers_match_what_find_lists() -> Result<()> {
    let workspace = Workspace::new()?;
    let root = workspace.path("in");
    let base = format!("{}/", root.display());
    generate(&workspace, &root)?;

    for (glob, arguments) in PATTERNS {
        let matches = find(&root, arguments)?;
        let events = matches.iter().filter_map(Found::event).count();
        ensure!(0 < events && events < matches.len(), "`{glob}` must match entries of both sorts");

        check_trigger(&workspace, &base, glob, &matches).with_context(|| format!("trigger `{glob}`"))?;
        check_conditions(&workspace, &format!("{base}{glob}"), &matches)
            .with_context(|| format!("condition `{glob}`"))?;
        check_transfer(&workspace, &base, glob, &matches).with_context(|| format!("transfer `{glob}`"))?;
    }
    Ok(())
}

#[test]
fn each_event_is_the_source_of_a_transfer() -> Result<()> {
    let workspace = Workspace::new()?;
    let root = workspace.path("in");
    generate(&workspace, &root)?;

    let Poll { events, .. } = poll(&workspace, &format!("{}/*", root.display()), Vec::new())?;
    ensure!(events.len() > NAMES.len(), "{events:#?}");
    for (number, uri) in events.keys().enumerate() {
        let to = format!("copy{number}");
        copy(&workspace, uri, &to, Tree::default())?;
        ensure!(workspace.read(&to)? == fs::read(uri)?, "{uri}");
    }
    Ok(())
}

#[test]
fn symlinks_on_an_sftp_server_trigger_or_are_named() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("server", &sshd.connection()?)?;

    let root = sshd.home().join("in");
    fs::create_dir(&root)?;
    fs::write(sshd.home().join("target"), "1")?;
    symlink("../target", root.join("link.csv"))?;
    symlink("missing", root.join("broken.csv"))?;
    symlink("..", root.join("directory.csv"))?;
    fs::write(root.join(OsStr::from_bytes(b"latin\xe9.csv")), "2")?;

    let Poll { events, log } = poll(&workspace, "sftp://server/in/*.csv", Vec::new())?;
    ensure!(events.keys().eq(["sftp://server/in/link.csv"]), "{events:#?}");
    ensure!(["broken.csv", "directory.csv", "latin"].iter().all(|name| log.contains(name)), "{log}");

    // The name that the client cannot address is unreadable, which leaves open whether it is a file.
    let absent = Subject::Absent("sftp://server/in/latin*".to_owned());
    check_once(&workspace, absent, 1)?.expect(exit::TIMED_OUT, "may still exist")?;

    copy(&workspace, "sftp://server/in/link.csv", "copy", Tree::default())?;
    ensure!(workspace.read("copy")? == b"1");
    Ok(())
}

#[test]
fn symlink_triggers_again_when_its_target_changes() -> Result<()> {
    let workspace = Workspace::new()?;
    fs::create_dir(workspace.path("in"))?;
    symlink(workspace.write("target", "1")?, workspace.path("in/a.csv"))?;
    let location = format!("{}/in/*.csv", workspace.dir().display());

    let first = poll(&workspace, &location, Vec::new())?.events;
    workspace.write("target", "12")?;
    let second = poll(&workspace, &location, first.values().copied().collect())?.events;

    ensure!(first.len() == 1 && first.keys().eq(second.keys()), "{first:?} {second:?}");
    Ok(())
}

/// The servers store these hashes, so any other formula would make all files trigger again after an upgrade.
#[test]
fn file_with_a_stored_hash_causes_no_second_event() -> Result<()> {
    let workspace = Workspace::new()?;
    let old = workspace.write("in/old.csv", "1")?;
    let new = workspace.write("in/new.csv", "2")?;

    let found = fs::metadata(&old)?;
    let times = format!("{}.{} {}.{}", found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec());
    let fingerprint = blake3::hash(format!("1 {times} {}", found.ino()).as_bytes()).to_hex();
    let digest = blake3::hash(format!("{} {}", old.display(), &fingerprint[..16]).as_bytes());
    let hash = u64::from_le_bytes(digest.as_bytes()[..8].try_into()?);

    let events = poll(&workspace, &format!("{}/in/*.csv", workspace.dir().display()), vec![hash])?.events;
    ensure!(events.keys().eq([&new.display().to_string()]), "{events:?}");
    Ok(())
}
