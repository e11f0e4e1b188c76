//! The names of SQL types. They come from specs and other connectors, and are written into statements.

use std::fmt;

const COLLATE: &str = " COLLATE ";

/// A type such as `timestamp(3) with time zone` or `varchar(10) COLLATE Latin1_General_BIN2`.
#[derive(Debug, Clone)]
pub(super) struct TypeName {
    /// The type as it was written, without the collation.
    pub(super) text: String,
    /// Its words outside parentheses, in lowercase: `timestamp with time zone`.
    pub(super) base: String,
    pub(super) collation: Option<String>,
    /// The arguments in the first parentheses. `None` is a word, such as `max`.
    arguments: Vec<Option<i32>>,
    /// The text consists of words and simple arguments only, so it cannot end the statement or add to it.
    pub(super) is_plain: bool,
}

impl TypeName {
    pub(super) fn parse(name: &str) -> TypeName {
        let (text, collation) = match name.split_once(COLLATE) {
            Some((text, collation)) => (text, Some(collation)),
            None => (name, None),
        };

        // Separate the words from the groups of arguments in parentheses.
        let mut words = Vec::new();
        let mut groups = Vec::new();
        for part in text.split_inclusive(')') {
            let outside = match part.strip_suffix(')').and_then(|part| part.split_once('(')) {
                Some((outside, arguments)) => {
                    groups.push(arguments);
                    outside
                }
                None => part,
            };
            words.extend(outside.split_whitespace());
        }

        let arguments =
            groups.iter().flat_map(|group| group.split([',', ' '])).filter(|word| !word.is_empty());
        let unsigned = arguments.map(|word| word.strip_prefix('-').unwrap_or(word));
        let is_plain = collation.is_none_or(is_word) && words.iter().copied().chain(unsigned).all(is_word);

        let first = groups.first().into_iter().flat_map(|group| group.split(','));
        TypeName {
            text: text.trim().to_owned(),
            base: words.join(" ").to_ascii_lowercase(),
            collation: collation.map(str::to_owned),
            arguments: first.map(|argument| argument.split_whitespace().next()?.parse().ok()).collect(),
            is_plain,
        }
    }

    /// Returns a numeric argument, or `default` if the type has fewer. Returns `None` if it is not a `T`.
    pub(super) fn argument<T: TryFrom<i32>>(&self, index: usize, default: T) -> Option<T> {
        let Some(&argument) = self.arguments.get(index) else { return Some(default) };
        argument?.try_into().ok()
    }

    /// The database pads the values with spaces.
    pub(super) fn is_padded(&self) -> bool {
        matches!(self.base.as_str(), "char" | "nchar" | "character")
    }
}

fn is_word(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

impl fmt::Display for TypeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        if let Some(collation) = &self.collation {
            write!(f, "{COLLATE}{collation}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_types_are_plain() {
        for text in [
            "int",
            "NUMBER(5, -2)",
            "INTERVAL DAY(2) TO SECOND(6)",
            "char(1 BYTE) COLLATE Latin1_General_BIN",
        ] {
            let name = TypeName::parse(text);
            assert!(name.is_plain && name.to_string() == text, "{text}");
        }
        for text in
            ["int)", "int(", "int((1))", "int, a int", "int;", "int(--)", "int('')", "int COLLATE a b"]
        {
            assert!(!TypeName::parse(text).is_plain, "{text}");
        }
    }
}
