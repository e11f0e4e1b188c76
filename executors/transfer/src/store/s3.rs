//! Amazon S3, and what speaks as it does.
//!
//! Its lists say neither where an object comes from nor what is in the parts of an unfinished one. So a copy is complete when it has
//! the size of its source and is not older, and parts are compared by their MD5 sums before they are sent.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake3::hazmat::ChainingValue;
use md5::{Digest, Md5};
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::objects::{Extent, Objects, Page, condition, md5};
use super::{Entries, Entry, Parts, Sink, Source, Written};
use crate::error::{DAMAGED_MAX, Error, Kind};
use crate::http::{Answer, Headers};
use crate::spec::Connection;
use crate::spec::options::Options;
use sigv4::Account;

mod list;
mod sigv4;

const DIGEST: &str = "x-amz-meta-berth-blake3";

/// What is below a path of a bucket, or one object.
#[derive(Debug)]
pub struct S3 {
    api: Objects<Account>,
    extent: Extent,
    /// What this process has written: the origins by path.
    written: Mutex<HashMap<String, String>>,
}

impl S3 {
    /// The path begins with a bucket.
    pub fn new((name, connection): (&str, &Connection), path: &str, options: &Options) -> Result<S3, Error> {
        let (bucket, path) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            return Err(Error::invalid(format!(
                "s3://{name} names no bucket: write s3://{name}/BUCKET/PATH"
            )));
        }
        let api = Objects::new(&format!("s3://{name}/{bucket}"), Account::new(connection, bucket)?, options);
        Ok(S3 { api, extent: Extent::of(path), written: Mutex::default() })
    }

    /// Asks whether this key may do anything.
    pub(crate) fn reach((name, connection): (&str, &Connection), options: &Options) -> Result<(), Error> {
        let api = Objects::new(&format!("s3://{name}"), Account::new(connection, "")?, options);
        api.get("list buckets", "", &[]).map(drop)
    }

    fn key(&self, path: &str) -> String {
        format!("{}{path}", self.extent.prefix)
    }

    fn page(&self, marker: &str) -> Result<Page, Error> {
        let prefix = self.extent.begin();
        let query = [("list-type", "2"), ("prefix", prefix.as_str()), ("continuation-token", marker)];
        let text = self.api.get("list what is there", "", &query)?;
        list::page(&text, &self.extent.prefix).ok_or_else(|| {
            Error::new(Kind::Away, format!("{} gives a list that makes no sense", self.api.service.name))
        })
    }

    fn entries(&self) -> Entries<'_> {
        self.extent.entries(|marker| self.page(marker))
    }

    fn note(&self, source: &Entry) -> Written {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        written.insert(source.path.clone(), source.origin());
        Written::Done
    }

    /// Sends a write that says what it replaces. Some services do not know such conditions, and get it without.
    fn write(
        &self,
        (method, key): (&Method, &str),
        query: &[(&str, &str)],
        (mut headers, there): (Headers, Option<&Entry>),
        body: &[u8],
    ) -> Result<Answer, Error> {
        headers.push(condition(there));
        for _ in 0..DAMAGED_MAX {
            let answer = self.api.ask(method, key, query, &headers, body)?;
            match list::code(&answer.text).as_str() {
                "NotImplemented" if headers.last().is_some_and(|(name, _)| name.starts_with("if-")) => {
                    headers.pop();
                }
                // The body was damaged on its way.
                "BadDigest" => {}
                _ => return Ok(answer),
            }
        }
        Err(Error::damaged(&self.api.service.name))
    }
}

/// The entity tag as a checksum: `"SUM"`, or `"SUM-3"` for three parts. `first` is an answer about the first or only part.
fn checksum_of(entry: &Entry, first: &Answer) -> Option<Checksum> {
    let has_own_key = first.header("x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256")
        || first.header("x-amz-server-side-encryption-customer-algorithm").is_some();
    let (sum, rest) = entry.version.trim_matches('"').split_at_checked(32)?;
    let md5 = u128::from_str_radix(sum, 16).ok()?.to_be_bytes();
    let fits = |part: &u64| *part > 0 && rest == format!("-{}", entry.size.div_ceil(*part));
    let part = first.header("content-length").and_then(|length| length.parse().ok()).filter(fits);
    (!has_own_key && (rest.is_empty() || part.is_some())).then_some(Checksum { md5, part, is_tag: true })
}

impl Source for S3 {
    fn list(&self) -> Entries<'_> {
        self.extent.of_source(&self.api.service.name, self.entries())
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let is_whole = buffer.len() as u64 == entry.size;
        let get = |at, into: &mut [u8]| self.api.read(&self.key(&entry.path), entry, offset + at, into);
        checksum::read(&entry.path, buffer, get, |answer| match is_whole {
            true if entry.version.contains('-') => self.checksum(entry),
            true => Ok(checksum_of(entry, answer)),
            false => Ok(None),
        })
    }

    fn checksum(&self, entry: &Entry) -> Result<Option<Checksum>, Error> {
        let query: &[_] = if entry.version.contains('-') { &[("partNumber", "1")] } else { &[] };
        let answer = self.api.ask(&Method::HEAD, &self.key(&entry.path), query, &Vec::new(), &[])?;
        Ok(checksum_of(entry, &answer))
    }
}

