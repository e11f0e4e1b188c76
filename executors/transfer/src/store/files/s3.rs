//! Amazon S3 and S3-compatible stores, as the source or destination of a file transfer (`docs/design/transfers.md`).
//!
//! The version of an object is its ETag. Reads and writes are conditional on the listed ETag, so that a
//! concurrent change is detected. Each copy also records its origin, a hash of its source's version and
//! properties, in the metadata `berth-origin`. A later transfer skips objects whose origin is current.
//!
//! Listings include no metadata. `compare`, which does no I/O, can therefore never decide, and the copy
//! engine calls `inspect`, which sends a HEAD request. The properties of a source object take a request too.

use std::cell::RefCell;

use jiff::Timestamp;

use super::objects::properties::{BLAKE3, ORIGIN, PART_SIZE, PropertyRules};
use super::objects::{Catalog, Destination, ObjectClient, Page, Request, Scope, http_date, quoted, xml};
use crate::error::{Error, Kind, MAX_CORRUPTION_ATTEMPTS};
use crate::http::Response;
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::checksum::{self, Checksum};
use crate::store::properties::TIERS;
use crate::store::{
    Capabilities, Comparison, Entries, Entry, Loss, Parts, Properties, Prune, Reference, Sink, Source,
    WriteOutcome,
};
use account::Account;
use multipart::Upload;

mod list;
mod multipart;
mod server_side;
mod account;

const SCHEME: &str = "s3";
/// Response headers that reveal a property that no destination keeps.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("expires", "Expires header"),
    ("x-amz-website-redirect-location", "website redirect"),
    ("x-amz-object-lock-mode", "object lock"),
    ("x-amz-missing-meta", "metadata that HTTP cannot carry"),
];

static RULES: PropertyRules = PropertyRules {
    metadata_prefix: "x-amz-meta-",
    own_prefix: "berth-",
    content_prefix: "",
    tags_header: "x-amz-tagging",
    tier_header: "x-amz-storage-class",
    max_metadata_size: 2 << 10,
    metadata_name,
    is_header_char: |c| !c.is_control() && c != char::REPLACEMENT_CHARACTER,
    is_tag_char: |c| c.is_alphanumeric() || " +-./:=_@".contains(c),
    tier: |name| {
        let is_class = name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
        TIERS
            .iter()
            .find(|tier| tier.azure == name || tier.gcs == name)
            .map(|tier| tier.s3)
            .or(is_class.then_some(name))
    },
    format_mtime,
    has_blob_types: false,
};

/// Turns a metadata name into the end of a header name. S3 stores names in lowercase.
fn metadata_name(name: &str) -> String {
    let is_invalid = |c: char| !c.is_ascii_alphanumeric() && !"!#$%&'*+-.^_`|~".contains(c);
    name.to_ascii_lowercase().replace(is_invalid, "_")
}

