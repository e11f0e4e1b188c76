//! Lists the strings that reveal a secret: its lines, and the passwords and keys inside it.

use std::collections::BTreeSet;

use serde_json::{Deserializer, Value};

/// Shorter strings would match harmless text everywhere.
pub(crate) const PART_BYTES_MIN: usize = 4;
/// A shorter password from a URL or connection string is often also the name of its user or its database.
const OUTPUT_CREDENTIAL_BYTES_MIN: usize = 16;
/// A field or a setting is secret if its name ends with one of these, ignoring case and punctuation.
const SECRET_SUFFIXES: [&str; 11] = [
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
/// Further secret settings: those of ODBC, of Azure's shared access signatures and of S3's presigned URLs.
const SECRET_SETTINGS: [&str; 3] = ["pwd", "sig", "x-amz-signature"];

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part {
    pub(crate) text: String,
    /// If false, the part is only masked, and an output may contain it.
    pub(crate) fails_outputs: bool,
}

/// Each line counts on its own, with and without surrounding whitespace, because programs print line by line and
/// shells strip whitespace.
pub(crate) fn of(secret: &str) -> BTreeSet<Part> {
    let document = first_json_object(secret);
    let mut strings = vec![(secret, true)];
    if let Some(document) = &document {
        collect_strings(document, false, &mut strings);
    }

    let mut parts = BTreeSet::new();
    let mut add = |text: &str, fails_outputs| {
        if text.len() >= PART_BYTES_MIN {
            parts.insert(Part { text: text.to_owned(), fails_outputs });
        }
    };
    for (string, is_secret) in strings {
        for line in string.lines() {
            if is_secret {
                add(line, true);
                add(line.trim(), true);
            }
            for credential in url_passwords(line).chain(secret_settings(line)) {
                add(credential, credential.len() >= OUTPUT_CREDENTIAL_BYTES_MIN);
            }
        }
    }
    parts
}

/// Other text may surround the object, as the settings of a connection do.
fn first_json_object(text: &str) -> Option<Value> {
    let start = text.find('{')?;
    Deserializer::from_str(&text[start..]).into_iter::<Value>().next()?.ok()
}

/// Collects each string with whether its field is secret. The parser's limit on nesting bounds the recursion.
fn collect_strings<'a>(value: &'a Value, is_secret: bool, found: &mut Vec<(&'a str, bool)>) {
    match value {
        Value::String(text) => found.push((text, is_secret)),
        Value::Array(items) => items.iter().for_each(|item| collect_strings(item, is_secret, found)),
        Value::Object(fields) => {
            for (name, field) in fields {
                collect_strings(field, has_secret_suffix(name), found);
            }
        }
        Value::Number(_) | Value::Bool(_) | Value::Null => {}
    }
}

fn has_secret_suffix(name: &str) -> bool {
    let mut name = name.to_ascii_lowercase();
    name.retain(|character| character.is_ascii_alphanumeric());
    SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Finds the password in each `SCHEME://USER:PASSWORD@HOST`. See RFC 3986, section 3.2.1.
fn url_passwords(line: &str) -> impl Iterator<Item = &str> {
    line.split("://").skip(1).filter_map(|rest| {
        let url = rest.split_whitespace().next()?;
        let authority = url.split(['/', '?', '#']).next()?;
        if let Some((user_info, _)) = authority.rsplit_once('@') {
            return Some(user_info.split_once(':')?.1);
        }

        // Many clients accept a password that contains a delimiter. Its start then looks like an invalid port.
        let (user, port) = authority.rsplit_once(':')?;
        if port.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(url[user.len() + 1..].split_once('@')?.0)
    })
}

/// Finds the values of the secret `NAME=VALUE` settings in a connection string or in the query of a URL.
fn secret_settings(line: &str) -> Vec<&str> {
    let is_in_name = |character: char| character.is_ascii_alphanumeric() || "_-.".contains(character);
    let first_separator = [';', '&'].into_iter().find(|separator| line.contains(*separator)).unwrap_or(' ');

    let mut values = Vec::new();
    let mut rest = line;
    while let Some((before, after)) = rest.split_once('=') {
        rest = after;
        let before = before.trim_end();
        let (previous, name) = before.split_at(before.trim_end_matches(is_in_name).len());
        if !has_secret_suffix(name) && !SECRET_SETTINGS.iter().any(|known| name.eq_ignore_ascii_case(known)) {
            continue;
        }

        // A value ends at the kind of separator that precedes its name.
        let separator = match previous.trim_end().chars().next_back() {
            Some('?' | '&') => '&',
            Some(separator @ (';' | ',')) => separator,
            Some(_) if previous.ends_with(' ') => ' ',
            Some(_) | None => first_separator,
        };
        let (value, remainder) = split_value(after.trim_start(), separator);
        values.push(value.trim_end());
        rest = remainder;
    }
    values
}

/// Splits off a value that is quoted, or else ends at `separator`.
fn split_value(text: &str, separator: char) -> (&str, &str) {
    let quotes = [('\'', '\''), ('"', '"'), ('{', '}')];
    let Some((open, close)) = quotes.into_iter().find(|(open, _)| text.starts_with(*open)) else {
        return text.split_at(text.find(separator).unwrap_or(text.len()));
    };

    // A quote inside the value is doubled, or follows a backslash.
    let inside = &text[open.len_utf8()..];
    let mut characters = inside.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        let is_escape = character == '\\' || character == close;
        if is_escape && characters.next_if(|(_, next)| *next == close).is_some() {
            continue;
        }
        if character == close {
            return (&inside[..at], &inside[at + 1..]);
        }
    }
    (inside, "")
}
