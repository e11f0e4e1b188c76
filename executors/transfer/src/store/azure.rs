//! Azure Blob Storage, and what speaks as it does.
//!
//! Each block that a copy sends has a name with the origin of the file, the block's number and its value for the digest. So the
//! service itself says which blocks of an unfinished file are there, and the next attempt needs no other notes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake3::hazmat::ChainingValue;
use ureq::http::Method;

use super::checksum::{self, Checksum};
use super::objects::{Extent, Objects, Page, Query, condition, md5};
use super::{Entries, Entry, Parts, Sink, Source, Written};
use crate::copy::digest::VALUE;
use crate::error::{DAMAGED_MAX, Error, Kind};
use crate::http::{Answer, Headers};
use crate::spec::Connection;
use crate::spec::options::Options;
use sign::Account;

mod list;
pub(super) mod sign;

/// Notes beside each blob: the origin of its content, and its BLAKE3 digest.
const ORIGIN: &str = "x-ms-meta-berth_origin";
const DIGEST: &str = "x-ms-meta-berth_blake3";
/// The name of a block begins with this. Its other parts are the origin (16 bytes), the number (4) and the value (32).
const OURS: &[u8; 4] = b"brth";
const BLOCK_NAME: usize = 4 + 16 + 4 + VALUE;
/// The longest range of which the service tells the MD5 sum.
const RANGE_MAX: usize = 4 << 20;

/// What is below a path of a container, or one blob.
#[derive(Debug)]
pub struct Azure {
    api: Objects<Account>,
    container: String,
    extent: Extent,
}

impl Azure {
    /// The path begins with a container.
    pub fn new(
        (name, connection): (&str, &Connection),
        path: &str,
        options: &Options,
    ) -> Result<Azure, Error> {
        let (container, path) = path.split_once('/').unwrap_or((path, ""));
        if container.is_empty() {
            return Err(Error::invalid(format!(
                "az://{name} names no container: write az://{name}/CONTAINER/PATH"
            )));
        }
        if !is_container(container) {
            let rule = "has 3 to 63 small letters, digits and dashes";
            return Err(Error::invalid(format!("`{container}` cannot be a container: its name {rule}")));
        }
        let account = Account::new(connection, sign::Service::Blobs)?;
        let api = Objects::new(&format!("az://{name}/{container}"), account, options);
        Ok(Azure { api, container: container.to_owned(), extent: Extent::of(path) })
    }

    /// Asks whether this key may do anything.
    pub(crate) fn reach((name, connection): (&str, &Connection), options: &Options) -> Result<(), Error> {
        let account = Account::new(connection, sign::Service::Blobs)?;
        let api = Objects::new(&format!("az://{name}"), account, options);
        api.get("list containers", "", &[("comp", "list"), ("maxresults", "1")]).map(drop)
    }

    fn blob(&self, path: &str) -> String {
        format!("{}/{}{path}", self.container, self.extent.prefix)
    }

    fn page(&self, marker: &str) -> Result<Page, Error> {
        let prefix = self.extent.begin();
        let query = [
            ("restype", "container"),
            ("comp", "list"),
            ("include", "metadata"),
            ("prefix", prefix.as_str()),
            ("marker", marker),
        ];
        let text = self.api.get("list what is there", &self.container, &query)?;
        list::page(&text, &self.extent.prefix).ok_or_else(|| {
            Error::new(Kind::Away, format!("{} gives a list that makes no sense", self.api.service.name))
        })
    }

    fn entries(&self) -> Entries<'_> {
        self.extent.entries(|marker| self.page(marker))
    }

    fn written(&self, answer: &Answer) -> Result<Written, Error> {
        match answer.status {
            200..300 => Ok(Written::Done),
            409 | 412 if matches!(code(answer), "BlobAlreadyExists" | "ConditionNotMet" | "") => {
                Ok(Written::Changed)
            }
            _ => Err(self.api.refusal("write", answer)),
        }
    }

    /// Sends a file or a part of one. Sends it again if it was damaged on its way, or if the container was not there.
    fn send(&self, path: &str, query: Query<'_>, headers: &Headers, body: &[u8]) -> Result<Answer, Error> {
        for _ in 0..DAMAGED_MAX {
            let answer = self.api.ask(&Method::PUT, path, query, headers, body)?;
            match code(&answer) {
                "Md5Mismatch" => {}
                // Azurite says it in this way.
                "InvalidOperation" if String::from_utf8_lossy(&answer.text).contains("MD5") => {}
                "ContainerNotFound" => self.make_container()?,
                _ => return Ok(answer),
            }
        }
        Err(Error::damaged(&self.api.service.name))
    }

    /// Makes the container if it is not there.
    fn make_container(&self) -> Result<(), Error> {
        let answer =
            self.api.ask(&Method::PUT, &self.container, &[("restype", "container")], &Vec::new(), &[])?;
        match code(&answer) {
            _ if answer.is_good() => Ok(()),
            "ContainerAlreadyExists" => Ok(()),
            _ => Err(self.api.refusal("make the container", &answer)),
        }
    }
}

fn is_container(name: &str) -> bool {
    let fits = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    matches!(name, "$root" | "$web" | "$logs") || ((3..=63).contains(&name.len()) && name.chars().all(fits))
}

/// The service's own word for what is wrong.
fn code(answer: &Answer) -> &str {
    answer.header("x-ms-error-code").unwrap_or_default()
}

