//! Parses the descriptions of blobs: List Blobs, Get Blob Properties and Get Block List.
//!
//! Azure describes a blob with XML elements in a listing, and with headers in the response for a single blob.
//! `listed` and `described` turn these two forms into the same `Entry`, and return `None` for a malformed
//! response. The *origin*, the metadata in which Berth records which version of a source it has copied, goes
//! to `copied_from` instead of the user's metadata.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use roxmltree::Node;

use super::{RULES, UNFINISHED};
use crate::http::Response;
use crate::store::files::objects::properties::ORIGIN;
use crate::store::files::objects::xml::{self, child, children, text};
use crate::store::files::objects::{Page, decode_name, http_date, quoted};
use crate::store::{BlobType, Entry, EntryKind, Properties};

/// The metadata that marks an empty blob as a directory in Data Lake Storage and Hadoop.
const FOLDER: &str = "hdi_isfolder";
/// The entry of [`Properties::unsupported`] for a blob whose content is still being copied by the service.
const PENDING_COPY: &str = "pending copy";

/// Parses one page of a blob listing.
pub(super) fn page(body: &[u8]) -> Option<Page> {
    let document = xml::parse(body)?;
    let root = document.root_element();
    let entries = children(child(root, "Blobs")?, "Blob").map(listed).collect::<Option<_>>()?;
    Some(Page { entries, marker: text(root, "NextMarker").map(str::to_owned) })
}

/// Parses one `Blob` element of a listing.
fn listed(blob: Node<'_, '_>) -> Option<Entry> {
    let name = child(blob, "Name")?;
    let fields = child(blob, "Properties")?;
    let mut entry = match name.attribute("Encoded") {
        Some("true") => decode_name(name.text()?),
        _ => Entry::at(name.text()?.into()),
    };

    let field = |name: &str| text(fields, name).map(str::to_owned);
    entry.properties = Properties {
        content_type: field("Content-Type"),
        content_encoding: field("Content-Encoding"),
        content_disposition: field("Content-Disposition"),
        content_language: field("Content-Language"),
        cache_control: field("Cache-Control"),
        tier: field("AccessTier"),
        ..Properties::default()
    };

    for item in child(blob, "Metadata").iter().flat_map(Node::children).filter(Node::is_element) {
        let name = item.tag_name().name();
        let value = item.text().unwrap_or_default().to_owned();
        if name == "x-ms-invalid-name" {
            entry.properties.unsupported.push(format!("metadata `{value}`"));
        } else if name.strip_prefix(RULES.own_prefix) == Some(ORIGIN) {
            entry.copied_from = value;
        } else if !RULES.is_own(name) {
            entry.properties.metadata.insert(name.to_owned(), value);
        }
    }

    complete(entry, |field| text(fields, field.element))
}

/// Parses the response to Get Blob Properties for the blob `name`.
pub(super) fn described(name: &str, response: &Response) -> Option<Entry> {
    let entry = Entry {
        path: name.to_owned(),
        copied_from: RULES.own_value(response, ORIGIN).unwrap_or_default().to_owned(),
        properties: RULES.parse(response),
        ..Entry::default()
    };
    complete(entry, |field| response.header(field.header))
}

/// The names of a blob's property in a listing and in a response's headers.
struct Field {
    element: &'static str,
    header: &'static str,
}

