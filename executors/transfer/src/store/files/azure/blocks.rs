//! Resumable uploads of block blobs (Put Block or Put Block From URL, and Put Block List).
//!
//! Azure keeps uploaded blocks invisible (*uncommitted*) until Put Block List makes them the blob's content.
//! The client chooses their IDs, and this module encodes three things in each:
//!
//! - the source's *fingerprint*, a hash of its size and version, so that blocks of another version are not
//!   reused;
//! - the block's number;
//! - its *chaining value*, the BLAKE3 subtree hash from which the file's digest is combined.
//!
//! The service's block list (Get Block List) therefore shows which parts of an unfinished file exist. The
//! next attempt needs no other state, and need not read those parts again for the digest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::OnceLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake3::hazmat::ChainingValue;

use super::list::{self, Block};
use super::{Azure, RULES, error_code};
use crate::error::{Error, Kind};
use crate::store::CHAINING_VALUE_LEN;
use crate::store::files::objects::properties::BLAKE3;
use crate::store::files::objects::{HeaderList, Request};
use crate::store::{Entry, Parts, WriteOutcome};

/// Prefix of a block ID. It is followed by the source fingerprint (16 bytes), the block number (4 bytes) and
/// the BLAKE3 chaining value (32 bytes).
const BLOCK_ID_PREFIX: &[u8; 4] = b"brth";
const BLOCK_ID_LEN: usize = 4 + 16 + 4 + CHAINING_VALUE_LEN;
/// Takes the place of the chaining value of a block that the service has copied, and no node has seen.
pub(super) const UNHASHED: ChainingValue = [0; CHAINING_VALUE_LEN];

#[derive(Debug, PartialEq, Eq)]
struct BlockId {
    fingerprint: String,
    number: u32,
    value: ChainingValue,
}

impl BlockId {
    fn encode(&self) -> String {
        let BlockId { fingerprint, number, value } = self;
        BASE64.encode([BLOCK_ID_PREFIX, fingerprint.as_bytes(), &number.to_be_bytes(), value].concat())
    }

    /// Returns `None` for the ID of another program's block.
    fn parse(id: &str) -> Option<BlockId> {
        let id = BASE64.decode(id).ok()?;
        if id.len() != BLOCK_ID_LEN {
            return None;
        }

        let (fingerprint, rest) = id.strip_prefix(BLOCK_ID_PREFIX)?.split_at(16);
        let (number, value) = rest.split_at(4);
        Some(BlockId {
            fingerprint: String::from_utf8(fingerprint.to_vec()).ok()?,
            number: u32::from_be_bytes(number.try_into().ok()?),
            value: value.try_into().ok()?,
        })
    }
}

impl Azure {
    /// Lists the blocks of a blob. Credentials that cannot read see none, and so cannot resume.
    pub(super) fn blocks(&self, path: &str) -> Result<Vec<Block>, Error> {
        let request = Request::get(path).query("comp", "blocklist").query("blocklisttype", "all");
        let response = self.api.send(&request)?;
        match response.status {
            200..300 => Ok(list::blocks(&response.body)),
            403 | 404 => Ok(Vec::new()),
            _ => Err(self.api.object_error("list the blocks of", path, &response)),
        }
    }

    /// Returns `true` if `blocks` include another program's unfinished upload, which the caller must then
    /// discard. Fails in that case unless the spec has `take_over` and there is no `existing` blob.
    pub(super) fn must_take_over(
        &self,
        path: &str,
        blocks: &[Block],
        existing: Option<&Entry>,
    ) -> Result<bool, Error> {
        let is_foreign =
            blocks.iter().any(|block| !block.is_committed && BlockId::parse(&block.id).is_none());

        // Discarding the blocks also discards the blob's content.
        if is_foreign && existing.is_some() {
            let cause =
                "another program has an unfinished upload to it; wait until that completes, or delete it";
            return Err(self.irreplaceable(path, cause));
        }
        if is_foreign && !self.take_over {
            let message = format!(
                "cannot write {}: another program has an unfinished upload to it; wait until it completes, \
                 or set `take_over` (`--take-over`) to discard it",
                self.api.object_name(path)
            );
            return Err(Error::new(Kind::Rejected, message));
        }
        Ok(is_foreign)
    }

    /// Discards the uncommitted blocks under a name that has no blob. Only a commit does that, so this commits an
    /// empty block list, and then deletes the resulting blob.
    ///
    /// If a blob has appeared, nothing happens, and the caller's conditional write fails.
    pub(super) fn discard_blocks(&self, path: &str) -> Result<(), Error> {
        let commit = Request::put(path).query("comp", "blocklist").body(b"<BlockList></BlockList>");
        let response = self.api.send(&commit.header("if-none-match", "*"))?;
        match self.write_outcome(path, &response)? {
            WriteOutcome::Done { version: Some(version) } => self.delete(path, &version),
            _ => Ok(()),
        }
    }
}

