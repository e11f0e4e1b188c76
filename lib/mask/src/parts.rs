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

            for readings in credentials(line) {
                let is_long = readings.iter().all(|reading| reading.len() >= OUTPUT_CREDENTIAL_BYTES_MIN);
                readings.into_iter().for_each(|reading| add(reading, is_long));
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

/// Returns the passwords and keys in a line, each as its possible readings.
fn credentials(line: &str) -> Vec<Vec<&str>> {
    let mut found = secret_settings(line);
    found.extend(driver_password(line).map(|password| vec![password]));

    let stretches = line.split("://");
    found.extend(
        stretches.clone().zip(stretches.skip(1)).filter_map(|(before, url)| url_password(before, url)),
    );
    found
}

/// Returns the possible readings of the password in `url`, which follows `before` and `://`. See RFC 3986, section 3.2.1.
fn url_password<'a>(before: &str, url: &'a str) -> Option<Vec<&'a str>> {
    let url = url.split_whitespace().next()?;
    let authority = url.split(['/', '?', '#']).next()?;
    let user_info = authority.rsplit_once('@').map(|(user_info, _)| user_info);

    // Git takes an access token in place of the user.
    let token = user_info.map(|user_info| user_info.trim_end_matches(":x-oauth-basic"));
    if let Some(token) = token
        && before.ends_with("https")
        && token.len() >= OUTPUT_CREDENTIAL_BYTES_MIN
        && !token.contains(':')
    {
        return Some(vec![token]);
    }

    // Many clients accept a password that contains a delimiter. Its start then looks like an invalid port.
    let (user, start) = user_info.unwrap_or(authority).split_once(':')?;
    if user_info.is_none() && (user.starts_with('[') || start.bytes().all(|byte| byte.is_ascii_digit())) {
        return None;
    }

    let rest = &url[user.len() + 1..];
    let shortest = if user_info.is_some() { start } else { rest.split_once('@')?.0 };
    Some(vec![shortest, rest.rsplit_once('@')?.0])
}

/// Finds the password in the `USER:PASSWORD@tcp(HOST)` of Go's driver for MySQL, or in Oracle's `USER/PASSWORD@HOST`.
fn driver_password(line: &str) -> Option<&str> {
    let (user_info, address) = line.rsplit_once('@')?;
    if address.starts_with("tcp(") || address.starts_with("unix(") {
        return Some(user_info.split_once(':')?.1);
    }

    let (user, password) = user_info.trim_start_matches("jdbc:oracle:thin:").split_once('/')?;
    if !user.is_empty() && user.chars().all(is_in_name) { Some(password) } else { None }
}

/// Finds the secret `NAME=VALUE` settings in a connection string or in the query of a URL. Returns the possible readings
/// of each value.
fn secret_settings(line: &str) -> Vec<Vec<&str>> {
    let is_secret = |text: &str| {
        let text = text.trim_end();
        let name = &text[text.trim_end_matches(is_in_name).len()..];
        has_secret_suffix(name) || SECRET_SETTINGS.iter().any(|known| name.eq_ignore_ascii_case(known))
    };
    let starts =
        Vec::from_iter(line.match_indices('=').map(|(at, _)| at + 1).filter(|at| is_secret(&line[..at - 1])));

    // A value does not reach beyond the name of the next secret setting.
    let limits = starts.iter().skip(1).copied().chain([line.len()]);
    starts.iter().zip(limits).map(|(&start, limit)| readings(line[start..limit].trim())).collect()
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_-.".contains(character)
}

/// Returns the values with which `text` could start. Formats differ in their separators, and a password may contain those
/// of the others: `a&b=c;d=e` starts with `a` in a URL, but with `a&b=c` for ODBC.
fn readings(text: &str) -> Vec<&str> {
    if let Some(value) = quoted_value(text) {
        return vec![value];
    }

    let starts_setting = |rest: &str| {
        let after_name = rest.trim_start_matches(is_in_name);
        after_name.len() < rest.len() && after_name.trim_start().starts_with('=')
    };
    let before = |separator: char| {
        let mut positions = text.match_indices(separator).map(|(at, _)| at);
        let end = positions.find(|at| separator == ';' || starts_setting(&text[at + 1..]))?;
        Some(text[..end].trim_end())
    };
    [';', '&', ',', ' '].into_iter().filter_map(before).chain([text]).collect()
}

/// Returns the value between the quotes with which `text` starts, if it does.
fn quoted_value(text: &str) -> Option<&str> {
    let quotes = [('\'', '\''), ('"', '"'), ('{', '}')];
    let (open, close) = quotes.into_iter().find(|(open, _)| text.starts_with(*open))?;

    // A quote inside the value is doubled, or follows a backslash.
    let inside = &text[open.len_utf8()..];
    let mut characters = inside.char_indices().peekable();
    while let Some((at, character)) = characters.next() {
        let is_escape = character == '\\' || character == close;
        if is_escape && characters.next_if(|(_, next)| *next == close).is_some() {
            continue;
        }
        if character == close {
            return Some(&inside[..at]);
        }
    }
    Some(inside)
}