/// Formats a time as seconds since the Unix epoch, with a fraction.
fn format_mtime(time: Timestamp) -> String {
    let sign = if time < Timestamp::UNIX_EPOCH { "-" } else { "" };
    let nanos = time.as_nanosecond().abs();
    format!("{sign}{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

/// A prefix within a bucket, or a single object.
#[derive(Debug)]
pub struct S3 {
    api: ObjectClient<Account>,
    /// The endpoint, which is empty for AWS in all regions.
    service: String,
    bucket: String,
    scope: Scope,
    destination: Destination,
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

        let account = Account::new(connection, bucket)?;
        Ok(S3 {
            api: ObjectClient::new(&format!("s3://{name}/{bucket}"), account, options),
            service: connection.get("endpoint").unwrap_or_default().trim_end_matches('/').to_owned(),
            bucket: bucket.to_owned(),
            scope: Scope::parse(path),
            destination: Destination::new(&RULES),
        })
    }

    /// Checks connectivity and credentials. The credentials need no particular permission.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let api = ObjectClient::new(&format!("s3://{name}"), Account::new(connection, "")?, options);
        let response = api.send(&Request::get(""))?;

        // An unknown key and a wrong signature have codes of their own.
        if response.is_success() || list::error_code(&response.body) == "AccessDenied" {
            Ok(())
        } else {
            Err(api.status_error("list buckets in", &response))
        }
    }

    /// Sends a write, retrying if the data was corrupted in transit.
    fn upload(&self, request: &Request<'_>) -> Result<Response, Error> {
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.api.send(request)?;
            if list::error_code(&response.body) != "BadDigest" {
                return Ok(response);
            }
        }
        Err(Error::corrupted_upload(&self.api.service.name))
    }

    /// Sends a conditional write, falling back to an unconditional one if the service does not implement
    /// conditions.
    fn write_if_unchanged(&self, request: Request<'_>, existing: Option<&Entry>) -> Result<Response, Error> {
        let response = self.upload(&request.clone().headers(self.destination.precondition(existing)))?;
        if list::error_code(&response.body) == "NotImplemented" {
            self.upload(&request)
        } else {
            Ok(response)
        }
    }

    /// Interprets the response to a write. `Changed` means that the object or upload is no longer as it was
    /// listed, so the transfer's next pass must compare the file again.
    fn write_outcome(&self, key: &str, response: &Response) -> Result<WriteOutcome, Error> {
        match (response.status, list::error_code(&response.body).as_str()) {
            // CompleteMultipartUpload can return an error in the body of a 200 response.
            (200..300, "") => {
                let etag = response.header("etag").map(str::to_owned);
                let etag = xml::field(&response.body, "ETag").or(etag);
                Ok(WriteOutcome::Done { version: etag.as_deref().map(quoted) })
            }
            (412, _)
            | (_, "ConditionalRequestConflict" | "OperationAborted" | "NoSuchUpload" | "NoSuchKey") => {
                Ok(WriteOutcome::Changed)
            }
            _ => Err(self.api.object_error("write", key, response)),
        }
    }

    /// Requests the headers of an entry's object. Returns `None` if it has changed or been deleted.
    fn head(&self, entry: &Entry) -> Result<Option<Response>, Error> {
        let Some(response) = self.api.head(&self.scope.name(&entry.path))? else { return Ok(None) };

        let has_changed = response.header("etag").is_some_and(|etag| quoted(etag) != entry.version);
        if has_changed {
            return Ok(None);
        }
        Ok(Some(response))
    }

    /// Returns all properties of the object that `response` describes. Returns `None` if it is gone.
    fn properties_in(&self, entry: &Entry, response: &Response) -> Result<Option<Properties>, Error> {
        let mut properties = RULES.parse(response);
        properties.tier = list::tier(properties.tier.as_deref());
        let unsupported = UNSUPPORTED.iter().filter(|(header, _)| response.headers.contains_key(*header));
        properties.unsupported = unsupported.map(|(_, name)| (*name).to_owned()).collect();

        if response.header("x-amz-tagging-count").is_none_or(|count| count == "0") {
            return Ok(Some(properties));
        }
        self.api.with_tags(&Request::get(&self.scope.name(&entry.path)).query("tagging", ""), properties)
    }

    /// Like [`Source::read`] with a nonempty buffer, but returns the headers of the response.
    fn read_range(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<Response>, Error> {
        let key = self.scope.name(&entry.path);
        let is_whole = buffer.len() as u64 == entry.size;

        // `checksum::read` passes a response to the callback to learn which checksum to expect. The callback
        // also saves the headers, from which the caller gets the properties without another request.
        let first = RefCell::new(None);
        let get = |at, into: &mut [u8]| self.api.read(&key, entry, offset + at, into);
        let read = checksum::read(&entry.path, buffer, get, |response| {
            first.replace(Some(Response {
                status: response.status,
                headers: response.headers.clone(),
                body: Vec::new(),
            }));

            // An ETag covers the whole object, so it cannot verify a range. One with a hyphen is from a
            // multipart upload, and verifying it takes a request for the part size.
            if !is_whole {
                Ok(None)
            } else if entry.version.contains('-') {
                self.checksum(entry)
            } else {
                Ok(checksum_of(entry, response))
            }
        })?;

        Ok(read.and(first.into_inner()))
    }
}

/// Interprets the ETag as a checksum. It is an MD5 digest, followed by the number of parts (such as `-3`) for
/// a multipart upload. `first` is the response for the first or only part.
fn checksum_of(entry: &Entry, first: &Response) -> Option<Checksum> {
    // The ETag of an object that is encrypted with a KMS key or a customer key is not its MD5.
    let is_custom_encrypted =
        first.header("x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256")
            || first.header("x-amz-server-side-encryption-customer-algorithm").is_some();
    if is_custom_encrypted {
        return None;
    }

    let (sum, rest) = entry.version.trim_matches('"').split_at_checked(32)?;
    let md5 = u128::from_str_radix(sum, 16).ok()?.to_be_bytes();

    // Recomputing a multipart ETag requires the part size. A candidate is accepted if it yields the ETag's
    // number of parts: 20 MiB in parts of 8 MiB gives `-3`.
    let fits = |part: &u64| *part > 0 && rest == format!("-{}", entry.size.div_ceil(*part));
    // Some services ignore the part number and return the length of the whole object.
    let lengths = [first.header("content-length"), RULES.own_value(first, PART_SIZE)];
    let part = lengths.into_iter().filter_map(|length| length?.parse().ok()).find(fits);
    let is_multipart = !rest.is_empty();
    if is_multipart && part.is_none() {
        return None;
    }

    Some(Checksum::Md5 { md5, part, is_etag: true })
}

