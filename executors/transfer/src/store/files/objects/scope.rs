//! Which objects a location selects, and how their names become the entries of a listing.
//!
//! An object store has no directories, only names that may contain slashes. The path `raw/2026/` selects all
//! names with that prefix, and lists `raw/2026/01/a.csv` as `01/a.csv`. By convention, an empty object whose
//! name ends with a slash is a directory marker, which is listed as a directory.

use percent_encoding::percent_decode_str;

use crate::error::{Error, Kind};
use crate::store::{Entries, Entry, EntryKind};

/// One page of a listing.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::store) struct Page {
    /// The objects, with their full names as paths.
    pub(in crate::store) entries: Vec<Entry>,
    /// Continuation token, or `None` on the last page.
    pub(in crate::store) marker: Option<String>,
}

/// The requests that find objects.
pub(in crate::store) trait Catalog: Sync {
    /// Fetches a page of the objects whose names start with `prefix`. `marker` is empty for the first page.
    fn page(&self, prefix: &str, marker: &str) -> Result<Page, Error>;

    /// Looks up one object, which needs no permission to list. The entry's path is `name`.
    fn find(&self, name: &str) -> Result<Option<Entry>, Error>;
}

/// The objects that a transfer selects within a bucket or container: all objects under a prefix, or a single
/// object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::store) struct Scope {
    /// Directory prefix of all selected objects.
    prefix: String,
    /// Name of the single selected object, relative to the prefix.
    only: Option<String>,
}

impl Scope {
    /// Parses a path. It selects a directory if it has a trailing slash, and a single object otherwise.
    pub(in crate::store) fn parse(path: &str) -> Scope {
        let (prefix, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        Scope { prefix: prefix.to_owned(), only: (!name.is_empty()).then(|| name.to_owned()) }
    }

    /// Returns the full name of the object at an entry's path.
    pub(in crate::store) fn name(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// Lists the selected objects, in the service's order.
    pub(in crate::store) fn entries<'a>(&'a self, catalog: &'a impl Catalog) -> Entries<'a> {
        if let Some(only) = &self.only {
            return Box::new(self.single_entry(catalog, only).transpose().into_iter());
        }

        let mut entries = Vec::<Entry>::new().into_iter();
        let mut next = Some(String::new());
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some(entry) = entries.find_map(|entry| self.relative(entry)) {
                    return Some(Ok(entry));
                }

                // No marker is left after the last page or an error, which ends the listing.
                let marker = next.take()?;
                match catalog.page(&self.prefix, &marker) {
                    Ok(page) => {
                        entries = page.entries.into_iter();
                        next = page.marker;
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
        }))
    }

    /// Looks up the object at a path. A directory marker counts as missing.
    fn single_entry(&self, catalog: &impl Catalog, path: &str) -> Result<Option<Entry>, Error> {
        let Some(found) = find(catalog, &self.name(path))? else { return Ok(None) };
        Ok(self.relative(found).filter(|entry| !entry.is_dir()))
    }

    /// Like [`Scope::entries`], but yields an error if a single object is selected and it does not exist.
    /// `store` names the store in that error.
    pub(in crate::store) fn source_entries<'a>(
        &'a self,
        store: &str,
        catalog: &'a impl Catalog,
    ) -> Entries<'a> {
        let mut entries = self.entries(catalog);
        let Some(only) = &self.only else { return entries };

        let found = entries.next().unwrap_or_else(|| {
            let name = self.name(only);
            let text = format!("{store}/{name} does not exist; if it is a directory, add a trailing slash");
            Err(Error::new(Kind::NotFound, text))
        });
        Box::new(std::iter::once(found))
    }

    /// Makes an object's path relative, and recognizes directory markers. Omits the marker of the prefix.
    fn relative(&self, mut entry: Entry) -> Option<Entry> {
        if entry.is_file() && entry.size == 0 && entry.path.ends_with('/') {
            entry.kind = EntryKind::Directory;
        }

        entry.path = entry.path.strip_prefix(&self.prefix)?.to_owned();
        if let Some(raw) = &mut entry.raw_path {
            *raw = raw.strip_prefix(self.prefix.as_bytes())?.to_vec();
        }

        // The object's name is exactly the prefix. If it has content, there is no file name to copy it to, so
        // it is listed as a special entry instead of being dropped silently.
        if entry.path.is_empty() {
            if entry.is_dir() {
                return None;
            }
            let description = "object with content that has the name of the directory".to_owned();
            entry.path = ".".to_owned();
            entry.kind = EntryKind::Special { description };
        }
        Some(entry)
    }
}

/// Looks up one object, with credentials that can either read it or list it.
fn find(catalog: &impl Catalog, name: &str) -> Result<Option<Entry>, Error> {
    match catalog.find(name) {
        Err(denied @ Error { kind: Kind::AccessDenied, .. }) => {
            let page = catalog.page(name, "").map_err(|_| denied)?;
            Ok(page.entries.into_iter().find(|entry| entry.path == name))
        }
        found => found,
    }
}

/// Creates the entry for a percent-encoded name. A name that is not UTF-8 cannot be requested.
pub(in crate::store) fn decode_name(encoded: &str) -> Entry {
    let mut entry = Entry::at(percent_decode_str(encoded).collect());
    if entry.raw_path.is_some() {
        entry.kind = EntryKind::Unreadable { reason: "its name is not valid UTF-8".to_owned() };
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_objects_are_directory_markers() {
        let kind = |name: &str, size| {
            let object = Entry { path: name.to_owned(), size, ..Entry::default() };
            Scope::parse("in/").relative(object).map(|entry| entry.kind)
        };
        assert_eq!(kind("in/dir/", 0), Some(EntryKind::Directory));
        assert_eq!(kind("in/dir/", 4), Some(EntryKind::File));
        assert_eq!(kind("in/", 0), None);
        assert!(matches!(kind("in/", 4), Some(EntryKind::Special { .. })));
    }
}
