//! Substitutes data into strings that `berth-transfer` parses, so that a value cannot change their structure.

use berth_types::job_spec::Transfer;

/// The syntax of a rendered string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Text that Berth does not parse.
    Plain,
    /// A transfer's source or destination, which is a command if it starts with `pipe:`.
    Location,
    /// One item per line, such as HTTP headers.
    Lines,
    /// The URL of a remote job's request.
    Url,
    /// The body of a remote job's request.
    Body,
}

impl Syntax {
    /// Returns the syntax of a remote job's setting.
    pub(super) fn of_remote_setting(name: &str) -> Syntax {
        match name {
            "submit" | "status" | "find" | "cancel" => Syntax::Url,
            "body" | "find_body" | "cancel_body" => Syntax::Body,
            _ => Syntax::Lines,
        }
    }

    /// Returns `value` in the form in which it can follow the text `before`, or the reason why it cannot.
    pub(super) fn escape(self, before: &str, value: String) -> Result<String, &'static str> {
        match self {
            Syntax::Location
                if !Transfer::is_command(before) && may_be_command(&format!("{before}{value}")) =>
            {
                Err("would turn the location into a command; start the location with a directory or a scheme")
            }
            Syntax::Lines if value.contains(['\n', '\r']) => Err("contains a line break"),
            Syntax::Url => Ok(percent_encode(&value, if before.contains('?') { b"" } else { b"/:" })),
            Syntax::Body if is_in_json_string(before) => Ok(escape_json(&value)),
            Syntax::Body if value.contains("{key}") || value.contains("{id}") => {
                Err("contains the placeholder `{key}` or `{id}`")
            }
            Syntax::Plain | Syntax::Location | Syntax::Lines | Syntax::Body => Ok(value),
        }
    }
}

/// Returns true if a location that starts with `prefix` is a command, or becomes one if a colon follows.
fn may_be_command(prefix: &str) -> bool {
    Transfer::is_command(&format!("{prefix}:"))
}

/// Percent-encodes everything except `kept` and the unreserved characters of RFC 3986.
fn percent_encode(value: &str, kept: &[u8]) -> String {
    let encode = |byte: u8| {
        let is_kept = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.contains(&byte);
        if is_kept { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    value.bytes().map(encode).collect()
}

/// Returns true if `text` is the beginning of a JSON object or array, and ends inside a string.
fn is_in_json_string(text: &str) -> bool {
    let (mut in_string, mut bytes) = (false, text.bytes());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(),
            _ => {}
        }
    }
    in_string && text.trim_start().starts_with(['{', '['])
}

/// Escapes the contents of a JSON string (RFC 8259). `{` is escaped too, because it starts a placeholder.
fn escape_json(value: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\\' => format!("\\{character}"),
        '{' | '\0'..='\x1f' => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    };
    value.chars().map(escape).collect()
}
