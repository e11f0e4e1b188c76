//! Values in a query string of Elasticsearch, OpenSearch or Solr. Each becomes one term.

use crate::draft::{Draft, HOLE, Hole, has_only};
use crate::{Origin, json};

const OPERATORS: [&str; 4] = ["AND", "OR", "NOT", "TO"];

pub(crate) fn escape(draft: &mut Draft<'_>) {
    let Draft { text, holes, .. } = draft;
    let mut holes = holes.iter_mut();
    let mut is_in_phrase = false;
    let mut is_in_range = false;
    let mut is_escaped = false;

    for (at, character) in text.char_indices() {
        match character {
            HOLE => {
                let Some(hole) = holes.next() else { break };
                hole.require(!is_escaped, "would continue an escape sequence");
                if is_in_phrase {
                    hole.set(escape_phrase(hole.text()));
                } else {
                    let starts_term =
                        at == 0 || text[..at].ends_with([' ', '\t', '\n', ':', '(', '[', '{', '+', '-']);
                    let ends_term =
                        text[at + 1..].chars().next().is_none_or(|next| " \t\r\n)]}".contains(next));
                    escape_term(hole, is_in_range, starts_term && ends_term);
                }
            }
            _ if is_escaped => {}
            '"' => is_in_phrase = !is_in_phrase,
            '[' | '{' | ']' | '}' if !is_in_phrase => is_in_range = matches!(character, '[' | '{'),
            _ => {}
        }
        is_escaped = character == '\\' && !is_escaped;
    }
}

fn escape_phrase(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', r#"\""#)
}

fn escape_term(hole: &mut Hole<'_>, is_in_range: bool, is_whole_term: bool) {
    let text = hole.text().to_owned();
    let punctuation = if is_in_range { "_-.:+" } else { "_-." };
    let is_plain = has_only(&text, punctuation) && !OPERATORS.contains(&text.as_str()) && !text.is_empty();
    if is_plain && (is_in_range || !text.starts_with('-')) {
        return;
    }

    if !hole.has_origin(Origin::Berth) && !json::is_number(&text) {
        hole.refuse_if_it_was_code();
    }
    if is_whole_term {
        return hole.set(format!("\"{}\"", escape_phrase(&text)));
    }

    // Elasticsearch cannot escape `<` and `>`, and a range ends at a space even if it is escaped.
    let problem = "cannot be a part of a term; put the variable in double quotes";
    hole.require(!is_in_range && !text.contains(['<', '>']), problem);
    let escaped = text.chars().flat_map(|c| (!c.is_alphanumeric()).then_some('\\').into_iter().chain([c]));
    hole.set(String::from_iter(escaped));
}
