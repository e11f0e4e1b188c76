//! The backup file format: the cluster state, including uploaded directories and excluding keys.
//!
//! ```text
//!   first line │ cluster metadata, as JSON │ chunk of the state │ chunk │ ...
//! ```
//! Each piece after the first line is a zstd frame with a checksum. It holds its length in 4 bytes, followed by its content.
//! The last chunk has the hash of the state.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::iter;

use berth_raft::entry::EntryId;
use berth_raft::identity::Identity;
use berth_raft::membership::{MemberId, Membership};
use berth_state::{State, snapshot};
use berth_tls::Keys;
use berth_types::encoding::{level, stored};
use serde::{Deserialize, Serialize};

const FIRST_LINE: &[u8] = b"berth backup 1\n";
/// No piece is nearly so long.
const PIECE_BYTES_MAX: u32 = 64 << 20;

#[derive(Debug)]
pub struct Backup {
    pub about: About,
    pub state: State,
}

/// What a backup says about its cluster beside the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    pub cluster: u128,
    /// The member whose state it is.
    pub member: MemberId,
    /// The last entry that the state has.
    pub term: u64,
    pub index: u64,
    /// The addresses for peers.
    pub members: BTreeMap<MemberId, String>,
    pub next_member: MemberId,
    /// The fingerprint of the authority; `None` if the cluster has no keys.
    pub authority: Option<String>,
    /// The release that wrote the backup.
    pub release: String,
}

/// Why a file is no backup that can be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is not a file that `berth operator snapshot save` has written")]
    NoBackup,
    #[error("it is damaged or cut off ({0}); use another backup")]
    Damaged(String),
    #[error("release {0} has written parts that this release does not know; use that release or a later one")]
    Later(String),
}

impl About {
    pub fn new(of: &Identity, entry: EntryId, members: &Membership, keys: Option<&Keys>) -> About {
        About {
            cluster: of.cluster.0,
            member: of.member,
            term: entry.term,
            index: entry.index,
            members: members.members().map(|member| (member.id, member.address.clone())).collect(),
            next_member: members.next_id(),
            authority: keys.map(|keys| keys.fingerprint().to_string()),
            release: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

impl Backup {
    /// The bytes of the file. Each piece is made only on request.
    pub fn pieces(&self) -> impl Iterator<Item = io::Result<Vec<u8>>> + '_ {
        let about = serde_json::to_vec(&self.about).expect("it has only numbers and texts");
        let contents = iter::once(about).chain(snapshot::encode(self.state.tables()));
        iter::once(Ok(FIRST_LINE.to_vec())).chain(contents.map(|content| pack(&content)))
    }

    /// Reads the first line of a file. True if it is that of a backup.
    pub fn begins(mut file: impl Read) -> bool {
        let mut first = [0; FIRST_LINE.len()];
        file.read_exact(&mut first).is_ok() && first == FIRST_LINE
    }

    /// Reads and checks a whole file.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn read(mut file: impl Read) -> Result<Backup, Error> {
        if !Backup::begins(&mut file) {
            return Err(Error::NoBackup);
        }
        let mut file = zstd::Decoder::new(file).map_err(damaged)?;
        let about = unpack(&mut file).map_err(damaged)?.unwrap_or_default();
        let about: About = serde_json::from_slice(&about).map_err(damaged)?;
        let mut failure = None;
        let mut chunks =
            iter::from_fn(|| unpack(&mut file).map_err(|error| failure = Some(error)).ok()?).fuse();
        let tables = snapshot::decode(&mut chunks);
        // Damage can look like a part of a later release. Only the checksums behind it tell the difference.
        chunks.for_each(drop);
        match (failure, tables) {
            (Some(error), _) => Err(damaged(error)),
            (None, Err(stored::Error::Unknown { .. })) => Err(Error::Later(about.release)),
            (None, Err(error)) => Err(damaged(error)),
            (None, Ok(tables)) if tables.header.feature_level > level::KNOWN => {
                Err(Error::Later(about.release))
            }
            (None, Ok(tables)) => Ok(Backup { about, state: State::from_tables(tables) }),
        }
    }
}

fn damaged(error: impl std::fmt::Display) -> Error {
    Error::Damaged(error.to_string())
}

fn pack(content: &[u8]) -> io::Result<Vec<u8>> {
    let mut frame = zstd::Encoder::new(Vec::new(), 1)?;
    frame.include_checksum(true)?;
    frame.write_all(&u32::try_from(content.len()).map_err(io::Error::other)?.to_be_bytes())?;
    frame.write_all(content)?;
    frame.finish()
}

/// The next content; `None` at the end of the file.
fn unpack(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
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

    use super::*;

    #[test]
    fn a_file_that_is_cut_or_changed_anywhere_never_gives_another_backup() {
        let members = Membership::first([(1, "a:1".to_owned())]);
        let identity = Identity { cluster: ClusterId(u128::MAX), member: 1, incarnation: 1 };
        let about = About::new(&identity, EntryId { term: 2, index: 9 }, &members, None);
        let backup = Backup { about, state: State::new() };
        let bytes: Vec<u8> = backup.pieces().flat_map(Result::unwrap).collect();
        let is_same = |read: Backup| read.about == backup.about && read.state.hash() == backup.state.hash();
        assert!(is_same(Backup::read(&bytes[..]).unwrap()));
        for at in 0..bytes.len() {
            assert!(Backup::read(&bytes[..at]).is_err(), "cut at {at}");
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(Backup::read(&changed[..]).ok().is_none_or(is_same), "changed at {at}");
        }
    }
}
