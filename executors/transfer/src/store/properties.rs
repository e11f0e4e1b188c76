//! The properties of an object: everything that a store keeps besides its name and content.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Content types that stores assign when the writer gives none.
const DEFAULT_CONTENT_TYPES: [&str; 2] = ["application/octet-stream", "binary/octet-stream"];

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
}

impl Properties {
    pub fn is_empty(&self) -> bool {
        *self == Properties::default()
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
            ("metadata", !self.metadata.is_empty()),
            ("tags", !self.tags.is_empty()),
            ("tier", self.tier.is_some()),
            ("blob type", self.blob_type != BlobType::Block),
        ];
        present.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name.to_owned()).collect()
    }
}

/// Returns `true` if a content type says no more than the file name does.
fn is_implied(content_type: &str, path: &str) -> bool {
    let content_type = content_type.to_ascii_lowercase().replace(' ', "");
    let content_type = content_type.trim_end_matches(";charset=utf-8");
    content_type.is_empty()
        || DEFAULT_CONTENT_TYPES.contains(&content_type)
        || mime_guess::from_path(path).iter_raw().any(|guess| guess == content_type)
}
