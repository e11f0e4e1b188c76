//! Transfers to and from OpenSSH, checked in the server's directory.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `$DIR` is the test's directory.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. The number in `ensure_copied`
//! is how many files the transfer must copy, not counting those that are up to date.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

use crate::support::{Sshd, Workspace, exit, random_bytes, stdout_of, wait_for};

const PART: u64 = 8 << 20;
const UPLOAD: &str = "from $DIR/in/\nto sftp://server/there/\n";
const DOWNLOAD: &str = "from sftp://server/there/\nto $DIR/back/\n";

fn workspace_for(sshd: &Sshd) -> Result<Workspace> {
    let workspace = Workspace::new()?;
    workspace.connect("server", &sshd.connection()?)?;
    Ok(workspace)
}

fn ensure_same(one: &Path, other: &Path) -> Result<()> {
    stdout_of(Command::new("diff").arg("-r").args([one, other])).map(drop)
}

fn ensure_copied(workspace: &Workspace, spec: &str, files: u64) -> Result<()> {
    workspace.run(spec)?.expect(exit::OK, "complete")?.expect_output("copied", files).map(drop)
}

/// Writes a file whose modification time is `millis` after a moment in 2023.
fn write_at(path: &Path, content: &str, millis: u64) -> Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    fs::write(path, content)?;
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_000 + millis);
    Ok(File::options().write(true).open(path)?.set_modified(time)?)
}

#[test]
fn round_trips_directory_and_copies_only_changes() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    let there = sshd.home().join("there");

    // This name has 254 bytes, one below the limit.
    let long = "ü".repeat(127);
    let odd =
        ["a b", "ä'\"$x", "new\nline", ".hidden", "-f", "%41", "*", "a.b", "a/z", "\u{fffd}", &long, "c\\d"];
    for name in odd {
        workspace.write(format!("in/odd/{name}"), name)?;
    }
    for number in 0..150 {
        workspace.write(format!("in/{}/{number}", number % 2), random_bytes(number * 100))?;
    }
    let large = workspace.write("in/large", random_bytes(9 << 20))?;
    fs::set_permissions(&large, fs::Permissions::from_mode(0o600))?;
    fs::create_dir(workspace.path("in/empty"))?;

    // There are 163 files: 12 with odd names, 150 numbered ones, and the large one.
    let mirror = format!("{UPLOAD}mirror 50\n");
    ensure_copied(&workspace, &format!("{mirror}verify read_back\n"), 163)?;
    ensure_same(&workspace.path("in"), &there)?;
    let copy = fs::metadata(there.join("large"))?;
    ensure!(copy.mode() & 0o777 == 0o600 && copy.mtime() == fs::metadata(&large)?.mtime(), "{copy:?}");
    ensure_copied(&workspace, DOWNLOAD, 163)?;
    ensure_same(&workspace.path("in"), &workspace.path("back"))?;
    ensure_copied(&workspace, DOWNLOAD, 0)?;

    workspace.write("in/odd/a b", "a c")?;
    fs::remove_dir_all(workspace.path("in/odd/a"))?;
    workspace.run(&mirror)?.expect(exit::OK, "complete")?;
    ensure_same(&workspace.path("in"), &there)?;

    let one = "from $DIR/in/large\nto sftp://server/one/other name\n";
    ensure_copied(&workspace, one, 1)?;
    ensure_copied(&workspace, one, 0)?;
    ensure_same(&large, &sshd.home().join("one/other name"))
}

#[test]
fn detects_changes_that_keep_the_size() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    let copy = sshd.home().join("there/a");
    // Later within the same second, and then older than the copy.
    for (content, millis) in [("1111", 5_000), ("2222", 5_500), ("3333", 0)] {
        write_at(&workspace.path("in/a"), content, millis)?;
        ensure_copied(&workspace, UPLOAD, 1)?;
        ensure_copied(&workspace, UPLOAD, 0)?;
        ensure!(fs::read_to_string(&copy)? == content);
    }
    fs::write(&copy, "4444")?;
    ensure_copied(&workspace, UPLOAD, 1)?;
    ensure!(fs::read_to_string(&copy)? == "3333");

    // Different files with the same size and time.
    for dir in ["old", "new"] {
        write_at(&sshd.home().join(dir).join("a"), dir, 0)?;
        ensure_copied(&workspace, &format!("from sftp://server/{dir}/\nto $DIR/back/\n"), 1)?;
        ensure_copied(&workspace, &format!("from sftp://server/{dir}/a\nto sftp://server/copy\n"), 1)?;
        ensure!(workspace.read("back/a")? == dir.as_bytes());
        ensure!(fs::read(sshd.home().join("copy"))? == dir.as_bytes());
    }

    // The server reports whole seconds, and these changes follow each download at once.
    for content in ["5555", "6666", "7777"] {
        fs::write(&copy, content)?;
        ensure_copied(&workspace, DOWNLOAD, 1)?;
        ensure!(workspace.read("back/a")? == content.as_bytes());
    }
    Ok(())
}

