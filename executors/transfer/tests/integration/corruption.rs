//! Data corruption in transit.
//!
//! A proxy flips one bit in each of the next `corruptions` large bodies; that number is the last argument of
//! `upload` and `copy`. A transfer must recover from one corruption, and fail if every attempt is corrupted.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::document::{Document, Transfer};
use md5::{Digest, Md5};
use tempfile::TempDir;

use crate::support::{Azurite, FakeGcs, ObjectStore, SeaweedFs, Server, documents};

/// One size that is copied whole, and one that takes several parts of 8 MiB.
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

/// A proxy that corrupts HTTP bodies on their way to and from a service. Also holds the test's working
/// directory.
struct CorruptingProxy {
    home: TempDir,
    url: String,
    /// Number of upcoming large bodies to corrupt.
    corruptions: Arc<Mutex<u32>>,
}

impl CorruptingProxy {
    fn start(serve: impl Fn(&str, &[u8]) -> Result<Vec<u8>> + Send + 'static) -> Result<CorruptingProxy> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("http://{}", listener.local_addr()?);
        let proxy = CorruptingProxy { home: tempfile::tempdir()?, url, corruptions: Arc::default() };
        let corruptions = proxy.corruptions.clone();
        let corrupt = move |bytes: &mut [u8]| {
            let mut left = corruptions.lock().unwrap_or_else(PoisonError::into_inner);

            // The threshold spares short messages, such as listings. Flipping a bit near the end avoids the
            // headers of a response.
            if *left > 0 && bytes.len() > 3000 {
                *left -= 1;
                bytes[bytes.len() - 100] ^= 1;
            }
        };

        let answer = move |stream: TcpStream| -> Result<()> {
            let mut stream = BufReader::new(stream);

            // The head ends with an empty line, which is the two bytes of CRLF.
            let mut head = String::new();
            while stream.read_line(&mut head)? > 2 {}
            let mut body = vec![0; header(&head, "content-length").unwrap_or("0").parse()?];
            stream.read_exact(&mut body)?;

            corrupt(&mut body);
            let mut response = serve(&head, &body)?;
            corrupt(&mut response);
            Ok(stream.get_mut().write_all(&response)?)
        };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // Either side may give up on a connection. The transfer then retries, so the proxy must go on.
                let _ = answer(stream);
            }
        });

        let connection = format!("kind=s3\naccount=acme\nendpoint={}\n\nsecret", proxy.url);
        fs::write(proxy.home.path().join("s3.connection"), connection)?;
        Ok(proxy)
    }

    /// Runs a transfer and returns its stderr.
    fn copy(&self, from: &str, to: &str, corruptions: u32) -> Result<String> {
        *self.corruptions.lock().unwrap_or_else(PoisonError::into_inner) = corruptions;
        documents::write(self.home.path(), &Document::Transfer(Transfer::new(from, to)))?;
        let mut program = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        Ok(String::from_utf8(program.arg(self.home.path()).env("BERTH_TASK", "t").output()?.stderr)?)
    }

    fn upload(&self, size: usize, to: &str, corruptions: u32) -> Result<String> {
        let file = self.home.path().join("in");
        fs::write(&file, content(size))?;
        self.copy(&file.to_string_lossy(), to, corruptions)
    }

    fn assert_downloads_correct_or_absent(&self, from: &str, size: usize) -> Result<()> {
        let file = self.home.path().join("out");
        // The last download must recover from the corrupt partial file that the previous one left behind.
        for corruptions in [0, 1, ALWAYS, 0] {
            let stderr = self.copy(from, &file.to_string_lossy(), corruptions)?;
            if corruptions == ALWAYS {
                ensure!(stderr.contains("does not match its checksum") && !file.exists(), "{from}: {stderr}");
            } else {
                ensure!(
                    fs::read(&file).context(stderr)? == content(size),
                    "{from} differs with {corruptions} corrupted bodies"
                );
                fs::remove_file(&file)?;
            }
        }
        Ok(())
    }
}

/// Starts a proxy in front of `server`, and points the connection `name` to it.
fn proxy_for(server: &Server, name: &str, store: &dyn ObjectStore) -> Result<CorruptingProxy> {
    let address = ("127.0.0.1", server.port);
    let proxy = CorruptingProxy::start(move |head, body| {
        let mut stream = TcpStream::connect(address)?;
        let mut response = Vec::new();
        stream.write_all(head.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes())?;
        stream.write_all(body)?;
        stream.read_to_end(&mut response)?;
        Ok(response)
    })?;
    let connection = store.connection().replace(&format!("http://127.0.0.1:{}", server.port), &proxy.url);
    fs::write(proxy.home.path().join(format!("{name}.connection")), connection)?;
    Ok(proxy)
}

