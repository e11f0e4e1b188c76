//! The backup file format: the cluster state and the blobs, without the keys.
//!
//! ```text
//!   first line │ cluster metadata, as JSON │ chunks of the state │ empty │ blob header │ its parts │ ... │ empty
//! ```
//! Each piece after the first line is a checksummed zstd frame that contains a 4-byte length followed by the
//! content. The last chunk includes the state hash.
//!
//! *Blobs* are uploaded files and large task outputs, which are stored outside the state. A blob's header has
//! its tenant, digest and size, and the size determines how many parts follow. An empty piece ends the state
//! and another ends the blobs, so a file can be streamed without knowing its size, and truncation is
//! detected.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::iter;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_raft::entry::EntryId;
use berth_raft::identity::Identity;
use berth_raft::membership::{MemberId, Membership};
use berth_state::{State, snapshot};
use berth_tls::Credentials;
use berth_types::blob::{Blob, BlobKey, Hasher};
use berth_types::encoding::{level, stored};
use berth_types::id::TenantHandle;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::blobs::{self, BlobStore, Disk};
use crate::raft_log::Log;
use crate::raft_log::views::View;

const MAGIC: &[u8] = b"berth backup 2\n";
/// Sanity limit on the size of one piece of a backup file, far above any real size.
const PIECE_BYTES_MAX: u32 = 64 << 20;

#[derive(Debug)]
pub struct Backup {
    pub metadata: Metadata,
    pub state: State,
    /// The blobs that the backup contained when it was read.
    pub blobs: BTreeSet<BlobKey>,
    /// The file that has their contents.
    pub(super) path: Option<PathBuf>,
}

/// The cluster metadata in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    #[serde(rename = "cluster")]
    pub cluster: u128,
    /// The member that the state was taken from.
    #[serde(rename = "member")]
    pub member: MemberId,
    /// The term of the last log entry included in the state.
    #[serde(rename = "term")]
    pub term: u64,
    #[serde(rename = "index")]
    pub index: u64,
    /// The members' peer addresses.
    #[serde(rename = "members")]
    pub members: BTreeMap<MemberId, String>,
    #[serde(rename = "next_member")]
    pub next_member: MemberId,
    /// The CA's fingerprint, or `None` if the cluster does not use TLS.
    #[serde(rename = "authority")]
    pub authority: Option<String>,
    /// The number of the key that encrypts the secrets, or 0 if the cluster does not use TLS.
    #[serde(rename = "secrets_key")]
    pub secrets_key: u64,
    /// The release that wrote the backup.
    #[serde(rename = "release")]
    pub release: String,
    /// Whether the member was a standby, so that recovering from its log is a promotion.
    #[serde(rename = "standby")]
    pub standby: bool,
    #[serde(rename = "fence_after")]
    pub fence_after: Option<Duration>,
}

/// A file is not a usable backup.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("not a backup created by `berth operator snapshot save`")]
    NotABackup,
    #[error("the backup is corrupt or truncated ({0}); use another one")]
    Corrupt(String),
    #[error(
        "the backup was written by release {0} and uses features that this release does not support; \
     use that release or a later one"
    )]
    NewerRelease(String),
    /// The metadata has passed its checksum, so the file is not corrupt.
    #[error("cannot read the backup's metadata ({0}); use the release that wrote it, or a later one")]
    Metadata(serde_json::Error),
    #[error("cannot extract its blobs: {0}")]
    Extract(io::Error),
}

impl Metadata {
    pub fn new(of: &Identity, entry: EntryId, members: &Membership, keys: Option<&Credentials>) -> Metadata {
        Metadata {
            cluster: of.cluster.0,
            member: of.member,
            term: entry.term,
            index: entry.index,
            members: members.members().map(|member| (member.id, member.address.clone())).collect(),
            next_member: members.next_id(),
            authority: keys.map(|keys| keys.fingerprint().to_string()),
            secrets_key: keys.map_or(0, |keys| keys.keyring().secrets_key_number()),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            standby: members.may_take_over(of.member),
            fence_after: members.fence_after(),
        }
    }

    /// Returns whether these are the keys of the backup's cluster, as of the backup or later.
    pub(crate) fn is_covered_by(&self, keys: &Credentials) -> bool {
        let keyring = keys.keyring();
        let knows = |authority: &String| authority.parse().is_ok_and(|authority| keyring.includes(authority));
        self.authority.as_ref().is_none_or(knows) && self.secrets_key <= keyring.secrets_key_number()
    }
}

impl Backup {
    pub(crate) fn new(metadata: Metadata, state: State) -> Backup {
        Backup { metadata, state, blobs: BTreeSet::new(), path: None }
    }

