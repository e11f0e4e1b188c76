//! Values in XML and HTML.

use crate::Escape;
use crate::draft::{Draft, HOLE, has_only};

/// Where a value stands in an XML or HTML document.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Text,
    Tag,
    Attribute {
        quote: char,
    },
    CharacterData,
    /// A comment or a script, which knows no escapes, and the text that ends it.
    Opaque {
        end: &'static str,
    },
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
            match place {
                Place::Text | Place::Attribute { .. } => hole.escape(Escape::Xml),
                // Each `>` starts a new section, so that it cannot be part of `]]>`.
                Place::CharacterData => hole.set(hole.text().replace('>', "]]><![CDATA[>")),
                Place::Tag | Place::Opaque { .. } => {
                    let is_word = has_only(hole.text(), "_-.:") && !hole.text().contains("--");
                    hole.require(is_word, "could change the markup; use it in text or in a quoted attribute");
                }
            }
            continue;
        }

        place = match (place, character) {
            (Place::Text, '<') if rest.starts_with("<![CDATA[") => Place::CharacterData,
            (Place::Text, '<') if rest.starts_with("<!--") => Place::Opaque { end: "-->" },
            (Place::Text, '<') if rest.starts_with("<script") => Place::Opaque { end: "</script>" },
            (Place::Text, '<') => Place::Tag,
            (Place::Tag, '"' | '\'') => Place::Attribute { quote: character },
            (Place::Tag, '>') => Place::Text,
            (Place::Attribute { quote }, _) if character == quote => Place::Tag,
            (Place::CharacterData, _) if rest.starts_with("]]>") => Place::Text,
            (Place::Opaque { end }, _) if rest.starts_with(end) => Place::Text,
            _ => place,
        };
    }
}
