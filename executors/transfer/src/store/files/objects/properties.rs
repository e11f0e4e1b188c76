//! Translates the properties of an object to what a service accepts, and to and from HTTP headers.
//!
//! Properties are content headers, user metadata, tags and the storage tier. Each service describes its
//! limits in a `PropertyRules`. Before a write, `translate` drops or renames what does not fit, and returns
//! each such change as a `Loss` for the transfer's report.
//!
//! It also computes the origin, a metadata entry that identifies the source's version and properties. A later
//! transfer copies the object again if the origin differs. The order of the steps in `translate` therefore
//! matters: only the properties that are set before the hash is taken can cause another copy.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use percent_encoding::utf8_percent_encode;

use super::{HeaderList, IN_QUERY};
use crate::http::Response;
use crate::store::properties::{MODE, MTIME, REGULAR_FILE, is_file_attribute};
use crate::store::{BlobType, Entry, Loss, Properties, Property};

/// The metadata that Berth adds, without the prefix `berth_` or `berth-`.
pub(in crate::store) const ORIGIN: &str = "origin";
pub(in crate::store) const BLAKE3: &str = "blake3";
pub(in crate::store) const PART_SIZE: &str = "part";
/// Bytes of a service's metadata limit that are reserved for those entries.
const OWN_METADATA_SIZE: usize = 128;
/// Number of hexadecimal digits that stand for the properties in [`Stored::origin`].
const ORIGIN_DIGEST_DIGITS: usize = 16;

/// How a service stores properties.
#[derive(Debug)]
pub(in crate::store) struct PropertyRules {
    pub(in crate::store) metadata_prefix: &'static str,
    /// The prefix of the names of Berth's own metadata.
    pub(in crate::store) own_prefix: &'static str,
    /// What precedes `content-type` and similar names in the headers of a write.
    pub(in crate::store) content_prefix: &'static str,
    pub(in crate::store) tags_header: &'static str,
    pub(in crate::store) tier_header: &'static str,
    /// Maximum total length of metadata names and values, in bytes.
    pub(in crate::store) max_metadata_size: usize,
    /// Returns the closest valid metadata name.
    pub(in crate::store) metadata_name: fn(&str) -> String,
    pub(in crate::store) is_header_char: fn(char) -> bool,
    pub(in crate::store) is_tag_char: fn(char) -> bool,
    /// Returns the service's equivalent of any service's tier.
    pub(in crate::store) tier: fn(&str) -> Option<&str>,
    /// Formats the metadata `mtime` as rclone does for this service.
    pub(in crate::store) format_mtime: fn(Timestamp) -> String,
    pub(in crate::store) has_blob_types: bool,
}

/// What a destination has turned out not to accept.
#[derive(Debug, Clone, Default)]
pub(super) struct Refused {
    pub(super) tags: Option<TagRefusal>,
    pub(super) tiers: BTreeSet<String>,
}

/// Why a destination does not accept tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TagRefusal {
    /// The credentials lack a permission, which the next run may have.
    Forbidden,
    /// The service has no tags, so writing the object again would not help.
    Unsupported,
}

/// The properties that a destination stores for a file.
#[derive(Debug, Clone)]
pub(in crate::store) struct Stored {
    pub(in crate::store) properties: Properties,
    /// Identifies the source's version and these properties, except for the tier. It starts with the source's
    /// fingerprint.
    pub(in crate::store) origin: String,
    /// What the source has beyond these properties.
    pub(in crate::store) losses: Vec<Loss>,
}

