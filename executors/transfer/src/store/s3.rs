//! Amazon S3 and S3-compatible stores, using ListObjectsV2 and multipart uploads.
//!
//! S3 listings do not include user metadata, and S3 does not record which source file a part came from. An
//! object therefore counts as up to date if it has the same size as the source and is not older. A part is
//! skipped if its MD5 matches the ETag of the part that is already uploaded.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake3::hazmat::ChainingValue;
use md5::{Digest, Md5};
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::objects::{ObjectClient, Page, Scope, md5, precondition};
use super::{Comparison, Entries, Entry, Parts, Prune, Sink, Source, WriteOutcome};
use crate::error::{Error, Kind, MAX_CORRUPTION_ATTEMPTS};
use crate::http::{Headers, Response};
use crate::spec::Connection;
use crate::spec::options::Options;
use sigv4::Account;

mod list;
mod sigv4;

const DIGEST_HEADER: &str = "x-amz-meta-berth-blake3";

/// A prefix within a bucket, or a single object.
#[derive(Debug)]
pub struct S3 {
    api: ObjectClient<Account>,
    scope: Scope,
    /// The source file fingerprint of each object that this process has written, keyed by the object's path.
    written: Mutex<HashMap<String, String>>,
}

impl S3 {
    /// Creates a store for `path`, whose first component is the bucket name.
    pub fn new(name: &str, connection: &Connection, path: &str, options: &Options) -> Result<S3, Error> {
        let (bucket, path) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            return Err(Error::invalid(format!(
                "missing bucket in s3://{name}; use s3://{name}/BUCKET/PATH"
            )));
        }
        let api =
            ObjectClient::new(&format!("s3://{name}/{bucket}"), Account::new(connection, bucket)?, options);
        Ok(S3 { api, scope: Scope::parse(path), written: Mutex::default() })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let api = ObjectClient::new(&format!("s3://{name}"), Account::new(connection, "")?, options);
        api.get("list buckets in", "", &[]).map(drop)
    }

    fn key(&self, path: &str) -> String {
        format!("{}{path}", self.scope.prefix)
    }

    fn page(&self, marker: &str) -> Result<Page, Error> {
        let prefix = self.scope.list_prefix();
        let query = [("list-type", "2"), ("prefix", prefix.as_str()), ("continuation-token", marker)];
        let text = self.api.get("list", "", &query)?;
        list::page(&text, &self.scope.prefix).ok_or_else(|| {
            Error::new(
                Kind::Unavailable,
                format!("cannot list {}: invalid ListObjectsV2 response", self.api.service.name),
            )
        })
    }

    fn entries(&self) -> Entries<'_> {
        self.scope.entries(|marker| self.page(marker))
    }

    fn record_write(&self, source: &Entry) -> WriteOutcome {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        written.insert(source.path.clone(), source.fingerprint());
        WriteOutcome::DONE
    }

    /// Sends a conditional write, falling back to an unconditional one if the service does not implement
    /// conditions.
    fn write(
        &self,
        method: &Method,
        key: &str,
        query: &[(&str, &str)],
        mut headers: Headers,
        existing: Option<&Entry>,
        body: &[u8],
    ) -> Result<Response, Error> {
        headers.push(precondition(existing));
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.api.request(method, key, query, &headers, body)?;
            match list::error_code(&response.body).as_str() {
                "NotImplemented" if headers.last().is_some_and(|(name, _)| name.starts_with("if-")) => {
                    headers.pop();
                }
                // The body was corrupted in transit.
                "BadDigest" => {}
                _ => return Ok(response),
            }
        }
        Err(Error::corrupted_upload(&self.api.service.name))
    }
}

/// Interprets the ETag as a checksum. It is an MD5 digest, followed by the number of parts (such as `-3`) for
/// a multipart upload. `first` is the response for the first or only part.
fn checksum_of(entry: &Entry, first: &Response) -> Option<Checksum> {
    let is_custom_encrypted =
        first.header("x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256")
            || first.header("x-amz-server-side-encryption-customer-algorithm").is_some();
    let (sum, rest) = entry.version.trim_matches('"').split_at_checked(32)?;
    let md5 = u128::from_str_radix(sum, 16).ok()?.to_be_bytes();
    let fits = |part: &u64| *part > 0 && rest == format!("-{}", entry.size.div_ceil(*part));
    let part = first.header("content-length").and_then(|length| length.parse().ok()).filter(fits);
    (!is_custom_encrypted && (rest.is_empty() || part.is_some())).then_some(Checksum {
        md5,
        part,
        is_etag: true,
    })
}

impl Source for S3 {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.scope.source_entries(&self.api.service.name, self.entries())
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let is_whole = buffer.len() as u64 == entry.size;
        let get = |at, into: &mut [u8]| self.api.read(&self.key(&entry.path), entry, offset + at, into);
        checksum::read(&entry.path, buffer, get, |response| match is_whole {
            true if entry.version.contains('-') => self.checksum(entry),
            true => Ok(checksum_of(entry, response)),
            false => Ok(None),
        })
    }

    fn checksum(&self, entry: &Entry) -> Result<Option<Checksum>, Error> {
        let query: &[_] = if entry.version.contains('-') { &[("partNumber", "1")] } else { &[] };
        let response = self.api.request(&Method::HEAD, &self.key(&entry.path), query, &Vec::new(), &[])?;
        Ok(checksum_of(entry, &response))
    }
}

