//! Runs the shim's helper processes for images. See [`berth_shim::image`].

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use berth_egress::{CA_DIR_VARIABLE, CA_FILE_VARIABLE, Proxies};
use berth_shim::image::{
    Failure, FailureKind, IMAGE_FLAG, Image, Message, REQUEST_VARIABLE, Request, Source,
};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

/// Enough for an image's configuration or its user databases.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(120);

fn command(program: &Path, request: &Request) -> Result<std::process::Command, Failure> {
    let is_inherited =
        |name: &str| Proxies::is_variable(name) || matches!(name, CA_FILE_VARIABLE | CA_DIR_VARIABLE);
    let mut command = std::process::Command::new(program);
    command
        .args([berth_shim::SHIM, IMAGE_FLAG])
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)))
        .env(REQUEST_VARIABLE, serde_json::to_string(request).map_err(Failure::other)?);
    Ok(command)
}

/// Sends a request to a new helper and returns its reply. Dropping the future kills the helper.
pub(super) async fn call<T: DeserializeOwned>(
    program: &Path,
    request: &Request,
    stdin: Stdio,
    stdout: Stdio,
    mut on_progress: impl FnMut(u64),
) -> Result<T, Failure> {
    let mut child = Command::from(command(program, request)?)
        .stdin(stdin)
        .stdout(stdout)
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut messages = BufReader::new(child.stderr.take().expect("stderr is a pipe"));

    let result = loop {
        let mut line = Vec::new();
        (&mut messages).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line).await?;
        match serde_json::from_slice(&line) {
            Ok(Message::Progress(bytes)) => on_progress(bytes),
            Ok(Message::Reply(reply)) => break Ok(reply),
            Ok(Message::Failed(failure)) => break Err(failure),
            Err(_) => break Err(crash()),
        }
    };

    // The helper must be gone before its files are used.
    child.kill().await?;
    result
}

fn crash() -> Failure {
    // It can neither report a failure to write its reply, nor that the OOM killer has chosen it.
    Failure::new(FailureKind::Node, "the process that reads the image ended without a result")
}

/// Describes an image, or returns `None` if it has the `known_digest`.
pub(crate) async fn describe(
    program: &Path,
    source: Source,
    known_digest: Option<String>,
) -> Result<Option<Image>, Failure> {
    let request = Request::Describe { source, known_digest };
    let reply =
        timeout(DESCRIBE_TIMEOUT, call(program, &request, Stdio::null(), Stdio::null(), |_| {})).await;
    reply.map_err(|_| Failure::new(FailureKind::Unreachable, "the request for its manifest timed out"))?
}

/// Extracts the upstream task's archive that waits in `dir`, as `user` if one is given.
pub(crate) async fn unpack_output(program: &Path, dir: PathBuf, user: Option<u32>) -> Result<(), Failure> {
    call(program, &Request::UnpackOutput { dir, user }, Stdio::null(), Stdio::null(), |_| {}).await
}

/// Checks that the kernel can mount images whose layers are in the file system of the new directory `dir`. Blocks.
pub(super) fn probe(program: &Path, dir: &Path) -> Result<(), Failure> {
    let output = command(program, &Request::Probe { dir: dir.to_owned() })?.output()?;
    // The dynamic linker can print warnings before the reply.
    let last_line = output.stderr.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let is_killed = output.status.signal() == Some(nix::libc::SIGKILL);
    let has_lost_reply = output.status.code().is_some() && last_line.is_empty();

    match serde_json::from_slice(last_line) {
        Ok(Message::Reply(())) => Ok(()),
        Ok(Message::Failed(failure)) => Err(failure),
        Ok(Message::Progress(_)) | Err(_) if is_killed || has_lost_reply => Err(crash()),
        // For example, an enclosing seccomp filter has killed it, which it would do again.
        Ok(Message::Progress(_)) | Err(_) => {
            Err(Failure::new(FailureKind::Other, format!("the probe ended with {}", output.status)))
        }
    }
}
