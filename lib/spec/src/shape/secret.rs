//! Secret references, and heuristics that detect plaintext secrets in environment variables.

use berth_types::job_spec::template::{Piece, Template, Variable};
use berth_types::name::is_secret_name as is_valid_name;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::tree::{Entry, Node};

pub(crate) const REFERENCE_HELP: &str = "refer to a secret as \"${secrets.NAME}\"";

/// Words in a variable's name that suggest that its value is a secret.
const SECRET_WORDS: [&str; 14] = [
    "PASSWORD",
    "PASSWD",
    "PASS",
    "PWD",
    "PASSPHRASE",
    "SECRET",
    "SECRETS",
    "TOKEN",
    "APIKEY",
    "KEY",
    "CREDENTIAL",
    "CREDENTIALS",
    "PRIVATEKEY",
    "ACCESSKEY",
];
/// Variable name suffixes which indicate that the value is not itself a secret, as in `PASSWORD_FILE`.
const HARMLESS_SUFFIXES: [&str; 8] = ["FILE", "PATH", "DIR", "NAME", "ID", "URL", "LENGTH", "TTL"];
/// Prefixes of well-known credential formats.
const SECRET_PREFIXES: [&str; 7] = ["AKIA", "ASIA", "ghp_", "github_pat_", "xoxb-", "glpat-", "-----BEGIN "];

/// The name of one of the tenant's secrets.
#[derive(Debug, Clone)]
pub(crate) struct SecretName(pub(crate) String);

impl Shape for SecretName {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let name = reader.string(node, "a secret name")?;
        if is_valid_name(name) {
            return Some(SecretName(name.to_owned()));
        }

        // Do not show the text, which may be the credentials themselves.
        let message = "invalid secret name; expected a name such as `db/password`".to_owned();
        reader.reject(reader.invalid_value(node.span, message).mask(node.span))
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// A value that is exactly `${secrets.NAME}`. It holds the name.
#[derive(Debug, Clone)]
pub(crate) struct SecretReference(pub(crate) String);

impl Shape for SecretReference {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let template = node.scalar().and_then(|scalar| Template::parse(&scalar.text).ok());
        if let Some([Piece::Variable(Variable::Secret(name))]) = template.as_ref().map(Template::pieces) {
            return Some(SecretReference(name.clone()));
        }
        let error = reader.invalid_value(node.span, "expected a reference to a secret");
        reader.reject(error.help(REFERENCE_HELP).mask(node.span))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": r"^\$\{secrets\..+\}$" })
    }
}

/// Warns if a variable's name or value looks like a secret. The value is masked in all diagnostics.
pub(crate) fn check(entry: &Entry, value: &Template, reader: &mut Reader<'_>) {
    let Some(text) = entry.value.scalar().map(|scalar| scalar.text.as_str()) else { return };
    let literal = value.variables().next().is_none();
    let Some(why) = secret_reason(&entry.key, text, literal) else { return };

    let message = format!("{} looks like a secret", quote(&entry.key));
    reader.report(
        Diagnostic::new(Code::LiteralSecret, entry.key_span, message)
            .why(why)
            .why("specs are stored unencrypted and are visible to everyone who can view the job")
            .help(format!(
                "store it with `berth secret set NAME`, then use `{}: \"${{secrets.NAME}}\"`",
                entry.key
            ))
            .mask(entry.value.span),
    );
}

/// Returns why a value looks like a secret, if it does. `is_literal` means that it has no `${...}` variables.
/// One that has may be a proper reference to a secret, so only known credential formats are flagged in it.
fn secret_reason(name: &str, text: &str, is_literal: bool) -> Option<&'static str> {
    if is_known_secret(text) {
        Some("the value looks like an access key")
    } else if is_literal && is_secret_name(name) && could_be_secret(text) {
        Some("the name suggests a secret, and the value is in plain text")
    } else {
        (is_literal && url_password(text).is_some()).then_some("the value is a URL that contains a password")
    }
}

fn url_password(text: &str) -> Option<&str> {
    let authority = text.split_once("://")?.1.split(['/', '?', ' ']).next()?;
    let password = authority.rsplit_once('@')?.0.split_once(':')?.1;
    (!password.is_empty() && !password.starts_with('$')).then_some(password)
}

fn is_secret_name(name: &str) -> bool {
    let upper = name.to_uppercase();
    let parts: Vec<&str> = upper.split('_').filter(|part| !part.is_empty()).collect();

    let harmless =
        parts.last().is_some_and(|last| HARMLESS_SUFFIXES.contains(last)) || parts.contains(&"PUBLIC");
    let working_directory = matches!(upper.as_str(), "PWD" | "OLDPWD");
    !harmless && !working_directory && parts.iter().any(|part| SECRET_WORDS.contains(part))
}

/// Returns false for values that are never secrets: empty strings, booleans, short numbers and paths.
fn could_be_secret(text: &str) -> bool {
    let short_number = text.len() < 5 && text.bytes().all(|b| b.is_ascii_digit());
    let word = matches!(text.to_lowercase().as_str(), "" | "true" | "false" | "yes" | "no" | "none" | "null");
    !short_number && !word && !text.starts_with(['/', '.', '~'])
}

fn is_known_secret(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '=' | ':' | ','));

    // The header of a private key contains spaces, so the whole text is tested too.
    words.any(has_credential_format) || has_credential_format(text)
}

fn has_credential_format(text: &str) -> bool {
    // These lengths exclude the prefix.
    const AWS_KEY_BYTES: usize = 16;
    const TOKEN_BYTES_MIN: usize = 16;

    let Some(prefix) = SECRET_PREFIXES.into_iter().find(|prefix| text.starts_with(*prefix)) else {
        return false;
    };
    let rest = &text[prefix.len()..];
    match prefix {
        "AKIA" | "ASIA" => {
            rest.len() == AWS_KEY_BYTES && rest.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit())
        }
        "-----BEGIN " => rest.contains("PRIVATE KEY-----"),
        _ => rest.len() >= TOKEN_BYTES_MIN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_only_urls_with_passwords() {
        assert!(secret_reason("DB", "postgres://u:pw@h/d", true).is_some());
        for url in ["postgres://u@h:5432/d", "https://h:80/@ann", "postgres://u:$PW@h/d"] {
            assert!(secret_reason("DB", url, true).is_none(), "{url}");
        }
    }

    #[test]
    fn distinguishes_secret_names_from_references() {
        for name in ["DB_PASSWORD", "SECRET", "github_token", "API_KEY", "AWS_SECRET_ACCESS_KEY"] {
            assert!(is_secret_name(name), "{name}");
        }
        for name in
            ["DB_PASSWORD_FILE", "KEY_PATH", "PUBLIC_KEY", "PWD", "MONKEY", "TOKENIZER", "SECRET_NAME"]
        {
            assert!(!is_secret_name(name), "{name}");
        }
    }

    #[test]
    fn detects_known_credential_formats() {
        assert!(is_known_secret("key=AKIAABCDEFGHIJKLMNOP"));
        assert!(is_known_secret("-----BEGIN RSA PRIVATE KEY-----\nabc"));
        assert!(!is_known_secret("AKIA"));
        assert!(!could_be_secret("/run/secrets/db"));
    }
}
