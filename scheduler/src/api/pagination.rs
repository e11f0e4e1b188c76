//! Pagination of lists. A page token holds the key of the next item, so any member can continue the list.

use std::str::FromStr;

use prost::Message;
use tonic::Status;

use super::invalid;

const SIZE_MAX: usize = 1_000;
/// Default page size.
const SIZE_DEFAULT: usize = 100;
/// A page ends before the item that would take it over this size, in bytes. gRPC clients accept 4 MiB by default.
const PAGE_BYTES_MAX: usize = 3 << 20;
/// Distinguishes a token that holds a name from arbitrary text.
const NAME_PREFIX: &str = "from.";

/// Applies the default and the maximum to a requested page size.
pub(super) fn size(requested: u32) -> usize {
    match usize::try_from(requested).unwrap_or(SIZE_MAX) {
        0 => SIZE_DEFAULT,
        requested => requested.min(SIZE_MAX),
    }
}

/// Renders the first `size` items, or fewer if they are large, but at least one. Also returns the next page token,
/// which is empty on the last page.
pub(super) fn paginate<T, R: Message>(
    items: impl Iterator<Item = T>,
    size: usize,
    mut render: impl FnMut(&T) -> R,
    token: impl Fn(&T) -> String,
) -> (Vec<R>, String) {
    let mut page = Vec::new();
    let mut bytes = 0;
    for item in items {
        if page.len() == size {
            return (page, token(&item));
        }
        let rendered = render(&item);
        bytes += rendered.encoded_len();
        if bytes > PAGE_BYTES_MAX && !page.is_empty() {
            return (page, token(&item));
        }
        page.push(rendered);
    }
    (page, String::new())
}

/// Like [`paginate`], for a list that has no further pages.
pub(super) fn first_page<T, R: Message>(
    items: impl Iterator<Item = T>,
    size: usize,
    render: impl FnMut(&T) -> R,
) -> Vec<R> {
    paginate(items, size, render, |_| String::new()).0
}

/// Like [`paginate`], for unsorted items that are keyed by tenant and name. Tokens have the form `TENANT/NAME`.
pub(super) fn by_tenant_and_name<'a, T, R: Message>(
    items: impl Iterator<Item = (&'a str, &'a str, T)>,
    size: usize,
    token: &str,
    render: impl Fn(&str, &str, &T) -> R,
) -> Result<(Vec<R>, String), Status> {
    let first = parse_tenant_and_name(token)?;

    let mut rest: Vec<_> = items.filter(|(tenant, name, _)| (*tenant, *name) >= first).collect();
    if rest.len() > size {
        // Only this page and the first item of the next one need sorting.
        rest.select_nth_unstable_by_key(size, |(tenant, name, _)| (*tenant, *name));
        rest.truncate(size + 1);
    }
    rest.sort_unstable_by_key(|(tenant, name, _)| (*tenant, *name));

    Ok(paginate(
        rest.into_iter(),
        size,
        |(tenant, name, item)| render(tenant, name, item),
        |(tenant, name, _)| format!("{tenant}/{name}"),
    ))
}

/// Parses a token of the form `TENANT/NAME`. Both are empty for the first page.
pub(super) fn parse_tenant_and_name(token: &str) -> Result<(&str, &str), Status> {
    if token.is_empty() {
        return Ok(("", ""));
    }
    token.split_once('/').ok_or_else(invalid_token)
}

/// Returns the token of the page that starts at this name.
pub(super) fn name_token(name: &str) -> String {
    format!("{NAME_PREFIX}{name}")
}

/// Parses a token from [`name_token`]. The name is empty for the first page.
pub(super) fn parse_name(token: &str) -> Result<String, Status> {
    if token.is_empty() {
        return Ok(String::new());
    }
    token.strip_prefix(NAME_PREFIX).map(str::to_owned).ok_or_else(invalid_token)
}

/// Parses a token that consists of one value. Returns `None` for the first page.
pub(super) fn parse_token<K: FromStr>(token: &str) -> Result<Option<K>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    token.parse().map(Some).map_err(|_| invalid_token())
}

pub(super) fn invalid_token() -> Status {
    invalid("page_token", "must be the token returned with the previous page")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_no_gaps_or_duplicates() {
        let all: Vec<u32> = (0..25).collect();
        let mut seen = Vec::new();
        let mut token = String::new();
        loop {
            let from: u32 = token.parse().unwrap_or(0);
            let (page, next) =
                paginate(all.iter().copied().filter(|n| *n >= from), 10, |n| *n, u32::to_string);
            seen.extend(page);
            token = next;
            if token.is_empty() {
                break;
            }
        }
        assert_eq!(seen, all);
    }

    #[test]
    fn page_of_large_items_ends_early() {
        let page = |bytes: usize| paginate(0..1_000, 1_000, |_| "x".repeat(bytes), u32::to_string);
        assert_eq!((page(700_000).0.len(), page(700_000).1), (4, "4".to_owned()));
        assert_eq!(page(PAGE_BYTES_MAX + 1).0.len(), 1, "a page is never empty");
    }

    #[test]
    fn clamps_page_size() {
        assert_eq!((size(0), size(7), size(5000)), (100, 7, 1000));
    }

    #[test]
    fn tenant_and_name_are_compared_as_a_pair() {
        let items = [("a-b", "x", 4u32), ("a", "y/z", 3), ("", "root", 1), ("a", "y", 2)];
        let page = |token: &str| by_tenant_and_name(items.into_iter(), 2, token, |_, _, number| *number);

        assert_eq!(page("").unwrap(), (vec![1, 2], "a/y/z".to_owned()));
        assert_eq!(page("a/y/z").unwrap(), (vec![3, 4], String::new()));
        assert!(page("nonsense").is_err());
    }
}
