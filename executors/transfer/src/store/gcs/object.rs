//! The object resource (<https://cloud.google.com/storage/docs/json_api/v1/objects>), and its conversion from
//! and to an [`Entry`].

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Kind};
use crate::store::{Entry, EntryKind, Properties};

/// The metadata entry with the fingerprint of the source.
const ORIGIN: &str = "berth_origin";
/// The metadata entry with the BLAKE3 digest of the content.
const DIGEST: &str = "berth_blake3";
pub(super) const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";
/// The storage classes besides `STANDARD` and its older names.
const COLD_CLASSES: [&str; 3] = ["NEARLINE", "COLDLINE", "ARCHIVE"];

/// An object's description. The API writes 64-bit numbers as strings.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Object {
    pub(super) name: String,
    #[serde(skip_serializing)]
    pub(super) size: String,
    #[serde(skip_serializing)]
    pub(super) generation: String,
    #[serde(skip_serializing)]
    metageneration: String,
    #[serde(skip_serializing)]
    updated: String,
    #[serde(skip_serializing)]
    custom_time: String,
    #[serde(skip_serializing)]
    md5_hash: String,
    crc32c: String,
    pub(super) content_type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_encoding: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_disposition: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_language: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cache_control: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) storage_class: String,
    metadata: BTreeMap<String, String>,
}

impl Object {
    /// Describes an object without properties.
    pub(super) fn plain(name: String, crc32c: u32) -> Object {
        let (crc32c, content_type) = (BASE64.encode(crc32c.to_be_bytes()), DEFAULT_CONTENT_TYPE.to_owned());
        Object { name, crc32c, content_type, ..Object::default() }
    }

    /// Describes the copy of `source`, given the checksums of its content.
    pub(super) fn copy_of(source: &Entry, name: String, digest: &blake3::Hash, crc32c: u32) -> Object {
        let properties = source.properties.clone();
        let guessed_type = || mime_guess::from_path(&source.path).first_or_octet_stream().to_string();
        let mut metadata = properties.metadata;
        metadata.insert(ORIGIN.to_owned(), source.fingerprint());
        metadata.insert(DIGEST.to_owned(), digest.to_hex().to_string());
        Object {
            content_type: properties.content_type.unwrap_or_else(guessed_type),
            content_encoding: properties.content_encoding.unwrap_or_default(),
            content_disposition: properties.content_disposition.unwrap_or_default(),
            content_language: properties.content_language.unwrap_or_default(),
            cache_control: properties.cache_control.unwrap_or_default(),
            storage_class: storage_class(source).unwrap_or_default().to_owned(),
            metadata,
            ..Object::plain(name, crc32c)
        }
    }

    /// Returns a value that changes with the content and with the properties.
    pub(super) fn version(&self) -> String {
        format!("{}.{}", self.generation, self.metageneration)
    }

    pub(super) fn checksum(&self) -> Option<u32> {
        decode_crc32c(&self.crc32c)
    }

    /// Converts an object whose name starts with `prefix`.
    pub(super) fn into_entry(mut self, prefix: &str) -> Result<Entry, Error> {
        let (Some(path), Ok(size)) = (self.name.strip_prefix(prefix), self.size.parse()) else {
            let message = format!("cannot list {:?}: the service's description of it is invalid", self.name);
            return Err(Error::new(Kind::Unavailable, message));
        };
        let (kind, size) = match (self.name.ends_with('/'), size) {
            (false, size) => (EntryKind::File, size),
            (true, 0) => (EntryKind::Directory, 0),
            (true, _) => (EntryKind::Unreadable { reason: "it has content, but a directory's name".into() }, 0),
        };
        self.metadata.remove(DIGEST);
        Ok(Entry {
            path: path.to_owned(),
            kind,
            size,
            version: self.version(),
            modified: self.updated.parse().ok(),
            copied_from: self.metadata.remove(ORIGIN).unwrap_or_default(),
            properties: self.into_properties(),
            ..Entry::default()
        })
    }

    fn into_properties(self) -> Properties {
        let present = |text: String| Some(text).filter(|text| !text.is_empty());
        let has_custom_time = self.custom_time.parse::<jiff::Timestamp>().is_ok_and(|time| time.as_second() > 0);
        Properties {
            content_type: present(self.content_type),
            content_encoding: present(self.content_encoding),
            content_disposition: present(self.content_disposition),
            content_language: present(self.content_language),
            cache_control: present(self.cache_control),
            metadata: self.metadata,
            tier: Some(self.storage_class).filter(|class| COLD_CLASSES.contains(&class.as_str())),
            md5: BASE64.decode(self.md5_hash).ok().and_then(|md5| md5.try_into().ok()),
            unsupported: has_custom_time.then(|| "custom time".to_owned()).into_iter().collect(),
            ..Properties::default()
        }
    }
}

/// Returns the generation of an entry that this store has listed.
pub(super) fn generation_of(entry: &Entry) -> &str {
    entry.version.split('.').next().unwrap_or_default()
}

/// Returns the storage class that corresponds to the tier of `source`. Tiers of other stores have none.
pub(super) fn storage_class(source: &Entry) -> Option<&str> {
    source.properties.tier.as_deref().filter(|tier| COLD_CLASSES.contains(tier))
}

pub(super) fn decode_crc32c(text: &str) -> Option<u32> {
    BASE64.decode(text).ok()?.try_into().ok().map(u32::from_be_bytes)
}
