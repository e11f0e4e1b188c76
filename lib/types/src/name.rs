//! The rules for names. Each kind of thing has one rule, wherever a name comes from.

/// The longest name, in bytes.
pub const NAME_MAX: usize = 63;

/// The kinds of things that have names. All names have 1 to [`NAME_MAX`] characters and begin with a letter
/// or digit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Named {
    /// A tenant, a job, or a task within one: `orders-nightly`.
    Ours,
    /// A resource, with dots too: `gpu.a100`.
    Resource,
    /// A node, as hosts are named: `Rack-7.example`.
    Node,
}

impl Named {
    /// True if the text is a name of this kind.
    pub fn fits(self, text: &str) -> bool {
        let inside = |c: char| self.begins(c) || c == '-' || c == '_' || (c == '.' && self != Named::Ours);
        text.len() <= NAME_MAX && text.starts_with(|c| self.begins(c)) && text.chars().all(inside)
    }

    /// The rule for people. It continues a sentence that begins with "a name has".
    pub fn rule(self) -> &'static str {
        match self {
            Named::Ours => "1 to 63 of a-z, 0-9, `-` and `_`, and begins with a letter or digit",
            Named::Resource => "1 to 63 of a-z, 0-9, `.`, `-` and `_`, and begins with a letter or digit",
            Named::Node => "1 to 63 of a-z, A-Z, 0-9, `.`, `-` and `_`, and begins with a letter or digit",
        }
    }

    fn begins(self, c: char) -> bool {
        c.is_ascii_lowercase() || c.is_ascii_digit() || (c.is_ascii_uppercase() && self == Named::Node)
    }
}

/// The longest name of a secret, in bytes.
const SECRET_NAME_MAX: usize = 128;

/// Whether a text is the name of a secret, such as `db/password`.
pub fn is_secret_name(text: &str) -> bool {
    let word = |part: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
    };
    text.len() <= SECRET_NAME_MAX && text.split('/').all(word)
}

/// For example `1 task` or `2 tasks`.
pub fn counted<N: std::fmt::Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    format!("{count} {noun}{}", if count == N::from(1) { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_thing_has_its_rule() {
        for (name, ours, resource, node) in [
            ("a", true, true, true),
            ("0-a_b", true, true, true),
            ("gpu.a100", false, true, true),
            ("Rack-7.example", false, false, true),
            ("-a", false, false, false),
            (".a", false, false, false),
            ("_a", false, false, false),
            ("", false, false, false),
            ("a b", false, false, false),
            ("a/b", false, false, false),
            ("caf\u{e9}", false, false, false),
        ] {
            let fits = [Named::Ours, Named::Resource, Named::Node].map(|named| named.fits(name));
            assert_eq!(fits, [ours, resource, node], "{name}");
        }
    }

    #[test]
    fn a_name_has_at_most_63_bytes() {
        for named in [Named::Ours, Named::Resource, Named::Node] {
            assert!(named.fits(&"a".repeat(NAME_MAX)));
            assert!(!named.fits(&"a".repeat(NAME_MAX + 1)));
            assert!(named.rule().contains(&NAME_MAX.to_string()));
        }
    }
}
