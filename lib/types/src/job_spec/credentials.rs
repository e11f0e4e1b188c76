//! Credentials in URLs (RFC 3986, sections 3.2.1 and 3.4). A spec is readable by viewers, so it names a secret in their
//! place, which `berth-transfer` inserts when it sends a request.

use berth_transfer_spec::secrets::UrlSecret;

use super::template::{Piece, Template};
use super::{ConditionKind, FileContent, ProgramSpec, TaskSpec, Transfer};

/// Stands for a secret, or for a shell's variable, in the text that is searched.
const SECRET: char = '\u{1}';
/// Stands for any other variable.
const VALUE: char = '\0';
/// The fields of a query that hold a credential, in lowercase and without punctuation.
const CREDENTIAL_FIELDS: [&str; 18] = [
    "accesskey",
    "accesstoken",
    "apikey",
    "apitoken",
    "auth",
    "authtoken",
    "clientsecret",
    "passwd",
    "password",
    "privatetoken",
    "pwd",
    "secret",
    "sig",
    "signature",
    "token",
    "xamzsecuritytoken",
    "xamzsignature",
    "xgoogsignature",
];
/// A value of such a field that is shorter or has only lowercase letters is an ordinary word, as in `token=ETH`, unless the field is a password.
const FIELD_BYTES_MIN: usize = 8;
/// From this length, the user of an HTTP URL without a password is a token.
const TOKEN_BYTES_MIN: usize = 16;

impl Template {
    /// Returns whether this is an HTTP URL whatever its variables are.
    pub(super) fn is_http_url(&self) -> bool {
        let start = self.pieces().first().and_then(Piece::text).unwrap_or_default();
        start.starts_with("http://") || start.starts_with("https://")
    }

    /// Returns the secrets of an HTTP URL.
    pub fn url_secrets(&self) -> impl Iterator<Item = UrlSecret> {
        self.pieces().iter().filter(|_| self.is_http_url()).filter_map(url_secret)
    }

    /// Replaces each secret of an HTTP URL with its [`UrlSecret::marker`].
    pub fn with_secret_markers(&self) -> Template {
        let replace = |piece: &Piece| match url_secret(piece) {
            Some(secret) if self.is_http_url() => Piece::Text(secret.marker()),
            Some(_) | None => piece.clone(),
        };
        self.pieces().iter().map(replace).collect()
    }

    /// Returns whether a URL in the text has a credential that does not come from a secret.
    pub(super) fn exposes_credential(&self) -> bool {
        let mut text = String::new();
        for piece in self.pieces() {
            match piece.text() {
                Some(literal) => text.push_str(literal),
                None if url_secret(piece).is_some() => text.push(SECRET),
                None => text.push(VALUE),
            }
        }

        if Transfer::is_command(&text) {
            text = text.replace('$', &SECRET.to_string());
        }

        let stretches = text.split("://");
        stretches.clone().zip(stretches.skip(1)).any(|(before, rest)| {
            let url = rest.split([' ', '\t', '\n', '"']).next().unwrap_or_default();
            let is_http = before.ends_with("http") || before.ends_with("https");
            has_user_credential(url, is_http) || has_query_credential(url)
        })
    }
}

