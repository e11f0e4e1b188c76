//! Decodes a page. The order of precedence is that of the HTML Standard's [encoding sniffing algorithm].
//!
//! [encoding sniffing algorithm]: https://html.spec.whatwg.org/multipage/parsing.html#encoding-sniffing-algorithm

use std::borrow::Cow;

use dom_query::{Document, Selection};
use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

/// Number of bytes that are searched for a `meta` element. The standard requires it within the first 1,024, but
/// browsers also honor later ones.
const PRESCAN_BYTES: usize = 8 << 10;

pub(super) struct Decoded<'a> {
    pub(super) text: Cow<'a, str>,
    /// The page declares no encoding and is not valid UTF-8.
    pub(super) is_guessed: bool,
}

/// Decodes a page by its byte order mark, its `Content-Type` header or its `meta` element.
///
/// # Errors
/// Returns the reason if the page is not valid in its encoding.
pub(super) fn decode<'a>(bytes: &'a [u8], content_type: Option<&str>) -> Result<Decoded<'a>, String> {
    let (marked, mark_bytes) = Encoding::for_bom(bytes).unzip();
    let declared = marked.or_else(|| of_content_type(content_type?)).or_else(|| of_meta(bytes));
    let is_guessed = declared.is_none() && str::from_utf8(bytes).is_err();
    let encoding = declared.unwrap_or(if is_guessed { WINDOWS_1252 } else { UTF_8 });

    let content = &bytes[mark_bytes.unwrap_or(0)..];
    let text = encoding.decode_without_bom_handling_and_without_replacement(content);
    let invalid = || format!("it is not valid {}, which it declares as its encoding", encoding.name());
    Ok(Decoded { text: text.ok_or_else(invalid)?, is_guessed })
}

fn of_content_type(content_type: &str) -> Option<&'static Encoding> {
    let content_type = content_type.to_ascii_lowercase();
    let (_, after_name) = content_type.split_once("charset")?;
    let value = after_name.trim_start().strip_prefix('=')?;

    let label = value.split(';').next()?.trim().trim_matches(['"', '\'']);
    Encoding::for_label(label.as_bytes())
}

fn of_meta(bytes: &[u8]) -> Option<&'static Encoding> {
    let start = String::from_utf8_lossy(&bytes[..bytes.len().min(PRESCAN_BYTES)]);
    let declared = |meta: Selection<'_>| match meta.attr("charset") {
        Some(label) => Encoding::for_label(label.as_bytes()),
        None => of_content_type(&meta.attr("content")?),
    };
    let document = Document::from(&*start);
    let found = document.select("meta[charset], meta[http-equiv='content-type' i]").iter().find_map(declared);
    // An element that could be read as ASCII cannot be in UTF-16.
    found.map(Encoding::output_encoding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_mark_then_the_header_then_the_element() {
        let latin2 = Some("text/html; Charset=\"ISO-8859-2\"");
        for (bytes, content_type, ending, is_guessed) in [
            (&b"\xff\xfe\xe9\x00"[..], latin2, "é", false),
            (b"<meta charset=koi8-r>\xb3", latin2, "ł", false),
            (b"<meta charset=koi8-r>\xc4", Some("text/html"), "д", false),
            (b"<META HTTP-EQUIV=Content-Type CONTENT='text/html;charset=koi8-r'>\xc4", None, "д", false),
            (b"<!-- <meta charset=koi8-r> --><meta charset=utf-16>\xc3\xa9", None, "é", false),
            (b"<p>\xe9", None, "é", true),
        ] {
            let decoded = decode(bytes, content_type).unwrap();
            assert!(decoded.text.ends_with(ending) && decoded.is_guessed == is_guessed, "{}", decoded.text);
        }
        assert!(decode(b"<meta charset=utf-8>\xe9", None).is_err());
    }
}
