//! Parses List Blobs and Get Block List responses.

use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

use super::{Entry, Page};
use crate::store::objects::child;

/// Parses one page of a blob listing and strips `prefix` from the names. Directory placeholder blobs are
/// omitted.
pub(super) fn page(text: &[u8], prefix: &str) -> Option<Page> {
    let text = std::str::from_utf8(text).ok()?.trim_start_matches('\u{feff}');
    let document = Document::parse(text).ok()?;
    let blobs = child(document.root_element(), "Blobs")?.children().filter(|node| node.has_tag_name("Blob"));
    let entries = blobs.map(|blob| entry(blob, prefix)).collect::<Option<Vec<_>>>()?;
    Some(Page::new(entries, child(document.root_element(), "NextMarker")))
}

fn entry(blob: Node<'_, '_>, prefix: &str) -> Option<Entry> {
    let text =
        |node: Node<'_, '_>, name: &str| child(node, name).and_then(|node| node.text()).map(str::to_owned);
    let name = child(blob, "Name")?;
    let name = match name.attribute("Encoded") {
        Some("true") => percent_decode_str(name.text()?).decode_utf8().ok()?.into_owned(),
        _ => name.text()?.to_owned(),
    };
    let properties = child(blob, "Properties")?;
    let is_dir = child(blob, "Metadata").and_then(|metadata| text(metadata, "hdi_isfolder")).is_some();
    let modified = text(properties, "Last-Modified")
        .and_then(|text| Some(jiff::fmt::rfc2822::parse(&text).ok()?.timestamp()));
    Some(Entry {
        path: if is_dir { String::new() } else { name.strip_prefix(prefix)?.to_owned() },
        size: text(properties, "Content-Length")?.parse().ok()?,
        version: text(properties, "Etag").map(|etag| quoted(&etag))?,
        modified,
        copied_from: child(blob, "Metadata")
            .and_then(|metadata| text(metadata, "berth_origin"))
            .unwrap_or_default(),
        ..Entry::default()
    })
}

/// Quotes an ETag. Listings omit the quotes that conditional headers require.
fn quoted(etag: &str) -> String {
    if etag.starts_with('"') { etag.to_owned() } else { format!("\"{etag}\"") }
}

/// Block IDs and sizes.
type Blocks = Vec<(String, u64)>;

/// Returns a blob's committed and uncommitted blocks.
pub(super) fn blocks(text: &[u8]) -> (Blocks, Blocks) {
    let text = String::from_utf8_lossy(text);
    let Ok(document) = Document::parse(text.trim_start_matches('\u{feff}')) else {
        return Default::default();
    };
    let below = |name: &str| child(document.root_element(), name).map(blocks_of).unwrap_or_default();
    (below("CommittedBlocks"), below("UncommittedBlocks"))
}

fn blocks_of(list: Node<'_, '_>) -> Blocks {
    let blocks = list.children().filter(|node| node.has_tag_name("Block"));
    let read = |block: Node<'_, '_>| {
        let name = child(block, "Name")?.text()?.to_owned();
        Some((name, child(block, "Size")?.text()?.parse().ok()?))
    };
    blocks.filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_listing_page_with_metadata() {
        let text = "\u{feff}<?xml version=\"1.0\" encoding=\"utf-8\"?><EnumerationResults><Blobs>\
            <Blob><Name>in/a &amp; b.csv</Name><Properties><Last-Modified>Tue, 22 Dec 2026 03:12:40 GMT</Last-Modified>\
            <Etag>0x8D</Etag><Content-Length>7</Content-Length></Properties><Metadata><berth_origin>0a</berth_origin></Metadata></Blob>\
            <Blob><Name Encoded=\"true\">in/%FF%20</Name><Properties><Etag>x</Etag><Content-Length>0</Content-Length></Properties></Blob>\
            </Blobs><NextMarker>2!8</NextMarker></EnumerationResults>";
        assert_eq!(page(text.as_bytes(), "in/"), None, "the name is not valid UTF-8");
        let read = page(text.replace("%FF", "%C3%BC").as_bytes(), "in/").unwrap();
        let first = Entry {
            path: "a & b.csv".into(),
            size: 7,
            version: "\"0x8D\"".into(),
            modified: jiff::Timestamp::from_second(1_797_909_160).ok(),
            copied_from: "0a".into(),
            ..Entry::default()
        };
        assert_eq!(read.entries[0], first);
        assert_eq!((read.entries[1].path.as_str(), read.marker.as_deref()), ("\u{fc} ", Some("2!8")));
    }

    #[test]
    fn parses_blocks_with_sizes() {
        let text = b"<BlockList><UncommittedBlocks><Block><Name>QQ==</Name><Size>5</Size></Block></UncommittedBlocks></BlockList>";
        assert_eq!(blocks(text), (Vec::new(), vec![("QQ==".to_owned(), 5)]));
        assert_eq!(blocks(b""), Default::default());
    }
}