impl TaskSpec {
    /// Returns the locations that `berth-transfer` reads, in which an HTTP URL can have secrets.
    pub fn sources(&self) -> Vec<&Template> {
        match &self.program {
            ProgramSpec::Transfer(transfer) => {
                std::iter::once(&transfer.from).chain(transfer.lookups()).collect()
            }
            ProgramSpec::Wait(wait) => {
                let is_location = |kind| {
                    matches!(kind, ConditionKind::Exists | ConditionKind::Absent | ConditionKind::Http)
                };
                let conditions = wait.conditions.iter().filter(|condition| is_location(condition.kind));
                conditions.map(|condition| &condition.subject).collect()
            }
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Python { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Control(_)
            | ProgramSpec::Remote(_)
            | ProgramSpec::Sql(_) => Vec::new(),
        }
    }

    /// Returns the field in which a location exposes a credential, and where the credential belongs.
    pub(super) fn exposed_credential(&self) -> Option<(&'static str, &'static str)> {
        const IN_URL: &str =
            "store it with `berth secret set NAME`, and write `${secrets.NAME}` in its place";
        const IN_COMMAND: &str = "store it with `berth secret set NAME`, add `env: { PASSWORD: \"${secrets.NAME}\" }`, \
                                  and write `$PASSWORD` in the command";
        const IN_CONNECTION: &str =
            "store it with `berth connection set`, and name that connection in the location";
        const IN_DOWNLOAD: &str = "download the file to `${run.dir}` with a `transfer`, whose `from` can have \
                                   `${secrets.NAME}` in its place";

        let mut locations: Vec<(&str, &Template)> = Vec::new();
        match &self.program {
            ProgramSpec::Transfer(transfer) => {
                locations.extend([("transfer.from", &transfer.from), ("transfer.to", &transfer.to)]);
                locations.extend(transfer.lookups().map(|from| ("transfer.rows.lookup", from)));
            }
            ProgramSpec::Wait(wait) => {
                locations.extend(wait.conditions.iter().map(|condition| ("wait", &condition.subject)));
            }
            ProgramSpec::Exec { .. }
            | ProgramSpec::Container { .. }
            | ProgramSpec::Python { .. }
            | ProgramSpec::Fake(_)
            | ProgramSpec::Control(_)
            | ProgramSpec::Remote(_)
            | ProgramSpec::Sql(_) => {}
        }
        if let Some((field, location)) = locations.iter().find(|(_, location)| location.exposes_credential())
        {
            let help = if Transfer::is_command(&location.to_string()) {
                IN_COMMAND
            } else if location.is_http_url() && self.sources().contains(location) {
                IN_URL
            } else {
                IN_CONNECTION
            };
            return Some((field, help));
        }

        let mut downloads =
            self.files.iter().filter(|file| matches!(file.content, FileContent::Download { .. }));
        downloads.any(|file| file.template().exposes_credential()).then_some(("files", IN_DOWNLOAD))
    }
}

fn url_secret(piece: &Piece) -> Option<UrlSecret> {
    match piece {
        Piece::Text(_) => None,
        Piece::Variable(variable) => Some(UrlSecret { name: variable.delivered_secret()?, is_raw: false }),
        Piece::Raw(variable) => Some(UrlSecret { name: variable.delivered_secret()?, is_raw: true }),
    }
}

/// `url` starts after `://`.
fn has_user_credential(url: &str, is_http: bool) -> bool {
    let authority = url.split(['/', '?', '#']).next().unwrap_or_default();
    let Some((user_info, _)) = authority.rsplit_once('@') else { return false };
    let (user, password) = user_info.split_once(':').unwrap_or((user_info, ""));

    // Some services take the key as the user, and ignore the password.
    if user.starts_with(SECRET) && matches!(password, "x" | "X" | "x-oauth-basic" | "api_token") {
        return false;
    }
    if password.is_empty() {
        return is_http && user.len() >= TOKEN_BYTES_MIN && !user.contains([SECRET, VALUE]);
    }
    !password.trim_start_matches('\'').starts_with(SECRET)
}

fn has_query_credential(url: &str) -> bool {
    let Some((_, query)) = url.split_once('?') else { return false };
    query.split(['&', ';']).filter_map(|field| field.split_once('=')).any(|(name, value)| {
        let mut name = name.to_ascii_lowercase();
        name.retain(|character| character.is_ascii_alphanumeric());
        if !CREDENTIAL_FIELDS.contains(&name.as_str()) || value.contains(SECRET) {
            return false;
        }

        let is_password = matches!(name.as_str(), "passwd" | "password" | "pwd");
        let is_word =
            value.len() < FIELD_BYTES_MIN || value.chars().all(|character| character.is_ascii_lowercase());
        if is_password { !value.is_empty() } else { !is_word && !value.contains(VALUE) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exposes(text: &str) -> bool {
        Template::parse(text).unwrap().exposes_credential()
    }

    #[test]
    fn finds_credentials_that_viewers_could_read() {
        for text in [
            "https://ann:hunter2@h/a.csv",
            "https://ann:p$w@h/a.csv",
            "https://ann:${params.password}@h/a.csv",
            "https://ghp_0123456789abcdef@h/a.csv",
            "https://h/a.csv?v=1&api_key=0123456789",
            "https://h/a.csv?password=abc",
            "https://ann:$ecret99@h/a.csv",
            "https://h/a.csv?password=pa$word",
            "https://a.file.core.windows.net/s/x?sv=1&sig=AbCd0123%2B",
            "https://b.s3.amazonaws.com/a?X-Amz-Expires=60&X-Amz-Signature=0123456789abcdef",
            "pipe:pg_dump postgres://ann:hunter2@db/crm",
        ] {
            assert!(exposes(text), "{text}");
        }
    }

    #[test]
    fn accepts_secrets_and_ordinary_urls() {
        for text in [
            "https://ann:${secrets.files/password}@h/a.csv",
            "https://${secrets.key}:x@h/a.csv",
            "https://ann@h:8443/a@2.tgz?mail=a:b@c",
            "https://h/a.csv?token=ETH&page_token=0123456789&key=reports/2026.csv",
            "https://h/a.csv?api_key=${secrets.key}&token=${tasks.first.outputs.next}",
            "https://h/a.csv?auth=anonymous&token=ethereum",
            "abfss://a-long-container-name@account.dfs.core.windows.net/a",
            "pipe:pg_dump postgres://ann:$PASSWORD@db/crm",
            "pipe:curl https://h:8443 -H 'From: ann@example.org'",
        ] {
            assert!(!exposes(text), "{text}");
        }
    }
}
