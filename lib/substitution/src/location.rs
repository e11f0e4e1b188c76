//! Values in the locations of transfers and conditions, and in the names of images. A value can add segments to a
//! path, but cannot leave the directory that the author has written before it.

use std::ops::Range;

use crate::draft::{Draft, has_only};
use crate::{Origin, shell, url};

const COMMAND: &str = "pipe:";
/// The stores whose path is a table, in which a dot separates the schema.
const TABLE_SCHEMES: [&str; 5] = ["pg", "mysql", "mssql", "oracle", "cassandra"];
/// The other stores whose path is a name.
const NAME_SCHEMES: [&str; 7] = ["es", "solr", "mongodb", "kafka", "aztable", "azqueue", "connector"];

/// What a location is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Command,
    Url,
    Table,
    Name,
    Path,
}

pub(crate) fn kind_of(draft: &Draft<'_>) -> Kind {
    if draft.text.starts_with(COMMAND) {
        return Kind::Command;
    }

    let start = draft.fill(0..draft.text.len());
    match start.split_once("://").map_or("", |(scheme, _)| scheme) {
        "http" | "https" => Kind::Url,
        scheme if TABLE_SCHEMES.contains(&scheme) => Kind::Table,
        scheme if NAME_SCHEMES.contains(&scheme) => Kind::Name,
        _ => Kind::Path,
    }
}

pub(crate) fn escape(draft: &mut Draft<'_>) {
    let kind = kind_of(draft);
    let becomes_command = kind != Kind::Command && draft.fill(0..draft.text.len()).starts_with(COMMAND);
    let is_whole = draft.is_one_variable();
    if let Some(first) = draft.holes.first_mut() {
        let problem =
            "would turn the location into a command; start the location with a directory or a scheme";
        first.require(!becomes_command, problem);
        first.require(!is_whole || !first.text().is_empty(), "is empty, but must be a location");
    }

    match kind {
        Kind::Command if draft.text[COMMAND.len()..].trim().len() == 1 => {}
        Kind::Command => shell::escape(draft, COMMAND.len(), 0),
        Kind::Url => url::escape(draft),
        _ if is_whole => {}
        Kind::Path => check_segments(draft, 0..draft.text.len()),
        Kind::Table | Kind::Name => {
            check_segments(draft, 0..draft.text.len());
            check_names(draft, kind);
        }
    }
}

/// Refuses the values in a path that add the segment `..`, or leave one of the author's segments empty. Drops a value's
/// slash that would double one of the author's.
pub(crate) fn check_segments(draft: &mut Draft<'_>, path: Range<usize>) {
    let lengths = Vec::from_iter(draft.text[path.clone()].split('/').map(str::len));
    let mut start = path.start;
    for length in lengths {
        let segment = start..start + length;
        start = segment.end + 1;

        let holes = draft.holes_in(&segment);
        let is_checked =
            |at: &usize| draft.holes[*at].value.is_some_and(|value| value.origin != Origin::Berth);
        let Some(blamed) = holes.clone().find(is_checked) else { continue };
        let filled = draft.fill(segment.clone());

        // The first segment can be a whole directory, such as `/` or `az://lake/raw`.
        let is_first = segment.start == 0;
        let own =
            if is_first { filled.split_once("://").map_or(&*filled, |(_, rest)| rest) } else { &filled };
        let has_name = own.split('/').any(|name| !matches!(name, "" | "."));
        let is_empty = if is_first { filled.is_empty() } else { !has_name };

        let hole = &mut draft.holes[blamed];
        hole.require(
            !own.split(['/', '\\']).any(|name| name == ".."),
            "would add the segment `..` to the path",
        );
        hole.require(!is_empty && !own.contains("//"), "would leave a segment of the path empty or `.`; give it a name, or put `raw:` before the variable's");

        let first = &mut draft.holes[holes.start];
        if draft.text[..first.at].ends_with('/') {
            first.set(first.text().trim_start_matches('/').to_owned());
        }
        let last = &mut draft.holes[holes.end - 1];
        if draft.text[last.at + 1..].starts_with('/') {
            last.set(last.text().trim_end_matches('/').to_owned());
        }
    }
}

/// Keeps a value that is a part of a name from choosing other tables or indexes, as `*` or `,` would.
fn check_names(draft: &mut Draft<'_>, kind: Kind) {
    let punctuation = if kind == Kind::Table { "_-$ " } else { "_-$ .+@" };
    for hole in draft.holes.iter_mut().filter(|hole| !hole.has_origin(Origin::Berth)) {
        let before = &draft.text[..hole.at];
        let is_whole_path = hole.at + 1 == draft.text.len()
            && before
                .split_once("://")
                .and_then(|(_, rest)| rest.split_once('/'))
                .is_some_and(|(_, path)| path.is_empty());
        let problem = "is part of a name, but has punctuation that could select other data";
        hole.require(is_whole_path || hole.at == 0 || has_only(hole.text(), punctuation), problem);
    }
}

/// Keeps a value from choosing another registry or repository than the one that the author has written before it.
pub(crate) fn check_image(draft: &mut Draft<'_>) {
    let name_start = draft.text.rfind('/').map_or(0, |slash| slash + 1);
    let registry_end = draft.text.find('/').unwrap_or(0);
    for hole in draft.holes.iter_mut().filter(|hole| hole.at > 0) {
        let punctuation = if hole.at < registry_end {
            // A dot would continue the registry's domain.
            "_-"
        } else if name_start > 0 && hole.at >= name_start {
            "_-.:@/"
        } else {
            // A slash in the first component would make all before it the name of a registry.
            "_-.:@"
        };
        let is_valid = has_only(hole.text(), punctuation) && !hole.text().contains("..");
        hole.require(is_valid, "could change the image's registry or repository");
    }
}
