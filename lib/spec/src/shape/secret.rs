//! Finds values that look like secrets in plain text.

use berth_types::job_spec::template::Template;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::fields::SecretFields;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::tree::{Entry, Node};

/// Parts of a name that announce a secret.
const TELLING: [&str; 14] = [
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
/// Last parts of a name that say that the value is not the secret itself.
const HARMLESS_ENDS: [&str; 8] = ["FILE", "PATH", "DIR", "NAME", "ID", "URL", "LENGTH", "TTL"];
/// The first characters of well-known kinds of secrets.
const SECRET_STARTS: [&str; 7] = ["AKIA", "ASIA", "ghp_", "github_pat_", "xoxb-", "glpat-", "-----BEGIN "];

/// Reads `{ secret: NAME }`, which stands for the value of a secret of the tenant.
pub(crate) fn reference(node: &Node, reader: &mut Reader<'_>) -> Option<Template> {
    let fields = SecretFields::read(node, reader)?;
    named(&fields.secret.value()?.0, node, reader)
}

/// The text that is the value of a secret.
pub(crate) fn named(name: &str, node: &Node, reader: &mut Reader<'_>) -> Option<Template> {
    let found = Template::parse(&format!("${{secrets.{name}}}")).ok();
    if found.is_none() {
        let message = format!("{} is not the name of a secret, such as `db/password`", quote(name));
        reader.note(reader.illegal(node.span, message));
    }
    found
}

/// Warns of a variable if its name or value looks like a secret. Messages never show the value.
pub(crate) fn check(entry: &Entry, value: &Template, reader: &mut Reader<'_>) {
    let Some(text) = entry.value.scalar().map(|scalar| scalar.text.as_str()) else { return };
    let literal = value.variables().next().is_none();
    let Some(why) = suspicion(&entry.key, text, literal) else { return };
    let message = format!("{} looks like a secret", quote(&entry.key));
    reader.note(
        Diagnostic::new(Code::LiteralSecret, entry.key_span, message)
            .why(why)
            .why("a spec is stored and shown to everyone who may see the job")
            .help(format!("`berth secret set NAME` keeps it; write `{}: {{ secret: NAME }}`", entry.key))
            .hiding(entry.value.span),
    );
}

/// Whether a variable with this name and this plain value gets the warning about secrets.
pub fn looks_like_secret(name: &str, value: &str) -> bool {
    suspicion(name, value, true).is_some()
}

fn suspicion(name: &str, text: &str, is_literal: bool) -> Option<&'static str> {
    if is_known_secret(text) {
        Some("the value has the form of an access key")
    } else if is_literal && is_telling(name) && could_be_secret(text) {
        Some("the name speaks of a secret, and the value stands in the text")
    } else {
        (is_literal && url_password(text).is_some()).then_some("the value is a URL with a password")
    }
}

fn url_password(text: &str) -> Option<&str> {
    let authority = text.split_once("://")?.1.split(['/', '?', ' ']).next()?;
    let password = authority.rsplit_once('@')?.0.split_once(':')?.1;
    (!password.is_empty() && !password.starts_with('$')).then_some(password)
}

fn is_telling(name: &str) -> bool {
    let upper = name.to_uppercase();
    let parts: Vec<&str> = upper.split('_').filter(|part| !part.is_empty()).collect();
    let harmless = parts.last().is_some_and(|last| HARMLESS_ENDS.contains(last) || *last == "PUBLIC")
        || parts.contains(&"PUBLIC");
    let working_directory = matches!(upper.as_str(), "PWD" | "OLDPWD");
    !harmless && !working_directory && parts.iter().any(|part| TELLING.contains(part))
}

/// False for values that are no secrets under any name: an empty text, a truth value, a short number or a
/// path.
fn could_be_secret(text: &str) -> bool {
    let short_number = text.len() < 5 && text.bytes().all(|b| b.is_ascii_digit());
    let word = matches!(text.to_lowercase().as_str(), "" | "true" | "false" | "yes" | "no" | "none" | "null");
    !short_number && !word && !text.starts_with(['/', '.', '~'])
}

fn is_known_secret(text: &str) -> bool {
    text.split(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '=' | ':' | ',')).chain([text]).any(
        |word| {
            SECRET_STARTS.iter().filter_map(|start| Some((start, word.strip_prefix(start)?))).any(
                |(start, rest)| match *start {
                    "AKIA" | "ASIA" => {
                        rest.len() == 16 && rest.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit())
                    }
                    "-----BEGIN " => rest.contains("PRIVATE KEY-----"),
                    _ => rest.len() >= 16,
                },
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_a_secret_only_with_a_password() {
        assert!(looks_like_secret("DB", "postgres://u:pw@h/d"));
        for url in ["postgres://u@h:5432/d", "https://h:80/@ann", "postgres://u:$PW@h/d"] {
            assert!(!looks_like_secret("DB", url), "{url}");
        }
    }

    #[test]
    fn names_that_announce_a_secret_are_told_from_those_that_point_to_one() {
        for name in ["DB_PASSWORD", "SECRET", "github_token", "API_KEY", "AWS_SECRET_ACCESS_KEY"] {
            assert!(is_telling(name), "{name}");
        }
        for name in
            ["DB_PASSWORD_FILE", "KEY_PATH", "PUBLIC_KEY", "PWD", "MONKEY", "TOKENIZER", "SECRET_NAME"]
        {
            assert!(!is_telling(name), "{name}");
        }
    }

    #[test]
    fn well_known_forms_are_recognised_within_a_value() {
        assert!(is_known_secret("key=AKIAABCDEFGHIJKLMNOP"));
        assert!(is_known_secret("-----BEGIN RSA PRIVATE KEY-----\nabc"));
        assert!(!is_known_secret("AKIA"));
        assert!(!could_be_secret("/run/secrets/db"));
    }
}
