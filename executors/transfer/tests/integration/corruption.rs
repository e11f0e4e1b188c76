//! Data corruption in transit. The tests with Azurite and moto run when `BERTH_TEST_AZURITE` and `BERTH_TEST_MOTO` are
//! set.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use md5::{Digest, Md5};
use tempfile::TempDir;

const SIZES: [usize; 2] = [16 << 10, 20 << 20];
const ALWAYS: u32 = u32::MAX;

fn content(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// A service behind a line that damages bodies, and a folder to copy in.
struct Line {
    home: TempDir,
    url: String,
    /// How many of the next large bodies are damaged.
    damages: Arc<Mutex<u32>>,
}

impl Line {
    fn to(serve: impl Fn(&str, &[u8]) -> Result<Vec<u8>> + Send + 'static) -> Result<Line> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("http://{}", listener.local_addr()?);
        let line = Line { home: tempfile::tempdir()?, url, damages: Arc::default() };
        let damages = line.damages.clone();
        let damage = move |bytes: &mut [u8]| {
            let mut left = damages.lock().unwrap_or_else(PoisonError::into_inner);
            if *left > 0 && bytes.len() > 3000 {
                *left -= 1;
                bytes[bytes.len() - 100] ^= 1;
            }
        };
        thread::spawn(move || -> Result<()> {
            loop {
                let (mut stream, mut head) = (BufReader::new(listener.accept()?.0), String::new());
                while stream.read_line(&mut head)? > 2 {}
                let mut body = vec![0; header(&head, "content-length").unwrap_or("0").parse()?];
                stream.read_exact(&mut body)?;
                damage(&mut body);
                let mut answer = serve(&head, &body)?;
                damage(&mut answer);
                stream.get_mut().write_all(&answer)?;
            }
        });
        for (kind, path) in [("az", "/acme"), ("s3", "")] {
            let text = format!("kind={kind}\naccount=acme\nendpoint={}{path}\n\na2V5", line.url);
            fs::write(line.home.path().join(format!("{kind}.connection")), text)?;
        }
        Ok(line)
    }

    /// Returns what the copy says.
    fn copy(&self, from: &str, to: &str, damages: u32) -> Result<String> {
        *self.damages.lock().unwrap_or_else(PoisonError::into_inner) = damages;
        fs::write(self.home.path().join("order"), format!("from {from}\nto {to}\n"))?;
        let mut program = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        Ok(String::from_utf8(program.arg(self.home.path()).env("BERTH_TASK", "t").output()?.stderr)?)
    }

    fn upload(&self, size: usize, to: &str, damages: u32) -> Result<String> {
        let file = self.home.path().join("in");
        fs::write(&file, content(size))?;
        self.copy(&file.to_string_lossy(), to, damages)
    }

    fn downloads_are_right_or_absent(&self, from: &str, size: usize) -> Result<()> {
        let file = self.home.path().join("out");
        // The last one finds the damaged draft of the one before.
        for damages in [0, 1, ALWAYS, 0] {
            let said = self.copy(from, &file.to_string_lossy(), damages)?;
            if damages == ALWAYS {
                ensure!(said.contains("does not fit its checksum") && !file.exists(), "{from}: {said}");
            } else {
                ensure!(fs::read(&file).context(said)? == content(size), "{from} differs, {damages} damaged");
                fs::remove_file(&file)?;
            }
        }
        Ok(())
    }
}

#[expect(clippy::print_stderr, reason = "whoever reads the result wants to know")]
fn named(variable: &str) -> Result<Option<String>> {
    let found = env::var(variable).ok();
    if found.is_none() {
        let ci = env::var("CI").is_ok_and(|value| value == "true" || value == "1");
        ensure!(!ci, "{variable} names nothing, and CI must not skip");
        eprintln!("SKIPPED: run `cargo xtask setup` and set {variable}");
    }
    Ok(found)
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a program whose last argument is its port.
fn start(program: &str, arguments: &[&str]) -> Result<(Server, Line)> {
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let line = Line::to(move |head, body| {
        let (mut stream, mut answer) = (TcpStream::connect(address)?, Vec::new());
        stream.write_all(head.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes())?;
        stream.write_all(body)?;
        stream.read_to_end(&mut answer)?;
        Ok(answer)
    })?;
    let mut command = Command::new(program);
    command.args(arguments).arg(address.port().to_string()).env("AZURITE_ACCOUNTS", "acme:a2V5");
    let server = Server(command.current_dir(&line.home).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    for _ in 0..1200 {
        if TcpStream::connect(address).is_ok() {
            return Ok((server, line));
        }
        thread::sleep(Duration::from_millis(100));
    }
    bail!("{program} does not listen")
}

#[test]
fn blobs_are_checked_in_both_directions() -> Result<()> {
    let Some(program) = named("BERTH_TEST_AZURITE")? else { return Ok(()) };
    let (_server, line) = start(&program, &["--skipApiVersionCheck", "--disableTelemetry", "--blobPort"])?;
    let said = line.upload(SIZES[0], "az://az/raw/never", ALWAYS)?;
    ensure!(said.contains("damaged copy") && !said.contains("loopback"), "{said}");
    for size in SIZES {
        let place = format!("az://az/raw/{size}");
        let said = line.upload(size, &place, 1)?;
        ensure!(said.contains("complete"), "{said}");
        line.downloads_are_right_or_absent(&place, size)?;
    }
    Ok(())
}

#[test]
fn objects_are_checked_by_their_entity_tags() -> Result<()> {
    let Some(program) = named("BERTH_TEST_MOTO")? else { return Ok(()) };
    let (_server, line) = start(&program, &["--port"])?;
    ureq::put(format!("{}/raw", line.url)).send("")?;
    for size in SIZES {
        let (place, other) = (format!("s3://s3/raw/{size}"), format!("s3://s3/raw/other-{size}"));
        line.upload(size, &place, 0)?;
        line.copy(&place, &other, 1)?;
        line.downloads_are_right_or_absent(&other, size)?;
    }
    Ok(())
}

/// Serves one file with a header, for the web and as the only object of a bucket. Its first part has 5 MiB.
fn served(size: usize, tag: String, more: String) -> Result<Line> {
    let bytes = content(size);
    let list = format!(
        "<R><Contents><Key>x</Key><LastModified>2026-01-01T00:00:00Z</LastModified>\
        <ETag>\"{tag}\"</ETag><Size>{size}</Size></Contents></R>"
    );
    Line::to(move |head, _| {
        let (status, body) = match header(head, "range").and_then(|range| range[6..].split_once('-')) {
            Some((first, last)) => (206, &bytes[first.parse()?..=last.parse()?]),
            None if head.contains("list-type") => (200, list.as_bytes()),
            None if head.contains("partNumber") => (206, &bytes[..size.min(5 << 20)]),
            None => (200, &bytes[..]),
        };
        let headers = format!("Connection: close\r\nETag: \"{tag}\"\r\nContent-Length: {}", body.len());
        let body = if head.starts_with("HEAD") { &[] } else { body };
        Ok([format!("HTTP/1.1 {status} OK\r\n{headers}\r\n{more}\r\n").as_bytes(), body].concat())
    })
}

#[test]
fn a_file_of_the_web_is_checked_by_its_content_md5() -> Result<()> {
    for size in SIZES {
        let sum = BASE64.encode(Md5::digest(content(size)));
        let line = served(size, "a".into(), format!("Content-MD5: {sum}\r\n"))?;
        line.downloads_are_right_or_absent(&format!("{}/x", line.url), size)?;
        let line = served(size, "a".into(), format!("Content-MD5: {}\r\n", BASE64.encode([7; 16])))?;
        let file = line.home.path().join("out");
        let said = line.copy(&format!("{}/x", line.url), &file.to_string_lossy(), 0)?;
        ensure!(said.contains("does not fit") && !file.exists(), "{said}");
    }
    Ok(())
}

#[test]
fn a_tag_that_only_looks_like_a_sum_refuses_no_good_object() -> Result<()> {
    for (size, parts) in SIZES.into_iter().zip(["", "-4"]) {
        served(size, "7".repeat(32) + parts, String::new())?
            .downloads_are_right_or_absent("s3://s3/raw/x", size)?;
    }
    Ok(())
}
