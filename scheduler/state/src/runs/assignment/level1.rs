//! What `apply` refuses, and how much it counts, when it checks a launch spec at feature level 1. Replaying a log of
//! that level needs exactly these rules, so this file never changes. What a node receives is escaped by `berth-substitution`.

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
            "url" | "submit" | "status" | "find" | "cancel" => Syntax::Url,
            "body" | "find_body" | "cancel_body" => Syntax::Body,
            "ca" => Syntax::Plain,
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
            Syntax::Url => escape_url(before, &value),
            Syntax::Body if is_in_json_string(before) => Ok(escape_json(&value)),
            Syntax::Body if value.contains("{key}") || value.contains("{id}") => {
                Err("contains the placeholder `{key}` or `{id}`")
            }
            Syntax::Body if is_json(before) && !is_json_scalar(&value) => Err(
                "is not a JSON number, string, boolean or null; put the variable in double quotes to send text",
            ),
            Syntax::Plain | Syntax::Location | Syntax::Lines | Syntax::Body => Ok(value),
        }
    }
}

/// Returns true if a location that starts with `prefix` is a command, or becomes one if a colon follows.
fn may_be_command(prefix: &str) -> bool {
    Transfer::is_command(&format!("{prefix}:"))
}

/// Escapes a value for the part of the URL in which `before` ends. `before` may start with an HTTP method.
fn escape_url(before: &str, value: &str) -> Result<String, &'static str> {
    if before.contains('?') {
        return Ok(percent_encode(value, b""));
    }

    let before = before.trim_start();
    let url = before.split_once(' ').map_or(before, |(_, url)| url.trim_start());
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);

    // Until the first `/` after the scheme, the value becomes part of the host. A value at the very start of
    // the URL is exempt, because the author then means it to supply the host.
    if !url.is_empty() && !after_scheme.contains('/') {
        // A dot after other text would turn `example.com` into a subdomain of another domain.
        let starts_label = url.ends_with(['/', '.', '@']);
        let is_allowed =
            |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_') || (c == '.' && starts_label);
        if !value.chars().all(is_allowed) {
            return Err(
                "could change the URL's host; write the port, the `/` after the host and any `.` before the variable in the spec",
            );
        }
    }

    let segment_start = url.rsplit('/').next().unwrap_or_default();
    if format!("{segment_start}{value}").split('/').any(|segment| matches!(segment, "." | "..")) {
        return Err("would add a `.` or `..` segment to the URL's path; pass the path without it");
    }

    Ok(percent_encode(value, b"/:"))
}

/// Percent-encodes everything except `kept` and the unreserved characters of RFC 3986.
fn percent_encode(value: &str, kept: &[u8]) -> String {
    let encode = |byte: u8| {
        let is_kept = byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.contains(&byte);
        if is_kept { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    value.bytes().map(encode).collect()
}

/// Returns true if `text` is the beginning of a JSON object or array.
fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

/// Returns true if `value` is a single JSON number, string, boolean or null. The escape sequences of a string
/// are checked only as far as they decide where it ends.
fn is_json_scalar(value: &str) -> bool {
    if let Some(rest) = value.strip_prefix('"') {
        return is_rest_of_json_string(rest);
    }

    is_json_number(value) || matches!(value, "true" | "false" | "null")
}

/// Returns true if `rest`, which follows an opening quote, closes the string with its last byte and no earlier.
fn is_rest_of_json_string(rest: &str) -> bool {
    let mut bytes = rest.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => return bytes.next().is_none(),
            b'\\' => _ = bytes.next(),
            0..=0x1f => return false,
            _ => {}
        }
    }
    false
}

/// Returns true if `value` follows the grammar of RFC 8259, section 6.
fn is_json_number(value: &str) -> bool {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = value.strip_prefix('-').unwrap_or(value);
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);

    let has_leading_zero = whole != "0" && whole.starts_with('0');
    [whole, fraction, exponent].into_iter().all(is_digits) && !has_leading_zero
}

/// Returns true if `text` is the beginning of a JSON object or array, and ends inside a string.
fn is_in_json_string(text: &str) -> bool {
    let mut in_string = false;
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(),
            _ => {}
        }
    }
    in_string && is_json(text)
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