impl Sink for S3 {
    fn list(&self) -> Entries<'_> {
        self.entries()
    }

    fn holds(&self, there: &Entry, source: &Entry) -> bool {
        let written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let is_its_copy = match written.get(&source.path) {
            Some(origin) => *origin == source.origin(),
            // Its times are in seconds.
            None => there.modified_ns / 1_000_000_000 >= source.modified_ns / 1_000_000_000,
        };
        there.size == source.size && is_its_copy
    }

    fn put(&self, source: &Entry, bytes: &[u8], there: Option<&Entry>) -> Result<Written, Error> {
        let headers = vec![("content-md5", md5(bytes)), (DIGEST, blake3::hash(bytes).to_hex().to_string())];
        let answer = self.write((&Method::PUT, &self.key(&source.path)), &[], (headers, there), bytes)?;
        match answer.status {
            200..300 => Ok(self.note(source)),
            409 | 412 => Ok(Written::Changed),
            _ => Err(self.api.refusal("write", &answer)),
        }
    }

    fn begin(&self, source: &Entry, _: u64, there: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let key = self.key(&source.path);
        let query = [("uploads", ""), ("prefix", key.as_str())];
        let answer = self.api.ask(&Method::GET, "", &query, &Vec::new(), &[])?;
        let begun = if answer.is_good() { list::upload(&answer.text, &key) } else { None };
        let (id, sums) = match begun {
            Some(id) => {
                let sums = self.sums(&key, &id)?;
                (id, sums)
            }
            None => {
                let answer = self.api.ask(&Method::POST, &key, &[("uploads", "")], &Vec::new(), &[])?;
                let id = list::text(&answer.text, "UploadId").filter(|_| answer.is_good());
                (id.ok_or_else(|| self.api.refusal("begin to write", &answer))?, BTreeMap::new())
            }
        };
        let (source, there) = (source.clone(), there.cloned());
        Ok(Box::new(Upload { store: self, key, id, source, there, sums: Mutex::new(sums) }))
    }

    fn remove(&self, there: &Entry) -> Result<(), Error> {
        let answer = self.api.ask(&Method::DELETE, &self.key(&there.path), &[], &Vec::new(), &[])?;
        match answer.status {
            200..300 | 404 => Ok(()),
            _ => Err(self.api.refusal("delete", &answer)),
        }
    }
}

impl S3 {
    /// The MD5 sums of the parts of an unfinished object, as entity tags.
    fn sums(&self, key: &str, id: &str) -> Result<BTreeMap<u32, String>, Error> {
        let (mut sums, mut after) = (BTreeMap::new(), String::new());
        loop {
            let query = [("uploadId", id), ("part-number-marker", after.as_str())];
            let text = self.api.get("look at unfinished parts", key, &query)?;
            sums.extend(list::parts(&text));
            match list::text(&text, "NextPartNumberMarker").filter(|next| *next != after && next != "0") {
                Some(next) if list::text(&text, "IsTruncated").as_deref() == Some("true") => after = next,
                _ => return Ok(sums),
            }
        }
    }
}

/// An object that is sent in parts.
#[derive(Debug)]
struct Upload<'a> {
    store: &'a S3,
    key: String,
    id: String,
    source: Entry,
    there: Option<Entry>,
    /// The entity tags of the parts that the service has, by their numbers from 1.
    sums: Mutex<BTreeMap<u32, String>>,
}

impl Parts for Upload<'_> {
    /// Nobody knows which source they are of before it is read.
    fn kept(&self) -> BTreeMap<u32, ChainingValue> {
        BTreeMap::new()
    }

    fn put(&self, number: u32, bytes: &[u8], _: ChainingValue) -> Result<(), Error> {
        let sum = Md5::digest(bytes);
        let tag = sum.iter().fold("\"".to_owned(), |tag, byte| format!("{tag}{byte:02x}")) + "\"";
        let sums = || self.sums.lock().unwrap_or_else(PoisonError::into_inner);
        if sums().get(&(number + 1)) == Some(&tag) {
            return Ok(());
        }
        let place = (number + 1).to_string();
        let query = [("partNumber", place.as_str()), ("uploadId", self.id.as_str())];
        let headers = vec![("content-md5", BASE64.encode(sum))];
        for _ in 0..DAMAGED_MAX {
            let answer = self.store.api.ask(&Method::PUT, &self.key, &query, &headers, bytes)?;
            match answer.header("etag") {
                Some(tag) if answer.is_good() => {
                    sums().insert(number + 1, tag.to_owned());
                    return Ok(());
                }
                _ if list::code(&answer.text) == "BadDigest" => {}
                _ => return Err(self.store.api.refusal("write a part", &answer)),
            }
        }
        Err(Error::damaged(&self.store.api.service.name))
    }

    fn finish(&self, values: &[ChainingValue], _: &blake3::Hash) -> Result<Written, Error> {
        let sums = self.sums.lock().unwrap_or_else(PoisonError::into_inner);
        let mut body = "<CompleteMultipartUpload>".to_owned();
        for (number, tag) in sums.iter().take(values.len()) {
            let _ = write!(body, "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        }
        body.push_str("</CompleteMultipartUpload>");
        let wanted = (Vec::new(), self.there.as_ref());
        let query = [("uploadId", self.id.as_str())];
        let answer = self.store.write((&Method::POST, &self.key), &query, wanted, body.as_bytes())?;
        match (answer.status, list::code(&answer.text).as_str()) {
            // An error can come after the first line of a good answer.
            (200..300, "") => Ok(self.store.note(&self.source)),
            (409 | 412, _) | (_, "NoSuchUpload") => Ok(Written::Changed),
            _ => Err(self.store.api.refusal("finish", &answer)),
        }
    }
}
