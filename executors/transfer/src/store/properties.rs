//! The properties of an object: everything that a store keeps besides its name and content.
//!
//! A file transfer carries them from source to destination in this store-independent form, and reports those
//! that the copy lacks. The comparison allows for the stores' different notations: Azure's tier `Cool` equals
//! S3's `STANDARD_IA`, and the metadata name `Build-ID` equals `build_id`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Property;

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
    #[serde(rename = "Block")]
    Block,
    #[serde(rename = "Append")]
    Append,
    #[serde(rename = "Page")]
    Page,
}

/// The properties that a [`Source`](super::Source) supplies and a [`Sink`](super::Sink) receives.
///
/// The markers of copied objects cover this JSON, so the fields must keep their order, and a new one must be omitted
/// while it has its default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Properties {
    #[serde(rename = "content_type")]
    pub content_type: Option<String>,
    #[serde(rename = "content_encoding")]
    pub content_encoding: Option<String>,
    #[serde(rename = "content_disposition")]
    pub content_disposition: Option<String>,
    #[serde(rename = "content_language")]
    pub content_language: Option<String>,
    #[serde(rename = "cache_control")]
    pub cache_control: Option<String>,
    /// User-defined metadata, without the entries that Berth adds for itself.
    #[serde(rename = "metadata")]
    pub metadata: BTreeMap<String, String>,
    #[serde(rename = "tags")]
    pub tags: BTreeMap<String, String>,
    /// The access tier or storage class in the source store's terms, unless it is the store's default.
    #[serde(rename = "tier")]
    pub tier: Option<String>,
    #[serde(rename = "blob_type")]
    pub blob_type: BlobType,
    /// The MD5 of the whole content, if the store knows it.
    #[serde(rename = "md5")]
    pub md5: Option<[u8; 16]>,
    /// Names of other things that the source has and no sink keeps, such as `extended attributes`.
    #[serde(rename = "unsupported")]
    pub unsupported: Vec<String>,
    /// The listing omits properties that can change without a new version.
    /// [`Source::properties`](super::Source::properties) returns them.
    #[serde(rename = "is_partial")]
    pub is_partial: bool,
}

impl Properties {
    pub fn is_empty(&self) -> bool {
        *self == Properties::default()
    }

    /// Returns `true` if the tier is one whose content must be restored before it can be read. Google's
    /// `ARCHIVE` is not.
    pub(crate) fn is_archived(&self) -> bool {
        matches!(self.tier.as_deref(), Some("Archive" | "GLACIER" | "DEEP_ARCHIVE"))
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

    /// Returns the metadata, except for the time and mode of a file.
    fn user_metadata(&self) -> impl Iterator<Item = (&String, &String)> {
        self.metadata.iter().filter(|(name, value)| !is_file_attribute(name, value))
    }

    /// Returns `true` if both have the same tier, in the terms of either store.
    fn has_same_tier(&self, other: &Properties) -> bool {
        let default_tier = TIERS[0].s3;
        let ours = self.tier.as_deref().unwrap_or(default_tier);
        let theirs = other.tier.as_deref().unwrap_or(default_tier);
        ours == theirs || TIERS.iter().any(|tier| tier.has_name(ours) && tier.has_name(theirs))
    }

    /// Names the properties that are lost if only the content of the file at `path` is kept. The MD5, and a
    /// content type that follows from the file name, can be derived again and do not count.
    pub fn names(&self, path: &str) -> Vec<Property> {
        let mut names = self.missing_in(&Properties::default(), path);

        // All metadata entries and tags are lost, so name each of the two categories once instead of every
        // key.
        for name in &mut names {
            match name {
                Property::MetadataEntry(_) => *name = Property::Metadata,
                Property::Tag(_) => *name = Property::Tags,
                _ => {}
            }
        }
        names.dedup();
        names
    }

    /// Returns the properties of the file at `path` that `copy` lacks or has with another value.
    pub(crate) fn missing_in(&self, copy: &Properties, path: &str) -> Vec<Property> {
        let content_type = self.content_type.as_ref().filter(|text| !is_implied(text, path));
        let headers = [
            ("content-type", content_type, &copy.content_type),
            ("content-encoding", self.content_encoding.as_ref(), &copy.content_encoding),
            ("content-disposition", self.content_disposition.as_ref(), &copy.content_disposition),
            ("content-language", self.content_language.as_ref(), &copy.content_language),
            ("cache-control", self.cache_control.as_ref(), &copy.cache_control),
        ];

        let mut missing = Vec::new();
        for (name, own, other) in headers {
            if own.is_some() && own != other.as_ref() {
                missing.push(Property::Header(name));
            }
        }

        for (name, value) in self.user_metadata() {
            let is_kept =
                copy.metadata.iter().any(|(other, kept)| kept == value && is_same_metadata_name(name, other));
            if !is_kept {
                missing.push(Property::MetadataEntry(name.clone()));
            }
        }

        for (key, value) in &self.tags {
            if copy.tags.get(key) != Some(value) {
                missing.push(Property::Tag(key.clone()));
            }
        }

        if self.tier.is_some() && !self.has_same_tier(copy) {
            missing.push(Property::Tier);
        }
        if self.blob_type != BlobType::Block && self.blob_type != copy.blob_type {
            missing.push(Property::BlobType);
        }
        missing
    }
}

/// Compares only letters and digits, because stores differ in the other characters that they allow in names.
fn is_same_metadata_name(one: &str, other: &str) -> bool {
    let letters = |name: &str| name.replace(|c: char| !c.is_ascii_alphanumeric(), "").to_ascii_lowercase();
    letters(one) == letters(other)
}

/// Returns `true` if an entry of an object's metadata is the time or mode of a file.
pub(super) fn is_file_attribute(name: &str, value: &str) -> bool {
    (name.eq_ignore_ascii_case(MTIME) && parse_time(value).is_some())
        || (name.eq_ignore_ascii_case(MODE) && parse_mode(value).is_some())
}

/// Parses RFC 3339, or seconds since the Unix epoch with an optional fraction.
fn parse_time(text: &str) -> Option<Timestamp> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }

    let (sign, seconds) = text.strip_prefix('-').map_or(("", text), |seconds| ("-", seconds));
    let is_number = seconds.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if !is_number {
        return None;
    }

    // Parsing it as an ISO 8601 duration keeps the nanoseconds, which a floating-point number would round.
    let since_epoch = format!("{sign}PT{seconds}S").parse().ok()?;
    Timestamp::from_duration(since_epoch).ok()
}

/// Parses the octal `st_mode` of a regular file, and returns its permission bits.
fn parse_mode(text: &str) -> Option<u32> {
    let mode = u32::from_str_radix(text, 8).ok()?;
    let file_type = mode & !0o7777;
    let permissions = mode & 0o777;
    (file_type == REGULAR_FILE).then_some(permissions)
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
