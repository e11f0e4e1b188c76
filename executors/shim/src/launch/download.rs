//! Downloads a task's files over HTTP. It runs as the task's user in the task's sandbox, so it has the same access and limits.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ::ring::digest::{Context, SHA256};
use flate2::read::MultiGzDecoder;
use rustls::crypto::ring;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};

use crate::record::{FileSource, FileSpec};

/// How long a connection may take.
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// How long a server may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long one file may take.
const FILE_MAX: Duration = Duration::from_secs(3600);
/// The most bytes that an archive may become.
const UNPACKED_MAX: u64 = 64 << 30;
/// What is added to the name of a file that is not complete.
const DRAFT: &str = ".part";
const PART_BYTES: usize = 64 << 10;

/// Why a file could not be had, in words for the user.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) text: String,
    /// It may be possible on another node.
    pub(crate) elsewhere: bool,
}

/// Fetches all downloads among the files into the current directory.
pub(crate) fn all(files: &[FileSpec]) -> Result<(), Failure> {
    let agent = agent();
    for file in files {
        if let FileSource::Download { url, sha256, unpack } = &file.source {
            let path = Path::new(&file.path);
            let draft = fetch(&agent, path, url, sha256)?;
            let finished = if *unpack {
                unpack_to(path, &draft).and_then(|()| fs::remove_file(&draft))
            } else {
                finish(path, &draft, file.executable)
            };
            finished.map_err(|error| failed(&format!("cannot use what is at {url}"), &error, false))?;
        }
    }
    Ok(())
}

fn agent() -> Agent {
    let known = rustls_native_certs::load_native_certs().certs;
    let known: Vec<_> =
        known.iter().map(|certificate| Certificate::from_der(certificate).to_owned()).collect();
    #[expect(deprecated, reason = "other providers have a newer key exchange and take minutes to build")]
    let provider = ring::default_provider();
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::Specific(Arc::new(known)))
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .timeout_connect(Some(CONNECT_MAX))
        .timeout_recv_response(Some(SILENCE_MAX))
        .timeout_per_read(Some(SILENCE_MAX))
        .timeout_global(Some(FILE_MAX));
    config.build().into()
}

/// Fetches one file and returns where it is for now.
fn fetch(agent: &Agent, path: &Path, url: &str, sha256: &str) -> Result<PathBuf, Failure> {
    let answer = agent.get(url).call().map_err(|error| {
        let elsewhere = !matches!(error, ureq::Error::StatusCode(..500) | ureq::Error::BadUri(_));
        Failure { text: format!("cannot fetch {url}: {error}"), elsewhere }
    })?;
    let mut body = answer.into_body().into_reader();
    let mut draft = path.as_os_str().to_owned();
    draft.push(DRAFT);
    let cannot_write = |error: io::Error| failed(&format!("cannot keep what is at {url}"), &error, true);
    if let Some(above) = path.parent() {
        fs::create_dir_all(above).map_err(cannot_write)?;
    }
    let mut file = File::create(&draft).map_err(cannot_write)?;
    let (mut sum, mut part) = (Context::new(&SHA256), vec![0; PART_BYTES]);
    loop {
        let count =
            body.read(&mut part).map_err(|error| failed(&format!("cannot fetch {url}"), &error, true))?;
        if count == 0 {
            break;
        }
        sum.update(&part[..count]);
        file.write_all(&part[..count]).map_err(cannot_write)?;
    }
    let found = digits(sum);
    if found == sha256 {
        return Ok(draft.into());
    }
    Err(Failure { text: format!("what is at {url} has another checksum: sha256:{found}"), elsewhere: false })
}

pub(crate) fn digits(sum: Context) -> String {
    sum.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn finish(path: &Path, draft: &Path, executable: bool) -> io::Result<()> {
    fs::set_permissions(draft, Permissions::from_mode(if executable { 0o755 } else { 0o644 }))?;
    fs::rename(draft, path)
}

/// Unpacks an archive to a directory. Its entries cannot leave the directory, and their owners do not count.
pub(crate) fn unpack_to(path: &Path, archive: &Path) -> io::Result<()> {
    let mut file = File::open(archive)?;
    let mut first = [0; 4];
    let _ = file.read(&mut first)?;
    file.rewind()?;
    let plain: Box<dyn Read> = match first {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(file)?),
        [b'P', b'K', ..] => {
            return Err(io::Error::other("it is a zip archive; tar archives can be unpacked"));
        }
        _ => Box::new(file),
    };
    fs::create_dir_all(path)?;
    let mut archive = tar::Archive::new(plain.take(UNPACKED_MAX));
    archive.set_preserve_permissions(false);
    archive.unpack(path)
}

/// Describes an error with its first cause, because archives name only the entry.
fn failed(what: &str, error: &io::Error, elsewhere: bool) -> Failure {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
    Failure { text: format!("{what}: {error}{cause}"), elsewhere }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Answers one request with these bytes, and returns its address.
    fn served(status: &str, body: Vec<u8>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let head =
            format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).unwrap();
            stream.write_all(&[head.into_bytes(), body].concat()).unwrap();
        });
        format!("http://{address}/file")
    }

    fn sha256(bytes: &[u8]) -> String {
        let sum = ::ring::digest::digest(&SHA256, bytes);
        sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn fetched(to: &Path, url: String, sha256: String, unpack: bool) -> Result<(), Failure> {
        let path = to.display().to_string();
        all(&[FileSpec { path, executable: true, source: FileSource::Download { url, sha256, unpack } }])
    }

    #[test]
    fn a_file_is_there_only_if_it_is_what_its_checksum_says() {
        let home = tempfile::tempdir().unwrap();
        let (to, body) = (home.path().join("bin/tool"), b"#!/bin/sh\n".to_vec());
        let refused = fetched(&to, served("200 OK", body.clone()), sha256(b"other"), false).unwrap_err();
        assert!(refused.text.contains("another checksum: sha256:") && !refused.elsewhere, "{refused:?}");
        assert!(!to.exists());
        let absent = fetched(&to, served("404 Not Found", Vec::new()), sha256(b""), false).unwrap_err();
        assert!(absent.text.contains("404") && !absent.elsewhere, "{absent:?}");
        assert!(fetched(&to, served("503 Busy", Vec::new()), sha256(b""), false).unwrap_err().elsewhere);
        fetched(&to, served("200 OK", body.clone()), sha256(&body), false).unwrap();
        assert_eq!(fs::read(&to).unwrap(), body);
        assert_eq!(fs::metadata(&to).unwrap().permissions().mode() & 0o111, 0o111);
    }

    #[test]
    fn an_archive_becomes_a_directory_and_cannot_write_beside_it() {
        let home = tempfile::tempdir().unwrap();
        let archive = |path: &str| {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.as_gnu_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_size(4);
            header.set_mode(0o4755);
            header.set_cksum();
            archive.append(&header, &b"text"[..]).unwrap();
            archive.into_inner().unwrap()
        };
        let good = zstd::encode_all(&archive("deep/file")[..], 0).unwrap();
        let to = home.path().join("data");
        fetched(&to, served("200 OK", good.clone()), sha256(&good), true).unwrap();
        let file = to.join("deep/file");
        assert_eq!(fs::read(&file).unwrap(), b"text");
        assert_eq!(
            fs::metadata(file).unwrap().permissions().mode() & 0o7000,
            0,
            "it does not change the user"
        );
        let bad = archive("../beside");
        let _ = fetched(&to, served("200 OK", bad.clone()), sha256(&bad), true);
        assert!(!home.path().join("beside").exists());
    }
}
