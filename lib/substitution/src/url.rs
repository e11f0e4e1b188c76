//! Values in URLs (RFC 3986). They are percent-encoded, and can choose the server only where the author has left the
//! whole host to them.

use percent_encoding::{AsciiSet, utf8_percent_encode};

use crate::Escape;
use crate::draft::{Draft, HOLE, Hole};
use crate::escape::RESERVED;
use crate::location::check_segments;

const IN_PATH: &AsciiSet = &RESERVED.remove(b'/').remove(b':');
/// What cannot be in a URL at all. The start of a URL is otherwise taken as it is, with its own escapes.
const IN_BASE: &AsciiSet = &percent_encoding::CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

const CHANGES_HOST: &str = "could change the URL's host; write the port, the `/` after the host and any `.` before the variable in the spec";

const ADDS_FIELDS: &str =
    "would add fields to the query; write their names in the spec, or put `raw:` before the variable's name";

pub(crate) fn escape(draft: &mut Draft<'_>) {
    let text = draft.text.clone();
    let start = skip_method(&text);
    let host_start = scheme_length(&text[start..]).map_or(start, |length| start + length);
    let find = |from: usize, ends: &[char]| text[from..].find(ends).map_or(text.len(), |at| from + at);
    let mut path_start = find(host_start, &['/', '?', '#']);
    let mut query_start = find(host_start, &['?', '#']);
    let user_end = text[host_start..path_start].rfind('@').map_or(host_start, |at| host_start + at + 1);

    for hole in &mut draft.holes {
        let (before, after) = (&text[..hole.at], &text[hole.at + 1..]);
        let ends_host = hole.at + 1 == path_start;
        let is_base = (hole.at == start && hole.at == host_start) || (hole.at == user_end && ends_host);

        if hole.at >= path_start || hole.value.is_none() {
            continue;
        } else if hole.at < host_start {
            hole.require(hole.text().chars().all(|c| c.is_ascii_alphabetic()), "is not a method or a scheme");
        } else if is_base {
            escape_base(hole, after);
            let base = hole.text();
            if base.split_once("://").map_or(base, |(_, rest)| rest).contains('/') {
                path_start = hole.at + 1;
            }
            if base.contains('?') {
                path_start = hole.at + 1;
                query_start = path_start;
            }
        } else if hole.at < user_end {
            hole.escape(Escape::Percent);
        } else if ends_host && hole.text().starts_with('/') && !before.ends_with(['.', ':']) {
            path_start = hole.at;
        } else {
            check_host(hole, before, ends_host);
        }
    }

    check_segments(draft, path_start..query_start);
    for hole in draft.holes.iter_mut().filter(|hole| hole.at >= path_start) {
        // Encoded, `a=1&b=2` would be one name, which no author means.
        let is_whole_field = hole.at > query_start
            && text[..hole.at].ends_with(['?', '&'])
            && text[hole.at + 1..].chars().next().is_none_or(|next| matches!(next, '&' | '#'));
        hole.require(!is_whole_field || !hole.text().contains('='), ADDS_FIELDS);

        if hole.at + 1 == text.len() && hole.at < query_start && hole.text().contains('?') {
            hole.refuse_if_it_was_code();
        }

        // A secret in a URL is often a signed query, which has been encoded already.
        let reserved = if hole.at < query_start { IN_PATH } else { RESERVED };
        hole.set(utf8_percent_encode(hole.text(), reserved).to_string());
    }
}

/// Returns the offset of the URL in a request such as `POST https://example.com`.
fn skip_method(request: &str) -> usize {
    let trimmed = request.trim_start();
    let url = match trimmed.split_once(' ') {
        Some((method, url)) if method.chars().all(|c| c.is_ascii_alphabetic() || c == HOLE) => {
            url.trim_start()
        }
        _ => trimmed,
    };
    request.len() - url.len()
}

/// Returns the length of `SCHEME://`, if the URL starts with that.
fn scheme_length(url: &str) -> Option<usize> {
    let (scheme, _) = url.split_once("://")?;
    scheme.chars().all(|c| c.is_ascii_alphabetic() || c == HOLE).then_some(scheme.len() + "://".len())
}

/// Handles a value that supplies the host, and perhaps the scheme and a path. `after` is the author's text after it.
fn escape_base(hole: &mut Hole<'_>, after: &str) {
    let base = hole.text().to_owned();
    hole.require(!base.is_empty(), "is empty, but must name a server");

    if !after.trim_end().is_empty() {
        let may_have_query = after.starts_with('&');
        let hides_rest = base.contains('#') || (base.contains('?') && !may_have_query);
        hole.require(!hides_rest, "contains `?` or `#`, which would cut off the rest of the URL");
        hole.require(!base.split('/').any(|segment| segment == ".."), "contains the segment `..`");
    }

    let base = if after.starts_with('/') { base.trim_end_matches('/') } else { &base };
    hole.set(utf8_percent_encode(base, IN_BASE).to_string());
}

/// Checks a value that is a part of the host or the port.
fn check_host(hole: &mut Hole<'_>, before: &str, ends_host: bool) {
    // A dot after other text would turn `example.com` into a subdomain of another domain.
    let starts_label = before.ends_with(['/', '.', '@']);
    let name = match hole.text().rsplit_once(':') {
        Some((name, port)) if starts_label && ends_host && port.parse::<u16>().is_ok() => name,
        _ => hole.text(),
    };

    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_') || (c == '.' && starts_label);
    hole.require(name.chars().all(is_allowed), CHANGES_HOST);
}
