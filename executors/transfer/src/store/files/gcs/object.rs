//! The object resource (<https://cloud.google.com/storage/docs/json_api/v1/objects>), and its conversion from
//! and to an [`Entry`].

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize};

use super::RULES;
use crate::store::files::objects::properties::{BLAKE3, ORIGIN, Stored};
use crate::store::{Entry, Properties};

pub(super) const DEFAULT_CONTENT_TYPE: &str = "application/octet-stream";
/// The storage classes besides `STANDARD` and its older names.
const COLD_CLASSES: [&str; 3] = ["NEARLINE", "COLDLINE", "ARCHIVE"];

/// An object's description. An empty string means that a field is not set.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Object {
    pub(super) name: String,
    #[serde(default, skip_serializing, deserialize_with = "number_in_string")]
    pub(super) size: u64,
    #[serde(skip_serializing)]
    pub(super) generation: String,
    #[serde(default)]
    crc32c: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) storage_class: String,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    #[serde(flatten)]
    pub(super) content: ContentHeaders,
    #[serde(flatten, skip_serializing)]
    details: Details,
}

/// The properties that are HTTP headers in a download.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentHeaders {
    pub(super) content_type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_encoding: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_disposition: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    content_language: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cache_control: String,
}

/// The fields that are only ever read.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Details {
    /// When this generation was written. Unlike `updated`, it does not change with the storage class.
    time_created: String,
    md5_hash: String,
    custom_time: String,
    temporary_hold: bool,
    event_based_hold: bool,
    retention: Option<IgnoredAny>,
}

/// The two halves of an [`Entry::version`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Version<'a> {
    pub(super) generation: &'a str,
    pub(super) crc32c: Option<u32>,
}

impl Version<'_> {
    pub(super) fn of(entry: &Entry) -> Version<'_> {
        let (generation, crc32c) = entry.version.split_once('.').unwrap_or((&entry.version, ""));
        Version { generation, crc32c: decode(crc32c).map(u32::from_be_bytes) }
    }
}

impl Object {
    /// Describes an object without properties.
    pub(super) fn new(name: String, crc32c: u32) -> Object {
        let content = ContentHeaders { content_type: DEFAULT_CONTENT_TYPE.to_owned(), ..Default::default() };
        Object { name, crc32c: BASE64.encode(crc32c.to_be_bytes()), content, ..Object::default() }
    }

    /// Adds the properties of a copy, with its origin and the digest of its content.
    pub(super) fn with_properties(self, stored: Stored, digest: &blake3::Hash) -> Object {
        let Stored { properties, origin, .. } = stored;
        let mut metadata = properties.metadata;
        metadata.extend([RULES.own_header(ORIGIN, origin), RULES.own_header(BLAKE3, digest)]);
        let content = ContentHeaders {
            content_type: properties.content_type.unwrap_or(self.content.content_type),
            content_encoding: properties.content_encoding.unwrap_or_default(),
            content_disposition: properties.content_disposition.unwrap_or_default(),
            content_language: properties.content_language.unwrap_or_default(),
            cache_control: properties.cache_control.unwrap_or_default(),
        };
        Object { storage_class: properties.tier.unwrap_or_default(), metadata, content, ..self }
    }

    /// Returns the text that [`Version::of`] reads.
    pub(super) fn version(&self) -> String {
        format!("{}.{}", self.generation, self.crc32c)
    }

    pub(super) fn checksum(&self) -> Option<u32> {
        decode(&self.crc32c).map(u32::from_be_bytes)
    }

    /// Returns an entry whose path is the object's full name.
    pub(super) fn into_entry(self) -> Entry {
        let version = self.version();
        let Object { name, size, storage_class, mut metadata, content, details, .. } = self;

        let (origin_name, _) = RULES.own_header(ORIGIN, "");
        let copied_from = metadata.remove(&origin_name).unwrap_or_default();
        metadata.retain(|name, _| !RULES.is_own(name));

        let present = |text: String| Some(text).filter(|text| !text.is_empty());
        let properties = Properties {
            content_type: present(content.content_type),
            content_encoding: present(content.content_encoding),
            content_disposition: present(content.content_disposition),
            content_language: present(content.content_language),
            cache_control: present(content.cache_control),
            metadata,
            tier: Some(storage_class).filter(|class| COLD_CLASSES.contains(&class.as_str())),
            md5: decode(&details.md5_hash),
            unsupported: details.unsupported(),
            ..Properties::default()
        };

        let modified = details.time_created.parse().ok();
        Entry { path: name, size, version, modified, copied_from, properties, ..Entry::default() }
    }
}

impl Details {
    /// Names the properties that no destination keeps.
    fn unsupported(&self) -> Vec<String> {
        // fake-gcs-server reports the year 1 for an object without a custom time.
        let has_custom_time = !self.custom_time.is_empty() && !self.custom_time.starts_with("0001-");
        let present = [
            ("custom time", has_custom_time),
            ("object hold", self.temporary_hold || self.event_based_hold),
            ("object retention", self.retention.is_some()),
        ];
        present.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name.to_owned()).collect()
    }
}

fn decode<const N: usize>(base64: &str) -> Option<[u8; N]> {
    BASE64.decode(base64).ok()?.try_into().ok()
}

/// The API writes 64-bit numbers as strings.
fn number_in_string<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}
