//! Downloads from HTTP servers that offer less than an object store does, or that misbehave.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use anyhow::{Result, ensure};

use crate::support::{Workspace, exit, random_bytes, wait_for};

/// A size that is copied in parts.
const LARGE: usize = 9 << 20;

#[derive(Debug, Clone)]
struct Request {
    /// The number of earlier requests.
    number: usize,
    /// The request line and the headers.
    head: String,
}

impl Request {
    fn range_start(&self) -> Option<usize> {
        let range = self.head.lines().find_map(|line| line.strip_prefix("range: bytes="))?;
        range.split('-').next()?.parse().ok()
    }
}

/// A server that answers `GET` with whatever a test writes, and anything else with 405.
struct Site {
    address: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Site {
    fn start(respond: impl Fn(&Request, &mut TcpStream) -> io::Result<()> + Send + 'static) -> Result<Site> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let site = Site { address: listener.local_addr()?.to_string(), requests: Arc::default() };
        let requests = site.requests.clone();
        thread::spawn(move || {
            for (number, mut stream) in listener.incoming().flatten().enumerate() {
                let mut reader = BufReader::new(&stream);
                let mut head = String::new();
                while reader.read_line(&mut head).is_ok_and(|length| length > 2) {}
                let request = Request { number, head };
                requests.lock().unwrap_or_else(PoisonError::into_inner).push(request.clone());
                // The client may close the connection at any time.
                let _ = if request.head.starts_with("GET ") {
                    respond(&request, &mut stream)
                } else {
                    send(&mut stream, "405 Method Not Allowed", &[], b"")
                };
            }
        });
        Ok(site)
    }

    fn spec(&self) -> String {
        format!("from http://{}/x.bin\nto out/\n", self.address)
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn send(stream: &mut TcpStream, status: &str, headers: &[&str], body: &[u8]) -> io::Result<()> {
    let headers = [headers, &["Connection: close"]].concat().join("\r\n");
    stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n").as_bytes())?;
    stream.write_all(body)
}

fn send_whole(stream: &mut TcpStream, headers: &[&str], body: &[u8]) -> io::Result<()> {
    send(stream, "200 OK", &[headers, &[&format!("Content-Length: {}", body.len())]].concat(), body)
}

/// Answers like a server that supports ranges, but sends nothing beyond the offset `end`.
fn send_until(stream: &mut TcpStream, request: &Request, body: &[u8], end: usize) -> io::Result<()> {
    let start = request.range_start().unwrap_or(0);
    let size = body.len();
    let length = format!("Content-Length: {}", size - start);
    let range = format!("Content-Range: bytes {start}-{}/{size}", size - 1);
    let mut headers = vec!["ETag: \"1\"", "Accept-Ranges: bytes", &length];
    headers.extend((start > 0).then_some(range.as_str()));
    send(stream, if start > 0 { "206 Partial Content" } else { "200 OK" }, &headers, &body[start..end])
}

#[test]
fn reads_generated_body_to_its_end() -> Result<()> {
    let site = Site::start(|request, stream| {
        // Each response repeats its request's number, in chunks of 605 (0x25d) and 5,400 (0x1518) bytes. So
        // the digit in the file shows that each transfer has sent only one request.
        let report = request.number.to_string().repeat(6005);
        let chunks = format!("25d\r\n{}\r\n1518\r\n{}\r\n0\r\n\r\n", &report[..605], &report[605..]);
        send(stream, "200 OK", &["Transfer-Encoding: chunked"], chunks.as_bytes())
    })?;
    let workspace = Workspace::new()?;
    for digit in *b"01" {
        workspace
            .run(&(site.spec() + "verify read_back\nexact true\n"))?
            .expect(exit::OK, "6005 bytes, 1 copied")?;
        ensure!(workspace.read("out/x.bin")? == [digit; 6005]);
    }
    Ok(())
}

#[test]
fn downloads_large_file_with_one_get_and_without_ranges() -> Result<()> {
    for headers in [&[][..], &["ETag: \"1\""], &["ETag: \"1\"", "Content-Encoding: gzip"]] {
        let site = Site::start(move |_, stream| send_whole(stream, headers, &random_bytes(LARGE)))?;
        let workspace = Workspace::new()?;
        workspace.run(&site.spec())?.expect(exit::OK, "1 copied")?;
        ensure!(workspace.read("out/x.bin")? == random_bytes(LARGE), "{headers:?}");
        assert_eq!(site.requests().len(), 1);
        workspace.run(&site.spec())?.expect(exit::OK, "0 copied")?;
    }
    Ok(())
}

#[test]
fn resumes_interrupted_body_where_it_ended() -> Result<()> {
    let site = Site::start(|request, stream| {
        send_until(stream, request, &random_bytes(LARGE), if request.number == 0 { 5000 } else { LARGE })
    })?;
    let workspace = Workspace::new()?;
    workspace.run(&site.spec())?.expect(exit::OK, "1 copied")?;
    ensure!(workspace.read("out/x.bin")? == random_bytes(LARGE));
    assert_eq!(site.requests().iter().map(Request::range_start).collect::<Vec<_>>(), [None, Some(5000)]);
    Ok(())
}

/// The first response breaks off ten bytes early, and the file has a new version when the download resumes.
#[test]
fn never_joins_two_versions() -> Result<()> {
    let site = Site::start(|request, stream| match request.number {
        0 => send_until(stream, request, &vec![1; LARGE], LARGE - 10),
        _ => send_whole(stream, &["ETag: \"2\""], &vec![2; LARGE]),
    })?;
    let workspace = Workspace::new()?;
    workspace.run(&site.spec())?.expect(exit::OK, "1 copied")?;
    ensure!(workspace.read("out/x.bin")? == vec![2; LARGE]);
    Ok(())
}

#[test]
fn does_not_accept_an_incomplete_body() -> Result<()> {
    for (status, header, body, code) in [
        ("200 OK", "Content-Length: 99", "abc", exit::UNAVAILABLE),
        ("200 OK", "Transfer-Encoding: chunked", "3\r\nabc\r\n", exit::UNAVAILABLE),
        ("202 Accepted", "Content-Length: 7", "pending", exit::INVALID),
        ("206 Partial Content", "Content-Length: 3", "abc", exit::INVALID),
    ] {
        let site = Site::start(move |_, stream| send(stream, status, &[header], body.as_bytes()))?;
        let workspace = Workspace::new()?;
        workspace.run(&site.spec())?.expect(code, "cannot read")?;
        ensure!(!workspace.path("out/x.bin").exists(), "{status}, {header}");
    }

    // With neither a length nor chunks, completeness cannot be checked, so the transfer only warns.
    let site = Site::start(|_, stream| send(stream, "200 OK", &[], b"abc"))?;
    Workspace::new()?
        .run(&site.spec())?
        .expect(exit::OK, "a truncated download would not be noticed")
        .map(drop)
}

#[test]
fn sends_credentials_but_never_shows_them() -> Result<()> {
    let site = Site::start(|request, stream| {
        // The Base64 text is `u:SECRET`.
        if request.head.contains("/x.csv?sig=SECRET") && request.head.contains("Basic dTpTRUNSRVQ=") {
            send_whole(stream, &[], b"id\n")
        } else {
            send(stream, "403 Forbidden", &["Content-Length: 0"], b"")
        }
    })?;
    let workspace = Workspace::new()?;
    for (path, rest, code) in [
        ("x.csv", "to out/\n", exit::OK),
        ("x.csv", "to out/\narchive unpack\n", exit::REJECTED),
        ("x.csv", "to out/\nmirror 10\n", exit::INVALID),
        ("", "to out/\n", exit::INVALID),
        ("a b", "to out/\n", exit::INVALID),
        ("y.csv", "to out/\n", exit::ACCESS_DENIED),
        ("y.csv", "to pipe:cat\n", exit::ACCESS_DENIED),
        ("y.zip", "to out/\narchive unpack\n", exit::ACCESS_DENIED),
        ("y.csv", "to out/\ngenerations 2\n", exit::ACCESS_DENIED),
    ] {
        let run =
            workspace.run(&format!("from http://u:SECRET@{}/{path}?sig=SECRET\n{rest}", site.address))?;
        ensure!(!format!("{} {:?}", run.stderr, run.outputs).contains("SECRET"), "{run:?}");
        run.expect(code, "")?;
    }
    Ok(())
}

#[test]
fn killed_download_resumes_within_the_file() -> Result<()> {
    // Parts are recorded whenever 64 MiB have been synced.
    const SENT: usize = 64 << 20;
    let body = Arc::new(random_bytes(SENT + 1000));
    let served = body.clone();
    let site = Site::start(move |request, stream| {
        if request.number > 0 {
            return send_until(stream, request, &served, served.len());
        }
        send_until(stream, request, &served, SENT)?;

        // Keep the connection open until the client is killed.
        io::copy(stream, &mut io::sink()).map(drop)
    })?;

    let workspace = Workspace::new()?;
    let mut child = workspace.command(&site.spec())?.stderr(Stdio::null()).spawn()?;
    let recorded = wait_for("recorded parts", || {
        let mut paths = fs::read_dir(workspace.path("out")).ok()?.flatten().map(|entry| entry.path());
        let manifest = paths.find(|path| path.extension().is_some_and(|suffix| suffix == "berth-parts"))?;
        (fs::read_to_string(manifest).ok()?.lines().count() > 1).then_some(())
    });
    child.kill()?;
    child.wait()?;
    recorded?;
    ensure!(!workspace.path("out/x.bin").exists());

    // The second run requests only the bytes that the first did not receive.
    workspace.run(&site.spec())?.expect(exit::OK, "1 copied")?;
    ensure!(workspace.read("out/x.bin")? == *body);
    assert_eq!(site.requests().last().and_then(Request::range_start), Some(SENT));
    assert_eq!(fs::read_dir(workspace.path("out"))?.count(), 1);
    Ok(())
}

#[test]
fn downloads_new_redirect_target_with_the_same_etag() -> Result<()> {
    let site = Site::start(|request, stream| {
        if request.head.starts_with("GET /x.bin") {
            let location = format!("Location: /release-{}", request.number);
            return send(stream, "302 Found", &[&location, "Content-Length: 0"], b"");
        }
        send_whole(stream, &["ETag: \"1\""], request.number.to_string().as_bytes())
    })?;
    let workspace = Workspace::new()?;

    // Requests 0 and 2 are redirected, and requests 1 and 3 get their own number as the content.
    for content in [b"1", b"3"] {
        workspace.run(&site.spec())?.expect(exit::OK, "1 copied")?;
        ensure!(workspace.read("out/x.bin")? == content);
    }
    Ok(())
}
