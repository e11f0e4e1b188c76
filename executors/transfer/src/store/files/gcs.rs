//! Google Cloud Storage, through its JSON API (<https://cloud.google.com/storage/docs/json_api>, `docs/design/transfers.md`).
//!
//! The service gives each version of an object's content a number, its *generation*. Reads name the
//! generation that was listed, writes are conditional on it, and both are checked with CRC32C.
//!
//! Each object that Berth writes records its *origin* in its metadata: a hash of the source file's version
//! and properties. A listing includes all metadata, so finding out whether a copy is current takes no further
//! request.

use super::objects::properties::PropertyRules;
use super::objects::{Catalog, Destination, Page, Scope};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::checksum::{self, Checksum};
use crate::store::properties::TIERS;
use crate::store::{
    Capabilities, Comparison, Entries, Entry, Loss, Parts, Prune, Sink, Source, WriteOutcome,
};
use bucket::{Bucket, Precondition};
use object::{Object, Version};
use upload::Upload;

mod bucket;
mod object;
mod upload;

/// Maximum length of an object's name, in bytes.
const MAX_NAME_LENGTH: usize = 1024;

/// The JSON API carries properties in the request body, so it needs no header names.
static RULES: PropertyRules = PropertyRules {
    metadata_prefix: "",
    own_prefix: "berth-",
    content_prefix: "",
    tags_header: "",
    tier_header: "",
    max_metadata_size: 8 << 10,
    metadata_name: str::to_owned,
    is_header_char: |c| !c.is_control(),
    // Objects have no tags.
    is_tag_char: |_| false,
    tier: |name| TIERS.iter().find(|tier| tier.has_name(name)).map(|tier| tier.gcs),
    format_mtime: |time| format!("{time:.9}"),
    has_blob_types: false,
};

/// A prefix within a bucket, or a single object.
#[derive(Debug)]
pub(crate) struct Gcs {
    bucket: Bucket,
    scope: Scope,
    destination: Destination,
}

impl Gcs {
    /// Creates a store for `path`, whose first component is the bucket name.
    pub(crate) fn new(
        name: &str,
        connection: &Connection,
        path: &str,
        options: &Options,
    ) -> Result<Gcs, Error> {
        let (bucket, path) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            return Err(Error::invalid(format!(
                "missing bucket in gs://{name}; use gs://{name}/BUCKET/PATH"
            )));
        }

        Ok(Gcs {
            bucket: Bucket::connect(name, connection, bucket, options)?,
            scope: Scope::parse(path),
            destination: Destination::new(&RULES),
        })
    }

    /// Checks connectivity and credentials. The credentials need no particular permission.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        Bucket::connect(name, connection, "", options)?.check_credentials()
    }

    /// Returns the name under which `source` is written. Fails if the service would refuse that name, or if
    /// it looks like one of Berth's temporary objects, which listings leave out.
    fn writable_name(&self, source: &Entry) -> Result<String, Error> {
        let name = self.scope.name(&source.path);
        let problem = if name.len() > MAX_NAME_LENGTH {
            "be longer than 1024 bytes"
        } else if name.contains(['\r', '\n']) {
            "contain a line break"
        } else if name == "." || name == ".." || name.starts_with(".well-known/acme-challenge/") {
            "be one that the service reserves"
        } else if upload::is_temporary(&name) {
            "be that of an unfinished upload"
        } else {
            return Ok(name);
        };

        let location = format!("{}/{}", self.bucket.location(), name.escape_debug());
        let message = format!("cannot write {location}: an object's name cannot {problem}; rename it");
        Err(Error::new(Kind::Rejected, message))
    }

    /// Returns the condition that prevents a write from overwriting a concurrent change.
    fn precondition(&self, existing: Option<&Entry>) -> Precondition {
        match existing {
            Some(existing) => Precondition::Generation(Version::of(existing).generation.to_owned()),
            // The destination could not be listed, so it is unknown whether the object exists.
            None if self.destination.is_write_only() => Precondition::None,
            None => Precondition::Absent,
        }
    }

    /// Interprets the result of a conditional request to create the object `wanted`.
    fn write_outcome(&self, wanted: &Object, written: Option<Object>) -> WriteOutcome {
        let Some(written) = written else { return WriteOutcome::Changed };
        // A bucket with Autoclass accepts any storage class, and then ignores it.
        if !wanted.storage_class.is_empty() && written.storage_class != wanted.storage_class {
            self.destination.refuse_tier(&wanted.storage_class);
        }
        WriteOutcome::Done { version: Some(written.version()) }
    }
}

impl Catalog for Gcs {
    fn page(&self, prefix: &str, marker: &str) -> Result<Page, Error> {
        let page = self.bucket.page(prefix, marker)?;
        let objects = page.items.into_iter().filter(|object| !upload::is_temporary(&object.name));
        Ok(Page { entries: objects.map(Object::into_entry).collect(), marker: page.next_page_token })
    }

    fn find(&self, name: &str) -> Result<Option<Entry>, Error> {
        Ok(self.bucket.get(name)?.map(Object::into_entry))
    }
}

impl Source for Gcs {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.scope.source_entries(self.bucket.location(), self)
    }

    fn read(&self, entry: &Entry, offset: u64, buffer: &mut [u8]) -> Result<Option<()>, Error> {
        let name = self.scope.name(&entry.path);
        let generation = Version::of(entry).generation;
        // The checksum covers the whole object, so it cannot verify a read of one part.
        let expected = if buffer.len() as u64 == entry.size { self.checksum(entry)? } else { None };
        let get = |at, into: &mut [u8]| self.bucket.read(&name, generation, offset + at, into);
        checksum::read(&entry.path, buffer, get, |_| Ok(expected))
    }

    fn checksum(&self, entry: &Entry) -> Result<Option<Checksum>, Error> {
        Ok(Version::of(entry).crc32c.map(Checksum::Crc32c))
    }
}

impl Sink for Gcs {
    fn list(&self, _: Prune) -> Entries<'_> {
        self.destination.entries(self.scope.entries(self))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_upload: true, ..Capabilities::default() }
    }

    fn compare(&self, existing: &Entry, source: &Entry) -> Comparison {
        self.destination.compare(&existing.copied_from, source)
    }

    fn losses(&self, source: &Entry) -> Vec<Loss> {
        self.destination.losses(source)
    }

    fn put(&self, source: &Entry, bytes: &[u8], existing: Option<&Entry>) -> Result<WriteOutcome, Error> {
        let object = Object::new(self.writable_name(source)?, crc32c::crc32c(bytes))
            .with_properties(self.destination.stored(source), &blake3::hash(bytes));
        let written = self.bucket.insert(&object, bytes, &self.precondition(existing))?;
        Ok(self.write_outcome(&object, written))
    }

    fn begin(
        &self,
        source: &Entry,
        part: u64,
        existing: Option<&Entry>,
    ) -> Result<Box<dyn Parts + '_>, Error> {
        Ok(Box::new(Upload::resume(self, source, part, existing)?))
    }

    fn has(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(self.bucket.get(&self.scope.name(&entry.path))?.is_some())
    }

    fn remove(&self, existing: &Entry) -> Result<(), Error> {
        self.bucket.delete(&self.scope.name(&existing.path), Version::of(existing).generation)
    }
}
