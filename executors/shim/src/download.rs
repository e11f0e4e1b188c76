//! Downloads a task's files over HTTP, and unpacks its archives. This code runs in the task's sandbox as the task's
//! user, so it has the same access rights and resource limits as the task.

use std::env;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use ::ring::digest::{Context, SHA256};
use berth_archive::compression;
use berth_archive::tar::{Entry, Kind, Reader};
use berth_egress::{CA_DIR_VARIABLE, CA_FILE_VARIABLE, Proxies};
use rustls::pki_types::CertificateDer;
use rustls_native_certs::{load_certs_from_paths, load_native_certs};
use ureq::Agent;

use crate::fault;
use crate::fetch::{hex_digest, load_roots};
use crate::launch::Failure;
use crate::launch::files::STAGED_ARCHIVE;
use crate::record::{FailureSource, FileSource, FileSpec, LaunchSpec};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Total timeout per file.
const FILE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum unpacked size of an archive, in bytes.
const UNPACKED_MAX: u64 = 64 << 30;
/// Suffix of a file that is still being downloaded.
const PARTIAL_SUFFIX: &str = ".part";
const BUFFER_BYTES: usize = 64 << 10;

/// The files that a task needs from URLs or from archives, and the client that fetches them.
#[derive(Debug)]
pub(crate) struct Downloads {
    files: Vec<FileSpec>,
    agent: Agent,
}

impl Downloads {
    /// Returns `None` if the task has no such files. Call it outside the sandbox, because it reads the node's CAs.
    pub(crate) fn prepare(spec: &LaunchSpec) -> Option<Downloads> {
        let files: Vec<FileSpec> =
            spec.files.iter().filter(|file| file.is_prepared_in_sandbox()).cloned().collect();
        if files.is_empty() {
            return None;
        }

        let proxies = Proxies::from_variables(|name| {
            spec.node_variable(name).or_else(|| spec.variable(name)).map(str::to_owned)
        });
        let roots = if files.iter().any(FileSpec::is_download) { node_roots(spec) } else { Vec::new() };
        Some(Downloads { files, agent: agent(&roots, proxies) })
    }

    /// Creates the files in the current directory.
    pub(crate) fn run(&self) -> Result<(), Failure> {
        for file in self.files.iter().filter(|file| file.source == FileSource::StagedArchive) {
            unpack_staged(Path::new(&file.path)).map_err(|error| {
                failed("cannot unpack an upstream task's output", &error, FailureSource::Task)
            })?;
        }
        download_all(&self.agent, &self.files)
    }
}

/// Ignores the task's own variables, which must not name a path on the host.
fn node_roots(spec: &LaunchSpec) -> Vec<CertificateDer<'static>> {
    let file = spec.node_variable(CA_FILE_VARIABLE).map(Path::new);
    let dirs = spec.node_variable(CA_DIR_VARIABLE);
    if file.is_none() && dirs.is_none() {
        return load_roots(load_native_certs);
    }

    let mut roots = load_roots(|| load_certs_from_paths(file, None));
    for dir in dirs.into_iter().flat_map(env::split_paths) {
        roots.extend(load_roots(|| load_certs_from_paths(None, Some(&dir))));
    }
    roots
}

fn download_all(agent: &Agent, files: &[FileSpec]) -> Result<(), Failure> {
    for file in files {
        let FileSource::Download { url, sha256, unpack } = &file.source else { continue };
        let path = Path::new(&file.path);
        let partial = fetch(agent, path, url, sha256)?;

        let finished =
            if *unpack { unpack_to(path, &partial) } else { finish(path, &partial, file.executable) };
        finished.map_err(|error| {
            failed(
                &format!("cannot move the file downloaded from {url} into place"),
                &error,
                FailureSource::Task,
            )
        })?;
    }
    Ok(())
}

