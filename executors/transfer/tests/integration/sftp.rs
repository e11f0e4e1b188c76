//! Copies to and from a real SSH server. `BERTH_TEST_SSHD` names its program, `sshd`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

const LARGE: usize = 40 << 20;
const PART: u64 = 8 << 20;
/// How long anything may take here.
const WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// The exit code for a refused key.
const ACCESS: i32 = 77;

/// What the variable names. `None` if this machine has it not.
#[expect(clippy::print_stderr, reason = "whoever reads the result wants to know")]
fn sshd() -> Result<Option<PathBuf>> {
    let found = std::env::var_os("BERTH_TEST_SSHD").map(PathBuf::from);
    if found.is_none() {
        let ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
        ensure!(!ci, "BERTH_TEST_SSHD names nothing, and CI must not skip");
        eprintln!("SKIPPED: no SSH server: run `cargo xtask setup` and set BERTH_TEST_SSHD");
    }
    Ok(found)
}

fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !is_so()? {
        ensure!(begun.elapsed() < WITHIN, "too long: {what}");
        thread::sleep(LOOK_EVERY);
    }
    Ok(())
}

/// A process that ends with the test.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server that lets in the user of this process, and a place for files.
struct Server {
    place: TempDir,
    address: SocketAddr,
    host_key: String,
    _process: Process,
}

impl Server {
    fn start() -> Result<Option<Server>> {
        let Some(program) = sshd()? else { return Ok(None) };
        let place = tempfile::tempdir()?;
        let path = |name: &str| place.path().join(name).display().to_string();
        for name in ["host", "user", "stranger"] {
            make_key(&path(name))?;
        }
        // As root, it wants a folder for its children.
        let _ = fs::create_dir_all("/run/sshd");
        fs::create_dir(path("home"))?;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let settings = format!(
            "ListenAddress {address}\nHostKey {}\nAuthorizedKeysFile {}\nPidFile none\nStrictModes no\nUsePAM no\n\
             PermitRootLogin prohibit-password\nPasswordAuthentication no\nSubsystem sftp internal-sftp -d {}\n",
            path("host"),
            path("user.pub"),
            path("home"),
        );
        fs::write(path("settings"), settings)?;
        let mut command = Command::new(program);
        command.args(["-D", "-f", &path("settings"), "-E", &path("log")]).stdin(Stdio::null());
        let process = Process(command.spawn()?);
        until("the server starts", || Ok(TcpStream::connect(address).is_ok()))?;
        let shown = Command::new("ssh-keygen").args(["-lf", &path("host.pub")]).output()?.stdout;
        let shown = String::from_utf8(shown)?;
        let host_key = shown.split(' ').nth(1).context("a fingerprint")?.to_owned();
        Ok(Some(Server { place, address, host_key, _process: process }))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.place.path().join(name)
    }

    /// Begins a copy. The server is `sftp://server/`.
    fn begin(&self, order: &str, (address, host_key, key): (SocketAddr, &str, &str)) -> Result<Child> {
        let dir = self.path("order");
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("order"), order)?;
        let user = String::from_utf8(Command::new("id").arg("-un").output()?.stdout)?;
        let key = fs::read_to_string(self.path(key))?;
        let connection =
            format!("kind=sftp\nendpoint={address}\naccount={}\nhost_key={host_key}\n\n{key}", user.trim());
        fs::write(dir.join("server.connection"), connection)?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        command.arg(&dir).env("BERTH_OUTPUT", self.path("outputs")).stderr(Stdio::piped());
        Ok(command.spawn()?)
    }

    /// Copies, and returns how many files were copied.
    fn copy(&self, order: &str) -> Result<u64> {
        let child = self.begin(order, (self.address, &self.host_key, "user"))?;
        self.copied(child)
    }

    fn copied(&self, child: Child) -> Result<u64> {
        let ended = ended(child)?;
        ensure!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
        let outputs = fs::read_to_string(self.path("outputs"))?;
        let copied = outputs.lines().rev().find_map(|line| line.strip_prefix("copied="));
        Ok(copied.context("an output")?.parse()?)
    }

    /// Tries to copy, and returns why that is not possible.
    fn refusal(&self, host_key: &str, key: &str) -> Result<String> {
        let begun = Instant::now();
        let order = format!("from sftp://server/\nto {}\n", self.path("none/").display());
        let ended = ended(self.begin(&order, (self.address, host_key, key))?)?;
        ensure!(ended.status.code() == Some(ACCESS), "{ended:?}");
        ensure!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
        Ok(String::from_utf8(ended.stderr)?)
    }
}

