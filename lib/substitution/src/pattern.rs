//! Values in globs. A value's own `*`, `?`, `[` or `{` matches only itself.

use crate::Part;
use crate::draft::{Draft, HOLE, has_only};
use crate::location::{self, Kind};

const SPECIAL: [char; 8] = ['*', '?', '[', ']', '{', '}', ',', '\\'];

/// Escapes the values in a pattern of `include` or `exclude`.
pub(crate) fn escape(draft: &mut Draft<'_>) {
    location::check_segments(draft, 0..draft.text.len());

    // These would stand for the whole transferred directory.
    let is_root = draft.text.chars().all(|c| matches!(c, HOLE | '/' | '.'))
        && draft.holes.iter().all(|hole| hole.text().chars().all(|c| matches!(c, '/' | '.')));
    if let Some(first) = draft.holes.first_mut() {
        first.require(!is_root, "names no file, so the pattern would match all of them");
    }

    escape_from(draft, 0);
}

/// Escapes the values in a condition's location. It is a glob from the last slash before its first `*`, and literal
/// up to there.
pub(crate) fn escape_location(draft: &mut Draft<'_>) {
    let kind = location::kind_of(draft);
    location::escape(draft);
    if kind != Kind::Path {
        return;
    }

    for hole in draft.holes.iter_mut().filter(|hole| hole.text().contains('*')) {
        hole.refuse_if_it_was_code();
    }

    let authors_star = draft.text.find('*');
    let values_star = draft.holes.iter().find(|hole| hole.text().contains('*')).map(|hole| hole.at);
    let Some(star) = authors_star.into_iter().chain(values_star).min() else { return };
    let (start, kept) = glob_start(draft, star);

    // If a value starts the glob early, the author's text up to the author's own glob must stay literal.
    let authors_start = authors_star.map_or(draft.text.len(), |star| glob_start(draft, star).0);
    let literal = draft.text.get(start..authors_start).unwrap_or_default();
    let special = Vec::from_iter(literal.match_indices(SPECIAL).map(|(at, _)| start + at));
    for at in special {
        draft.insert(at, Part::Text("\\".to_owned()));
    }

    let first = draft.holes_in(&(start..start + 1)).next();
    let prefix = first.map(|first| {
        let hole = &mut draft.holes[first];
        let (prefix, rest) = hole.text().split_at(kept);
        let (prefix, rest) = (prefix.to_owned(), rest.to_owned());
        hole.set(rest);
        prefix
    });
    draft.insert(start, Part::Text(prefix.unwrap_or_default()));
    escape_from(draft, start);
}

/// Returns the offset of the last slash before the `*` at `star`. If that slash is in a value, also returns the length
/// of the value's part before it.
fn glob_start(draft: &Draft<'_>, star: usize) -> (usize, usize) {
    let authors_slash = draft.text[..star].rfind('/').unwrap_or(0);
    let holes = &draft.holes[draft.holes_in(&(authors_slash..star + 1))];
    let in_value = holes.iter().rev().find_map(|hole| {
        let before_star = if hole.at == star { hole.text().split('*').next()? } else { hole.text() };
        Some((hole.at, before_star.rfind('/')?))
    });
    in_value.unwrap_or((authors_slash, 0))
}

fn escape_from(draft: &mut Draft<'_>, start: usize) {
    let first = draft.holes_in(&(0..start)).end;
    let mut holes = draft.holes[first..].iter_mut();
    let last_bracket = draft.text.rfind(']');
    let mut is_in_class = false;
    let mut is_escaped = false;

    for (at, character) in draft.text[start..].char_indices() {
        if character == HOLE
            && let Some(hole) = holes.next()
        {
            if is_in_class || is_escaped {
                let is_plain = has_only(hole.text(), "") && !hole.text().is_empty();
                hole.require(
                    is_plain,
                    "is inside `[...]` or after `\\`, where only letters and digits can be",
                );
            }

            let mut escaped = String::new();
            for character in hole.text().chars() {
                // A class also keeps a final `}` from looking like the end of alternatives.
                match character {
                    '}' => escaped.push_str("[}]"),
                    _ if SPECIAL.contains(&character) => escaped.extend(['\\', character]),
                    _ => escaped.push(character),
                }
            }
            // Empty alternatives keep the author's stars from becoming `**`.
            let (before, after) = (&draft.text[..start + at], &draft.text[start + at + 1..]);
            if escaped.is_empty() && before.ends_with('*') && after.starts_with('*') {
                escaped.push_str("{}");
            }
            hole.set(escaped);
        }

        if !is_escaped && matches!(character, '[' | ']') {
            is_in_class = character == '[' && last_bracket > Some(start + at);
        }
        is_escaped = character == '\\' && !is_escaped;
    }
}
