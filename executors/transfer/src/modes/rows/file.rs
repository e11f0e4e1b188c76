//! Lists the source files of a table transfer. [`crate::format`] parses them.
//!
//! A directory of data often has other files too, such as `_SUCCESS`, `README.md` or `a.csv.tmp`. Reading
//! them as rows would fail the load or duplicate data. They are therefore skipped and reported, unless the
//! spec's `include` patterns name them explicitly.

use std::collections::HashMap;

use berth_transfer_spec::parquet;
use berth_transfer_spec::selection::Selection;

use crate::error::{Error, Kind};
use crate::format::{Format, compression, hive};
use crate::report::Report;
use crate::spec::filter::Filter;
use crate::spec::{TransferSpec, location};
use crate::store::{Entry, Source};

/// What editors, downloads and writers append to the name of an unfinished file or a backup.
const LEFTOVER_SUFFIXES: [&str; 11] = [
    "~",
    ".bak",
    ".old",
    ".orig",
    ".tmp",
    ".temp",
    ".part",
    ".partial",
    ".filepart",
    ".crdownload",
    "._copying_",
];

/// Lists the files that the spec selects.
///
/// # Errors
/// Returns an error if there are none, unless the spec has `allow_empty`, or if they are from a Hive ACID table.
pub(crate) fn list_files(spec: &TransferSpec, source: &dyn Source) -> Result<Vec<Entry>, Error> {
    let entries =
        Filter::new(&spec.options)?.list(source, &spec.report).collect::<Result<Vec<Entry>, Error>>()?;
    if entries.is_empty() && !spec.options.allow_empty {
        return Err(Error::new(Kind::NotFound, "the source has no files to read rows from"));
    }

    let entries = data_files(spec, &spec.options.include, entries);
    refuse_compressed_copies(&spec.options.include, &entries)?;

    let mut dirs = entries.iter().flat_map(|entry| entry.path.rsplit('/').skip(1));
    if let Some(dir) = dirs.find(|dir| hive::is_transactional(dir)) {
        return Err(Error::invalid(format!(
            "cannot read {}: {dir}/ belongs to a Hive ACID table, whose files include aborted and replaced rows; \
             export the table with Hive, or make one such directory the source",
            location::masked(&spec.from)
        )));
    }
    Ok(entries)
}

/// Removes and reports the files that merely lie next to the data.
pub(super) fn data_files(spec: &TransferSpec, include: &[String], entries: Vec<Entry>) -> Vec<Entry> {
    let entries = without_hidden(spec, include, entries);
    without_other_extensions(include, entries, spec.options.extract.is_some(), &spec.report)
}

/// Fails for files such as `a.csv` and `a.csv.gz`, which may or may not have the same rows, unless `include` names the
/// extensions of both.
fn refuse_compressed_copies(include: &[String], entries: &[Entry]) -> Result<(), Error> {
    let is_named = |path: &str| {
        let extension = path.rsplit('.').next().unwrap_or_default();
        let patterns = include.iter().filter(|pattern| pattern.rsplit('.').next() == Some(extension));
        selections(patterns.map(String::as_str)).iter().any(|pattern| pattern.names(path))
    };

    let mut seen = HashMap::new();
    for path in entries.iter().map(|entry| entry.path.as_str()) {
        let uncompressed = compression::inner_name(path).unwrap_or(path);
        if let Some(other) = seen.insert(uncompressed, path)
            && !(is_named(other) && is_named(path))
        {
            return Err(Error::invalid(format!(
                "cannot read both {other} and {path}: they may have the same rows; name the extension of one or of \
                 each in `include`"
            )));
        }
    }
    Ok(())
}

/// Removes and reports the files whose extensions suggest that they are not data:
///
/// - Leftovers such as `a.txt.tmp`, unless all files look like that: Dask names its real output `0.part`.
/// - Files such as `README.md`, if some other file has the extension of a row format.
///
/// Files without an extension are kept, because Hive writes those. So are files that match an `include`
/// pattern with an extension.
fn without_other_extensions(
    include: &[String],
    mut entries: Vec<Entry>,
    reads_pages: bool,
    report: &Report,
) -> Vec<Entry> {
    if entries.iter().all(|entry| is_leftover(&entry.path)) {
        return entries;
    }

    let is_known = |path: &str| Format::of(path).is_some() || parquet::is_named(path);
    // Web pages have all kinds of extension.
    let expects_known = !reads_pages && entries.iter().any(|entry| is_known(&entry.path));

    let explicit = include.iter().filter(|pattern| has_extension(pattern));
    let named = selections(explicit.map(String::as_str));
    let is_other = |path: &str| {
        let uncompressed = compression::inner_name(path).unwrap_or(path);
        let is_unknown = expects_known && has_extension(uncompressed) && !is_known(path);
        (is_unknown || is_leftover(path)) && !named.iter().any(|pattern| pattern.names(path))
    };

    for entry in entries.extract_if(.., |entry| is_other(&entry.path)) {
        report.skipped(&entry.path, "a file with this extension is read only if `include` names it");
    }
    entries
}

/// Returns a selection for each pattern. A part of a pattern may be invalid by itself, and then names nothing.
fn selections<'a>(patterns: impl Iterator<Item = &'a str>) -> Vec<Selection> {
    patterns.filter_map(|pattern| Selection::new(&[pattern.to_owned()], &[]).ok()).collect()
}

fn is_leftover(path: &str) -> bool {
    let name = compression::inner_name(path).unwrap_or(path).to_ascii_lowercase();
    LEFTOVER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

fn has_extension(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.contains('.'))
}

