//! Parses S3's XML responses.

use roxmltree::{Document, Node};

use super::{Entry, Page};
use crate::store::objects::child;

fn text_in(node: Node<'_, '_>, name: &str) -> Option<String> {
    child(node, name).map(|node| node.text().unwrap_or_default().to_owned())
}

/// Returns the text of a child of the root element.
pub(super) fn text(body: &[u8], name: &str) -> Option<String> {
    text_in(Document::parse(std::str::from_utf8(body).ok()?).ok()?.root_element(), name)
}

/// Returns the S3 error code, or an empty string if the response is not an error.
pub(super) fn error_code(body: &[u8]) -> String {
    let is_error = || body.windows(6).take(200).any(|part| part == b"<Error");
    if is_error() { text(body, "Code").unwrap_or_default() } else { String::new() }
}

/// Parses one page of a ListObjectsV2 response and strips `prefix` from the keys.
pub(super) fn page(body: &[u8], prefix: &str) -> Option<Page> {
    let document = Document::parse(std::str::from_utf8(body).ok()?).ok()?;
    let root = document.root_element();
    let objects = root.children().filter(|node| node.tag_name().name() == "Contents");
    let entries = objects.map(|object| {
        let modified = text_in(object, "LastModified")?.parse::<jiff::Timestamp>().ok()?;
        Some(Entry {
            path: text_in(object, "Key")?.strip_prefix(prefix)?.to_owned(),
            size: text_in(object, "Size")?.parse().ok()?,
            version: text_in(object, "ETag")?,
            modified: Some(modified),
            ..Entry::default()
        })
    });
    let entries = entries.collect::<Option<Vec<Entry>>>()?;
    Some(Page::new(entries, child(root, "NextContinuationToken")))
}

/// Returns the ID of the latest unfinished multipart upload for `key`.
pub(super) fn upload(body: &[u8], key: &str) -> Option<String> {
    let document = Document::parse(std::str::from_utf8(body).ok()?).ok()?;
    let uploads = document.root_element().children().filter(|node| node.tag_name().name() == "Upload");
    let matching = uploads.filter(|upload| text_in(*upload, "Key").as_deref() == Some(key));
    text_in(matching.max_by_key(|upload| text_in(*upload, "Initiated"))?, "UploadId")
}

/// Returns the part numbers and ETags in a ListParts response.
pub(super) fn parts(body: &[u8]) -> Vec<(u32, String)> {
    let Some(document) = std::str::from_utf8(body).ok().and_then(|text| Document::parse(text).ok()) else {
        return Vec::new();
    };
    let parts = document.root_element().children().filter(|node| node.tag_name().name() == "Part");
    parts
        .filter_map(|part| Some((text_in(part, "PartNumber")?.parse().ok()?, text_in(part, "ETag")?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_responses_in_any_xml_namespace() {
        let list = b"<?xml version=\"1.0\"?><ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Contents><Key>in/a&amp;b</Key>\
            <LastModified>2026-12-22T03:12:40.000Z</LastModified><ETag>&quot;0a&quot;</ETag><Size>7</Size></Contents>\
            <Contents><Key>in/</Key><LastModified>2026-12-22T03:12:40.000Z</LastModified><ETag>x</ETag><Size>0</Size></Contents>\
            <NextContinuationToken>t</NextContinuationToken></ListBucketResult>";
        let page = page(list, "in/").unwrap();
        assert_eq!((page.entries.len(), page.marker.as_deref()), (1, Some("t")));
        assert_eq!((page.entries[0].path.as_str(), page.entries[0].version.as_str()), ("a&b", "\"0a\""));
        assert_eq!(error_code(b"<?xml version=\"1.0\"?>\n<Error><Code>SlowDown</Code></Error>"), "SlowDown");
        assert_eq!(error_code(list), "");
        let uploads = b"<R><Upload><Key>k2</Key><UploadId>1</UploadId></Upload><Upload><Key>k</Key><UploadId>2</UploadId>\
            <Initiated>2026-01-01</Initiated></Upload><Upload><Key>k</Key><UploadId>3</UploadId><Initiated>2026-01-02</Initiated></Upload></R>";
        assert_eq!(upload(uploads, "k").as_deref(), Some("3"));
        assert_eq!(
            parts(b"<R><Part><PartNumber>2</PartNumber><ETag>e</ETag></Part></R>"),
            [(2, "e".to_owned())]
        );
    }
}
