//! The helper processes that fetch images, and unpack them for the sandbox (`docs/design/sandbox.md`) or decompress them for
//! the Docker engine (`docs/design/sandbox.md#access-to-the-engines-images`). See the OCI Image Format Specification.
//!
//! ```text
//! agent --Describe--> helper --> Image
//! agent --Download--> helper --the layer's bytes--> helper <--Unpack-- agent
//!                     (network, no files)           (the image's files, no network)
//! ```
//!
//! Registries and layers are tenant input, so a helper gives up its privileges before it reads either. It takes one
//! [`Request`] from its environment, and writes [`Message`]s to stderr as lines of JSON.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::fault;
use crate::fetch::hex_digest;
use crate::ids::LargeIds;
pub use crate::layout::LAYER_DIR;
use crate::{launch, sandbox};
pub use berth_egress::AddressRules;
pub use local::layout_tags;
pub use manifest::own_architecture;
pub use registry::{Credentials, Repository};

mod decompress;
mod http;
mod local;
mod manifest;
mod registry;
mod root_file_system;
mod unpack;

/// Runs the shim as a helper for images. Passed instead of the usual attempt directory argument.
pub const IMAGE_FLAG: &str = "--image";
/// The environment variable that holds the request. Unlike an argument, it is hidden from other users.
pub const REQUEST_VARIABLE: &str = "BERTH_IMAGE_REQUEST";
/// The maximum size of an image's `/etc/passwd` and `/etc/group`.
pub const USER_DATABASE_BYTES_MAX: u64 = 4 << 20;
/// The user of the helpers that talk to registries. It owns no file.
const DOWNLOAD_USER: u32 = 0x7000_0000 - 1;
const MESSAGE_BYTES_MAX: usize = 600;
const NICENESS: i32 = 5;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Checks that this host can run images, using the new directory `dir`. The reply is `()`.
    Probe { dir: PathBuf },
    /// The reply is the [`Image`], or `None` if it still has the digest that the agent knows.
    Describe { source: Source, known_digest: Option<String> },
    /// Writes a layer to stdout. The reply is `()`, and only that confirms the layer's digest.
    Download { source: Source, layer: Layer },
    /// Unpacks the layer on stdin. The reply is an [`UnpackedLayer`].
    Unpack(Unpack),
    /// Decompresses the layer on stdin to stdout. The reply is a [`DecompressedLayer`].
    Decompress { bytes_max: u64 },
    /// Extracts the upstream task's archive that waits in `dir`, for a container of the Docker engine. A helper that
    /// starts as root needs the `user` who owns `dir`. The reply is `()`.
    UnpackOutput { dir: PathBuf, user: Option<u32> },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Unpack {
    /// The directories of the layers below, starting with the lowest.
    pub parents: Vec<PathBuf>,
    /// The large IDs that the layers below use.
    pub large_ids: LargeIds,
    /// The new directory of the layer.
    pub dir: PathBuf,
    pub bytes_max: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Message<T> {
    /// The number of bytes that have been read from stdin.
    Progress(u64),
    Reply(T),
    Failed(Failure),
}

/// Where an image comes from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Source {
    Registry(Box<Repository>),
    /// The operator's root file system, OCI image layout, or archive from `docker save`.
    Local {
        path: PathBuf,
        /// Selects among the images of a layout.
        tag: String,
    },
}

/// An image for this host's platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The digest of the index, or of the manifest if there is none, or the ID of a local image.
    #[serde(rename = "digest")]
    pub digest: String,
    #[serde(rename = "config")]
    pub config: ImageConfig,
    /// From the lowest to the highest.
    #[serde(rename = "layers")]
    pub layers: Vec<Layer>,
}

/// An image's defaults for its containers. Empty values are unset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// `USER` or `USER:GROUP`, each a name or a number.
    #[serde(rename = "user")]
    pub user: String,
    /// Entries of the form `NAME=VALUE`.
    #[serde(rename = "env")]
    pub env: Vec<String>,
    #[serde(rename = "entrypoint")]
    pub entrypoint: Vec<String>,
    #[serde(rename = "command")]
    pub command: Vec<String>,
    #[serde(rename = "work_dir")]
    pub work_dir: String,
    /// A name such as `SIGQUIT`, or a number.
    #[serde(rename = "stop_signal")]
    pub stop_signal: String,
    /// The paths of `VOLUME` instructions, which need not exist in any layer.
    #[serde(rename = "volumes")]
    pub volumes: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    #[serde(rename = "digest")]
    pub digest: String,
    /// The digest that the image's configuration claims for the decompressed layer.
    #[serde(rename = "diff_id")]
    pub diff_id: Option<String>,
    /// The size of the download.
    #[serde(rename = "bytes")]
    pub bytes: u64,
    /// The layer's name in an archive from `docker save`.
    #[serde(rename = "path")]
    pub path: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct DecompressedLayer {
    pub diff_id: String,
    /// The approximate size on disk, as an archive or unpacked.
    pub bytes: u64,
}

/// What the agent needs to know about an unpacked layer, so that it never opens the layer's files.
#[derive(Debug, Serialize, Deserialize)]
pub struct UnpackedLayer {
    pub info: LayerInfo,
    /// The user databases of an image that ends with this layer.
    pub users: UserDatabases,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerInfo {
    /// The approximate size on disk.
    #[serde(rename = "bytes")]
    pub bytes: u64,
    /// The number of files and directories.
    #[serde(rename = "files")]
    pub files: u64,
    /// The large IDs that this layer and the layers below use.
    #[serde(rename = "large_ids")]
    pub large_ids: LargeIds,
}

/// The text of an image's `/etc/passwd` and `/etc/group`. A missing file is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserDatabases {
    #[serde(rename = "passwd")]
    pub passwd: String,
    #[serde(rename = "group")]
    pub group: String,
}

