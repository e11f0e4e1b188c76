//! Names for the columns of a file whose own are missing, repeated, or not allowed at the destination.

use std::collections::{HashMap, HashSet};

use berth_transfer_spec::Store;

use crate::report::Report;
use crate::store::rows::{mysql, postgres};
use crate::table::column::Column;

/// A substitute has at most this much of the name, so that it fits every database together with its hash.
const PREFIX_BYTES: usize = 54;
const HASH_DIGITS: usize = 8;

/// Returns the name of a column that has none. Positions start at 1.
pub(super) fn positional(position: usize) -> String {
    format!("column{position}")
}

/// Names the empty fields of a CSV header by their position, and numbers the repeated ones.
pub(super) fn complete_header(mut header: Vec<String>, report: &Report) -> Vec<String> {
    let mut taken: HashSet<String> = header.iter().cloned().collect();
    let mut occurrences: HashMap<String, usize> = HashMap::new();

    for (position, name) in (1_usize..).zip(&mut header) {
        let occurrence = occurrences.entry(name.clone()).or_default();
        *occurrence += 1;
        let (mut unique, cause) = if name.is_empty() {
            (positional(position), "is empty".to_owned())
        } else if *occurrence > 1 {
            (format!("{name}_{occurrence}"), format!("repeats `{name}`"))
        } else {
            continue;
        };

        while !taken.insert(unique.clone()) {
            unique.push('_');
        }
        report.altered(
            format_args!("field {position} of the header"),
            format_args!("it {cause}, so its column is named `{unique}`; `csv.columns` sets other names"),
        );
        *name = unique;
    }

    header
}

/// Replaces the names that a store does not allow, or cannot tell apart. `existing` are the destination's columns.
pub(super) fn fit(mut names: Vec<&mut String>, store: Store, existing: &[Column], report: &Report) {
    let is_allowed = match store {
        Store::Postgres => postgres::is_column_name,
        Store::Mysql => mysql::is_column_name,
        _ => return,
    };
    let existing: HashSet<&str> = existing.iter().map(|column| column.name.as_str()).collect();

    // Of `Name` and `name`, each must reach the same column as before, in whichever order they come.
    names.sort_by_key(|name| !existing.contains(name.as_str()));
    let mut taken = HashSet::new();
    for name in names {
        let replacement = substitute(name);
        let folded = if store == Store::Mysql { name.to_lowercase() } else { name.clone() };
        let cause = if !is_allowed(name) {
            "does not allow that name"
        } else if existing.contains(replacement.as_str()) || !taken.insert(folded) {
            "cannot tell that name from another"
        } else {
            continue;
        };

        report.altered(
            format_args!("column `{name:.100}`"),
            format_args!("it is named `{replacement}`, because the database {cause}; `rename` sets another"),
        );
        *name = replacement;
    }
}

/// Returns a name that depends on nothing but the original, so that it is the same in every file and every run.
fn substitute(name: &str) -> String {
    let start = &name[..name.floor_char_boundary(PREFIX_BYTES)];
    let start = start.replace(|c: char| c.is_control() || c.len_utf16() > 1, "_");
    let hash = blake3::hash(name.as_bytes()).to_hex();
    format!("{}_{}", start.trim(), &hash[..HASH_DIGITS])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(names: &[&str], store: Store, existing: &[Column]) -> Vec<String> {
        let mut names: Vec<String> = names.iter().copied().map(str::to_owned).collect();
        fit(names.iter_mut().collect(), store, existing, &Report::default());
        names
    }

    #[test]
    fn new_names_never_take_those_of_other_fields() {
        for (header, expected, warnings) in [
            ("a,A", "a,A", 0),
            (",name,", "column1,name,column3", 2),
            (",column1", "column1_,column1", 1),
            ("a,a,a_2,a", "a,a_2_,a_2,a_3", 2),
        ] {
            let report = Report::default();
            let names = complete_header(header.split(',').map(str::to_owned).collect(), &report);
            assert_eq!(names.join(","), expected);
            assert_eq!(report.totals().warnings, warnings, "{header}");
        }
    }

    #[test]
    fn only_names_that_a_store_refuses_are_replaced() {
        let long = "é".repeat(32);
        for (name, refuser) in [
            (long.as_str(), Store::Postgres),
            ("xmin", Store::Postgres),
            ("total ", Store::Mysql),
            ("😀", Store::Mysql),
        ] {
            for store in [Store::Postgres, Store::Mysql, Store::Mongodb] {
                assert_eq!(fitted(&[name], store, &[]) != [name], store == refuser, "{name} in {store:?}");
            }
            assert!(postgres::is_column_name(&substitute(name)) && mysql::is_column_name(&substitute(name)));
        }
    }

    #[test]
    fn names_that_differ_in_case_keep_their_columns() {
        let first = fitted(&["N", "n"], Store::Mysql, &[]);
        assert_eq!(first, ["N".to_owned(), substitute("n")]);

        let existing: Vec<Column> = first.iter().map(|name| Column::text(name)).collect();
        assert_eq!(fitted(&["n", "N"], Store::Mysql, &existing), [substitute("n"), "N".to_owned()]);
        assert_eq!(fitted(&["n"], Store::Mysql, &existing), [substitute("n")]);
    }
}
