//! Google Cloud Storage, through its JSON API (<https://cloud.google.com/storage/docs/json_api>).
//!
//! Reads name the generation that was listed, writes are conditional on it, and both are checked with CRC32C.
//! A listing includes all properties, and the fingerprint of the source that an object was copied from.

use super::checksum::{self, Checksum};
use super::{
    BlobType, Capabilities, Entries, Entry, Parts, Properties, Prune, Sink, Source, WriteOutcome,
};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::spec::options::Options;
use bucket::Bucket;
use object::{Object, decode_crc32c, generation_of};
use upload::Upload;

mod bucket;
mod object;
mod upload;

/// Maximum length of an object's name, in bytes.
const MAX_NAME_LENGTH: usize = 1024;

/// A prefix within a bucket, or a single object.
#[derive(Debug)]
pub(crate) struct Gcs {
    bucket: Bucket,
    /// The directory of the selected objects. It is empty or ends with a slash.
    prefix: String,
    /// The name of the only selected object, relative to the prefix.
    only: Option<String>,
}

impl Gcs {
    /// Creates a store for `path`, whose first component is the bucket name.
    pub(crate) fn new(name: &str, connection: &Connection, path: &str, options: &Options) -> Result<Gcs, Error> {
        let (bucket, path) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            return Err(Error::invalid(format!("missing bucket in gs://{name}; use gs://{name}/BUCKET/PATH")));
        }
        let (prefix, file) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Ok(Gcs {
            bucket: Bucket::connect(name, connection, bucket, options)?,
            prefix: prefix.to_owned(),
            only: (!file.is_empty()).then(|| file.to_owned()),
        })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        Bucket::connect(name, connection, "", options)?.check_credentials()
    }

    fn name(&self, entry: &Entry) -> String {
        format!("{}{}", self.prefix, entry.path)
    }

    /// Returns the name under which `source` is written.
    fn valid_name(&self, source: &Entry) -> Result<String, Error> {
        let name = self.name(source);
        if name.len() > MAX_NAME_LENGTH || name.contains(['\r', '\n']) || name == "." || name == ".." {
            let rule = "names in Google Cloud Storage have at most 1024 bytes and no line breaks";
            return Err(Error::new(Kind::Rejected, format!("cannot write {:?}: {rule}", source.path)));
        }
        Ok(name)
    }

    fn entries(&self) -> Entries<'_> {
        let entry = |object: Object| object.into_entry(&self.prefix);
        if let Some(only) = &self.only {
            let object = self.bucket.get(&format!("{}{only}", self.prefix));
            return Box::new(object.transpose().into_iter().map(move |object| entry(object?)));
        }
        // The marker of the directory itself is not one of its entries.
        let is_hidden = |object: &Object| {
            upload::is_temporary(&object.name) || (object.name == self.prefix && object.size == "0")
        };
        let objects = self.bucket.list(self.prefix.clone());
        let objects = objects.filter(move |object| !object.as_ref().is_ok_and(is_hidden));
        Box::new(objects.map(move |object| entry(object?)))
    }

    /// Returns the object that `entry` was listed from, unless it has changed.
    fn current(&self, entry: &Entry) -> Result<Option<Object>, Error> {
        Ok(self.bucket.get(&self.name(entry))?.filter(|object| object.version() == entry.version))
    }
}

impl Source for Gcs {
    fn list(&self, _: Prune) -> Entries<'_> {
        let Some(only) = &self.only else { return self.entries() };
        let missing = || {
            let location = format!("{}/{}{only}", self.bucket.location(), self.prefix);
            let message = format!("{location} does not exist; if it is a directory, add a trailing slash");
            Err(Error::new(Kind::NotFound, message))
        };
        Box::new(std::iter::once(self.entries().next().unwrap_or_else(missing)))
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let (name, is_whole) = (self.name(entry), buffer.len() as u64 == entry.size);
        let get = |at, into: &mut [u8]| self.bucket.read(&name, generation_of(entry), offset + at, into);
        checksum::read(&entry.path, buffer, get, |response| {
            if !is_whole {
                return Ok(None);
            }
            let hashes = response.headers.get_all("x-goog-hash").iter().filter_map(|value| value.to_str().ok());
            let mut hashes = hashes.flat_map(|list| list.split(','));
            match hashes.find_map(|hash| decode_crc32c(hash.trim().strip_prefix("crc32c=")?)) {
                Some(sum) => Ok(Some(Checksum::crc32c(sum))),
                None => self.checksum(entry),
            }
        })
    }

    fn checksum(&self, entry: &Entry) -> Result<Option<Checksum>, Error> {
        Ok(self.current(entry)?.and_then(|object| object.checksum()).map(Checksum::crc32c))
    }
}

impl Sink for Gcs {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.entries()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_upload: true, ..Capabilities::default() }
    }

    fn losses(&self, source: &Entry) -> Vec<String> {
        let Properties { tags, tier, blob_type, .. } = &source.properties;
        let lost = [
            ("tags", !tags.is_empty()),
            ("tier", tier.is_some() && object::storage_class(source).is_none()),
            ("blob type", *blob_type != BlobType::Block),
        ];
        lost.into_iter().filter(|(_, is_lost)| *is_lost).map(|(name, _)| name.to_owned()).collect()
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let object = Object::copy_of(source, self.valid_name(source)?, &blake3::hash(bytes), crc32c::crc32c(bytes));
        Ok(outcome(self.bucket.insert(&object, bytes, expected_generation(existing))?))
    }

    fn begin(&self, source: &Entry, part: u64, existing: Option<&Entry>) -> Result<Box<dyn Parts + '_>, Error> {
        Ok(Box::new(Upload::resume(self, source, part, existing)?))
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        self.bucket.delete(&self.name(existing), generation_of(existing))
    }
}

/// Returns the precondition of a write. Generation 0 means that the object must not exist.
fn expected_generation(existing: Option<&Entry>) -> &str {
    existing.map_or("0", generation_of)
}

fn outcome(written: Option<Object>) -> WriteOutcome {
    written.map_or(WriteOutcome::Changed, |object| WriteOutcome::Done { version: Some(object.version()) })
}
