//! Resumable uploads of large files: each part is a temporary object, and the parts are then composed.
//!
//! The API's own resumable uploads take parts only in order, and a later attempt cannot find them. Here, the
//! name of a temporary object says everything that a later attempt needs to know:
//! `.berth-DESTINATION-SOURCE-NUMBER-BLAKE3-CRC32C.berth-part`.

use std::collections::BTreeMap;
use std::thread;

use blake3::hazmat::ChainingValue;

use super::Gcs;
use super::bucket::Precondition;
use super::object::Object;
use crate::error::Error;
use crate::store::{Entry, Parts, WriteOutcome};

const NAME_START: &str = ".berth-";
const NAME_END: &str = ".berth-part";
/// Length of the hashes of the destination and the source in a name.
const HASH_DIGITS: usize = 16;
/// Maximum number of objects that one request can compose.
const MAX_SOURCES: usize = 32;
/// Number of threads that delete the temporary objects, of which there can be 10,000.
const CLEANUP_THREADS: usize = 8;

/// Returns `true` for the objects that an unfinished upload consists of.
pub(super) fn is_temporary(name: &str) -> bool {
    let file = name.rsplit('/').next().unwrap_or_default();
    let Some(rest) = file.strip_prefix(NAME_START) else { return false };
    let Some(fields) = rest.strip_suffix(NAME_END) else { return false };

    // The fields start with two hashes.
    fields.len() > 2 * HASH_DIGITS && fields.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-')
}

#[derive(Debug)]
pub(super) struct Upload<'a> {
    store: &'a Gcs,
    source: Entry,
    name: String,
    precondition: Precondition,
    /// The start of the names of all temporary objects for this destination.
    destination_prefix: String,
    /// The start of the names of the temporary objects for this version of the source and this part size.
    source_prefix: String,
    completed: BTreeMap<u32, ChainingValue>,
}

impl<'a> Upload<'a> {
    /// Starts an upload, with the parts that earlier attempts have left.
    pub(super) fn resume(
        store: &'a Gcs,
        source: &Entry,
        part_size: u64,
        existing: Option<&Entry>,
    ) -> Result<Upload<'a>, Error> {
        let short_hash = |text: &str| blake3::hash(text.as_bytes()).to_hex()[..HASH_DIGITS].to_owned();
        let name = store.writable_name(source)?;
        let destination_prefix = format!("{}{NAME_START}{}-", store.scope.name(""), short_hash(&name));
        let version = short_hash(&format!("{} {part_size}", source.fingerprint()));

        let mut upload = Upload {
            store,
            source: source.clone(),
            name,
            precondition: store.precondition(existing),
            source_prefix: format!("{destination_prefix}{version}-"),
            destination_prefix,
            completed: BTreeMap::new(),
        };
        upload.completed = upload.stored_parts()?.into_keys().collect();
        Ok(upload)
    }

    /// Lists the intact parts, by number and chaining value.
    fn stored_parts(&self) -> Result<BTreeMap<(u32, ChainingValue), Object>, Error> {
        let objects = self.store.bucket.list(&self.source_prefix)?;
        Ok(objects.into_iter().filter_map(|object| Some((self.identify(&object)?, object))).collect())
    }

    /// Reads the number and chaining value from the name of a part. Returns `None` unless it is an intact part.
    fn identify(&self, object: &Object) -> Option<(u32, ChainingValue)> {
        let mut fields = object.name.strip_prefix(&self.source_prefix)?.strip_suffix(NAME_END)?.split('-');
        let number = fields.next()?.parse().ok()?;
        let value = blake3::Hash::from_hex(fields.next()?).ok()?;
        let crc32c = u32::from_str_radix(fields.next()?, 16).ok()?;

        if object.checksum() != Some(crc32c) {
            return None;
        }
        Some((number, *value.as_bytes()))
    }

    /// Composes objects in groups until one is left. Returns `None` if one of them is gone.
    fn concatenate(&self, mut objects: Vec<Object>) -> Result<Option<Object>, Error> {
        let mut number = 0;
        while objects.len() > 1 {
            let mut composed = Vec::new();
            for group in objects.chunks(MAX_SOURCES) {
                number += 1;
                let whole =
                    Object::new(format!("{}{number}{NAME_END}", self.source_prefix), checksum_of(group));
                let Some(object) = self.store.bucket.compose(group, &whole)? else { return Ok(None) };
                composed.push(object);
            }
            objects = composed;
        }

        Ok(objects.pop())
    }

    /// Creates the final object. It is a copy of the composed one, so that it appears only after its checksum
    /// has been verified, and can have another storage class than its parts.
    fn assemble(&self, parts: Vec<Object>, digest: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let object = Object::new(self.name.clone(), checksum_of(&parts))
            .with_properties(self.store.destination.stored(&self.source), digest);
        let Some(composed) = self.concatenate(parts)? else { return Ok(WriteOutcome::Changed) };

        let written = self.store.bucket.rewrite(&composed, &object, &self.precondition)?;
        Ok(self.store.write_outcome(&object, written))
    }

    /// Deletes the temporary objects, including those for earlier versions of the source.
    fn clean_up(&self) -> Result<(), Error> {
        let bucket = &self.store.bucket;
        let mut objects = bucket.list(&self.destination_prefix)?;
        objects.retain(|object| is_temporary(&object.name));

        let delete =
            |share: &[Object]| share.iter().try_for_each(|one| bucket.delete(&one.name, &one.generation));
        thread::scope(|scope| {
            let shares = objects.chunks(objects.len().div_ceil(CLEANUP_THREADS).max(1));
            let threads: Vec<_> = shares.map(|share| scope.spawn(move || delete(share))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("deleting does not panic"))
        })
    }
}

impl Parts for Upload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.completed.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        let value = blake3::Hash::from_bytes(value);
        let crc32c = crc32c::crc32c(bytes);
        let name = format!("{}{number}-{value}-{crc32c:08x}{NAME_END}", self.source_prefix);
        self.store.bucket.insert_temporary(&name, bytes, crc32c)
    }

    fn finish(&self, values: &[ChainingValue], digest: &blake3::Hash) -> Result<WriteOutcome, Error> {
        let mut stored = self.stored_parts()?;
        let parts = (0..).zip(values).map(|(number, value)| stored.remove(&(number, *value)));
        // Parts are missing if another process has finished the file first.
        let Some(parts) = parts.collect() else { return Ok(WriteOutcome::Changed) };

        let outcome = self.assemble(parts, digest)?;
        self.clean_up()?;
        Ok(outcome)
    }
}

/// Returns the CRC32C of the objects' concatenation.
fn checksum_of(objects: &[Object]) -> u32 {
    let mut combined = 0;
    for object in objects {
        let checksum = object.checksum().unwrap_or(0);
        let size = usize::try_from(object.size).unwrap_or(usize::MAX);
        combined = crc32c::crc32c_combine(combined, checksum, size);
    }
    combined
}
