//! Reports what a restore has not recreated.
//!
//! A destination sets attributes as far as it is permitted to. Afterwards, its listing is compared with the manifest.
//! That covers every cause of a difference, and also the entries that an earlier attempt has restored.

use std::collections::BTreeMap;

use berth_transfer_spec::Store;

use super::listing::Cursor;
use super::manifest::Manifest;
use crate::error::Error;
use crate::spec::filter::Filter;
use crate::spec::{TransferSpec, location};
use crate::store::attributes::Class;
use crate::store::{Attributes, Entry, sort};

/// Lists the destination after a restore, and reports the attributes that it did not take.
pub(super) fn report(spec: &TransferSpec, manifest: &Manifest) -> Result<(), Error> {
    if !Store::of(&spec.to).is_some_and(Store::has_files) {
        return Ok(());
    }

    let filter = Filter::new(&spec.options)?;
    let sink = location::open(spec)?.sink;
    let capabilities = sink.capabilities();
    let mut cursor = Cursor::new(Some(manifest));
    let mut losses = Losses::default();

    let is_first_shard = spec.options.shard.is_none_or(|shard| shard.index == 0);
    if is_first_shard && let Some(root) = &manifest.trailer.directory {
        let found = if capabilities.attributes {
            location::open_destination(spec)?.root()?
        } else {
            Some(Entry::default())
        };
        if let Some(found) = found {
            losses.check_root(&spec.to, &root.attributes, &found.attributes);
        }
    }

    for found in sort::sorted(sink.list(filter.prune()))? {
        let found = found?;
        let Some(record) = cursor.seek(&found)? else { continue };
        let entry = record.entry;

        // A directory above the selected files is restored along with them.
        let is_selected =
            if entry.is_dir() { !filter.prune().skips(&entry.path) } else { filter.matches(&entry)? };
        let is_own = spec.options.shard.is_none_or(|shard| shard.has_file(entry.shard_key(capabilities)));
        if !is_own || !is_selected || entry.kind != found.kind {
            continue;
        }

        losses.check_basics(&entry, &found);
        // The copy engine has reported the attributes for which a destination has no place.
        if capabilities.attributes {
            losses.check_attributes(&entry, &found);
        }
    }

    for (attribute, Loss { count, first }) in losses.0 {
        let subject = if count > 1 { format!("{first} and {} more", count - 1) } else { first };
        let verb = if attribute.ends_with('s') { "were" } else { "was" };
        spec.report.altered_many(
            count,
            subject,
            format_args!("the original {attribute} {verb} not restored"),
        );
    }
    Ok(())
}

/// The losses so far, by the name of the attribute.
#[derive(Default)]
struct Losses(BTreeMap<&'static str, Loss>);

/// The entries that were restored without one attribute.
struct Loss {
    count: u64,
    first: String,
}

impl Losses {
    /// An existing destination directory is not changed, and may have attributes of its own (`docs/design/transfers.md`).
    fn check_root(&mut self, location: &str, stored: &Attributes, found: &Attributes) {
        for class in stored.classes() {
            self.check(location, class.noun(), !stored.is_kept_in(found, class));
        }
    }

    fn check_basics(&mut self, entry: &Entry, found: &Entry) {
        self.check(&entry.path, "owner", entry.owner.is_some() && entry.owner != found.owner);
        self.check(&entry.path, "mode", entry.mode.is_some() && entry.mode != found.mode);

        // An entry without a mode came from an object store. Its time is only that of its upload, so it is not
        // expected to be restored.
        let has_time = entry.mode.is_some() && entry.modified.is_some();
        self.check(&entry.path, "modification time", has_time && entry.modified != found.modified);
    }

    fn check_attributes(&mut self, entry: &Entry, found: &Entry) {
        if !entry.has_attributes() {
            return;
        }

        for class in Class::ALL {
            self.check(&entry.path, class.noun(), !entry.attributes.is_kept_in(&found.attributes, class));
        }
        self.check(&entry.path, "holes", entry.attributes.is_sparse && !found.attributes.is_sparse);
    }

    fn check(&mut self, path: &str, attribute: &'static str, is_lost: bool) {
        if is_lost {
            self.0.entry(attribute).or_insert_with(|| Loss { count: 0, first: path.to_owned() }).count += 1;
        }
    }
}
