//! What Azure's portal hands out: connection strings, URLs with a shared access signature (SAS), and Hadoop's
//! `abfss://` URIs. Each has an equivalent connection and location.
//!
//! See <https://learn.microsoft.com/azure/storage/common/storage-configure-connection-string>.
//!
//! Berth keeps credentials in a named *connection*, and addresses data with a *location* that contains no
//! secret. Users paste Azure's forms nonetheless, so this module translates them:
//!
//! ```text
//! https://acme.blob.core.windows.net/raw/a.csv?sv=...&sig=...
//!   connection   kind=az, account=acme, and the query as its secret
//!   location     az://CONNECTION/raw/a.csv
//! ```
//!
//! `expand_secret` accepts such a form as the secret of a connection, and `SasUrl` turns one into a
//! connection and a location. `location_error` explains what to write instead in a job spec, and `redact`
//! keeps the secrets out of messages.

use std::net::Ipv4Addr;

use percent_encoding::percent_decode_str;

use crate::connection::{self, Auth, Cloud, Settings};
use crate::{Error, Store};

const PUBLIC_CLOUD: &str = "core.windows.net";
/// The name of each service in host names and connection strings, and the kind of its connections.
const SERVICES: [(&str, &str); 3] = [("blob", "az"), ("table", "aztable"), ("queue", "azqueue")];
const CONNECTION_STRING_FIELDS: [&str; 10] = [
    "AccountKey",
    "AccountName",
    "BlobEndpoint",
    "DefaultEndpointsProtocol",
    "EndpointSuffix",
    "FileEndpoint",
    "QueueEndpoint",
    "SharedAccessSignature",
    "TableEndpoint",
    "UseDevelopmentStorage",
];

/// A URL in Azure Storage, without its query.
#[derive(Default)]
struct Address {
    /// The kind of connection, if the host name tells it.
    kind: Option<&'static str>,
    /// A custom domain does not tell the account.
    account: Option<String>,
    /// `None` for the account's default endpoint.
    endpoint: Option<String>,
    /// The decoded path, which starts with the container, table or queue.
    path: String,
}

impl Address {
    fn parse(url: &str) -> Option<Address> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !matches!(scheme, "http" | "https") || authority.contains('@') {
            return None;
        }
        let path = percent_decode_str(path).decode_utf8().ok()?.into_owned();

        // An emulator has the account in the path.
        let host = authority.split(':').next()?;
        if !host.contains('.') || host.parse::<Ipv4Addr>().is_ok() {
            let (account, path) = path.split_once('/').unwrap_or((&path, ""));
            let endpoint = Some(format!("{scheme}://{authority}/{account}"));
            return Some(Address {
                kind: None,
                account: Some(account.to_owned()),
                endpoint,
                path: path.to_owned(),
            });
        }

        // Data Lake Storage serves the same files through its Blob endpoint.
        let authority = authority.to_ascii_lowercase();
        let authority =
            authority.replace(".dfs.core.", ".blob.core.").replace(".dfs.storage.", ".blob.storage.");
        let endpoint = format!("{scheme}://{authority}");

        let service = SERVICES.into_iter().find(|(service, _)| {
            ["core", "storage.azure"]
                .iter()
                .any(|domain| authority.contains(&format!(".{service}.{domain}.")))
        });
        let Some((service, kind)) = service else {
            return Some(Address { kind: None, account: None, endpoint: Some(endpoint), path });
        };