/// An upload of a block blob.
#[derive(Debug)]
pub(super) struct BlockUpload<'a> {
    store: &'a Azure,
    path: String,
    source: Entry,
    existing: Option<Entry>,
    /// The blocks of this version of the source that the service already has.
    present: Vec<BlockId>,
    md5: OnceLock<[u8; 16]>,
}

impl<'a> BlockUpload<'a> {
    /// Starts or resumes an upload with parts of `part` bytes.
    pub(super) fn begin(
        store: &'a Azure,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<BlockUpload<'a>, Error> {
        let path = store.writable_blob(source)?;
        let existing = store.make_room(source, existing)?;

        // A single block is not worth a request to find out whether it exists.
        let mut blocks = if source.size > part { store.blocks(&path)? } else { Vec::new() };
        if store.must_take_over(&path, &blocks, existing)? {
            store.discard_blocks(&path)?;
            blocks.clear();
        }

        let fingerprint = source.fingerprint();
        // Committed blocks count too: another process may have just completed the blob, or only its
        // properties may have changed.
        let mut present = Vec::new();
        for block in &blocks {
            let Some(id) = BlockId::parse(&block.id) else { continue };
            let offset = u64::from(id.number).saturating_mul(part);
            let full_size = part.min(source.size.saturating_sub(offset));
            if id.fingerprint == fingerprint && block.size == full_size {
                present.push(id);
            }
        }

        Ok(BlockUpload {
            store,
            path,
            source: source.clone(),
            existing: existing.cloned(),
            present,
            md5: source.properties.md5.map_or_else(OnceLock::new, OnceLock::from),
        })
    }

    fn block_id(&self, number: u32, value: ChainingValue) -> String {
        BlockId { fingerprint: self.source.fingerprint(), number, value }.encode()
    }

    /// Returns the numbers of the blocks that the service has copied in earlier attempts.
    pub(super) fn copied(&self) -> BTreeSet<u32> {
        self.present.iter().filter(|id| id.value == UNHASHED).map(|id| id.number).collect()
    }

    /// Returns a request that writes a block.
    pub(super) fn block_request(&self, number: u32, value: ChainingValue) -> Request<'_> {
        Request::put(&self.path).query("comp", "block").query("blockid", self.block_id(number, value))
    }

    /// Replaces the blob's content and properties in one step. `headers` are sent besides the properties.
    pub(super) fn commit(
        &self,
        values: &[ChainingValue],
        headers: HeaderList,
    ) -> Result<WriteOutcome, Error> {
        let mut list = "<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>".to_owned();
        for (number, value) in (0..).zip(values) {
            let _ = write!(list, "<Latest>{}</Latest>", self.block_id(number, *value));
        }
        list.push_str("</BlockList>");

        let request = Request::put(&self.path)
            .query("comp", "blocklist")
            .headers(headers)
            .headers(self.md5.get().map(super::md5_header))
            .body(list.as_bytes());
        let response = self.store.create_blob(&request, &self.source, self.existing.as_ref())?;

        match error_code(&response) {
            // An earlier request committed the blob, but its response was lost.
            "InvalidBlockList" => Ok(WriteOutcome::Changed),
            _ => self.store.write_outcome(&self.path, &response),
        }
    }
}

impl Parts for BlockUpload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.present.iter().filter(|id| id.value != UNHASHED).map(|id| (id.number, id.value)).collect()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let request = self.block_request(number, value).checked_body(bytes);
        let response = self.store.upload(&request)?;
        self.store.api.ensure_success("write a block of", &self.path, response).map(drop)
    }

    fn needs_md5(&self) -> bool {
        self.md5.get().is_none()
    }

    fn set_md5(&self, md5: [u8; 16]) {
        self.md5.get_or_init(|| md5);
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<WriteOutcome, Error> {
        self.commit(values, vec![RULES.own_header(BLAKE3, digest)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_id_round_trips() {
        let fingerprint = Entry::default().fingerprint();
        let id = BlockId { fingerprint, number: 70_000, value: [7; CHAINING_VALUE_LEN] };
        assert!(id.encode().len() <= 88, "block IDs are limited to 64 bytes");
        assert_eq!(BlockId::parse(&id.encode()), Some(id));
        assert_eq!(BlockId::parse("QmxvY2sx"), None);
    }
}