/// Adds the system properties to an entry.
fn complete<'a>(mut entry: Entry, find: impl Fn(Field) -> Option<&'a str>) -> Option<Entry> {
    let get = |element, header| find(Field { element, header });
    entry.size = get("Content-Length", "content-length")?.parse().ok()?;
    entry.version = quoted(get("Etag", "etag")?);
    entry.modified = get("Last-Modified", "last-modified").and_then(http_date);

    let properties = &mut entry.properties;
    properties.md5 =
        get("Content-MD5", "content-md5").and_then(|md5| BASE64.decode(md5).ok()?.try_into().ok());
    // Only the number of tags is given. If there are any, fetching them takes another request.
    properties.is_partial = get("TagCount", "x-ms-tag-count").is_some_and(|count| count != "0");
    properties.blob_type = match get("BlobType", "x-ms-blob-type") {
        Some("AppendBlob") => BlobType::Append,
        Some("PageBlob") => BlobType::Page,
        _ => BlobType::Block,
    };

    // An inferred tier is just the account's default, and not a property to copy.
    if get("AccessTierInferred", "x-ms-access-tier-inferred") == Some("true") {
        properties.tier = None;
    }
    if get("Sealed", "x-ms-blob-sealed") == Some("true") {
        properties.unsupported.push("seal".to_owned());
    }

    // Copy Blob sets the metadata, including the origin, before it copies any data. Disregard the origin of a
    // pending or failed copy, which would otherwise look complete.
    match get("CopyStatus", "x-ms-copy-status") {
        None | Some("success") => {}
        Some(status) => {
            UNFINISHED.clone_into(&mut entry.copied_from);
            if status == "pending" {
                properties.unsupported.push(PENDING_COPY.to_owned());
            }
        }
    }

    let is_empty = entry.size == 0;
    let has_slash = entry.path.ends_with('/');
    if entry.is_file() && is_empty && has_folder_metadata(&entry) && !has_slash {
        entry.kind = EntryKind::Directory;
        entry.path.push('/');
    } else if is_empty && has_slash {
        // The slash already marks a directory. Drop the metadata, because `Azure::blob` takes it to mean that
        // the slash was added above and is not part of the blob's name.
        entry.properties.metadata.retain(|name, _| !name.eq_ignore_ascii_case(FOLDER));
    }
    Some(entry)
}

pub(super) fn is_pending_copy(entry: &Entry) -> bool {
    entry.properties.unsupported.iter().any(|name| name == PENDING_COPY)
}

pub(super) fn has_folder_metadata(entry: &Entry) -> bool {
    let mut metadata = entry.properties.metadata.iter();
    metadata.any(|(name, value)| name.eq_ignore_ascii_case(FOLDER) && value.eq_ignore_ascii_case("true"))
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) id: String,
    pub(super) size: u64,
    pub(super) is_committed: bool,
}

/// Returns a blob's committed blocks, followed by the uncommitted ones.
pub(super) fn blocks(body: &[u8]) -> Vec<Block> {
    let Some(document) = xml::parse(body) else { return Vec::new() };

    let mut blocks = Vec::new();
    for (list, is_committed) in [("CommittedBlocks", true), ("UncommittedBlocks", false)] {
        let nodes = children(document.root_element(), list).flat_map(|list| children(list, "Block"));
        blocks.extend(nodes.filter_map(|block| {
            let id = text(block, "Name")?.to_owned();
            let size = text(block, "Size")?.parse().ok()?;
            Some(Block { id, size, is_committed })
        }));
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(name: &str, properties: &str, metadata: &str) -> Entry {
        let text = format!(
            "\u{feff}<R><Blobs><Blob>{name}<Properties><Etag>0x8D</Etag>{properties}</Properties>\
             <Metadata>{metadata}</Metadata></Blob></Blobs><NextMarker/></R>"
        );
        page(text.as_bytes()).unwrap().entries.remove(0)
    }

    const EMPTY: &str = "<Content-Length>0</Content-Length>";

    #[test]
    fn decodes_names_and_isolates_invalid_ones() {
        assert_eq!(blob("<Name Encoded=\"true\">%C3%BC%08</Name>", EMPTY, "").path, "\u{fc}\u{8}");
        let invalid = blob("<Name Encoded=\"true\">%FF</Name>", EMPTY, "");
        assert!(matches!(invalid.kind, EntryKind::Unreadable { .. }));
    }

    #[test]
    fn only_successful_copy_keeps_its_origin() {
        let origin = |status: &str| {
            let properties = format!("{EMPTY}<CopyStatus>{status}</CopyStatus>");
            blob("<Name>a</Name>", &properties, "<berth_origin>0a</berth_origin>").copied_from
        };
        assert_eq!(
            ["success", "pending", "failed", "aborted"].map(origin),
            ["0a", UNFINISHED, UNFINISHED, UNFINISHED]
        );
    }
}