    /// Counts the blobs that jobs and runs refer to, but that no server could provide for the backup.
    pub fn missing_blobs(&self) -> usize {
        let records = self.state.tables().blobs().iter();
        records.filter(|(key, record)| record.users > 0 && !self.blobs.contains(*key)).count()
    }

    /// Returns the warning about [`Backup::missing_blobs`], if there are any.
    pub fn warning(&self) -> Option<String> {
        let missing = self.missing_blobs();
        if missing == 0 {
            return None;
        }

        Some(format!(
            "the backup lacks {missing} uploaded files or large outputs that no server could provide; apply the \
             affected jobs again"
        ))
    }

    /// Passes the bytes of the file to `send`, piece by piece. A blob is left out if `open` returns `None`.
    pub(super) fn write<R: Read>(
        &self,
        mut open: impl FnMut(BlobKey) -> io::Result<Option<R>>,
        mut send: impl FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        send(MAGIC.to_vec())?;
        let mut send = |content: &[u8]| send(write_frame(content)?);
        send(&serde_json::to_vec(&self.metadata)?)?;

        snapshot::encode(self.state.tables()).try_for_each(|chunk| send(&chunk))?;
        send(&[])?;

        for (tenant, blob) in self.state.stored_blobs() {
            let Some(mut content) = open((tenant, blob.digest))? else { continue };
            send(&stored::write(&(tenant, blob), u32::MAX))?;
            for range in blob.ranges() {
                let mut part = vec![0; range.length as usize];
                content.read_exact(&mut part)?;
                send(&part)?;
            }
        }
        send(&[])
    }

    /// Reads the first line of a file and returns `true` if it identifies a backup.
    pub fn has_magic(mut file: impl Read) -> bool {
        let mut first = [0; MAGIC.len()];
        file.read_exact(&mut first).is_ok() && first == MAGIC
    }

    /// Reads and verifies an entire backup, and writes its blobs to `extract_to`.
    pub(super) fn read(mut file: impl Read, extract_to: Option<&Disk>) -> Result<Backup, Error> {
        if !Backup::has_magic(&mut file) {
            return Err(Error::NotABackup);
        }

        let mut file = zstd::Decoder::new(file).map_err(corrupt)?;
        let metadata =
            read_frame(&mut file).map_err(corrupt)?.ok_or_else(|| corrupt("it has no metadata"))?;
        let metadata: Metadata = serde_json::from_slice(&metadata).map_err(Error::Metadata)?;

        // `snapshot::decode` takes an iterator that cannot fail. On a read error, end the iterator and save
        // the error.
        let mut failure = None;
        let frames = iter::from_fn(|| match read_frame(&mut file) {
            Ok(frame) => frame,
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        let mut chunks = frames.take_while(|chunk| !chunk.is_empty()).fuse();
        let tables = snapshot::decode(&mut chunks);

        // Corruption can look like data from a newer release, so verify the remaining checksums first.
        chunks.for_each(drop);

        if let Some(error) = failure {
            return Err(corrupt(error));
        }
        let tables = match tables {
            Ok(tables) => tables,
            Err(stored::Error::Unknown { .. }) => return Err(Error::NewerRelease(metadata.release)),
            Err(error) => return Err(corrupt(error)),
        };
        if tables.header.feature_level > level::MAX_SUPPORTED {
            return Err(Error::NewerRelease(metadata.release));
        }

        let blobs = read_blobs(&mut file, extract_to)?;
        Ok(Backup { blobs, ..Backup::new(metadata, State::from_tables(tables)) })
    }
}

/// The parts of a running server that a backup is taken from.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) log: Log,
    pub(crate) blobs: BlobStore,
    pub(crate) keys: Option<Arc<Credentials>>,
    pub(crate) stop: CancellationToken,
}

impl Source {
    /// Passes a backup of `view` to `send`, piece by piece. With `stale_ok`, it leaves out the blobs that only
    /// unreachable servers have. Must run on the blocking thread pool.
    pub(crate) fn write(
        &self,
        view: &View,
        stale_ok: bool,
        send: impl FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let node = self.log.node();
        let runtime = Handle::current();
        let members = node.status().borrow().membership.clone();
        let metadata = Metadata::new(node.identity(), view.applied, &members, self.keys.as_deref());

        let fetch = |key| runtime.block_on(self.stop.run_until_cancelled(self.blobs.open_verified(key)));
        let open = |key| match fetch(key).ok_or_else(|| io::Error::other("this server is shutting down"))? {
            Ok(file) => Ok(Some(file)),
            // A blob that is gone must not prevent all backups. Whoever reads this one reports it.
            Err(blobs::Error::NotFound(_) | blobs::Error::Lost(_)) => Ok(None),
            Err(blobs::Error::Unavailable) if stale_ok => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        };

        Backup::new(metadata, view.state.clone()).write(open, send)
    }
}

/// Reads the rest of a backup, after the state.
fn read_blobs(file: &mut impl Read, extract_to: Option<&Disk>) -> Result<BTreeSet<BlobKey>, Error> {
    let mut next = || read_frame(file).map_err(corrupt)?.ok_or_else(|| corrupt("its blobs are incomplete"));
    let mut blobs = BTreeSet::new();
    let mut tenants = BTreeSet::new();
    loop {
        let header = next()?;
        if header.is_empty() {
            break;
        }

        let (tenant, blob): (TenantHandle, Blob) = stored::read(&header).map_err(corrupt)?;
        if let Some(disk) = extract_to {
            // `Disk::write` does nothing if a file of the right size exists, so a corrupt one must be removed
            // first.
            disk.remove_if_corrupt((tenant, blob.digest)).map_err(Error::Extract)?;
        }

        let mut hasher = Hasher::default();
        for range in blob.ranges() {
            let part = next()?;
            hasher.update(&part);
            if let Some(disk) = extract_to {
                disk.write(tenant, blob, range.offset, &part).map_err(Error::Extract)?;
            }
        }

        if hasher.finish() != blob {
            return Err(corrupt(format!("blob {} does not match its digest", blob.digest)));
        }

        blobs.insert((tenant, blob.digest));
        tenants.insert(tenant);
    }

    if read_frame(file).map_err(corrupt)?.is_some() {
        return Err(corrupt("it has trailing data"));
    }
    if let Some(disk) = extract_to {
        tenants.into_iter().try_for_each(|tenant| disk.sync(tenant)).map_err(Error::Extract)?;
    }
    Ok(blobs)
}

fn corrupt(error: impl std::fmt::Display) -> Error {
    Error::Corrupt(error.to_string())
}

fn write_frame(content: &[u8]) -> io::Result<Vec<u8>> {
    let mut frame = zstd::Encoder::new(Vec::new(), 1)?;
    frame.include_checksum(true)?;

    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    frame.write_all(&length.to_be_bytes())?;
    frame.write_all(content)?;
    frame.finish()
}

/// Reads the next piece. Returns `None` at the end of the file.
fn read_frame(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    // Read the first byte separately, to tell a clean end of the file from a truncated length.
    let mut length = [0; 4];
    if file.read(&mut length[..1])? == 0 {
        return Ok(None);
    }

    file.read_exact(&mut length[1..])?;
    let mut content = vec![0; u32::from_be_bytes(length).min(PIECE_BYTES_MAX) as usize];
    file.read_exact(&mut content)?;
    Ok(Some(content))
}

#[cfg(test)]
mod tests {
    use berth_raft::identity::ClusterId;
    use berth_state::testing::Cluster;

