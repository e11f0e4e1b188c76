//! Reads the answers of the service.

use roxmltree::{Document, Node};

use super::{Entry, Page};
use crate::store::objects::child;

fn text_in(node: Node<'_, '_>, name: &str) -> Option<String> {
    child(node, name).map(|node| node.text().unwrap_or_default().to_owned())
}

/// The text of an element below the root.
pub(super) fn text(answer: &[u8], name: &str) -> Option<String> {
    text_in(Document::parse(std::str::from_utf8(answer).ok()?).ok()?.root_element(), name)
}

/// The service's own word for what is wrong; empty if nothing is.
pub(super) fn code(answer: &[u8]) -> String {
    let is_error = || answer.windows(6).take(200).any(|part| part == b"<Error");
    if is_error() { text(answer, "Code").unwrap_or_default() } else { String::new() }
}

/// A part of the list of a bucket's objects. The names of all of them begin with `prefix`, which is taken off.
pub(super) fn page(answer: &[u8], prefix: &str) -> Option<Page> {
    let document = Document::parse(std::str::from_utf8(answer).ok()?).ok()?;
    let root = document.root_element();
    let objects = root.children().filter(|node| node.tag_name().name() == "Contents");
    let entries = objects.map(|object| {
        let modified = text_in(object, "LastModified")?.parse::<jiff::Timestamp>().ok()?;
        Some(Entry {
            path: text_in(object, "Key")?.strip_prefix(prefix)?.to_owned(),
            size: text_in(object, "Size")?.parse().ok()?,
            version: text_in(object, "ETag")?,
            modified_ns: u64::try_from(modified.as_nanosecond()).ok()?,
            ..Entry::default()
        })
    });
    let entries = entries.collect::<Option<Vec<Entry>>>()?;
    Some(Page::new(entries, child(root, "NextContinuationToken")))
}

/// The id of the unfinished object of this name, the latest if there are several.
pub(super) fn upload(answer: &[u8], key: &str) -> Option<String> {
    let document = Document::parse(std::str::from_utf8(answer).ok()?).ok()?;
    let uploads = document.root_element().children().filter(|node| node.tag_name().name() == "Upload");
    let own = uploads.filter(|upload| text_in(*upload, "Key").as_deref() == Some(key));
    text_in(own.max_by_key(|upload| text_in(*upload, "Initiated"))?, "UploadId")
}

/// The entity tags of parts by their numbers.
pub(super) fn parts(answer: &[u8]) -> Vec<(u32, String)> {
    let Some(document) = std::str::from_utf8(answer).ok().and_then(|text| Document::parse(text).ok()) else {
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
    fn answers_are_read_whatever_their_name_space_is() {
        let list = b"<?xml version=\"1.0\"?><ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Contents><Key>in/a&amp;b</Key>\
            <LastModified>2026-12-22T03:12:40.000Z</LastModified><ETag>&quot;0a&quot;</ETag><Size>7</Size></Contents>\
            <Contents><Key>in/</Key><LastModified>2026-12-22T03:12:40.000Z</LastModified><ETag>x</ETag><Size>0</Size></Contents>\
            <NextContinuationToken>t</NextContinuationToken></ListBucketResult>";
        let page = page(list, "in/").unwrap();
        assert_eq!((page.entries.len(), page.marker.as_deref()), (1, Some("t")));
        assert_eq!((page.entries[0].path.as_str(), page.entries[0].version.as_str()), ("a&b", "\"0a\""));
        assert_eq!(code(b"<?xml version=\"1.0\"?>\n<Error><Code>SlowDown</Code></Error>"), "SlowDown");
        assert_eq!(code(list), "");
        let uploads = b"<R><Upload><Key>k2</Key><UploadId>1</UploadId></Upload><Upload><Key>k</Key><UploadId>2</UploadId>\
            <Initiated>2026-01-01</Initiated></Upload><Upload><Key>k</Key><UploadId>3</UploadId><Initiated>2026-01-02</Initiated></Upload></R>";
        assert_eq!(upload(uploads, "k").as_deref(), Some("3"));
        assert_eq!(
            parts(b"<R><Part><PartNumber>2</PartNumber><ETag>e</ETag></Part></R>"),
            [(2, "e".to_owned())]
        );
    }
}
