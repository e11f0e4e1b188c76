//! The forms in which a secret is recognized in a task's logs and results.
//!
//! The Python runtime has a port of this module. The examples in `secret_forms.json` test both.

use std::collections::BTreeSet;

use serde_json::{Deserializer, Value};

/// Shorter lines would match harmless text everywhere.
const LINE_BYTES_MIN: usize = 4;
/// A JSON field is secret if its name ends with one of these, ignoring case and punctuation.
const SECRET_FIELDS: [&str; 11] = [
    "accesskey",
    "accountkey",
    "apikey",
    "bearer",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretkey",
    "token",
];

/// Returns the strings that reveal `secret`. Each line counts on its own, with and without surrounding whitespace,
/// because programs print line by line and shells strip whitespace.
pub fn of(secret: &str) -> BTreeSet<String> {
    let document = first_json_object(secret);
    let mut values = vec![secret];
    if let Some(document) = &document {
        collect_secret_fields(document, false, &mut values);
    }

    let mut forms = BTreeSet::new();
    for line in values.into_iter().flat_map(str::lines) {
        if line.len() >= LINE_BYTES_MIN {
            forms.insert(line.to_owned());
        }
        let trimmed = line.trim();
        if trimmed.len() >= LINE_BYTES_MIN {
            forms.insert(trimmed.to_owned());
            forms.extend(escaped_forms(trimmed));
        }
    }
    forms
}

/// Other text may surround the object, as the settings of a connection do.
fn first_json_object(text: &str) -> Option<Value> {
    let start = text.find('{')?;
    Deserializer::from_str(&text[start..]).into_iter::<Value>().next()?.ok()
}

/// The parser's limit on nesting bounds the recursion.
fn collect_secret_fields<'a>(value: &'a Value, is_secret: bool, found: &mut Vec<&'a str>) {
    match value {
        Value::String(text) if is_secret => found.push(text),
        Value::Array(items) => items.iter().for_each(|item| collect_secret_fields(item, is_secret, found)),
        Value::Object(fields) => {
            for (name, field) in fields {
                let mut name = name.to_ascii_lowercase();
                name.retain(|character| character.is_ascii_alphanumeric());
                let is_secret = SECRET_FIELDS.iter().any(|suffix| name.ends_with(*suffix));
                collect_secret_fields(field, is_secret, found);
            }
        }
        Value::String(_) | Value::Number(_) | Value::Bool(_) | Value::Null => {}
    }
}

fn escaped_forms(line: &str) -> Vec<String> {
    if line.bytes().all(is_unreserved) {
        return Vec::new();
    }

    let quoted = Value::from(line).to_string();
    let json = &quoted[1..quoted.len() - 1];
    let mut forms = vec![json.to_owned(), escape_non_ascii(json)];

    // Python's `repr` of a string and of bytes. Whether it escapes `'` depends on the surrounding text.
    let repr = line.replace('\\', "\\\\").replace('\t', "\\t");
    for repr in [repr.replace('\'', "\\'"), repr] {
        forms.push(escape_bytes(&repr, |byte| matches!(byte, b' '..=b'~'), |byte| format!("\\x{byte:02x}")));
        forms.push(repr);
    }

    // The quoting of `set -x` and of Python's `shlex`.
    forms.push(line.replace('\'', r"'\''"));
    forms.push(line.replace('\'', r#"'"'"'"#));

    // Bash's `export -p` and `printf %q`, a CSV field, and JSON inside JSON or inside a `repr`.
    forms.push(add_backslashes(line, "\"$\\`"));
    forms.push(add_backslashes(line, " !\"$&'()*,;<>?[\\]^`{|}"));
    forms.push(line.replace('"', "\"\""));
    forms.extend([add_backslashes(json, "\"\\"), add_backslashes(json, "\\")]);

    // A component of a URL, a path, and a field of a form.
    let component = escape_bytes(line, is_unreserved, |byte| format!("%{byte:02X}"));
    forms.extend([component.replace("%2F", "/"), component.replace("%20", "+"), component]);
    forms
}

fn add_backslashes(text: &str, special: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if special.contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// See RFC 3986, section 2.3.
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

fn escape_bytes(text: &str, is_plain: fn(u8) -> bool, escape: fn(u8) -> String) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if is_plain(byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&escape(byte));
        }
    }
    escaped
}

fn escape_non_ascii(json: &str) -> String {
    let mut escaped = String::new();
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => escaped.push(char::from(byte)),
            Ok(_) | Err(_) => escaped.push_str(&format!("\\u{unit:04x}")),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn matches_the_shared_examples() {
        let examples: BTreeMap<String, BTreeSet<String>> =
            serde_json::from_str(include_str!("secret_forms.json")).unwrap();
        for (secret, forms) in examples {
            assert_eq!(of(&secret), forms);
        }
    }
}
