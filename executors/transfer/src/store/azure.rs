//! Azure Blob Storage and compatible stores, using block blobs (Put Block, Put Block List).
//!
//! Each block ID encodes the source fingerprint, the block number and the block's chaining value. The
//! service's block list (Get Block List) therefore shows which parts of an unfinished file exist, and the
//! next attempt needs no other state.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake3::hazmat::ChainingValue;
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::objects::{ObjectClient, Page, Query, Scope, md5, precondition};
use super::{Capabilities, Entries, Entry, Parts, Prune, Sink, Source, WriteOutcome};
use crate::copy::digest::CHAINING_VALUE_LEN;
use crate::error::{Error, Kind, MAX_CORRUPTION_ATTEMPTS};
use crate::http::{Headers, Response};
use crate::spec::Connection;
use crate::spec::options::Options;
use sign::Account;

mod list;
pub(super) mod sign;

/// Blob metadata header that stores the fingerprint of the source file.
const FINGERPRINT_HEADER: &str = "x-ms-meta-berth_origin";
/// Blob metadata header that stores the BLAKE3 digest of the content.
const DIGEST_HEADER: &str = "x-ms-meta-berth_blake3";
/// Prefix of a block ID. It is followed by the source fingerprint (16 bytes), the block number (4 bytes) and
/// the BLAKE3 chaining value (32 bytes).
const BLOCK_ID_PREFIX: &[u8; 4] = b"brth";
const BLOCK_ID_LEN: usize = 4 + 16 + 4 + CHAINING_VALUE_LEN;
/// Maximum length in bytes of a ranged read for which the service returns an MD5 checksum.
const MAX_MD5_RANGE: usize = 4 << 20;

/// An Azure Blob Storage location: either a prefix within a container or a single blob.
#[derive(Debug)]
pub struct Azure {
    api: ObjectClient<Account>,
    container: String,
    scope: Scope,
}

impl Azure {
    /// Opens the blob or prefix at `path`, which starts with the container name.
    pub fn new(name: &str, connection: &Connection, path: &str, options: &Options) -> Result<Azure, Error> {
        let (container, path) = path.split_once('/').unwrap_or((path, ""));
        if container.is_empty() {
            return Err(Error::invalid(format!(
                "missing container in az://{name}; use az://{name}/CONTAINER/PATH"
            )));
        }
        if !is_valid_container_name(container) {
            let rule = "3 to 63 lowercase letters, digits and dashes";
            return Err(Error::invalid(format!("invalid container name `{container}`; use {rule}")));
        }
        let account = Account::new(connection, sign::Service::Blobs)?;
        let api = ObjectClient::new(&format!("az://{name}/{container}"), account, options);
        Ok(Azure { api, container: container.to_owned(), scope: Scope::parse(path) })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let account = Account::new(connection, sign::Service::Blobs)?;
        let api = ObjectClient::new(&format!("az://{name}"), account, options);
        api.get("list containers in", "", &[("comp", "list"), ("maxresults", "1")]).map(drop)
    }

    fn blob(&self, path: &str) -> String {
        format!("{}/{}{path}", self.container, self.scope.prefix)
    }

    fn page(&self, marker: &str) -> Result<Page, Error> {
        let prefix = self.scope.list_prefix();
        let query = [
            ("restype", "container"),
            ("comp", "list"),
            ("include", "metadata"),
            ("prefix", prefix.as_str()),
            ("marker", marker),
        ];
        let text = self.api.get("list", &self.container, &query)?;
        list::page(&text, &self.scope.prefix).ok_or_else(|| {
            Error::new(
                Kind::Unavailable,
                format!("cannot list {}: invalid List Blobs response", self.api.service.name),
            )
        })
    }

    fn entries(&self) -> Entries<'_> {
        self.scope.entries(|marker| self.page(marker))
    }

    fn write_outcome(&self, response: &Response) -> Result<WriteOutcome, Error> {
        match response.status {
            200..300 => Ok(WriteOutcome::DONE),
            409 | 412 if matches!(error_code(response), "BlobAlreadyExists" | "ConditionNotMet" | "") => {
                Ok(WriteOutcome::Changed)
            }
            _ => Err(self.api.status_error("write to", response)),
        }
    }

    /// Uploads a blob or a block. Retries if the data was corrupted in transit. If the container does not
    /// exist, creates it and retries.
    fn send(&self, path: &str, query: Query<'_>, headers: &Headers, body: &[u8]) -> Result<Response, Error> {
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.api.request(&Method::PUT, path, query, headers, body)?;
            match error_code(&response) {
                "Md5Mismatch" => {}
                // Azurite, the Azure Storage emulator, reports an MD5 mismatch this way.
                "InvalidOperation" if String::from_utf8_lossy(&response.body).contains("MD5") => {}
                "ContainerNotFound" => self.create_container()?,
                _ => return Ok(response),
            }
        }
        Err(Error::corrupted_upload(&self.api.service.name))
    }

    /// Creates the container if it does not exist.
    fn create_container(&self) -> Result<(), Error> {
        let response =
            self.api.request(&Method::PUT, &self.container, &[("restype", "container")], &Vec::new(), &[])?;
        match error_code(&response) {
            _ if response.is_success() => Ok(()),
            "ContainerAlreadyExists" => Ok(()),
            _ => Err(self.api.status_error("create container", &response)),
        }
    }
}

fn is_valid_container_name(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    matches!(name, "$root" | "$web" | "$logs") || ((3..=63).contains(&name.len()) && name.chars().all(fits))
}

/// Returns the service's error code.
fn error_code(response: &Response) -> &str {
    response.header("x-ms-error-code").unwrap_or_default()
}

