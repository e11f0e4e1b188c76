//! The properties of an object: everything that a store keeps besides its name and content.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Content types that stores assign when the writer gives none.
const DEFAULT_CONTENT_TYPES: [&str; 2] = ["application/octet-stream", "binary/octet-stream"];
/// The metadata in which an object records the modification time and the mode of a file, as with rclone.
pub(super) const MTIME: &str = "mtime";
pub(super) const MODE: &str = "mode";
/// The file type in the `mode` of a regular file.
pub(super) const REGULAR_FILE: u32 = 0o100_000;

/// An Azure access tier, and the storage classes of S3 and Google Cloud Storage, that correspond to each other.
pub(super) struct Tier {
    pub(super) azure: &'static str,
    pub(super) s3: &'static str,
    pub(super) gcs: &'static str,
}

impl Tier {
    pub(super) fn has_name(&self, name: &str) -> bool {
        [self.azure, self.s3, self.gcs].contains(&name)
    }
}

pub(super) const TIERS: [Tier; 5] = [
    Tier { azure: "Hot", s3: "STANDARD", gcs: "STANDARD" },
    Tier { azure: "Cool", s3: "STANDARD_IA", gcs: "NEARLINE" },
    Tier { azure: "Cold", s3: "GLACIER_IR", gcs: "COLDLINE" },
    Tier { azure: "Archive", s3: "DEEP_ARCHIVE", gcs: "ARCHIVE" },
    Tier { azure: "Archive", s3: "GLACIER", gcs: "ARCHIVE" },
];

/// The type of an Azure blob. Objects in other stores are like block blobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum BlobType {
    #[default]
    Block,
    Append,
    Page,
}

/// The properties that a [`Source`](super::Source) supplies and a [`Sink`](super::Sink) receives.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Properties {
    pub content_type: Option<String>,
    pub content_encoding: Option<String>,
    pub content_disposition: Option<String>,
    pub content_language: Option<String>,
    pub cache_control: Option<String>,
    /// User-defined metadata, without the entries that Berth adds for itself.
    pub metadata: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    /// The access tier or storage class in the source store's terms, unless it is the store's default.
    pub tier: Option<String>,
    pub blob_type: BlobType,
    /// The MD5 of the whole content, if the store knows it.
    pub md5: Option<[u8; 16]>,
    /// Names of other things that the source has and no sink keeps, such as `extended attributes`.
    pub unsupported: Vec<String>,
    /// The listing omits properties that can change without a new version.
    /// [`Source::properties`](super::Source::properties) returns them.
    pub is_partial: bool,
}

impl Properties {
    pub fn is_empty(&self) -> bool {
        *self == Properties::default()
    }

    /// Returns the modification time of the file that the object was made from.
    pub(super) fn recorded_time(&self) -> Option<Timestamp> {
        parse_time(self.metadata_value(MTIME)?)
    }

    /// Returns the permission bits of the file that the object was made from, without setuid and the like.
    pub(super) fn recorded_mode(&self) -> Option<u32> {
        parse_mode(self.metadata_value(MODE)?)
    }

    fn metadata_value(&self, name: &str) -> Option<&str> {
        self.metadata.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns the values of the metadata, except for the time and mode of a file.
    pub(crate) fn user_metadata(&self) -> impl Iterator<Item = &String> {
        self.metadata.iter().filter(|(name, value)| !is_file_attribute(name, value)).map(|(_, value)| value)
    }

    /// Returns `true` if both have the same tier, in the terms of either store.
    pub(crate) fn has_same_tier(&self, other: &Properties) -> bool {
        let names = [self, other].map(|properties| properties.tier.as_deref().unwrap_or(TIERS[0].s3));
        names[0] == names[1] || TIERS.iter().any(|tier| names.iter().all(|name| tier.has_name(name)))
    }

    /// Names the properties that are lost if only the content of the file at `path` is kept. The MD5, and a
    /// content type that follows from the file name, can be derived again and do not count.
    pub fn names(&self, path: &str) -> Vec<String> {
        let has_content_type = self.content_type.as_deref().is_some_and(|text| !is_implied(text, path));
        let present = [
            ("content type", has_content_type),
            ("content encoding", self.content_encoding.is_some()),
            ("content disposition", self.content_disposition.is_some()),
            ("content language", self.content_language.is_some()),
            ("cache control", self.cache_control.is_some()),
            ("metadata", self.user_metadata().next().is_some()),
            ("tags", !self.tags.is_empty()),
            ("tier", self.tier.is_some()),
            ("blob type", self.blob_type != BlobType::Block),
        ];
        present.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name.to_owned()).collect()
    }
}

/// Returns `true` if an entry of an object's metadata is the time or mode of a file.
pub(super) fn is_file_attribute(name: &str, value: &str) -> bool {
    (name.eq_ignore_ascii_case(MTIME) && parse_time(value).is_some())
        || (name.eq_ignore_ascii_case(MODE) && parse_mode(value).is_some())
}

/// Parses RFC 3339, or seconds since the Unix epoch with an optional fraction.
fn parse_time(text: &str) -> Option<Timestamp> {
    let from_seconds = || {
        let (sign, seconds) = text.strip_prefix('-').map_or(("", text), |seconds| ("-", seconds));
        let is_number = seconds.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        Timestamp::from_duration(format!("{sign}PT{seconds}S").parse().ok().filter(|_| is_number)?).ok()
    };
    text.parse().ok().or_else(from_seconds)
}

fn parse_mode(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 8).ok().filter(|mode| mode & !0o7777 == REGULAR_FILE).map(|mode| mode & 0o777)
}

/// Returns `true` if a content type says no more than the file name does.
fn is_implied(content_type: &str, path: &str) -> bool {
    let content_type = content_type.to_ascii_lowercase().replace(' ', "");
    let content_type = content_type.trim_end_matches(";charset=utf-8");
    content_type.is_empty()
        || DEFAULT_CONTENT_TYPES.contains(&content_type)
        || mime_guess::from_path(path).iter_raw().any(|guess| guess == content_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_file_attributes_in_metadata() {
        assert_eq!(parse_time("1000000000.5"), parse_time("2001-09-09T01:46:40.500000000Z"));
        assert_eq!(parse_time("-1.25"), Timestamp::from_millisecond(-1250).ok());
        assert_eq!(parse_mode("104755"), Some(0o755));
        assert!(!is_file_attribute("mode", "1") && !is_file_attribute("mtime", "1H2"));
    }
}