impl Sink for S3 {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.entries()
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        let written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current = match written.get(&source.path) {
            Some(fingerprint) => *fingerprint == source.fingerprint(),
            // S3 timestamps have a resolution of one second.
            None => existing.modified.map(|at| at.as_second()) >= source.modified.map(|at| at.as_second()),
        };
        Comparison::from(is_current)
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let headers =
            vec![("content-md5", md5(bytes)), (DIGEST_HEADER, blake3::hash(bytes).to_hex().to_string())];
        let response = self.write(&Method::PUT, &self.key(&source.path), &[], headers, existing, bytes)?;
        match response.status {
            200..300 => Ok(self.record_write(source)),
            409 | 412 => Ok(WriteOutcome::Changed),
            _ => Err(self.api.status_error("write to", &response)),
        }
    }

    fn begin(&self, source: &Entry, _: u64, existing: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let key = self.key(&source.path);
        let query = [("uploads", ""), ("prefix", key.as_str())];
        let response = self.api.request(&Method::GET, "", &query, &Vec::new(), &[])?;
        let unfinished = if response.is_success() { list::upload(&response.body, &key) } else { None };
        let (id, part_etags) = match unfinished {
            Some(id) => {
                let part_etags = self.part_etags(&key, &id)?;
                (id, part_etags)
            }
            None => {
                let response = self.api.request(&Method::POST, &key, &[("uploads", "")], &Vec::new(), &[])?;
                let id = list::text(&response.body, "UploadId").filter(|_| response.is_success());
                (
                    id.ok_or_else(|| self.api.status_error("start a multipart upload to", &response))?,
                    BTreeMap::new(),
                )
            }
        };
        let (source, existing) = (source.clone(), existing.cloned());
        Ok(Box::new(MultipartUpload {
            store: self,
            key,
            id,
            source,
            existing,
            part_etags: Mutex::new(part_etags),
        }))
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let response = self.api.request(&Method::DELETE, &self.key(&existing.path), &[], &Vec::new(), &[])?;
        match response.status {
            200..300 | 404 => Ok(()),
            _ => Err(self.api.status_error("delete from", &response)),
        }
    }
}

impl S3 {
    /// Lists the ETags of the parts of an unfinished upload.
    fn part_etags(&self, key: &str, id: &str) -> Result<BTreeMap<u32, String>, Error> {
        let (mut part_etags, mut after) = (BTreeMap::new(), String::new());
        loop {
            let query = [("uploadId", id), ("part-number-marker", after.as_str())];
            let text = self.api.get("list uploaded parts in", key, &query)?;
            part_etags.extend(list::parts(&text));
            match list::text(&text, "NextPartNumberMarker").filter(|next| *next != after && next != "0") {
                Some(next) if list::text(&text, "IsTruncated").as_deref() == Some("true") => after = next,
                _ => return Ok(part_etags),
            }
        }
    }
}

/// A multipart upload.
#[derive(Debug)]
struct MultipartUpload<'a> {
    store: &'a S3,
    key: String,
    id: String,
    source: Entry,
    existing: Option<Entry>,
    /// ETags of the uploaded parts, by part number (from 1).
    part_etags: Mutex<BTreeMap<u32, String>>,
}

impl Parts for MultipartUpload<'_> {
    /// Reports no parts as completed, because an uploaded part cannot be compared with the source until the
    /// source has been read. Instead, `put` skips the parts that are already uploaded.
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        BTreeMap::new()
    }

    fn put(&self, number: u32, bytes: &[u8], _: ChainingValue) -> Result<(), Error> {
        let sum = Md5::digest(bytes);
        let etag = sum.iter().fold("\"".to_owned(), |etag, byte| format!("{etag}{byte:02x}")) + "\"";
        let part_etags = || self.part_etags.lock().unwrap_or_else(PoisonError::into_inner);
        if part_etags().get(&(number + 1)) == Some(&etag) {
            return Ok(());
        }
        let part_number = (number + 1).to_string();
        let query = [("partNumber", part_number.as_str()), ("uploadId", self.id.as_str())];
        let headers = vec![("content-md5", BASE64.encode(sum))];
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.store.api.request(&Method::PUT, &self.key, &query, &headers, bytes)?;
            match response.header("etag") {
                Some(etag) if response.is_success() => {
                    part_etags().insert(number + 1, etag.to_owned());
                    return Ok(());
                }
                _ if list::error_code(&response.body) == "BadDigest" => {}
                _ => return Err(self.store.api.status_error("upload a part to", &response)),
            }
        }
        Err(Error::corrupted_upload(&self.store.api.service.name))
    }

    fn finish(&self, values: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let part_etags = self.part_etags.lock().unwrap_or_else(PoisonError::into_inner);
        let mut body = "<CompleteMultipartUpload>".to_owned();
        for (number, etag) in part_etags.iter().take(values.len()) {
            let _ = write!(body, "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        body.push_str("</CompleteMultipartUpload>");
        let query = [("uploadId", self.id.as_str())];
        let response = self.store.write(
            &Method::POST,
            &self.key,
            &query,
            Vec::new(),
            self.existing.as_ref(),
            body.as_bytes(),
        )?;
        match (response.status, list::error_code(&response.body).as_str()) {
            // CompleteMultipartUpload can return an error in the body of a 200 response.
            (200..300, "") => Ok(self.store.record_write(&self.source)),
            (409 | 412, _) | (_, "NoSuchUpload") => Ok(WriteOutcome::Changed),
            _ => Err(self.store.api.status_error("complete a multipart upload to", &response)),
        }
    }
}