    use super::*;

    #[test]
    fn extraction_replaces_a_corrupt_copy() {
        let dir = tempfile::tempdir().unwrap();
        let tenant = TenantHandle(1);
        let blob = Blob::of(b"content");
        let disk = Disk::new(dir.path());
        assert!(disk.write(tenant, blob, 0, b"content").unwrap());
        let path = dir.path().join(format!("blobs/{tenant}/{}", blob.digest));
        std::fs::write(&path, "corrupt").unwrap();

        let pieces = [stored::write(&(tenant, blob), u32::MAX), b"content".to_vec(), Vec::new()];
        let bytes = pieces.map(|piece| write_frame(&piece).unwrap()).concat();
        read_blobs(&mut zstd::Decoder::new(bytes.as_slice()).unwrap(), Some(&disk)).unwrap();

        assert_eq!(std::fs::read_to_string(path).unwrap(), "content");
    }

    #[test]
    fn detects_truncation_and_corruption() {
        let members = Membership::initial([(1, "a:1".to_owned())]);
        let identity = Identity { cluster: ClusterId(u128::MAX), member: 1, incarnation: 1 };
        let metadata = Metadata::new(&identity, EntryId { term: 2, index: 9 }, &members, None);
        let mut cluster = Cluster::new();
        cluster.store_blobs(&["content"], None);
        let backup = Backup::new(metadata, cluster.state.clone());
        let mut bytes = Vec::new();
        backup.write(|_| Ok(Some(&b"content"[..])), |piece| bytes.write_all(&piece)).unwrap();

        let is_same = |read: Backup| {
            read.metadata == backup.metadata
                && read.state.hash() == backup.state.hash()
                && read.blobs.len() == 1
        };
        assert!(is_same(Backup::read(&bytes[..], None).unwrap()));

        for at in 0..bytes.len() {
            let error = Backup::read(&bytes[..at], None).err();
            assert!(error.is_some_and(|error| !matches!(error, Error::Metadata(_))), "truncated at {at}");
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(Backup::read(&changed[..], None).ok().is_none_or(is_same), "changed at {at}");
        }
    }
}
