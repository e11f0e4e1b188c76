//! References to secrets in other stores, and the request with which an agent has `berth-transfer` read one.
//!
//! ```text
//! vault://CONNECTION/PATH#FIELD
//! keyvault://CONNECTION/NAME[/VERSION][#FIELD]
//! ```
//!
//! `PATH` is written as for `vault kv get`: it starts with the mount, and has no `data/`. The `FIELD` of a Key Vault
//! secret is a key of the JSON object that is its value.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Error, Store};

const BYTES_MAX: usize = 1024;
const FORMS: &str = "vault://CONNECTION/PATH#FIELD or keyvault://CONNECTION/NAME[/VERSION][#FIELD]";

/// A valid reference. It contains no secret, and is displayed as it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The `kind` that the connection must have.
    pub kind: &'static str,
    pub store: Store,
    pub connection: &'a str,
    /// Segments that are neither empty, `.` nor `..`, separated by slashes, and not percent-encoded.
    pub path: &'a str,
    pub field: Option<&'a str>,
}

impl<'a> Reference<'a> {
    /// # Errors
    /// Returns an error that does not repeat the text, which may be a secret that was given by mistake.
    pub fn parse(text: &'a str) -> Result<Reference<'a>, Error> {
        let invalid = |cause: &str| Error::new("source", format!("invalid reference: {cause}; use {FORMS}"));
        if text.len() > BYTES_MAX || text.contains(char::is_control) {
            return Err(invalid(&format!("it must be one line of at most {BYTES_MAX} bytes")));
        }

        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some((kind, store)) = Store::SECRET_STORES.into_iter().find(|(kind, _)| *kind == scheme) else {
            return Err(invalid("it names no store of secrets"));
        };
        let (rest, field) = rest.split_once('#').map_or((rest, None), |(rest, field)| (rest, Some(field)));
        let (connection, path) = rest.split_once('/').unwrap_or((rest, ""));

        if !is_word(connection, "-_.") {
            return Err(invalid("the name of a connection must follow `://`"));
        }
        if path.split('/').any(|segment| matches!(segment, "" | "." | "..")) {
            return Err(invalid("its path is missing, or has a segment that is empty, `.` or `..`"));
        }
        if field == Some("") || (store == Store::Vault && field.is_none()) {
            return Err(invalid("it names no field"));
        }
        if store == Store::KeyVault && !path.splitn(2, '/').all(|segment| is_word(segment, "-")) {
            return Err(invalid("a name and a version in Key Vault have only letters, digits and `-`"));
        }

        Ok(Reference { kind, store, connection, path, field })
    }
}

impl fmt::Display for Reference<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}/{}", self.kind, self.connection, self.path)?;
        self.field.map_or(Ok(()), |field| write!(f, "#{field}"))
    }
}

fn is_word(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// The input of `berth-transfer --read-secrets`, as JSON. Its output is one [`Answer`] per reference, as a JSON array.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The text of the connection that all of the references name.
    pub connection: String,
    /// The token of the node's identity, if the connection has `auth=node`.
    pub node_token: Option<String>,
    pub references: Vec<String>,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").field("references", &self.references).finish_non_exhaustive()
    }
}

/// The result of reading one reference.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Value(String),
    /// The store cannot answer now, for this reason.
    Unavailable(String),
    /// Asking again would not help, for this reason.
    Refused(String),
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::Value(_) => f.write_str("Value"),
            Answer::Unavailable(cause) => write!(f, "Unavailable({cause})"),
            Answer::Refused(cause) => write!(f, "Refused({cause})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_references_and_displays_them_as_written() {
        for (text, path, field) in [
            ("vault://corp/secret/my app/db#pass#word", "secret/my app/db", Some("pass#word")),
            ("keyvault://corp/db-password", "db-password", None),
            ("keyvault://corp/db/4387e9f3#user", "db/4387e9f3", Some("user")),
        ] {
            let reference = Reference::parse(text).unwrap();
            assert_eq!((reference.connection, reference.path, reference.field), ("corp", path, field));
            assert_eq!(reference.to_string(), text);
        }
    }

    #[test]
    fn rejects_malformed_references_without_repeating_them() {
        for text in [
            "hunter2",
            "s3://corp/hunter2#a",
            "vault://corp/hunter2",
            "vault://corp/hunter2#",
            "vault://corp#hunter2",
            "vault://ann:hunter2@host/a#b",
            "vault://corp/secret/../hunter2#a",
            "vault://corp/secret//hunter2#a",
            "vault://corp/hunter2#a\n",
            "keyvault://corp/a/b/hunter2",
            "keyvault://corp/hunter2?a=b",
        ] {
            assert!(!Reference::parse(text).unwrap_err().message.contains("hunter2"), "{text}");
        }
    }
}