#[test]
fn reports_symlinks_special_files_and_invalid_names() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    let there = sshd.home().join("there");
    write_at(&workspace.path("in/a"), "1", 0)?;
    symlink("a", workspace.path("in/current"))?;
    workspace.run(UPLOAD)?.expect(exit::OK, "skipped current")?.expect_output("skipped", 1)?;
    workspace.run(&format!("{UPLOAD}exact true\n"))?.expect(exit::REJECTED, "current")?;

    symlink("/etc", there.join("link"))?;
    stdout_of(Command::new("mkfifo").arg(there.join("control")))?;
    workspace
        .run(DOWNLOAD)?
        .expect(exit::OK, "skipped control: it is a FIFO")?
        .expect_output("skipped", 1)?;
    ensure!(fs::read_link(workspace.path("back/link"))? == Path::new("/etc"));

    fs::write(there.join(OsStr::from_bytes(b"caf\xe9")), "2")?;
    write_at(&there.join("z"), "3", 0)?;
    workspace.run(DOWNLOAD)?.expect(exit::REJECTED, "not valid UTF-8")?;
    ensure!(workspace.read("back/z")? == b"3");

    // A symlink at the destination is never written through.
    fs::create_dir(sshd.home().join("outside"))?;
    symlink(sshd.home().join("outside"), there.join("dir"))?;
    workspace.write("in/dir/b", "4")?;
    workspace.run(UPLOAD)?.expect(exit::REJECTED, "dir")?;
    ensure!(fs::read_dir(sshd.home().join("outside"))?.next().is_none());
    Ok(())
}

#[test]
fn reports_a_weaker_comparison_if_the_server_keeps_no_times() -> Result<()> {
    // `-P` makes the server refuse these requests. Without `fsetstat`, an upload cannot set a file's time.
    let Some(sshd) = Sshd::start_with("internal-sftp -P fsetstat,posix-rename")? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    write_at(&workspace.path("in/a"), "1", 0)?;
    ensure_copied(&workspace, UPLOAD, 1)?;
    workspace
        .run(UPLOAD)?
        .expect(exit::OK, "only sizes and times were compared")?
        .expect_output("copied", 0)?;
    workspace.run(&format!("{UPLOAD}exact true\n"))?.expect(exit::REJECTED, "only sizes and times")?;
    workspace.write("in/a", "22")?;
    ensure_copied(&workspace, UPLOAD, 1)?;
    ensure_same(&workspace.path("in"), &sshd.home().join("there"))
}

#[test]
fn works_with_binary_handles_and_unknown_status_codes() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/sftp/odd_server.py");
    let Some(sshd) = Sshd::start_with(&format!("python3 {script} -P posix-rename"))? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    // Replacing a file without `posix-rename` fails at first.
    for length in [300_000, 600_000] {
        workspace.write("in/dir/a", random_bytes(length))?;
        ensure_copied(&workspace, UPLOAD, 1)?;
    }
    ensure_copied(&workspace, DOWNLOAD, 1)?;
    ensure_same(&workspace.path("in"), &workspace.path("back"))?;

    // `odd_server.py` omits the size of any file that has 13 bytes.
    fs::write(sshd.home().join("there/no size"), [0; 13])?;
    workspace.run(DOWNLOAD)?.expect(exit::REJECTED, "reports no size")?;
    ensure!(!workspace.path("back/no size").exists());
    Ok(())
}

#[test]
fn failed_rename_keeps_the_old_file() -> Result<()> {
    // Like a server whose policy forbids renames, this one answers each with the general failure.
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/sftp/odd_server.py");
    let Some(sshd) = Sshd::start_with(&format!("env FAIL_RENAMES=1 python3 {script} -P posix-rename"))?
    else {
        return Ok(());
    };
    let workspace = workspace_for(&sshd)?;
    workspace.write("in/a", "newer")?;
    write_at(&sshd.home().join("there/a"), "good", 0)?;

    let run = workspace.run(UPLOAD)?;
    ensure!(run.code != exit::OK && fs::read(sshd.home().join("there/a"))? == b"good", "{run:#?}");
    Ok(())
}

/// A TCP proxy that counts the bytes sent to the server, and can stall or cut the connections.
struct Proxy {
    port: u16,
    sent: AtomicU64,
    /// Nothing more is forwarded once this many bytes were sent.
    stall_at: AtomicU64,
    /// One connection is closed once this many bytes were sent.
    cut_at: AtomicU64,
}

impl Proxy {
    fn start(server_port: u16) -> Result<Arc<Proxy>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        let stall_at = u64::MAX.into();
        let cut_at = u64::MAX.into();
        let proxy = Arc::new(Proxy { port, sent: 0.into(), stall_at, cut_at });