        let account = authority.split('.').next()?.trim_end_matches("-secondary");
        let is_default = endpoint == format!("https://{account}.{service}.{PUBLIC_CLOUD}");
        let endpoint = if is_default { None } else { Some(endpoint) };
        Some(Address { kind: Some(kind), account: Some(account.to_owned()), endpoint, path })
    }

    /// Parses `abfss://CONTAINER@HOST/PATH`, or the same with one of Hadoop's other schemes for Azure.
    fn parse_hadoop(uri: &str) -> Option<Address> {
        let (scheme, rest) = uri.split('?').next()?.split_once("://")?;
        if !matches!(scheme, "abfs" | "abfss" | "wasb" | "wasbs") {
            return None;
        }

        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (container, host) = authority.split_once('@')?;
        Some(Address { path: format!("{container}/{path}"), ..Address::parse(&format!("https://{host}"))? })
    }

    fn kind(&self) -> &'static str {
        self.kind.unwrap_or("az")
    }

    fn location(&self, connection: &str) -> String {
        format!("{}://{connection}/{}", self.kind(), self.path)
    }

    /// Describes the equivalent command and location. `secret` says what to enter at the prompt.
    fn equivalent(&self, secret: &str) -> String {
        let name = self.account.as_deref().unwrap_or("lake");
        let mut command = format!("berth connection set {name}");
        let kind = self.kind.filter(|kind| *kind != "az");
        let flags =
            [("kind", kind), ("account", self.account.as_deref()), ("endpoint", self.endpoint.as_deref())];
        for (flag, value) in flags {
            if let Some(value) = value {
                command.push_str(&format!(" --{flag} {value}"));
            }
        }

        let container = if self.path.is_empty() { "CONTAINER/PATH" } else { "" };
        format!("run `{command}`, enter {secret}, and use `{}{container}`", self.location(name))
    }
}

/// A URL with a shared access signature, as a location and its connection.
pub struct SasUrl<'a> {
    url: &'a str,
    address: Address,
}

impl std::fmt::Debug for SasUrl<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.location())
    }
}

impl<'a> SasUrl<'a> {
    /// Returns `None` for any other location. Signed URLs of other hosts, such as a CDN or Azure Files, are
    /// ordinary downloads.
    pub fn parse(url: &'a str) -> Option<SasUrl<'a>> {
        let (mut address, token) = split_sas_url(url)?;

        // Outside Azure's domains, require an emulator's address and the `sv` (signed version) parameter of a
        // SAS.
        let is_emulator = address.account.is_some() && parameter(&token, "sv").is_some();
        if address.kind.is_none() && !is_emulator {
            return None;
        }

        // The URL of a directory has no trailing slash, so it looks like a file. A SAS for a directory gives
        // its depth in `sdd`. If the path has that depth, it is the directory itself.
        let depth = parameter(&token, "sdd").and_then(|depth| depth.parse::<usize>().ok());
        if depth == Some(address.path.matches('/').count()) {
            address.path.push('/');
        }
        Some(SasUrl { url, address })
    }

    /// Returns a name that differs between the two sides of a transfer, and stays the same with a new SAS.
    pub fn connection_name(&self) -> String {
        let without_token = self.url.split('?').next().unwrap_or_default();
        let digest = blake3::hash(without_token.as_bytes()).to_hex();
        format!("{}-{}", self.address.account.as_deref().unwrap_or_default(), &digest[..8])
    }

    /// Returns the stored form of the connection.
    ///
    /// # Errors
    /// Returns an error if the endpoint is invalid.
    pub fn connection_text(&self) -> Result<String, Error> {
        let settings = Settings::from([("kind".to_owned(), self.address.kind().to_owned())]);
        connection::to_text(&settings, self.url, "")
    }

    /// Returns the location, which refers to the connection by its name.
    pub fn location(&self) -> String {
        self.address.location(&self.connection_name())
    }
}

/// Splits a URL into its address and its SAS token.
fn split_sas_url(url: &str) -> Option<(Address, String)> {
    let (base, query) = url.split('#').next()?.split_once('?')?;
    parameter(query, "sig")?;

    let mut address = Address::parse(base)?;

    // Only a SAS for Table Storage has `tn`, the table name.
    if parameter(query, "tn").is_some() {
        address.kind = Some("aztable");
    }

    // These select an operation, such as listing a container in a browser.
    let is_operation = |pair: &str| pair.starts_with("restype=") || pair.starts_with("comp=");
    let token: Vec<&str> = query.split('&').filter(|pair| !is_operation(pair)).collect();
    Some((address, token.join("&")))
}

fn parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

struct ConnectionString<'a>(&'a str);

