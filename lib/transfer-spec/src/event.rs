//! Turns the body of a webhook or of a queue message into the data of an event, which is a single line.

use serde::de::IgnoredAny;

/// A body that cannot be one line without changing its meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "has a line break, a tab or another control character, but a run receives each event as one line; send JSON \
     or a single line"
)]
pub struct Error;

/// Returns a body without its final line end. JSON is put on one line, and keeps its value.
///
/// # Errors
/// Fails if any other text contains a control character.
pub fn to_line(body: &str) -> Result<String, Error> {
    let line = body.strip_suffix("\r\n").or_else(|| body.strip_suffix('\n')).unwrap_or(body);
    if !line.contains(char::is_control) {
        return Ok(line.to_owned());
    }
    serde_json::from_str::<IgnoredAny>(line).map_err(|_| Error)?;

    // Line breaks and tabs can only be between tokens, and other control characters only in strings (RFC 8259,
    // sections 2 and 7).
    let mut json = String::with_capacity(line.len());
    for character in line.trim().chars() {
        match character {
            '\n' | '\r' | '\t' => json.push(' '),
            control if control.is_control() => json.extend([format!("\\u{:04x}", u32::from(control))]),
            other => json.push(other),
        }
    }
    Ok(json)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn text_is_unchanged_or_refused() {
        for (body, line) in [(" a  b ", " a  b "), ("1042\n", "1042"), ("a,b\r\n", "a,b")] {
            assert_eq!(to_line(body).as_deref(), Ok(line));
        }
        for body in ["id,name\n1,Ann Lee", "a\tb", "a\n\n", "{}\n{}", "{\"a\": \"b\nc\"}", "a\u{85}b"] {
            assert_eq!(to_line(body), Err(Error), "{body:?}");
        }
    }

    #[test]
    fn json_keeps_its_value() {
        for body in ["{\r\n\t\"a\": [1.10,\n \"b\\nc\"]\n}\n\n", "[\"a\u{85}\u{7f}\"]"] {
            let line = to_line(body).unwrap();
            assert!(!line.contains(char::is_control), "{line:?}");
            assert_eq!(
                serde_json::from_str::<Value>(&line).unwrap(),
                serde_json::from_str::<Value>(body).unwrap()
            );
        }
    }
}