/// Why a request failed. The message is shown to the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub kind: FailureKind,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The registry gave no answer, or asked to try again later.
    Unreachable,
    /// The registry has no such image for these credentials.
    Denied,
    /// The layer exceeds the request's `bytes_max`.
    TooLarge,
    /// The helper that unpacks the layer stopped reading it.
    Abandoned,
    /// A system call failed with a node error; see [`crate::fault`].
    Node,
    Other,
}

impl Failure {
    pub fn new(kind: FailureKind, message: impl ToString) -> Failure {
        let mut message = message.to_string().replace(char::is_control, " ");
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Failure { kind, message }
    }

    pub fn other(message: impl ToString) -> Failure {
        Failure::new(FailureKind::Other, message)
    }

    fn too_large(bytes_max: u64) -> Failure {
        let message =
            format!("a layer unpacks to more than the {} MiB that are left for it", bytes_max >> 20);
        Failure::new(FailureKind::TooLarge, message)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let kind = if fault::is_node_error(&error) { FailureKind::Node } else { FailureKind::Other };
        error.downcast().unwrap_or_else(|error| Failure::new(kind, error))
    }
}

/// Returns the digest of some bytes, as `sha256:` followed by hexadecimal digits.
pub fn digest_of(bytes: &[u8]) -> String {
    let mut hasher = Context::new(&SHA256);
    hasher.update(bytes);
    format_digest(hasher)
}

fn format_digest(hasher: Context) -> String {
    format!("sha256:{}", hex_digest(hasher))
}

/// Serves the request in [`REQUEST_VARIABLE`].
pub(crate) fn serve() -> ExitCode {
    let text = std::env::var(REQUEST_VARIABLE).unwrap_or_default();
    let Ok(request) = serde_json::from_str(&text) else { return ExitCode::from(2) };

    // The agent comes first if CPU time or memory is short.
    let _ = launch::reset_inherited_limits(None);
    let _ = rustix::process::nice(NICENESS);
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));

    let sent = match request {
        Request::Probe { dir } => reply(unpack::probe(&dir).map_err(Failure::from)),
        Request::Describe { source, known_digest } => reply(describe(source, known_digest.as_deref())),
        Request::Download { source, layer } => reply(download(source, &layer)),
        Request::Unpack(request) => reply(unpack::unpack(request).map_err(Failure::from)),
        Request::UnpackOutput { dir, user } => reply(unpack_output(&dir, user).map_err(Failure::from)),
        Request::Decompress { bytes_max } => {
            reply(drop_privileges().and_then(|()| decompress::decompress(bytes_max)).map_err(Failure::from))
        }
    };
    if sent.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn reply<T: Serialize>(result: Result<T, Failure>) -> io::Result<()> {
    send(&result.map_or_else(Message::Failed, Message::Reply))
}

/// Fails if the agent has exited, which ends the helper too.
fn send<T: Serialize>(message: &Message<T>) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    io::stderr().write_all(&line)
}

fn describe(source: Source, known_digest: Option<&str>) -> Result<Option<Image>, Failure> {
    match source {
        Source::Registry(repository) => connect(*repository)?.describe(known_digest),
        Source::Local { path, tag } => local::describe(&path, &tag).map(Some),
    }
}

fn download(source: Source, layer: &Layer) -> Result<(), Failure> {
    match source {
        Source::Registry(repository) => copy_verified(connect(*repository)?.open_blob(&layer.digest)?, layer),
        Source::Local { path, .. } => local::write_layer(&path, layer),
    }
}

/// Loads the host's certificates, and then gives up all privileges.
fn connect(repository: Repository) -> Result<registry::Client, Failure> {
    let client = registry::Client::new(repository)?;
    drop_privileges()?;
    Ok(client)
}

fn unpack_output(dir: &Path, user: Option<u32>) -> io::Result<()> {
    std::env::set_current_dir(dir)?;
    if user.is_some() {
        nix::unistd::chroot(".")?;
    }
    sandbox::confine_helper(user)?;
    crate::download::unpack_staged(Path::new("."))
}

fn drop_privileges() -> io::Result<()> {
    let user = nix::unistd::geteuid().is_root().then_some(DOWNLOAD_USER);
    Ok(sandbox::confine_helper(user)?)
}

/// Copies a layer to stdout, and checks its digest.
fn copy_verified(blob: impl Read, layer: &Layer) -> Result<(), Failure> {
    let mut blob = blob.take(layer.bytes);
    let mut output = raw_stdout()?;
    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; 64 << 10];
    let interrupted =
        |error| Failure::new(FailureKind::Unreachable, format!("the download was interrupted: {error}"));

    while let count @ 1.. = blob.read(&mut buffer).map_err(interrupted)? {
        hasher.update(&buffer[..count]);
        output.write_all(&buffer[..count]).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::new(FailureKind::Abandoned, error),
            _ => error.into(),
        })?;
    }

    if format_digest(hasher) != layer.digest {
        return Err(Failure::other(format!(
            "the contents of layer {} do not match its digest",
            layer.digest
        )));
    }
    Ok(())
}

/// Returns stdout without its line buffer.
fn raw_stdout() -> io::Result<std::fs::File> {
    Ok(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?.into())
}
