//! Parses S3's listings of objects, uploads and parts.

use roxmltree::Node;

use crate::store::files::objects::xml::{self, children, text};
use crate::store::files::objects::{Page, decode_name, quoted};
use crate::store::{Entry, Properties};

/// Returns the S3 error code, or an empty string if the response is not an error.
pub(super) fn error_code(body: &[u8]) -> String {
    // A slow request is kept alive with white space, after which its body can still be an error.
    let is_error = body.windows(7).any(|part| part == b"<Error>" || part == b"<Error ");
    if is_error { xml::field(body, "Code").unwrap_or_else(|| "Unknown".to_owned()) } else { String::new() }
}

/// Returns a storage class unless it is the default.
pub(super) fn tier(class: Option<&str>) -> Option<String> {
    class.filter(|class| *class != "STANDARD").map(str::to_owned)
}

/// Parses one page of a ListObjectsV2 response.
pub(super) fn page(body: &[u8]) -> Option<Page> {
    let document = xml::parse(body)?;
    let root = document.root_element();
    // Not every service honors the request for encoded keys.
    let is_encoded = text(root, "EncodingType") == Some("url");
    let entries =
        children(root, "Contents").map(|object| entry(object, is_encoded)).collect::<Option<_>>()?;
    let marker = text(root, "NextContinuationToken").map(str::to_owned);

    // A truncated page without a token cannot be continued. Treat it as invalid, because it would otherwise
    // look like the last page.
    let is_cut_short = marker.is_none() && text(root, "IsTruncated") == Some("true");
    (!is_cut_short).then_some(Page { entries, marker })
}

fn entry(object: Node<'_, '_>, is_encoded: bool) -> Option<Entry> {
    let key = text(object, "Key")?;

    // S3 encodes keys as in a form: a space is `+`, and a plus sign is `%2B`.
    let named = if is_encoded { decode_name(&key.replace('+', " ")) } else { Entry::at(key.into()) };
    let tier = tier(text(object, "StorageClass"));
    Some(Entry {
        size: text(object, "Size")?.parse().ok()?,
        version: quoted(text(object, "ETag").unwrap_or_default()),
        modified: text(object, "LastModified").and_then(|time| time.parse().ok()),
        properties: Properties { tier, is_partial: true, ..Properties::default() },
        ..named
    })
}

/// Returns the IDs of the unfinished multipart uploads for `key`.
pub(super) fn uploads(body: &[u8], key: &str) -> Vec<String> {
    let Some(document) = xml::parse(body) else { return Vec::new() };
    let uploads = children(document.root_element(), "Upload").filter(|node| text(*node, "Key") == Some(key));
    uploads.filter_map(|upload| text(upload, "UploadId").map(str::to_owned)).collect()
}

/// An uploaded part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Part {
    /// The part number, from 1.
    pub(super) number: u32,
    pub(super) size: u64,
    pub(super) etag: String,
}

/// Returns the parts in a ListParts response.
pub(super) fn parts(body: &[u8]) -> Vec<Part> {
    let Some(document) = xml::parse(body) else { return Vec::new() };
    let part = |part| {
        let number = text(part, "PartNumber")?.parse().ok()?;
        let size = text(part, "Size")?.parse().ok()?;
        Some(Part { number, size, etag: quoted(text(part, "ETag")?) })
    };
    children(document.root_element(), "Part").filter_map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(more: &str) -> Option<Page> {
        let text = format!(
            "<R xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Contents><Key>a+b%2B%08</Key>\
             <ETag>&quot;0a&quot;</ETag><Size>7</Size></Contents>{more}</R>"
        );
        page(text.as_bytes())
    }

    #[test]
    fn decodes_keys_only_if_the_service_encoded_them() {
        assert_eq!(listing("<EncodingType>url</EncodingType>").unwrap().entries[0].path, "a b+\u{8}");
        assert_eq!(listing("").unwrap().entries[0].path, "a+b%2B%08");
    }

    #[test]
    fn rejects_truncated_listing_without_a_token() {
        assert_eq!(listing("<IsTruncated>true</IsTruncated>"), None);
    }

    #[test]
    fn finds_error_after_keep_alive_padding() {
        let body = format!("<?xml version=\"1.0\"?>{}<Error><Code>SlowDown</Code></Error>", " ".repeat(999));
        assert_eq!(error_code(body.as_bytes()), "SlowDown");
        assert_eq!(error_code(b"<CopyObjectResult/>"), "");
    }
}