impl<'a> ConnectionString<'a> {
    fn parse(text: &'a str) -> Option<ConnectionString<'a>> {
        let (first, _) = text.split_once('=')?;
        let is_field = CONNECTION_STRING_FIELDS.iter().any(|field| field.eq_ignore_ascii_case(first));
        is_field.then_some(ConnectionString(text))
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        let mut fields = self.0.split(';').filter_map(|field| field.trim().split_once('='));
        fields.find(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    fn secret(&self) -> Option<&'a str> {
        self.get("AccountKey").or_else(|| self.get("SharedAccessSignature"))
    }

    /// Returns what a connection of this kind needs. Fails if the string lacks either.
    fn address_and_secret(&self, kind: &str) -> Result<(Address, String), Error> {
        if self.get("UseDevelopmentStorage").is_some() {
            let remedy = "enter the emulator's full connection string, with its `AccountKey` and endpoints";
            return Err(Error::new("auth", format!("`UseDevelopmentStorage` is not supported; {remedy}")));
        }

        let lacks = |what: &str| {
            Error::new("auth", format!("the connection string has no {what}; enter a complete one"))
        };
        let secret = self.secret().ok_or_else(|| lacks("`AccountKey` or `SharedAccessSignature`"))?;
        let address =
            self.address(kind).ok_or_else(|| lacks("`AccountName` or endpoint for this service"))?;
        Ok((address, secret.to_owned()))
    }

    /// Returns the address of the service that connections of this kind use.
    fn address(&self, kind: &str) -> Option<Address> {
        let (service, _) = SERVICES.into_iter().find(|(_, known)| *known == kind)?;
        let account = self.get("AccountName");
        let url = match self.get(&format!("{service}Endpoint")) {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => {
                let scheme = self.get("DefaultEndpointsProtocol").unwrap_or("https");
                let suffix = self.get("EndpointSuffix").unwrap_or(PUBLIC_CLOUD);
                format!("{scheme}://{}.{service}.{suffix}", account?)
            }
        };

        let parsed = Address::parse(&url)?;
        // Behind any host but Azure's own, the path is a part of the endpoint.
        let endpoint = if parsed.kind.is_some() { parsed.endpoint } else { Some(url) };
        Some(Address {
            account: account.map(str::to_owned).or(parsed.account),
            endpoint,
            ..Address::default()
        })
    }
}

/// Returns whether the secret of such a connection may be a connection string or a SAS URL, which name the account.
pub fn secret_may_name_account(settings: &Settings) -> bool {
    matches!(Cloud::of(settings), Some((Cloud::Azure, store)) if Auth::of(store, settings) == Ok(Auth::Key))
}

/// Moves the account and the endpoint of a connection string or a SAS URL into `settings`, and returns its key or
/// token. Any other secret is returned as it is.
pub(crate) fn expand_secret(settings: &mut Settings, secret: &str) -> Result<String, Error> {
    if !secret_may_name_account(settings) {
        return Ok(secret.to_owned());
    }

    let kind = settings.get("kind").map_or("az", String::as_str);
    let text = unquote(secret);
    let (address, secret) = if let Some(string) = ConnectionString::parse(text) {
        string.address_and_secret(kind)?
    } else if let Some(parts) = split_sas_url(text) {
        parts
    } else {
        return Ok(text.to_owned());
    };

    if address.endpoint.as_ref().is_some_and(|endpoint| endpoint.contains(".file.core.")) {
        return Err(Error::new("auth", "Azure Files is not supported; mount the share and use its path"));
    }

    let implied = [
        ("kind", address.kind.map(str::to_owned)),
        ("account", address.account),
        ("endpoint", address.endpoint),
    ];
    for (name, value) in implied {
        let Some(value) = value else { continue };
        if settings.get(name).is_some_and(|set| !set.is_empty() && set.trim_end_matches('/') != value) {
            let message =
                format!("the secret is for another {name} than the connection; use `--{name} {value}`");
            return Err(Error::new(name, redact(&message)));
        }
        settings.insert(name.to_owned(), value);
    }
    Ok(secret)
}

/// Removes the spaces and quotes around a pasted value. The Azure CLI prints its results in quotes.
fn unquote(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''))
}