/// Returns the properties that are standard HTTP headers, with their names.
fn content_fields(properties: &mut Properties) -> [(&'static str, &mut Option<String>); 5] {
    [
        ("content-type", &mut properties.content_type),
        ("content-encoding", &mut properties.content_encoding),
        ("content-disposition", &mut properties.content_disposition),
        ("content-language", &mut properties.content_language),
        ("cache-control", &mut properties.cache_control),
    ]
}

impl PropertyRules {
    /// Decides what to store for `source`.
    pub(super) fn translate(&self, source: &Entry, refused: &Refused) -> Stored {
        let mut losses = Vec::new();
        let mut properties = Properties {
            metadata: self.metadata(source, &mut losses),
            tags: self.tags(&source.properties, refused, &mut losses),
            tier: None,
            md5: None,
            unsupported: Vec::new(),
            is_partial: false,
            ..source.properties.clone()
        };

        for (name, value) in content_fields(&mut properties) {
            if value.as_ref().is_some_and(|text| !text.chars().all(self.is_header_char)) {
                *value = None;
                losses.push(Loss::Property(Property::Header(name)));
            }
        }
        if !self.has_blob_types && properties.blob_type != BlobType::Block {
            properties.blob_type = BlobType::Block;
            losses.push(Loss::Property(Property::BlobType));
        }

        let mut described = serde_json::to_vec(&properties).unwrap_or_default();
        // Without this marker, a copy whose tags the service did not support would have the same origin as
        // one made before the source had tags. A later run keeps the former, but must replace the latter.
        if refused.tags == Some(TagRefusal::Unsupported) && !source.properties.tags.is_empty() {
            described.extend_from_slice(b"tags are unsupported");
        }
        let digest = blake3::hash(&described);
        let origin = format!("{}-{}", source.fingerprint(), &digest.to_hex()[..ORIGIN_DIGEST_DIGITS]);

        // Lifecycle rules change the tier as an object ages, so it is no part of the origin.
        if let Some(tier) = &source.properties.tier {
            let equivalent = (self.tier)(tier).filter(|tier| !refused.tiers.contains(*tier));
            properties.tier = equivalent.map(str::to_owned);
            if equivalent.is_none() {
                losses.push(Loss::Tier(tier.clone()));
            }
        }

        // What follows is derived from the name and the version, and so is no part of the origin.
        if properties.content_type.is_none() {
            // Some services would otherwise guess a type from the content.
            properties.content_type =
                Some(mime_guess::from_path(&source.path).first_or_octet_stream().to_string());
        }
        self.add_file_attributes(source, &mut properties.metadata);
        Stored { properties, origin, losses }
    }

    /// Returns the metadata entries that the service can store, under names that it accepts. An entry is
    /// dropped if its new name collides with another, it exceeds the size limit, or a header cannot carry its
    /// value.
    fn metadata(&self, source: &Entry, losses: &mut Vec<Loss>) -> BTreeMap<String, String> {
        let wanted = &source.properties.metadata;
        let mut kept = BTreeMap::new();
        let mut room = self.max_metadata_size - OWN_METADATA_SIZE;

        for (name, value) in wanted {
            let valid = (self.metadata_name)(name);
            let is_taken = valid != *name && (wanted.contains_key(&valid) || kept.contains_key(&valid));
            let size = valid.len() + value.len();
            if is_taken || size > room || !value.chars().all(self.is_header_char) {
                losses.push(Loss::Property(Property::MetadataEntry(name.clone())));
                continue;
            }

            if valid != *name && !is_file_attribute(name, value) {
                losses.push(Loss::Other(format!("metadata name `{name}` (now `{valid}`)")));
            }
            room -= size;
            kept.insert(valid, value.clone());
        }
        kept
    }

    /// Records the time and mode of a source that is a file in a file system.
    fn add_file_attributes(&self, source: &Entry, metadata: &mut BTreeMap<String, String>) {
        let Some(mode) = source.mode else { return };
        metadata.entry(MODE.to_owned()).or_insert_with(|| format!("{:o}", REGULAR_FILE | mode));
        if let Some(modified) = source.modified {
            metadata.entry(MTIME.to_owned()).or_insert_with(|| (self.format_mtime)(modified));
        }
    }

    fn tags(
        &self,
        source: &Properties,
        refused: &Refused,
        losses: &mut Vec<Loss>,
    ) -> BTreeMap<String, String> {
        let mut tags = source.tags.clone();
        if refused.tags.is_some() && !tags.is_empty() {
            tags.clear();
            losses.push(Loss::RefusedTags);
        }

        tags.retain(|key, value| {
            let is_valid = key.chars().chain(value.chars()).all(self.is_tag_char);
            if !is_valid {
                losses.push(Loss::Property(Property::Tag(key.clone())));
            }
            is_valid
        });
        tags
    }

    /// Returns the headers that give a new object its properties.
    pub(in crate::store) fn headers(&self, stored: &Stored) -> HeaderList {
        let properties = &stored.properties;
        let mut headers = self.metadata_headers(properties);
        headers.push(self.own_header(ORIGIN, &stored.origin));
        headers.extend(self.content_headers(properties));

        if !properties.tags.is_empty() {
            let encode = |text| utf8_percent_encode(text, IN_QUERY);
            let tags =
                properties.tags.iter().map(|(key, value)| format!("{}={}", encode(key), encode(value)));
            headers.push((self.tags_header.to_owned(), tags.collect::<Vec<_>>().join("&")));
        }
        if let Some(tier) = &properties.tier {
            headers.push((self.tier_header.to_owned(), tier.clone()));
        }
        headers
    }

    fn content_headers(&self, properties: &Properties) -> HeaderList {
        let header = |(name, value): (&str, &mut Option<String>)| {
            Some((format!("{}{name}", self.content_prefix), value.take()?))
        };
        content_fields(&mut properties.clone()).into_iter().filter_map(header).collect()
    }

    pub(in crate::store) fn metadata_headers(&self, properties: &Properties) -> HeaderList {
        let header =
            |(name, value): (&String, &String)| (format!("{}{name}", self.metadata_prefix), value.clone());
        properties.metadata.iter().map(header).collect()
    }

    /// Returns the header for one entry of Berth's own metadata.
    pub(in crate::store) fn own_header(&self, name: &str, value: impl ToString) -> (String, String) {
        (format!("{}{}{name}", self.metadata_prefix, self.own_prefix), value.to_string())
    }

    /// Returns an entry of Berth's own metadata from the response to a GET or HEAD request.
    pub(in crate::store) fn own_value<'a>(&self, response: &'a Response, name: &str) -> Option<&'a str> {
        response.header(&self.own_header(name, "").0)
    }

    /// Returns `true` if a metadata name is one of Berth's own.
    pub(in crate::store) fn is_own(&self, name: &str) -> bool {
        name.strip_prefix(self.own_prefix).is_some_and(|name| [ORIGIN, BLAKE3, PART_SIZE].contains(&name))
    }

    /// Reads the content headers, metadata and tier from the response to a GET or HEAD request.
    pub(in crate::store) fn parse(&self, response: &Response) -> Properties {
        let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let get = |name: &str| response.headers.get(name).filter(|value| !value.is_empty()).map(text);

        let mut properties = Properties { tier: get(self.tier_header), ..Properties::default() };
        for (name, value) in content_fields(&mut properties) {
            *value = get(name);
        }

        for header in response.headers.keys() {
            let Some(name) = header.as_str().strip_prefix(self.metadata_prefix) else { continue };
            if !self.is_own(name) {
                let values: Vec<String> = response.headers.get_all(header).iter().map(text).collect();
                properties.metadata.insert(name.to_owned(), values.join(","));
            }
        }
        properties
    }
}
