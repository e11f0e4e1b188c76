//! Tests of parsing notification channels, from the server's TOML file and from tenants' definitions.
//!
//! The last argument of `check_tenant_channel` says whether the caller is an operator.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};

use super::*;

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// Reads the channel `ops` from a file with this text.
fn ops(text: &str, mode: u32) -> Result<Webhook, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("channels.toml");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    let found = Channels::read(Some(&path)).and_then(|channels| channels.get("ops"));
    match found.map_err(|error| error.to_string())? {
        Channel::Webhook(webhook) => Ok(webhook),
        other @ (Channel::Email(_) | Channel::PagerDuty(_)) => panic!("{other:?}"),
    }
}

#[test]
fn parses_url_secrets_and_headers() {
    let text = format!(
        "[other]\nkind = 5\n[ops]\nkind = \"webhook\"\nurl = \"https://example.org/hook?a=b\"\nsecret = [\"{SECRET}\", \"{SECRET}\"]\n\
         headers = {{ Authorization = \"Bearer x\" }}\n"
    );
    let webhook = ops(&text, 0o600).unwrap();
    assert_eq!(webhook.url.to_string(), "https://example.org/hook?a=b");
    assert_eq!((webhook.secrets.len(), webhook.private), (2, false));
    assert_eq!(webhook.headers["authorization"], "Bearer x");
    assert!(!format!("{webhook:?}").contains("Bearer"), "secrets must be redacted");
}

#[test]
fn rejects_file_readable_by_others() {
    for mode in [0o660, 0o604, 0o644] {
        let error = ops("", mode).unwrap_err();
        assert!(error.contains("run `chmod 600 /"), "{error}");
    }
    for mode in [0o400, 0o440, 0o640] {
        assert!(ops("", mode).unwrap_err().contains("add a section `[ops]`"), "{mode:o}");
    }
}

#[test]
fn rejects_file_readable_by_a_foreign_group() {
    if !berth_test_support::Capability::OtherUsers.require() {
        return;
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    chown(file.path(), None, Some(7_071)).unwrap();
    fs::set_permissions(file.path(), Permissions::from_mode(0o440)).unwrap();
    assert!(matches!(Channels::read(Some(file.path())), Err(Error::Permissive(_))));
}

/// `hidden` stands for a secret. Each row has a file and part of its error, which must not quote the secret.
#[test]
fn errors_do_not_reveal_secrets() {
    let webhook = |rest: &str| format!("[ops]\nkind = \"webhook\"\n{rest}\n");
    for (text, part) in [
        ("\n[ops]\nkind = \"hidden\n".to_owned(), "channels.toml:3"),
        ("[ops]\nkind = \"hidden\"".to_owned(), "set `kind = \"webhook\"`"),
        ("ops = \"hidden\"".to_owned(), "below `[NAME]`"),
        (webhook(""), "`url` is required"),
        (webhook("url = \"hidden\""), "must start with https:"),
        (webhook("url = \"/hidden\""), "must have a host"),
        (webhook("url = \"ftp://example.org/hidden\""), "must start with https:"),
        (webhook("url = \"http://example.org/hidden\""), "`private = true`"),
        (webhook("url = \"https://me:hidden@example.org\""), "`headers`"),
        (webhook("url = \"https://example.org\"\nsecret = \"hidden\""), "openssl rand"),
        (webhook("url = \"https://example.org\"\nsecret = \"whsec_aGlkZGVu\""), "at least 24 bytes"),
        (webhook("url = \"https://example.org\"\nheaders = { \"a b\" = \"hidden\" }"), "header `a b`"),
        (webhook("url = \"https://example.org\"\ntoken = \"hidden\""), "unknown key `token`"),
    ] {
        let error = ops(&text, 0o600).unwrap_err();
        assert!(error.contains(part) && !error.contains("hidden"), "{text}: {error}");
    }
    assert!(ops(&webhook("url = \"http://10.0.0.1\"\nprivate = true"), 0o600).is_ok());
}

#[test]
fn only_operators_let_a_tenant_reach_private_addresses_or_send_email() {
    for definition in [
        "kind = 'webhook'\nurl = 'http://10.0.0.1'\nprivate = true",
        "kind = 'pagerduty'\nrouting_key = 'k'\nurl = 'https://10.0.0.1'\nprivate = true",
        "kind = 'email'\nsmtp = 'smtp://example.org'\nfrom = 'a@example.org'\nto = ['b@example.org']",
    ] {
        assert!(check_tenant_channel("ops", definition, false).unwrap_err().contains("role operator"));
        assert_eq!(check_tenant_channel("ops", definition, true), Ok(()));
    }
    let public = "kind = 'webhook'\nurl = 'https://example.org'\n";
    assert_eq!(check_tenant_channel("ops", public, false), Ok(()));
    let large_body = format!("body = '[{}0]'", "${text},".repeat(50));
    for hostile in [
        "headers = { Content-Length = '1' }",
        "headers = { Host = 'a' }",
        &large_body,
        &format!("a = {}", "[".repeat(60_000)),
    ] {
        assert!(check_tenant_channel("ops", &format!("{public}{hostile}"), true).is_err());
    }
}

/// Dotted keys and inline tables both nest, and their depths multiply: `a={a.a={a.a=1}}` has two tables with
/// one dot each.
#[test]
fn deep_definitions_do_not_overflow_the_stack() {
    for (dots, tables) in [(75, 75), (47, 2), (0, 79), (1, 48)] {
        let level = format!("{{{}a=", "a.".repeat(dots));
        let definition = format!("a={}1{}", level.repeat(tables), "}".repeat(tables));
        assert!(check_tenant_channel("ops", &definition, false).is_err());
    }
}

#[test]
fn hostile_channels_are_safe() {
    let valid = [
        "kind = 'webhook'\nurl = 'https://example.org'\nheaders = { A = 'b' }\nprivate = true",
        "kind = 'pagerduty'\nrouting_key = 'k'",
        "kind = 'email'\nsmtp = 'smtp://a:b@example.org'\nfrom = 'A <a@example.org>'\nto = ['b@example.org']",
    ];
    berth_fuzz::check_parser(&valid, |text| parse_definition(text).is_ok());
    // No key of a channel takes a number, so the parser alone sees what is nested in place of this one.
    berth_fuzz::check_parser(&["a = 1"], |text| parse_definition(text).is_err());
}