impl Source for Azure {
    fn list(&self) -> Entries<'_> {
        self.extent.of_source(&self.api.service.name, self.entries())
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let path = self.blob(&entry.path);
        for (offset, range) in (offset..).step_by(RANGE_MAX).zip(buffer.chunks_mut(RANGE_MAX)) {
            let get = |at, into: &mut [u8]| self.api.read(&path, entry, offset + at, into);
            if checksum::read(&entry.path, range, get, |answer| Ok(Checksum::of_header(answer)))?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    }
}

impl Sink for Azure {
    fn list(&self) -> Entries<'_> {
        // The first write makes the container.
        super::or_none(self.entries())
    }

    fn holds(&self, there: &Entry, source: &Entry) -> bool {
        there.size == source.size && there.copied_from == source.origin()
    }

    fn is_divisible(&self) -> bool {
        true
    }

    fn put(&self, source: &Entry, bytes: &[u8], there: Option<&Entry>) -> Result<Written, Error> {
        let headers = vec![
            ("x-ms-blob-type", "BlockBlob".to_owned()),
            ("content-md5", md5(bytes)),
            (ORIGIN, source.origin()),
            (DIGEST, blake3::hash(bytes).to_hex().to_string()),
            condition(there),
        ];
        self.written(&self.send(&self.blob(&source.path), &[], &headers, bytes)?)
    }

    fn begin(&self, source: &Entry, part: u64, there: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        let path = self.blob(&source.path);
        let query = [("comp", "blocklist"), ("blocklisttype", "all")];
        let answer = self.api.ask(&Method::GET, &path, &query, &Vec::new(), &[])?;
        let (whole, names) = match answer.status {
            200..300 => list::blocks(&answer.text),
            404 => (Vec::new(), Vec::new()),
            _ => return Err(self.api.refusal("look at unfinished blocks", &answer)),
        };
        let origin = source.origin();
        let mut kept = BTreeMap::new();
        // Those of a whole blob count as well: another process may have made it just now.
        let whole = whole.into_iter().filter(|(name, _)| read_block_name(name).is_some());
        for (name, size) in whole.chain(names) {
            let Some((of, number, value)) = read_block_name(&name) else {
                let why = format!(
                    "another program has begun to write {path}: when it has finished, or after a week, start this again"
                );
                return Err(Error::new(Kind::Conflict, why));
            };
            let wanted = part.min(source.size.saturating_sub(u64::from(number) * part));
            if of == origin && size == wanted {
                kept.insert(number, value);
            }
        }
        let there = there.cloned();
        Ok(Box::new(Blocks { store: self, path, origin, there, kept }))
    }

    fn remove(&self, there: &Entry) -> Result<(), Error> {
        let headers = vec![condition(Some(there))];
        let answer = self.api.ask(&Method::DELETE, &self.blob(&there.path), &[], &headers, &[])?;
        match answer.status {
            200..300 | 404 | 412 => Ok(()),
            _ => Err(self.api.refusal("delete", &answer)),
        }
    }
}

/// A blob that is sent in blocks.
#[derive(Debug)]
struct Blocks<'a> {
    store: &'a Azure,
    path: String,
    origin: String,
    there: Option<Entry>,
    kept: BTreeMap<u32, ChainingValue>,
}

fn block_name(origin: &str, number: u32, value: &ChainingValue) -> String {
    BASE64.encode([OURS, origin.as_bytes(), &number.to_be_bytes(), value].concat())
}

fn read_block_name(name: &str) -> Option<(String, u32, ChainingValue)> {
    let name = BASE64.decode(name).ok().filter(|name| name.len() == BLOCK_NAME)?;
    let (ours, rest) = name.split_at(4);
    let (origin, rest) = rest.split_at(16);
    let (number, value) = rest.split_at(4);
    (ours == OURS).then_some(())?;
    let origin = String::from_utf8(origin.to_vec()).ok()?;
    Some((origin, u32::from_be_bytes(number.try_into().ok()?), value.try_into().ok()?))
}

impl Parts for Blocks<'_> {
    fn kept(&self) -> BTreeMap<u32, ChainingValue> {
        self.kept.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let name = block_name(&self.origin, number, &value);
        let query = [("comp", "block"), ("blockid", name.as_str())];
        let headers = vec![("content-md5", md5(bytes))];
        let answer = self.store.send(&self.path, &query, &headers, bytes)?;
        if answer.is_good() { Ok(()) } else { Err(self.store.api.refusal("write a block", &answer)) }
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<Written, Error> {
        let mut list = "<?xml version=\"1.0\" encoding=\"utf-8\"?><BlockList>".to_owned();
        for (number, value) in (0..).zip(values) {
            let _ = write!(list, "<Latest>{}</Latest>", block_name(&self.origin, number, value));
        }
        list.push_str("</BlockList>");
        let headers = vec![
            (ORIGIN, self.origin.clone()),
            (DIGEST, digest.to_hex().to_string()),
            condition(self.there.as_ref()),
        ];
        let answer = self.store.api.ask(
            &Method::PUT,
            &self.path,
            &[("comp", "blocklist")],
            &headers,
            list.as_bytes(),
        )?;
        match code(&answer) {
            // An earlier try has made the blob, and its answer was lost.
            "InvalidBlockList" => Ok(Written::Changed),
            _ => self.store.written(&answer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_block_says_what_is_in_it() {
        let origin = Entry::default().origin();
        let name = block_name(&origin, 70_000, &[7; VALUE]);
        assert_eq!(read_block_name(&name), Some((origin, 70_000, [7; VALUE])));
        assert!(name.len() <= 88, "the service takes 64 bytes");
        assert_eq!(read_block_name("QmxvY2sx"), None);
    }
}
