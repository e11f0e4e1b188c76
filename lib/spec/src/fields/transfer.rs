//! The layouts of a transfer and of its groups of options, derived from the definitions in `berth-transfer-spec`.

use std::collections::BTreeMap;
use std::slice;
use std::sync::LazyLock;

use berth_transfer_spec::definition::{self, Definition, GENERAL, GROUPS, Group, Kind};

use crate::reader::object::{Field, Layout, Object, Presence, object};
use crate::shape::builtin::Location;
use crate::shape::collection::OneOrMore;
use crate::shape::text::FreeText;

object! {
    /// Copies files, rows or documents. Files that are already up to date at the destination are skipped.
    TransferFields, "transfer" {
        /// Source: a path on the node, or `az://CONNECTION/CONTAINER/PATH` with a connection created by
        /// `berth connection set`. A trailing slash copies a directory recursively. `pipe:COMMAND` reads the
        /// standard output of a command.
        required from: Location, with Variables, aka "source", aka "src";
        /// Destination, in the same format as `from`.
        required to: Location, with Variables, aka "destination", aka "dest", aka "dst", aka "target";
    }
}

object! {
    /// Joins columns from another table on a common key.
    LookupFields, "lookup" {
        /// Table or CSV file to look up values in.
        required from: Location, with Variables, aka "table", aka "source";
        /// Key column, present on both sides.
        required by: FreeText, aka "on", aka "key", aka "using";
        /// Columns to add from the lookup table.
        required take: OneOrMore<FreeText>, aka "columns", aka "select";
    }
}

/// Returns the layout of `transfer`: its locations, its general options and its groups.
pub(crate) fn layout() -> Layout {
    static FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
        let locations = TransferFields::LAYOUT.fields.iter().cloned();
        locations.chain(GENERAL.iter().map(option_field)).chain(GROUPS.iter().map(group_field)).collect()
    });
    Layout { fields: FIELDS.as_slice(), ..TransferFields::LAYOUT }
}

pub(crate) fn group_layout(group: &Group) -> Layout {
    /// The data that a group's layout borrows.
    struct Parts {
        title: String,
        doc: [&'static str; 1],
        fields: Vec<Field>,
    }

    static PARTS: LazyLock<BTreeMap<&str, Parts>> = LazyLock::new(|| {
        let parts = |group: &Group| Parts {
            title: format!("transfer.{}", group.name),
            doc: [group.help],
            fields: group.options.iter().map(option_field).collect(),
        };
        GROUPS.iter().map(|group| (group.name, parts(group))).collect()
    });
    let Parts { title, doc, fields } = &PARTS[group.name];
    Layout { title, doc, fields, other: None }
}

/// Returns the layout of `transfer`, followed by those of its groups.
pub(crate) fn layouts() -> impl Iterator<Item = Layout> {
    std::iter::once(layout()).chain(GROUPS.iter().map(group_layout))
}

fn option_field(option: &'static Definition) -> Field {
    Field {
        name: option.name,
        doc: slice::from_ref(&option.help),
        presence: Presence::Optional,
        default: option.default,
        expands: expands_variables(option),
        also_in: None,
        aka: option.aka,
        schema: &option.kind,
    }
}

fn expands_variables(option: &Definition) -> bool {
    // The values of the other maps are keywords or types, which are checked when the spec is read.
    matches!(option.kind, Kind::Template | Kind::Patterns)
        || (option.kind == Kind::Map && matches!(option.name, "rename" | "add"))
}

fn group_field(group: &'static Group) -> Field {
    Field {
        name: group.name,
        doc: slice::from_ref(&group.help),
        presence: Presence::Optional,
        default: Some("{}"),
        expands: false,
        also_in: None,
        aka: &[],
        schema: group,
    }
}

/// Names the right place for a key that is unknown in one map of a transfer, but belongs in another.
pub(crate) fn misplaced_option_hint(key: &str, layout: &Layout) -> Option<String> {
    if layouts().all(|own| own.title != layout.title) {
        return None;
    }
    if TransferFields::LAYOUT.field(key).is_some() || GROUPS.iter().any(|group| group.name == key) {
        return Some(format!("use `transfer: {{ {key}: ... }}`"));
    }

    // Messages refer to options by paths such as `rows.mode`, which may have been copied as a key.
    let key = key.rsplit('.').next()?;
    let name = if definition::all().any(|option| option.name == key) {
        key
    } else if layout.suggest(key).is_none() {
        layouts().find_map(|other| other.suggest(key))?
    } else {
        // A similar field of this map is the more likely intent.
        return None;
    };

    let options = definition::all().filter(|option| option.name == name);
    let places: Vec<String> = options.map(|option| usage(option, "...")).collect();
    (!places.is_empty()).then(|| format!("use {}", places.join(" or ")))
}

/// Shows an option with a value, inside the map that it belongs in.
pub(crate) fn usage(option: &Definition, value: &str) -> String {
    let parent = option.group().map_or(TransferFields::LAYOUT.title, |group| group.name);
    format!("`{parent}: {{ {}: {value} }}`", option.name)
}
