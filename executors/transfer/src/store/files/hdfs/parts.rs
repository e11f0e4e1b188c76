//! Uploads a large file as one file per part, which the NameNode then concatenates without copying any data.
//!
//! ```text
//! .TAG.berth-part/ORIGIN-SIZE NUMBER HASH    a part; ORIGIN identifies the source, and SIZE is the part size
//! .TAG.berth-part/ORIGIN-SIZE whole          the parts that have been concatenated
//! ```
//! A part is complete if it has its full length, so the listing of the directory is the manifest.

use std::collections::BTreeMap;

use blake3::hazmat::ChainingValue;

use super::client::Operation;
use super::{Hdfs, changed_if_overtaken};
use crate::error::Error;
use crate::privacy;
use crate::store::files::walk::{self, PARTIAL_SUFFIX, manifest_line, parse_manifest_line};
use crate::store::{Entry, Parts, WriteOutcome};

/// Maximum length in bytes of the paths in one request. Percent-encoding can triple it, and Hadoop accepts 64 KiB.
const MAX_SOURCES_LEN: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Upload<'a> {
    store: &'a Hdfs,
    path: String,
    /// The directory of the parts.
    dir: String,
    /// The start of the names of this upload's parts.
    prefix: String,
    source: Entry,
    replaces: bool,
    completed: BTreeMap<u32, ChainingValue>,
}

impl<'a> Upload<'a> {
    pub(super) fn begin(
        store: &'a Hdfs,
        source: &Entry,
        part: u64,
        replaces: bool,
    ) -> Result<Upload<'a>, Error> {
        let path = store.path(source)?;
        let dir = parts_dir(&path);
        let prefix = format!("{}-{part} ", source.fingerprint());
        // The parts may be outside the directory that keeps their file private.
        store.create_dir(&dir, Some(privacy::PRIVATE_DIR))?;

        let mut completed = BTreeMap::new();
        for found in store.children(dir.clone())? {
            let found = found?;
            let Some(line) = found.path_suffix.strip_prefix(&prefix) else { continue };
            let Some((number, value)) = parse_manifest_line(line) else { continue };

            let offset = part.saturating_mul(number.into());
            let full_length = source.size.saturating_sub(offset).min(part);
            if found.length == full_length {
                completed.insert(number, value);
            }
        }

        Ok(Upload { store, path, dir, prefix, source: source.clone(), replaces, completed })
    }

    fn part_path(&self, number: u32, value: &ChainingValue) -> String {
        format!("{}/{}{}", self.dir, self.prefix, manifest_line(number, value).trim_end())
    }

    fn assemble(&self, values: &[ChainingValue]) -> Result<WriteOutcome, Error> {
        let client = &self.store.client;
        let whole = format!("{}/{}whole", self.dir, self.prefix);
        let parts: Vec<String> =
            (0..).zip(values).map(|(number, value)| self.part_path(number, value)).collect();
        let Some((first, others)) = parts.split_first() else { return Ok(WriteOutcome::Changed) };

        client.rename(first, &whole, true)?;
        let parts_per_request = (MAX_SOURCES_LEN / first.len()).max(1);
        for sources in others.chunks(parts_per_request) {
            client.run(&Operation::post("CONCAT", &whole).with("sources", sources.join(",")))?;
        }

        // The parts are outside a directory whose path has a comma, so it may not exist yet.
        if let Some((parent, _)) = self.path.rsplit_once('/')
            && parent.contains(',')
        {
            self.store.create_dir(parent, None)?;
        }

        // Publish last. No later attempt would look for the directory of a file that is up to date.
        let partial = super::partial_path(&self.path, &self.source);
        client.rename(&whole, &partial, true)?;
        self.store.delete_partial(&self.dir)?;

        let published = self.store.publish(&partial, &self.path, &self.source, self.replaces);
        self.store.discard_unless_published(&partial, &published);
        published
    }
}

/// Returns the directory for the parts of a file. It is next to the file, or else next to the first directory with
/// a comma in its name, because `CONCAT` takes a comma-separated list of paths.
fn parts_dir(path: &str) -> String {
    let before_comma = path.split(',').next().unwrap_or_default();
    let (parent, rest) = path.split_at(before_comma.rfind('/').map_or(0, |slash| slash + 1));
    format!("{parent}{}", walk::partial_name(rest.as_bytes(), PARTIAL_SUFFIX))
}

impl Parts for Upload<'_> {
    fn completed(&self) -> BTreeMap<u32, ChainingValue> {
        self.completed.clone()
    }

    fn put(&self, number: u32, bytes: &[u8], value: ChainingValue) -> Result<(), Error> {
        self.store.client.write(&self.part_path(number, &value), bytes, self.source.remote_mode())
    }

    fn finish(&self, values: &[ChainingValue], _: &blake3::Hash) -> Result<WriteOutcome, Error> {
        changed_if_overtaken(self.assemble(values))
    }
}