impl Source for Azure {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.scope.source_entries(&self.api.service.name, self.entries())
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = self.blob(&entry.path);
        for (offset, range) in (offset..).step_by(MAX_MD5_RANGE).zip(buffer.chunks_mut(MAX_MD5_RANGE)) {
            let get = |at, into: &mut [u8]| self.api.read(&path, entry, offset + at, into);
            if checksum::read(&entry.path, range, get, |response| Ok(Checksum::from_header(response)))?
                .is_none()
            {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }
}

impl Sink for Azure {
    fn list(&self, _: Prune) -> Entries<'_> {
        // Treat a missing container as empty, because the first write creates it.
        super::empty_if_missing(self.entries())
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_upload: true, ..Capabilities::default() }
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let headers = vec![
            ("x-ms-blob-type", "BlockBlob".to_owned()),
            ("content-md5", md5(bytes)),
            (FINGERPRINT_HEADER, source.fingerprint()),
            (DIGEST_HEADER, blake3::hash(bytes).to_hex().to_string()),
            precondition(existing),
        ];
        self.write_outcome(&self.send(&self.blob(&source.path), &[], &headers, bytes)?)
    }

    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.blob(&source.path);
        let query = [("comp", "blocklist"), ("blocklisttype", "all")];
        let response = self.api.request(&Method::GET, &path, &query, &Vec::new(), &[])?;
        let (committed, names) = match response.status {
            200..300 => list::blocks(&response.body),
            404 => (Vec::new(), Vec::new()),
            _ => return Err(self.api.status_error("list blocks in", &response)),
        };
        let fingerprint = source.fingerprint();
        let mut completed = BTreeMap::new();
        // Committed blocks count too, because another process may have just completed the blob.
        let committed = committed.into_iter().filter(|(name, _)| parse_block_id(name).is_some());
        for (name, size) in committed.chain(names) {
            let Some((of, number, value)) = parse_block_id(&name) else {
                let why = format!(
                    "another client has an unfinished upload to {path}; retry when it completes, or after it \
            expires in a week"
                );
                return Err(Error::new(Kind::Conflict, why));
            };
            let expected_size = part.min(source.size.saturating_sub(u64::from(number) * part));
            if of == fingerprint && size == expected_size {
                completed.insert(number, value);
            }
        }
        let existing = existing.cloned();
        Ok(Box::new(BlockUpload { store: self, path, fingerprint, existing, completed }))
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let headers = vec![precondition(Some(existing))];
        let response = self.api.request(&Method::DELETE, &self.blob(&existing.path), &[], &headers, &[])?;
        match response.status {
            200..300 | 404 | 412 => Ok(()),
            _ => Err(self.api.status_error("delete from", &response)),
        }
    }
}

/// An upload of a block blob.
#[derive(Debug)]
struct BlockUpload<'a> {
    store: &'a Azure,
    path: String,
    fingerprint: String,
    existing: Option<Entry>,
    completed: BTreeMap<u32, ChainingValue>,
}

fn block_id(fingerprint: &str, number: u32, value: &ChainingValue) -> String {
    BASE64.encode([BLOCK_ID_PREFIX, fingerprint.as_bytes(), &number.to_be_bytes(), value].concat())
}

fn parse_block_id(name: &str) -> Option<(String, u32, ChainingValue)> {
    let name = BASE64.decode(name).ok().filter(|name| name.len() == BLOCK_ID_LEN)?;
    let (prefix, rest) = name.split_at(4);
    let (fingerprint, rest) = rest.split_at(16);
    let (number, value) = rest.split_at(4);
    (prefix == BLOCK_ID_PREFIX).then_some(())?;
    let fingerprint = String::from_utf8(fingerprint.to_vec()).ok()?;
    Some((fingerprint, u32::from_be_bytes(number.try_into().ok()?), value.try_into().ok()?))
}

impl Parts for BlockUpload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.completed.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let name = block_id(&self.fingerprint, number, &value);
        let query = [("comp", "block"), ("blockid", name.as_str())];
        let headers = vec![("content-md5", md5(bytes))];
        let response = self.store.send(&self.path, &query, &headers, bytes)?;
        if response.is_success() {
            Ok(())
        } else {
            Err(self.store.api.status_error("write a block to", &response))
        }
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let mut list = "<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>".to_owned();
        for (number, value) in (0..).zip(values) {
            let _ = write!(list, "<Latest>{}</Latest>", block_id(&self.fingerprint, number, value));
        }
        list.push_str("</BlockList>");
        let headers = vec![
            (FINGERPRINT_HEADER, self.fingerprint.clone()),
            (DIGEST_HEADER, digest.to_hex().to_string()),
            precondition(self.existing.as_ref()),
        ];
        let response = self.store.api.request(
            &Method::PUT,
            &self.path,
            &[("comp", "blocklist")],
            &headers,
            list.as_bytes(),
        )?;
        match error_code(&response) {
            // An earlier request committed the blob, but its response was lost.
            "InvalidBlockList" => Ok(WriteOutcome::Changed),
            _ => self.store.write_outcome(&response),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_id_round_trips() {
        let fingerprint = Entry::default().fingerprint();
        let name = block_id(&fingerprint, 70_000, &[7; CHAINING_VALUE_LEN]);
        assert_eq!(parse_block_id(&name), Some((fingerprint, 70_000, [7; CHAINING_VALUE_LEN])));
        assert!(name.len() <= 88, "block IDs are limited to 64 bytes");
        assert_eq!(parse_block_id("QmxvY2sx"), None);
    }
}