fn make_key(path: &str) -> Result<()> {
    let made = Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", path]).status()?;
    ensure!(made.success(), "ssh-keygen");
    Ok(())
}

/// Waits for the end of a copy.
fn ended(child: Child) -> Result<Output> {
    let mut process = Process(child);
    until("the copy ends", || Ok(process.0.try_wait()?.is_some()))?;
    let (status, mut stderr) = (process.0.wait()?, Vec::new());
    process.0.stderr.take().context("an output")?.read_to_end(&mut stderr)?;
    Ok(Output { status, stdout: Vec::new(), stderr })
}

/// Bytes that look like chance, so that no part is like another.
fn noise(length: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()
    };
    (0..length.div_ceil(8)).flat_map(|_| next()).take(length).collect()
}

/// All files below a folder, with their content.
fn tree(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let (mut found, mut folders) = (BTreeMap::new(), vec![folder.to_owned()]);
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(next)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else {
                found.insert(path.strip_prefix(folder)?.to_owned(), fs::read(&path)?);
            }
        }
    }
    Ok(found)
}

fn ensure_same(one: &Path, other: &Path) -> Result<()> {
    let (one, other) = (tree(one)?, tree(other)?);
    ensure!(one.keys().eq(other.keys()), "{:?} and {:?}", one.keys(), other.keys());
    one.iter().try_for_each(|(path, bytes)| {
        ensure!(other[path] == *bytes, "{} is another file", path.display());
        Ok(())
    })
}

#[test]
fn a_folder_comes_whole_to_a_server_and_back_and_only_what_changed_comes_again() -> Result<()> {
    let Some(server) = Server::start()? else { return Ok(()) };
    let (from, there, back) = (server.path("from"), server.path("home/there"), server.path("back"));
    let long = "ü".repeat(120);
    let odd = ["a b", "ä'\"$x", "new\nline", ".hidden", "-f", "%41", "*", "a.b", "a/z", "a0", &long, "c\\d"];
    for name in odd {
        let path = from.join("odd").join(name);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        fs::write(path, name)?;
    }
    for number in 0..300 {
        let folder = from.join(format!("{}/{}", number % 7, number % 3));
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(number.to_string()), noise(number * 100))?;
    }
    fs::write(from.join("large"), noise(LARGE))?;

    let order = format!("from {}/\nto sftp://server/there/\nmirror 50\n", from.display());
    assert_eq!(server.copy(&order)?, 313);
    ensure_same(&from, &there)?;
    assert_eq!(server.copy(&order)?, 0);
    std::os::unix::fs::symlink("/etc", there.join("link"))?;
    let return_order = format!("from sftp://server/{}/\nto {}/\n", there.display(), back.display());
    assert_eq!(server.copy(&return_order)?, 313, "links are not followed");
    ensure_same(&from, &back)?;
    assert_eq!(server.copy(&return_order)?, 0);

    fs::remove_file(there.join("link"))?;
    fs::write(from.join("odd/a b"), "a c")?;
    let later = SystemTime::now() + Duration::from_secs(2);
    fs::File::options().write(true).open(from.join("odd/a b"))?.set_modified(later)?;
    fs::remove_file(from.join("odd/*"))?;
    assert_eq!(server.copy(&order)?, 1);
    ensure_same(&from, &there)?;

    let one = format!("from {}/large\nto sftp://server/one/other name\n", from.display());
    assert_eq!((server.copy(&one)?, server.copy(&one)?), (1, 0));
    assert_eq!(fs::read(server.path("home/one/other name"))?, noise(LARGE));
    Ok(())
}