fn agent(roots: &[CertificateDer<'static>], proxies: Proxies) -> Agent {
    let config = Agent::config_builder()
        .tls_config(berth_egress::tls_config(roots))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_recv_response(Some(READ_TIMEOUT))
        .timeout_per_read(Some(READ_TIMEOUT))
        .timeout_global(Some(FILE_TIMEOUT));
    berth_egress::agent(config, proxies.with_roots(roots.to_vec()), None)
}

/// Downloads one file, verifies its SHA-256, and returns the path of the partial file.
fn fetch(agent: &Agent, path: &Path, url: &str, sha256: &str) -> Result<PathBuf, Failure> {
    let response = agent.get(url).call().map_err(|error| {
        let source = match &error {
            ureq::Error::StatusCode(..500) | ureq::Error::BadUri(_) => FailureSource::Task,
            ureq::Error::Io(error) => fault::blame(error, FailureSource::MissingProgram),
            _ => FailureSource::MissingProgram,
        };
        Failure { text: format!("cannot fetch {url}: {error}"), source }
    })?;
    let mut body = response.into_body().into_reader();

    let mut partial = path.as_os_str().to_owned();
    partial.push(PARTIAL_SUFFIX);
    let cannot_write = |error: io::Error| {
        failed(&format!("cannot save the download from {url}"), &error, FailureSource::MissingProgram)
    };
    if let Some(parent) = path.parent() {
        fault::create_dir_all(parent).map_err(cannot_write)?;
    }
    let mut file = File::create(&partial).map_err(cannot_write)?;

    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = body
            .read(&mut buffer)
            .map_err(|error| failed(&format!("cannot fetch {url}"), &error, FailureSource::MissingProgram))?;
        if count == 0 {
            break;
        }
        hasher.update(&buffer[..count]);
        file.write_all(&buffer[..count]).map_err(cannot_write)?;
    }

    let actual = hex_digest(hasher);
    if actual != sha256 {
        let text = format!("checksum mismatch for {url}: got sha256:{actual}");
        return Err(Failure { text, source: FailureSource::Task });
    }
    Ok(partial.into())
}

fn finish(path: &Path, partial: &Path, executable: bool) -> io::Result<()> {
    fs::set_permissions(partial, Permissions::from_mode(if executable { 0o755 } else { 0o644 }))?;
    fs::rename(partial, path)
}

/// Unpacks the archive that [`crate::launch::files::write_inline`] has put in `dir`.
pub(crate) fn unpack_staged(dir: &Path) -> io::Result<()> {
    unpack_to(dir, &dir.join(STAGED_ARCHIVE))
}

/// Replaces a plain or compressed tar archive with its entries in `path`. They cannot escape the directory, and their
/// owners are ignored.
fn unpack_to(path: &Path, archive: &Path) -> io::Result<()> {
    // The archive may be in `path`, where an entry could have its name.
    let file = File::open(archive)?;
    fs::remove_file(archive)?;

    let (start, file) = compression::peek(io::BufReader::new(file), 4)?;
    if matches!(start[..], [b'P', b'K', ..=8, _]) {
        return Err(io::Error::other("zip archives are not supported; use a tar archive"));
    }

    let decompressed = compression::decompress(file)?.contents;
    fault::create_dir_all(path)?;
    let root = path.canonicalize()?;

    let mut archive = Reader::new(decompressed);
    let mut bytes = 0_u64;
    while let Some(entry) = archive.next_entry()? {
        bytes = bytes.saturating_add(entry.size);
        if bytes.max(archive.position()) > UNPACKED_MAX {
            return Err(io::Error::other(format!("it is larger than {} GiB", UNPACKED_MAX >> 30)));
        }

        let name = String::from_utf8_lossy(&entry.path);
        let context = |error| fault::with_context(format!("cannot unpack {name:.200}"), error);
        unpack_entry(&root, &entry, &mut archive).map_err(context)?;
    }
    archive.finish(UNPACKED_MAX)
}

/// Creates one entry below `root`. Directories stay writable, so that later entries and the task can add to them.
fn unpack_entry(root: &Path, entry: &Entry, contents: &mut impl Read) -> io::Result<()> {
    let path = prepare_path(root, &entry.path)?;
    let mode = entry.mode.unwrap_or(0o644) & 0o777;
    if entry.kind == Kind::Directory {
        return prepare_dir(root, &path);
    }

    // GNU tar links a file to itself if it is named twice.
    if entry.kind == Kind::HardLink && prepare_path(root, &entry.link_target)? == path {
        return Ok(());
    }

    berth_durable::if_exists(fs::remove_file(&path))?;
    match entry.kind {
        Kind::Symlink => symlink(OsStr::from_bytes(&entry.link_target), &path),
        Kind::HardLink => fs::hard_link(prepare_path(root, &entry.link_target)?, &path),
        Kind::File => {
            let mut file = File::create_new(&path)?;
            io::copy(contents, &mut file)?;
            file.set_permissions(Permissions::from_mode(mode))?;

            let seconds = entry.modified.map_or(0, |time| time.seconds.clamp(0, u32::MAX.into()));
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs()))
        }
        Kind::Directory | Kind::Fifo | Kind::Device | Kind::Other(_) => {
            Err(io::Error::other("it is not a file, a directory or a link"))
        }
    }
}