        let shared = proxy.clone();
        thread::spawn(move || -> std::io::Result<()> {
            loop {
                let client = listener.accept()?.0;
                let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server_port))?;
                let proxy = shared.clone();
                let mut from = server.try_clone()?;
                let mut to = client.try_clone()?;
                thread::spawn(move || proxy.forward(client, server));
                thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        });
        Ok(proxy)
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let sent = self.sent.fetch_add(length as u64, Relaxed);
            if sent >= self.stall_at.load(Relaxed) {
                continue;
            }

            // `u64::MAX` means never. The swap disarms the cut, so that only one connection is closed.
            let is_cut = sent >= self.cut_at.load(Relaxed) && self.cut_at.swap(u64::MAX, Relaxed) != u64::MAX;
            if is_cut || to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    }
}

#[test]
fn resumes_killed_upload_over_broken_connection() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    let connect = || -> Result<Arc<Proxy>> {
        let proxy = Proxy::start(sshd.server.port)?;
        let [direct, proxied] = [sshd.server.port, proxy.port].map(|port| format!("127.0.0.1:{port}"));
        workspace.connect("server", &sshd.connection()?.replace(&direct, &proxied))?;
        Ok(proxy)
    };
    workspace.write("in/large", random_bytes(usize::try_from(3 * PART)?))?;
    let spec = format!("{UPLOAD}at_once 1\n");

    // The first attempt stalls 1 MiB into the last of three parts, and is killed.
    let proxy = connect()?;
    proxy.stall_at.store(2 * PART + (1 << 20), Relaxed);
    let mut first = workspace.command(&spec)?.stderr(Stdio::null()).spawn()?;
    let is_stalled = || proxy.sent.load(Relaxed) >= proxy.stall_at.load(Relaxed);
    let stalled = wait_for("the third part", || is_stalled().then_some(()));
    first.kill()?;
    first.wait()?;
    stalled?;
    ensure!(!sshd.home().join("there/large").exists());

    // The second loses its connection after 1 MiB. It must send that much and the last part, but no other.
    let proxy = connect()?;
    proxy.cut_at.store(1 << 20, Relaxed);
    ensure_copied(&workspace, &spec, 1)?;
    let sent = proxy.sent.load(Relaxed);
    ensure!((PART + (1 << 20)..2 * PART).contains(&sent), "{sent} bytes were sent for the last part");
    // No partial file is left.
    ensure_same(&workspace.path("in"), &sshd.home().join("there"))
}

#[test]
fn rejects_unknown_host_key_and_tries_a_wrong_key_once() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    workspace.test_connection("server")?.expect(exit::OK, "")?;

    for host_key in ["", "SHA256:AAAA"] {
        workspace.connect("server", &sshd.connection()?.replace(&sshd.host_key()?, host_key))?;
        workspace.run(DOWNLOAD)?.expect(exit::ACCESS_DENIED, &format!("--host-key {}", sshd.host_key()?))?;
    }

    // Replace the connection's private key with one that the server does not know.
    stdout_of(
        Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(workspace.path("key")),
    )?;
    let connection = sshd.connection()?;
    let settings = connection.split("\n\n").next().unwrap_or_default();
    workspace.connect("server", &format!("{settings}\n\n{}", fs::read_to_string(workspace.path("key"))?))?;
    workspace.run(DOWNLOAD)?.expect(exit::ACCESS_DENIED, "private key")?;

    let log = sshd.log()?;
    ensure!(log.matches("by authenticating user").count() <= 1, "{log}");
    Ok(())
}

#[test]
fn follows_a_switched_symlink_and_never_mirrors_over_its_own_source() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = workspace_for(&sshd)?;
    let there = sshd.home().join("there");
    for version in ["v1", "v2"] {
        write_at(&sshd.home().join(version).join("p"), version, 0)?;
        stdout_of(Command::new("ln").args(["-sfn", version]).arg(&there))?;
        ensure_copied(&workspace, DOWNLOAD, 1)?;
        ensure!(workspace.read("back/p")? == version.as_bytes());
    }
    workspace.connect("alias", &sshd.connection()?)?;
    workspace
        .run("from sftp://server/v1/\nto sftp://alias/\nmirror 100\n")?
        .expect(exit::INVALID, "would delete it")
        .map(drop)
}

#[test]
fn file_that_an_interrupted_replacement_moved_aside_is_removed() -> Result<()> {
    let Some(sshd) = Sshd::start_with("internal-sftp -P posix-rename")? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("server", &sshd.connection()?)?;
    workspace.write("a", "new")?;
    let aside = sshd.home().join(format!(".a.{}.berth-part", &blake3::hash(b"a/replaced").to_hex()[..16]));
    fs::write(&aside, "old")?;

    workspace.run("from a\nto sftp://server/a")?.expect(exit::OK, "")?;
    ensure!(!aside.exists());
    Ok(())
}