impl Catalog for S3 {
    fn page(&self, prefix: &str, marker: &str) -> Result<Page, Error> {
        // XML cannot represent every key.
        let request = Request::get("")
            .query("list-type", 2)
            .query("encoding-type", "url")
            .optional_query("prefix", prefix)
            .optional_query("continuation-token", marker);
        self.api.page(&request, list::page)
    }

    fn find(&self, name: &str) -> Result<Option<Entry>, Error> {
        let Some(response) = self.api.head(name)? else { return Ok(None) };
        // SeaweedFS answers for a directory too, but without an ETag.
        let Some(etag) = response.header("etag") else { return Ok(None) };

        let size = response.header("content-length").and_then(|length| length.parse().ok());
        Ok(Some(Entry {
            path: name.to_owned(),
            size: size.ok_or_else(|| self.api.invalid_response("examine an object in"))?,
            version: quoted(etag),
            modified: response.header("last-modified").and_then(http_date),
            properties: Properties { is_partial: true, ..Properties::default() },
            ..Entry::default()
        }))
    }
}

impl Source for S3 {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.scope.source_entries(&self.api.service.name, self)
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        if buffer.is_empty() { Ok(Some(())) } else { Ok(self.read_range(entry, offset, buffer)?.map(drop)) }
    }

    fn properties(&self, entry: &Entry) -> Result<Option<Properties>, Error> {
        let Some(response) = self.head(entry)? else { return Ok(None) };
        self.properties_in(entry, &response)
    }

    fn read_whole(&self, entry: &Entry, buffer: &mut [u8]) -> Result<Option<Properties>, Error> {
        let response = if buffer.is_empty() { self.head(entry)? } else { self.read_range(entry, 0, buffer)? };
        let Some(response) = response else { return Ok(None) };
        self.properties_in(entry, &response)
    }

    fn checksum(&self, entry: &Entry) -> Result<Option<Checksum>, Error> {
        let key = self.scope.name(&entry.path);
        let part_number = if entry.version.contains('-') { "1" } else { "" };
        let response = self.api.send(&Request::head(&key).optional_query("partNumber", part_number))?;
        Ok(checksum_of(entry, &response))
    }

    fn reference(&self, entry: &Entry) -> Result<Option<Reference>, Error> {
        let path = format!("{}/{}", self.bucket, self.scope.name(&entry.path));
        Ok(Some(Reference { scheme: SCHEME, endpoint: self.service.clone(), path, ..Reference::default() }))
    }
}

impl Sink for S3 {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.destination.entries(self.scope.entries(self))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { server_side_copy: true, ..Capabilities::default() }
    }

    fn compare(&self, _: &Entry, _: &Entry) -> Comparison {
        Comparison::Unknown
    }

    fn inspect(&self, existing: &Entry, source: &Entry) -> Result<bool, Error> {
        let response = match self.head(existing) {
            // Credentials that can list and write, but not read, have to write the object again.
            Err(Error { kind: Kind::AccessDenied, .. }) => None,
            response => response?,
        };

        let origin = response.as_ref().and_then(|response| RULES.own_value(response, ORIGIN));
        Ok(self.destination.compare(origin.unwrap_or_default(), source) == Comparison::Same)
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        self.destination.losses(source)
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let key = self.scope.name(&source.path);
        let request =
            Request::put(&key).headers([RULES.own_header(BLAKE3, blake3::hash(bytes))]).checked_body(bytes);
        let response = self.destination.write::<Account>(source, |stored| {
            self.write_if_unchanged(request.clone().headers(RULES.headers(stored)), existing)
        })?;
        self.write_outcome(&key, &response)
    }

    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error> {
        Ok(Box::new(Upload::begin(self, source, part, existing)?))
    }

    fn copy_from(
        &self,
        reference: &Reference,
        source: &Entry,
        existing: Option<&Entry>,
    ) -> Result<Option<WriteOutcome>, Error> {
        self.copy_object(reference, source, existing)
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(self.api.head(&self.scope.name(&entry.path))?.is_some())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        let key = self.scope.name(&existing.path);
        let response = self.api.send(&Request::delete(&key))?;
        if response.status == 404 {
            Ok(())
        } else {
            self.api.ensure_success("delete", &key, response).map(drop)
        }
    }
}