/// If a location has one of Azure's own forms, returns a phrase that follows its name and gives the equivalent.
pub fn location_error(location: &str) -> Option<String> {
    let location = unquote(location);
    if let Some(address) = Address::parse_hadoop(location) {
        return Some(redact(&format!("is a Hadoop URI: {}", address.equivalent("the account key or a SAS"))));
    }
    if !has_secret(location) {
        return None;
    }

    Some(redact(&describe_secret_location(location)?))
}

/// Says which of Azure's forms a location with a secret has, and what to use instead. The result is not redacted.
fn describe_secret_location(location: &str) -> Option<String> {
    if let Some(url) = SasUrl::parse(location) {
        return Some(format!("is a SAS URL, which is a secret: {}", url.address.equivalent("the URL")));
    }
    if let Some(string) = ConnectionString::parse(location) {
        let address = string.address("az").unwrap_or_default();
        return Some(format!(
            "is a connection string, which is a secret: {}",
            address.equivalent("the string")
        ));
    }

    // A query is a SAS only if it has a signed version.
    let (_, query) = location.split_once('?')?;
    parameter(query, "sv")?;

    let message = match Store::of(location)? {
        Store::Azure => {
            "ends with a SAS, which is a secret: remove it, and enter it in `berth connection set`"
        }
        Store::Disk => "looks like a SAS URL without its scheme: start it with `https://`",
        _ => return None,
    };
    Some(message.to_owned())
}

/// Returns whether a text contains an account key or a signature. A template that takes it from a variable does not.
pub fn has_secret(text: &str) -> bool {
    redact(text) != text
}