/// Returns where an entry belongs below `root`, and creates the directories above it.
fn prepare_path(root: &Path, name: &[u8]) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    for component in Path::new(OsStr::from_bytes(name)).components() {
        match component {
            Component::Normal(name) => {
                prepare_dir(root, &path)?;
                path.push(name);
            }
            Component::ParentDir => return Err(io::Error::other("its path contains `..`")),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Ok(path)
}

/// Creates a directory whose parent is inside `root`, unless a symlink of that name leads elsewhere.
fn prepare_dir(root: &Path, dir: &Path) -> io::Result<()> {
    fault::create_dir_all(dir)?;
    if dir.symlink_metadata()?.is_symlink() && !dir.canonicalize()?.starts_with(root) {
        return Err(io::Error::other("a symlink leads it out of the directory"));
    }
    Ok(())
}

fn failed(what: &str, error: &io::Error, suspect: FailureSource) -> Failure {
    Failure { text: format!("{what}: {error}"), source: fault::blame(error, suspect) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Serves one HTTP request with this response, and returns the URL.
    fn serve_once(status: &str, body: Vec<u8>) -> String {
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
        let digest = ::ring::digest::digest(&SHA256, bytes);
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn download(to: &Path, url: String, sha256: String, unpack: bool) -> Result<(), Failure> {
        let path = to.display().to_string();
        download_all(
            &agent(&[], Proxies::default()),
            &[FileSpec { path, executable: true, source: FileSource::Download { url, sha256, unpack } }],
        )
    }

    #[test]
    fn installs_file_only_if_checksum_matches() {
        let home = tempfile::tempdir().unwrap();
        let to = home.path().join("bin/tool");
        let body = b"#!/bin/sh\n".to_vec();

        let mismatch =
            download(&to, serve_once("200 OK", body.clone()), sha256(b"other"), false).unwrap_err();
        assert!(
            mismatch.text.contains("got sha256:") && mismatch.source == FailureSource::Task,
            "{mismatch:?}"
        );
        assert!(!to.exists());

        let not_found =
            download(&to, serve_once("404 Not Found", Vec::new()), sha256(b""), false).unwrap_err();
        assert!(not_found.text.contains("404") && not_found.source == FailureSource::Task, "{not_found:?}");
        let busy = download(&to, serve_once("503 Busy", Vec::new()), sha256(b""), false).unwrap_err();
        assert_eq!(busy.source, FailureSource::MissingProgram);
        download(&to, serve_once("200 OK", body.clone()), sha256(&body), false).unwrap();
        assert_eq!(fs::read(&to).unwrap(), body);
        assert_eq!(fs::metadata(&to).unwrap().permissions().mode() & 0o111, 0o111);
    }

    #[test]
    fn unpacks_archive_without_path_traversal() {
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
        download(&to, serve_once("200 OK", good.clone()), sha256(&good), true).unwrap();
        let file = to.join("deep/file");
        assert_eq!(fs::read(&file).unwrap(), b"text");
        assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o7000, 0, "the setuid bit is cleared");

        for damaged in [archive("cut")[..1_024].to_vec(), [archive("one"), archive("two")].concat()] {
            download(&to, serve_once("200 OK", damaged.clone()), sha256(&damaged), true).unwrap_err();
        }

        let bad = archive("../beside");
        download(&to, serve_once("200 OK", bad.clone()), sha256(&bad), true).unwrap_err();
        symlink(home.path(), to.join("link")).unwrap();
        let bad = archive("link/beside");
        download(&to, serve_once("200 OK", bad.clone()), sha256(&bad), true).unwrap_err();
        assert!(!home.path().join("beside").exists());
    }
}
