//! Name validation. Each kind of object has a single rule, which applies to every source of input.

/// The maximum length of a name, in bytes.
pub const NAME_MAX: usize = 63;

/// The kinds of names. Every name has 1 to [`NAME_MAX`] characters and starts with a letter or digit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameKind {
    /// A tenant, job or task name, such as `orders-nightly`.
    Object,
    /// A resource name, which may also contain dots, such as `gpu.a100`.
    Resource,
    /// A node name, which follows host name conventions, such as `Rack-7.example`.
    Node,
}

impl NameKind {
    /// Returns whether `text` is a valid name of this kind.
    pub fn is_valid(self, text: &str) -> bool {
        let is_valid_char = |c: char| {
            self.is_valid_first_char(c) || c == '-' || c == '_' || (c == '.' && self != NameKind::Object)
        };
        text.len() <= NAME_MAX
            && text.starts_with(|c| self.is_valid_first_char(c))
            && text.chars().all(is_valid_char)
    }

    /// Describes the rule for error messages, completing the phrase "a name must have".
    pub fn rule(self) -> &'static str {
        match self {
            NameKind::Object => "1 to 63 characters (a-z, 0-9, `-` or `_`), starting with a letter or digit",
            NameKind::Resource => {
                "1 to 63 characters (a-z, 0-9, `.`, `-` or `_`), starting with a letter or digit"
            }
            NameKind::Node => {
                "1 to 63 characters (a-z, A-Z, 0-9, `.`, `-` or `_`), starting with a letter or digit"
            }
        }
    }

    fn is_valid_first_char(self, c: char) -> bool {
        c.is_ascii_lowercase() || c.is_ascii_digit() || (c.is_ascii_uppercase() && self == NameKind::Node)
    }
}

/// The maximum length of a secret name, in bytes.
const SECRET_NAME_MAX: usize = 128;

/// Returns whether `text` is a valid secret name, such as `db/password`.
pub fn is_secret_name(text: &str) -> bool {
    let is_valid_segment = |part: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
    };
    text.len() <= SECRET_NAME_MAX && text.split('/').all(is_valid_segment)
}

/// Completes the phrase "a variable's name must have".
pub const VARIABLE_NAME_RULE: &str = "1 to 63 characters (a-z, A-Z, 0-9, `-` or `_`)";

/// Returns whether `text` is a valid name for a tenant's variable.
pub fn is_variable_name(text: &str) -> bool {
    text.len() <= NAME_MAX && is_output_key(text)
}

/// The prefix of the environment variables that Berth sets.
pub const RESERVED_ENV_PREFIX: &str = "BERTH_";

/// Returns whether a spec must not set this environment variable.
///
/// `BERTH_LOG_FILTER` is exempt, so that a spec can turn on the debug log of a built-in task.
pub fn is_reserved_env_name(name: &str) -> bool {
    name.starts_with(RESERVED_ENV_PREFIX) && name != "BERTH_LOG_FILTER"
}

/// Returns whether `text` is a portable name for an environment variable.
pub fn is_env_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Returns whether `text` is a valid key for a task's output.
pub fn is_output_key(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}

/// Formats a count with its noun, such as `1 task` or `2 tasks`.
pub fn pluralize<N: std::fmt::Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    format!("{count} {noun}{}", if count == N::from(1) { "" } else { "s" })
}

/// Formats a number with thousands separators.
pub fn with_separators(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_each_kind_of_name() {
        for (name, object, resource, node) in [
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
            let fits = [NameKind::Object, NameKind::Resource, NameKind::Node].map(|kind| kind.is_valid(name));
            assert_eq!(fits, [object, resource, node], "{name}");
        }
    }

    #[test]
    fn names_are_limited_to_63_bytes() {
        for kind in [NameKind::Object, NameKind::Resource, NameKind::Node] {
            assert!(kind.is_valid(&"a".repeat(NAME_MAX)));
            assert!(!kind.is_valid(&"a".repeat(NAME_MAX + 1)));
            assert!(kind.rule().contains(&NAME_MAX.to_string()));
        }
    }
}
