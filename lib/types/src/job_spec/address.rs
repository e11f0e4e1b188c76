//! Normalizes and compares the URIs of declared data.

use crate::time::window::format;

/// A URI without `file://`, and without the pattern of files or the slash at its end.
pub fn folder(uri: &str) -> &str {
    let mut path = uri.strip_prefix("file://").unwrap_or(uri).trim_end_matches('/');
    while let Some((above, last)) = path.rsplit_once('/')
        && last.contains('*')
        && format::size(last).is_none()
    {
        path = above;
    }
    path
}

/// True if two addresses are the same, or if one is in the folder of a window that the other names.
pub fn overlap(one: &str, other: &str) -> bool {
    let contains = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.starts_with('/') && format::size(outer).is_some())
    };
    one == other || contains(one, other) || contains(other, one)
}