/// Removes and reports the files that Spark and Hadoop hide from readers, such as the output of failed tasks in
/// `_temporary/`. It keeps a source that is a single file, and the names that `include` spells with their `_` or `.`.
fn without_hidden(spec: &TransferSpec, include: &[String], mut entries: Vec<Entry>) -> Vec<Entry> {
    let parts =
        include.iter().flat_map(|pattern| pattern.split('/')).filter(|part| part.starts_with(['_', '.']));
    let named = selections(parts);
    let is_hidden = |part: &str| {
        // A directory such as `_day=1/` is a partition.
        let is_partition = part.starts_with('_') && part.contains('=') && part.ends_with('/');
        let name = part.trim_end_matches('/');
        name.starts_with(['_', '.']) && !is_partition && !named.iter().any(|pattern| pattern.names(name))
    };

    if let [only] = &entries[..]
        && location::name_of(&spec.from).as_ref() == Some(&only.path)
    {
        return entries;
    }

    for entry in entries.extract_if(.., |entry| entry.path.split_inclusive('/').any(is_hidden)) {
        spec.report
            .skipped(&entry.path, "a name that starts with `_` or `.` is read only if `include` names it");
    }
    entries
}

/// Fails if the user seems to expect a format conversion that a plain file copy would not make.
///
/// Whether to convert is decided from the names of the two locations. A transfer from `data/` to `x.parquet`
/// is thus a plain copy, and if `data/` has only CSV files, it would create a directory `x.parquet` full of
/// them.
pub(crate) fn refuse_unconverted(spec: &TransferSpec) -> Result<(), Error> {
    let format_of = |name: &str| match Format::of(name) {
        Some(format) => Some(if format.is_json() { "JSON" } else { "CSV" }),
        None => parquet::is_named(name).then_some("Parquet"),
    };

    let Some(wanted) = format_of(&spec.to) else { return Ok(()) };
    let is_meant_as_file = !spec.to.ends_with('/') && location::name_of(&spec.from).is_none();
    if !is_meant_as_file {
        return Ok(());
    }

    let mut other = None;
    // The copy itself reports what cannot be listed.
    let entries = Filter::new(&spec.options)?.list(&*location::source(spec)?, &Report::default());
    for entry in entries.map_while(Result::ok) {
        let Some(found) = format_of(&entry.path) else { continue };
        if found == wanted {
            return Ok(());
        }
        other = Some((found, entry.path));
    }

    let Some((other, path)) = other else { return Ok(()) };

    // This destination may be the file in which a `duckdb` task stages an input, so only the source is mentioned.
    if parquet::is_named(&spec.to) {
        let uncompressed = compression::inner_name(&path).unwrap_or(&path);
        let extension = &path[uncompressed.rfind('.').unwrap_or_default()..];
        return Err(Error::invalid(format!(
            "cannot convert the {other} files in {} to Parquet: the name of a directory does not give their format; \
             add `include: \"*{extension}\"` next to `from`",
            location::masked(&spec.from)
        )));
    }

    Err(Error::invalid(format!(
        "cannot copy {other} files to {}: they would not become {wanted}; to convert them from or to Parquet, name \
         their extension in `include`, and to copy them as they are, end the destination with `/`",
        spec.to
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_copies_are_refused_unless_both_are_named() {
        for (paths, include, is_accepted) in [
            (["a.csv", "a.csv.gz"], "", false),
            (["a.csv.gz", "a.csv.zst"], "a.*", false),
            (["a.csv", "a.csv.gz"], "*.csv *.csv.gz", true),
            (["a.csv", "b/a.csv.gz"], "", true),
        ] {
            let include: Vec<String> = include.split_whitespace().map(str::to_owned).collect();
            let result = refuse_compressed_copies(&include, &paths.map(|path| Entry::at(path.into())));
            assert_eq!(result.is_ok(), is_accepted, "{paths:?}");
        }
    }

    #[test]
    fn only_leftovers_are_skipped_beside_pages() {
        let entries = ["a.html", "a.html.bak", "b.json"].map(|path| Entry::at(path.into()));

        let kept = without_other_extensions(&[], entries.into(), true, &Report::default());
        assert_eq!(Vec::from_iter(kept.into_iter().map(|entry| entry.path)), ["a.html", "b.json"]);
    }

    #[test]
    fn other_extensions_are_skipped_beside_known_ones() {
        for (files, include, expected) in [
            ("a.csv a.csv.tmp a.csv~ b.CSV.gz README.md", "", "a.csv b.CSV.gz"),
            ("a.parquet a.parquet.part", "", "a.parquet"),
            ("a.csv v1.0/000000_0 000001_0.gz", "", "a.csv v1.0/000000_0 000001_0.gz"),
            ("a.txt b.dat", "", "a.txt b.dat"),
            ("a.txt a.txt.tmp a.BAK b b~", "", "a.txt b"),
            ("a.txt b.old", "*.txt *.old", "a.txt b.old"),
            ("0.part 1.part", "", "0.part 1.part"),
            ("a.csv a.csv.bak b.txt", "a* *.txt", "a.csv b.txt"),
        ] {
            let entries = files.split(' ').map(|path| Entry::at(path.into())).collect();
            let include: Vec<String> = include.split_whitespace().map(str::to_owned).collect();

            let kept = without_other_extensions(&include, entries, false, &Report::default());
            assert_eq!(Vec::from_iter(kept.into_iter().map(|entry| entry.path)).join(" "), expected);
        }
    }
}