/// A slow line to the server, which can be cut.
#[derive(Default)]
struct Line {
    sent: AtomicU64,
    is_cut: AtomicBool,
}

impl Line {
    fn lay(server: SocketAddr) -> Result<(Arc<Line>, SocketAddr)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (address, line) = (listener.local_addr()?, Arc::new(Line::default()));
        let own = line.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, server) = (client?, TcpStream::connect(server)?);
                let (line, ends) = (own.clone(), (client.try_clone()?, server.try_clone()?));
                thread::spawn(move || line.carry(client, server));
                thread::spawn(move || Line::default().carry(ends.1, ends.0));
            }
            Ok::<(), std::io::Error>(())
        });
        Ok((line, address))
    }

    fn carry(&self, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if self.is_cut.swap(false, Relaxed) || to.write_all(&buffer[..length]).is_err() {
                break;
            }
            self.sent.fetch_add(length as u64, Relaxed);
            thread::sleep(Duration::from_millis(2));
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    }
}

#[test]
fn a_copy_that_was_killed_goes_on_with_the_parts_that_are_there_also_over_a_line_that_breaks() -> Result<()> {
    let Some(server) = Server::start()? else { return Ok(()) };
    let (line, address) = Line::lay(server.address)?;
    fs::write(server.path("large"), noise(LARGE))?;
    let order = format!("from {}\nto sftp://server/in/\nat_once 1\n", server.path("large").display());
    let begin = || server.begin(&order, (address, &server.host_key, "user"));
    let first = Process(begin()?);
    let lists = || fs::read_dir(server.path("home/in")).into_iter().flatten().flatten();
    let parts = || {
        let list = lists().find(|file| file.path().to_string_lossy().ends_with(".berth-parts"));
        // It begins with a line that is no part.
        let lines = list.and_then(|list| fs::read_to_string(list.path()).ok());
        lines.map_or(0, |text| (text.lines().count() as u64).saturating_sub(1))
    };
    until("two parts are there", || Ok(parts() >= 2))?;
    drop(first);
    let kept = parts();
    assert!((2..5).contains(&kept), "{kept}");
    assert!(!server.path("home/in/large").exists());

    line.sent.store(0, Relaxed);
    let second = begin()?;
    until("some of it is sent", || Ok(line.sent.load(Relaxed) > 1 << 20))?;
    line.is_cut.store(true, Relaxed);
    assert_eq!(server.copied(second)?, 1);
    let sent = line.sent.load(Relaxed);
    // What was under way when the line broke is sent twice.
    assert!(sent < LARGE as u64 - kept * PART + PART + (1 << 20), "{sent} with {kept} parts there");
    assert_eq!(fs::read(server.path("home/in/large"))?, noise(LARGE));
    assert_eq!(lists().count(), 1, "no draft is left");
    Ok(())
}

#[test]
fn a_server_with_another_key_is_refused_by_its_fingerprint_and_a_wrong_key_ends_at_once() -> Result<()> {
    let Some(server) = Server::start()? else { return Ok(()) };
    for host_key in ["", "SHA256:AAAA"] {
        let why = server.refusal(host_key, "user")?;
        assert!(why.contains(&format!("--host-key {}", server.host_key)), "{why}");
    }
    let why = server.refusal(&server.host_key, "stranger")?;
    assert!(why.contains("private key"), "{why}");
    let tries =
        fs::read_to_string(server.path("log"))?.matches("Connection closed by authenticating").count();
    assert!(tries <= 1, "{tries}");
    Ok(())
}