#[test]
fn verifies_blob_uploads_and_downloads() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let proxy = proxy_for(&azurite.server, "az", azurite.account())?;
    let stderr = proxy.upload(SIZES[0], "az://az/raw/never", ALWAYS)?;
    ensure!(stderr.contains("corrupted data") && !stderr.contains("loopback"), "{stderr}");
    for size in SIZES {
        let location = format!("az://az/raw/{size}");
        let stderr = proxy.upload(size, &location, 1)?;
        ensure!(stderr.contains("complete"), "{stderr}");
        proxy.assert_downloads_correct_or_absent(&location, size)?;
    }
    Ok(())
}

#[test]
fn verifies_gcs_objects_by_crc32c() -> Result<()> {
    let Some(gcs) = FakeGcs::start()? else { return Ok(()) };
    let proxy = proxy_for(&gcs.server, "gs", &gcs)?;
    let stderr = proxy.upload(SIZES[0], "gs://gs/raw/never", ALWAYS)?;
    ensure!(stderr.contains("corrupted data") && gcs.objects("")?.is_empty(), "{stderr}");
    for size in [SIZES[0], 9 << 20] {
        let location = format!("gs://gs/raw/{size}");
        let stderr = proxy.upload(size, &location, 1)?;
        ensure!(stderr.contains("complete"), "{stderr}");
        proxy.assert_downloads_correct_or_absent(&location, size)?;
    }
    Ok(())
}

#[test]
fn verifies_s3_objects_by_etag() -> Result<()> {
    let Some(s3) = SeaweedFs::start()? else { return Ok(()) };
    let proxy = proxy_for(&s3.server, "s3", &s3)?;
    for size in SIZES {
        let location = format!("s3://s3/raw/{size}");
        let other = format!("s3://s3/raw/other-{size}");
        proxy.upload(size, &location, 0)?;
        proxy.copy(&location, &other, 1)?;
        proxy.assert_downloads_correct_or_absent(&other, size)?;
    }
    Ok(())
}

/// Serves one file with extra headers, both over plain HTTP and as the only object in an S3 bucket. The first
/// part of the S3 object is 5 MiB long.
fn serve_file(size: usize, etag: String, extra_headers: String) -> Result<CorruptingProxy> {
    let bytes = content(size);
    let list = format!(
        "<R><Contents><Key>x</Key><LastModified>2026-01-01T00:00:00Z</LastModified>\
        <ETag>\"{etag}\"</ETag><Size>{size}</Size></Contents></R>"
    );
    CorruptingProxy::start(move |head, _| {
        // `range[6..]` skips `bytes=`.
        let (status, body) = match header(head, "range").and_then(|range| range[6..].split_once('-')) {
            Some((first, last)) => (206, &bytes[first.parse()?..=last.parse()?]),
            None if head.contains("list-type") => (200, list.as_bytes()),
            None if head.contains("partNumber") => (206, &bytes[..size.min(5 << 20)]),
            None => (200, &bytes[..]),
        };
        let headers = format!("Connection: close\r\nETag: \"{etag}\"\r\nContent-Length: {}", body.len());
        let body = if head.starts_with("HEAD") { &[] } else { body };
        Ok([format!("HTTP/1.1 {status} OK\r\n{headers}\r\n{extra_headers}\r\n").as_bytes(), body].concat())
    })
}

#[test]
fn verifies_http_download_by_content_md5() -> Result<()> {
    for size in SIZES {
        let sum = BASE64.encode(Md5::digest(content(size)));
        let proxy = serve_file(size, "a".into(), format!("Content-MD5: {sum}\r\n"))?;
        proxy.assert_downloads_correct_or_absent(&format!("{}/x", proxy.url), size)?;
        let proxy = serve_file(size, "a".into(), format!("Content-MD5: {}\r\n", BASE64.encode([7; 16])))?;
        let file = proxy.home.path().join("out");
        let stderr = proxy.copy(&format!("{}/x", proxy.url), &file.to_string_lossy(), 0)?;
        ensure!(stderr.contains("does not match") && !file.exists(), "{stderr}");
    }
    Ok(())
}

#[test]
fn accepts_object_whose_etag_is_not_an_md5() -> Result<()> {
    // The ETag looks like an MD5, but is not that of the content. S3 appends the number of parts, here 20 MiB
    // / 5 MiB.
    for (size, parts) in SIZES.into_iter().zip(["", "-4"]) {
        serve_file(size, "7".repeat(32) + parts, String::new())?
            .assert_downloads_correct_or_absent("s3://s3/raw/x", size)?;
    }
    Ok(())
}