/// Replaces each character of the account keys and SAS signatures in a text with an asterisk.
pub fn redact(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut word_start = 0;
    let mut is_secret = false;
    for (at, c) in text.char_indices() {
        // A secret ends at the first character that cannot be part of percent-encoded Base64.
        is_secret &= c.is_ascii_alphanumeric() || "+/=%".contains(c);
        redacted.push(if is_secret { '*' } else { c });

        if !c.is_ascii_alphanumeric() {
            let word = &text[word_start..at];
            is_secret |= c == '=' && (word == "sig" || word.eq_ignore_ascii_case("AccountKey"));
            word_start = at + c.len_utf8();
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text of a connection. In it and in `settings`, spaces separate the lines.
    fn stored(settings: &str, secret: &str) -> Result<String, Error> {
        let (settings, _) = connection::parse(&settings.replace(' ', "\n"));
        Ok(connection::to_text(&settings, secret, "")?.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn secret_supplies_account_and_endpoint() {
        for (settings, secret, expected) in [
            (
                "kind=az",
                "DefaultEndpointsProtocol=https;AccountName=a;AccountKey=QQ==;EndpointSuffix=core.windows.net",
                "account=a kind=az QQ==",
            ),
            (
                "kind=aztable",
                "\"accountname=a;accountkey=QQ==;EndpointSuffix=core.chinacloudapi.cn;\"\n",
                "account=a endpoint=https://a.table.core.chinacloudapi.cn kind=aztable QQ==",
            ),
            (
                "kind=az",
                "BlobEndpoint=https://a.blob.core.windows.net/;SharedAccessSignature=sv=1&sig=x",
                "account=a kind=az sv=1&sig=x",
            ),
            (
                "kind=az",
                "AccountName=a;AccountKey=QQ==;BlobEndpoint=http://host.internal:1/a;",
                "account=a endpoint=http://host.internal:1/a kind=az QQ==",
            ),
            ("kind=az", "https://a.dfs.core.windows.net/raw?comp=list&sig=x", "account=a kind=az sig=x"),
            ("kind=az", "https://example.org/raw?sig=x", "endpoint=https://example.org kind=az sig=x"),
            ("kind=az account=a", "QQ==", "account=a kind=az QQ=="),
            ("kind=s3 account=a", "AccountKey=x", "account=a kind=s3 AccountKey=x"),
        ] {
            assert_eq!(stored(settings, secret).unwrap(), expected);
        }
    }

    #[test]
    fn rejects_contradictions_without_showing_the_secret() {
        for (settings, secret, remedy) in [
            ("kind=az account=b", "AccountName=a;AccountKey=SECRET", "--account a"),
            ("kind=az", "https://a.queue.core.windows.net/q?sig=SECRET", "--kind azqueue"),
            ("kind=az", "AccountName=a", "`AccountKey`"),
            ("kind=az", "UseDevelopmentStorage=true", "emulator"),
            ("kind=az", "https://a.file.core.windows.net/raw?sv=1&sig=SECRET", "Azure Files"),
            ("kind=az", "SECRET", "requires `account`"),
            ("kind=az account=AccountName=a;AccountKey=SECRET", "", "as the secret"),
        ] {
            let message = stored(settings, secret).unwrap_err().message;
            assert!(message.contains(remedy) && !message.contains("SECRET"), "{message}");
        }
    }

    #[test]
    fn sas_url_becomes_a_location() {
        for (url, path) in [
            ("https://a.blob.core.windows.net/raw/x%20y?sig=x", "raw/x y"),
            ("https://a.dfs.core.windows.net/raw/dir?sdd=1&sig=x", "raw/dir/"),
            ("https://a.dfs.core.windows.net/raw/dir/file?sdd=1&sig=x", "raw/dir/file"),
            ("http://127.0.0.1:1/a/raw?sv=1&sig=x", "raw"),
        ] {
            let url = SasUrl::parse(url).unwrap();
            assert_eq!(url.location(), format!("az://{}/{path}", url.connection_name()));
        }
    }

    #[test]
    fn recognizes_secrets_in_quotes_and_spaces() {
        for location in [
            "\"AccountName=a;AccountKey=SECRET;BlobEndpoint=https://a.blob.core.windows.net/\"",
            " AccountName=a;AccountKey=SECRET\n",
            "'https://a.blob.core.windows.net/raw?sig=SECRET'",
        ] {
            let message = location_error(location).unwrap();
            assert!(message.contains("--account a`") && !message.contains("SECRET"), "{message}");
        }
    }

    #[test]
    fn sas_url_without_a_scheme_is_no_path() {
        for location in ["a.blob.core.windows.net/raw?sv=1&sig=SECRET", "127.0.0.1:1/a/raw?sig=SECRET&sv=1"] {
            assert!(location_error(location).unwrap().contains("`https://`"), "{location}");
        }
        assert_eq!(location_error("out/sig=1/"), None);
    }

    #[test]
    fn other_locations_are_left_alone() {
        for location in [
            "https://a.blob.core.windows.net/public/x",
            "https://a.blob.core.windows.net/raw/x?sv=1&sig=${params.signature}",
            "https://a.file.core.windows.net/share/x?sv=1&sig=x",
            "https://cdn.example.org/x?sv=1&sig=x",
            "http://127.0.0.1:1/x?sig=x",
            "az://lake/raw/sig=1/",
            "AccountName=acme/",
            "pipe:load 'AccountName=a;AccountKey=x'",
        ] {
            assert_eq!(location_error(location), None, "{location}");
        }
    }
}
