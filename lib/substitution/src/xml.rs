//! Values in XML and HTML.

use crate::draft::{Draft, HOLE};
use crate::{Escape, code};

/// Where a value stands in an XML or HTML document.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Text,
    Tag,
    Attribute {
        quote: char,
    },
    CharacterData,
    Comment,
    /// In HTML, a script knows no escapes.
    Script,
}

pub(crate) fn escape(draft: &mut Draft<'_>) {
    let Draft { text, holes, .. } = draft;
    let mut holes = holes.iter_mut();
    let mut place = Place::Text;

    for (at, character) in text.char_indices() {
        let rest = &text[at..];
        if character == HOLE
            && let Some(hole) = holes.next()
        {
            hole.require(
                hole.text().chars().all(is_allowed),
                "contains a control character, which XML forbids",
            );
            match place {
                Place::Text | Place::Attribute { .. } => hole.escape(Escape::Xml),
                Place::CharacterData => hole.set(escape_character_data(hole.text())),
                Place::Comment => hole.set(escape_comment(hole.text())),
                Place::Tag | Place::Script => {
                    let is_word = code::is_word(hole.text());
                    hole.require(is_word, "could change the markup; use it in text or in a quoted attribute");
                }
            }
            continue;
        }

        place = match (place, character) {
            (Place::Text, '<') if rest.starts_with("<![CDATA[") => Place::CharacterData,
            (Place::Text, '<') if rest.starts_with("<!--") => Place::Comment,
            (Place::Text, '<') if rest.starts_with("<script>") || rest.starts_with("<script ") => {
                Place::Script
            }
            (Place::Text, '<') => Place::Tag,
            (Place::Tag, '"' | '\'') => Place::Attribute { quote: character },
            (Place::Tag, '>') => Place::Text,
            (Place::Attribute { quote }, _) if character == quote => Place::Tag,
            (Place::CharacterData, _) if rest.starts_with("]]>") => Place::Text,
            (Place::Comment, _) if rest.starts_with("-->") => Place::Text,
            (Place::Script, _) if rest.starts_with("</script>") => Place::Text,
            _ => place,
        };
    }
}

/// Returns true for the characters of XML 1.0 (section 2.2).
fn is_allowed(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Interrupts the section wherever the value could be part of `]]>`, and for a carriage return, which would be lost in it.
fn escape_character_data(text: &str) -> String {
    let escaped = text.replace('>', "]]><![CDATA[>").replace('\r', "]]>&#13;<![CDATA[");
    if text.ends_with(']') { escaped + "]]><![CDATA[" } else { escaped }
}

/// A comment cannot contain `--`.
fn escape_comment(text: &str) -> String {
    let escaped = Escape::Xml.apply(text);
    let may_end_comment = text.contains("--") || text.starts_with('-') || text.ends_with('-');
    if may_end_comment { escaped.replace('-', "&#45;") } else { escaped }
}
