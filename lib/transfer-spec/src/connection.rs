//! The settings of a connection, and which of them apply to which store and credential provider.
//!
//! A connection's text is one `name=value` line per setting, an empty line, and the secret. Settings may be
//! displayed; the secret never is. The private key of a client certificate follows the secret, as PEM.
//!
//! ```text
//! account=etl
//! endpoint=db.example.com:5432/crm
//! kind=pg
//!
//! the-password
//! ```
//!
//! A connection lets job specs refer to an external system by name, without containing credentials. `kind`
//! selects the *store*, such as PostgreSQL or S3, and `auth` selects the *provider*, the way to obtain
//! credentials. `store_settings` and the table `PROVIDERS` list the settings of each, and `check` rejects all
//! others.

pub mod fields;

use std::collections::BTreeMap;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::{Error, Store, azure};

/// Ends the name of the file with a connection that the task's tenant has inherited, and so must not read.
pub const INHERITED_EXTENSION: &str = "inherited";

/// A connection's settings by name, including `kind`. An empty value counts as unset.
pub type Settings = BTreeMap<String, String>;

/// Splits a connection file into its settings and its secret, which an empty line separates. If a setting is
/// repeated, the last value counts.
pub fn parse(text: &str) -> (Settings, &str) {
    let (head, secret) = text.split_once("\n\n").unwrap_or((text, ""));
    let pairs = head.lines().filter_map(|line| line.split_once('='));
    let settings = pairs.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned())).collect();
    (settings, secret)
}

/// Returns the text of a connection, the inverse of [`parse`] and [`split_secret`]. For Azure, the secret may
/// be a connection string or a SAS URL.
///
/// # Errors
/// Returns an error if [`check`] fails, or if the credentials do not match the settings.
pub fn to_text(settings: &Settings, secret: &str, client_key: &str) -> Result<String, Error> {
    let mut settings = settings.clone();
    let secret = azure::expand_secret(&mut settings, secret)?;
    let settings = &settings;

    check(get(settings, "kind").unwrap_or_default(), settings)?;
    for Setting { name, .. } in SETTINGS.iter().filter(|setting| setting.is_pem_file) {
        let Some(value) = get(settings, name) else { continue };
        let pem = String::from_utf8_lossy(&BASE64.decode(value).unwrap_or_default()).into_owned();
        // Other members of the tenant can see the settings.
        if pem.contains("PRIVATE KEY-----") || !pem.contains("-----BEGIN CERTIFICATE-----") {
            let message = format!("`{name}` must contain PEM certificates and no private key");
            return Err(Error::new(name, message));
        }
    }

    let has_certificate = get(settings, "client_cert").is_some();
    let has_key = !client_key.is_empty();
    if has_certificate != has_key {
        let message = "a client certificate requires both `client_cert` and `client_key`";
        return Err(Error::new("client_cert", message));
    }
    if !secret.is_empty() && !needs_secret(settings) {
        let message = "this credential provider takes no secret; remove it or change `auth`";
        return Err(Error::new("auth", message));
    }

    let set = settings.iter().filter(|(_, value)| !value.is_empty());
    let head: String = set.map(|(name, value)| format!("{name}={value}\n")).collect();
    // Put the secret on its own line, so that it is masked wherever it appears in task logs.
    Ok(format!("{head}\n{}\n{client_key}", secret.trim()))
}

/// Returns a connection's text with another secret, such as the value of its reference.
///
/// # Errors
/// Returns an error if the secret does not match the settings.
pub fn with_secret(text: &str, secret: &str) -> Result<String, Error> {
    let (mut settings, rest) = parse(text);
    let (_, client_key) = split_secret(&settings, rest);
    settings.entry("kind".to_owned()).or_insert_with(|| "az".to_owned());
    to_text(&settings, secret, client_key)
}

/// Returns the store that a connection with these settings reaches.
pub fn store_of(settings: &Settings) -> Option<Store> {
    Store::from_kind(get(settings, "kind").unwrap_or("az"))
}

/// Splits the text after a connection's settings into the secret and the private key of its client certificate.
pub fn split_secret<'a>(settings: &Settings, text: &'a str) -> (&'a str, &'a str) {
    if get(settings, "client_cert").is_none() {
        return (text.trim(), "");
    }

    // The client key is the first PEM block that starts a line. The secret itself may contain one too, but in
    // a Google service account key it is inside a JSON string, in the middle of a line.
    let mut blocks = text.match_indices("-----BEGIN ").map(|(at, _)| at);
    let key_start = blocks.find(|at| *at == 0 || text[..*at].ends_with('\n'));

    let (secret, client_key) = text.split_at(key_start.unwrap_or(text.len()));
    (secret.trim(), client_key)
}

/// A setting, which `berth connection set` offers as a flag of the same name with dashes.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub name: &'static str,
    /// The placeholder for the flag's value.
    pub value_name: &'static str,
    pub help: &'static str,
    /// The flag names a PEM file, and the setting holds that file's content in base64.
    pub is_pem_file: bool,
}

const fn text(name: &'static str, value_name: &'static str, help: &'static str) -> Setting {
    Setting { name, value_name, help, is_pem_file: false }
}

const fn pem_file(name: &'static str, help: &'static str) -> Setting {
    Setting { name, value_name: "FILE", help, is_pem_file: true }
}

/// Every setting except `kind`.
pub const SETTINGS: [Setting; 22] = [
    text("account", "NAME", "Azure storage account, S3 access key ID, or user name"),
    text("endpoint", "URL", "URL of the service; HOST:PORT/DATABASE for databases, HOST:PORT for SFTP"),
    text("region", "REGION", "S3 region [default: us-east-1]"),
    text("addressing", "STYLE", "Where an S3 endpoint expects the bucket: path or virtual [default: path]"),
    text("host_key", "FINGERPRINT", "SFTP host key fingerprint, as printed by `ssh-keygen -lf` (SHA256:...)"),
    text("program", "NAME", "Name of a custom connector, whose executable is berth-connect-NAME"),
    text(
        "sasl",
        "MECHANISM",
        "Kafka's SASL mechanism: plain, scram-sha-256 or scram-sha-512 [default: plain]",
    ),
    text("namespace", "PATH", "Vault namespace"),
    text("auth", "PROVIDER", "Where the credentials come from, such as anonymous or node [default: key]"),
    text("identity", "NAME", "Identity in the node's policy, for --auth node"),
    text("tenant_id", "ID", "Microsoft Entra tenant"),
    text("client_id", "ID", "Microsoft Entra application or user-assigned managed identity"),
    text("role", "ARN", "AWS role to assume"),
    text("external_id", "ID", "External ID that the AWS role requires"),
    text("profile", "NAME", "Profile in the AWS credentials file [default: $AWS_PROFILE or default]"),
    text("role_id", "ID", "Role ID, for Vault's --auth approle"),
    text("auth_mount", "PATH", "Where Vault's AppRole method is mounted [default: approle]"),
    text("token_file", "PATH", "File that holds a federated token; it is read at every renewal"),
    text("authority", "URL", "Service that issues the tokens, if it is not the cloud's default"),
    text("tls", "MODE", "verify, require (encrypt without verifying), prefer or disable [default: verify]"),
    pem_file("ca", "Certificates of the private CA that signed the server's certificate"),
    pem_file("client_cert", "Client certificate, followed by any intermediate certificates"),
];

/// The source of a connection's credentials. There is exactly one; nothing falls back to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Auth {
    /// The secret itself: an account key, SAS, access key, API key, password or SSH key.
    Key,
    Anonymous,
    /// An identity of the node, whose tokens the agent supplies.
    Node,
    ClientSecret,
    WorkloadIdentity,
    ManagedIdentity,
    Session,
    AssumeRole,
    WebIdentity,
    Instance,
    Container,
    Profile,
    ServiceAccount,
    Metadata,
    /// Hadoop's simple authentication: a user name, which the cluster takes on trust.
    Simple,
    DelegationToken,
    /// A Vault token.
    Token,
    /// Vault's AppRole method, which exchanges a role ID and a secret ID for a token.
    AppRole,
}

/// A provider of cloud storage, whose stores accept the same credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cloud {
    Aws,
    Azure,
    Google,
}

impl Cloud {
    /// Returns the cloud and the store of a connection, or `None` for other stores such as databases.
    pub fn of(settings: &Settings) -> Option<(Cloud, Store)> {
        let store = Store::from_scheme(get(settings, "kind").unwrap_or("az"))?;
        let clouds = [(Cloud::Aws, AWS), (Cloud::Azure, AZURE), (Cloud::Google, GOOGLE)];
        clouds.into_iter().find(|(_, stores)| stores.contains(&store)).map(|(cloud, _)| (cloud, store))
    }
}

/// Returns whether a connection's credentials are the tokens of a node identity.
pub fn uses_node_identity(settings: &Settings) -> bool {
    get(settings, "auth") == Some(Auth::Node.name())
}

/// One row of the provider table.
struct Provider {
    auth: Auth,
    name: &'static str,
    stores: &'static [Store],
    required: &'static [&'static str],
    optional: &'static [&'static str],
}

const AZURE: &[Store] = &[Store::Azure, Store::AzureTable, Store::AzureQueue];
/// The stores that accept the tokens of Microsoft Entra ID.
const ENTRA: &[Store] = &[Store::Azure, Store::AzureTable, Store::AzureQueue, Store::KeyVault];
const AWS: &[Store] = &[Store::S3];
const GOOGLE: &[Store] = &[Store::Gcs];
const CLOUDS: &[Store] = &[Store::Azure, Store::AzureTable, Store::AzureQueue, Store::S3, Store::Gcs];
const DATABASES: &[Store] = &[
    Store::Postgres,
    Store::Mysql,
    Store::Search,
    Store::Solr,
    Store::Mongodb,
    Store::Cassandra,
    Store::Kafka,
    Store::Connector,
];

#[rustfmt::skip]
const PROVIDERS: [Provider; 23] = {
    const fn row(
        auth: Auth,
        name: &'static str,
        stores: &'static [Store],
        required: &'static [&'static str],
        optional: &'static [&'static str],
    ) -> Provider {
        Provider { auth, name, stores, required, optional }
    }
    [
        row(Auth::Key, "key", AZURE, &[], &[]),
        row(Auth::Key, "key", AWS, &["account"], &[]),
        row(Auth::Key, "key", DATABASES, &[], &["account"]),
        row(Auth::Key, "key", &[Store::Sftp, Store::SqlServer, Store::Oracle], &[], &[]),
        row(Auth::ClientSecret, "client-secret", ENTRA, &["tenant_id", "client_id"], &["authority"]),
        row(Auth::WorkloadIdentity, "workload-identity", ENTRA, &[], &["tenant_id", "client_id", "token_file", "authority"]),
        row(Auth::ManagedIdentity, "managed-identity", ENTRA, &[], &["client_id", "authority"]),
        row(Auth::Session, "session", AWS, &["account"], &[]),
        row(Auth::AssumeRole, "assume-role", AWS, &["account", "role"], &["external_id", "authority"]),
        row(Auth::WebIdentity, "web-identity", AWS, &[], &["role", "token_file", "authority"]),
        row(Auth::Instance, "instance", AWS, &[], &["authority"]),
        row(Auth::Container, "container", AWS, &[], &["token_file", "authority"]),
        row(Auth::Profile, "profile", AWS, &[], &["profile"]),
        row(Auth::ServiceAccount, "service-account", GOOGLE, &[], &[]),
        row(Auth::Metadata, "metadata", GOOGLE, &[], &["authority"]),
        row(Auth::Simple, "simple", &[Store::Hdfs], &["account"], &[]),
        row(Auth::DelegationToken, "delegation-token", &[Store::Hdfs], &[], &[]),
        row(Auth::Token, "token", &[Store::Vault], &[], &[]),
        row(Auth::AppRole, "approle", &[Store::Vault], &["role_id"], &["auth_mount"]),
        row(Auth::Node, "node", &[Store::KeyVault], &["identity"], &[]),
        row(Auth::Node, "node", CLOUDS, &["identity"], &[]),
        row(Auth::Anonymous, "anonymous", CLOUDS, &[], &[]),
        row(Auth::Anonymous, "anonymous", DATABASES, &[], &[]),
    ]
};

/// Returns the settings that locate a store, whatever the provider.
fn store_settings(store: Store) -> &'static [&'static str] {
    match store {
        Store::Azure
        | Store::AzureTable
        | Store::AzureQueue
        | Store::Postgres
        | Store::Mysql
        | Store::SqlServer
        | Store::Oracle => &["account", "endpoint", "tls", "ca", "client_cert"],
        Store::S3 => &["endpoint", "region", "addressing", "tls", "ca", "client_cert"],
        Store::Gcs | Store::Hdfs | Store::Search | Store::Solr => &["endpoint", "tls", "ca", "client_cert"],
        Store::Mongodb | Store::Cassandra => &["endpoint", "tls", "ca", "client_cert"],
        Store::Kafka => &["endpoint", "sasl", "tls", "ca", "client_cert"],
        Store::Connector => &["program", "endpoint", "tls", "ca", "client_cert"],
        Store::Vault => &["endpoint", "namespace", "tls", "ca", "client_cert"],
        Store::KeyVault => &["endpoint", "tls", "ca"],
        Store::Sftp => &["account", "endpoint", "host_key"],
        Store::Disk | Store::Http | Store::Pipe => &[],
    }
}

impl Auth {
    /// Returns the provider that the settings select for a store.
    ///
    /// # Errors
    /// Returns an error if the store has no such provider.
    pub fn of(store: Store, settings: &Settings) -> Result<Auth, Error> {
        provider(store, settings).map(|provider| provider.auth)
    }

    /// Returns the value of the `auth` setting.
    pub fn name(self) -> &'static str {
        PROVIDERS.iter().find(|provider| provider.auth == self).map_or("", |provider| provider.name)
    }

    /// Returns whether the provider uses the identity of the machine that it runs on. That identity belongs
    /// to no tenant, so a task can use it only through [`Auth::Node`].
    pub fn is_ambient(self) -> bool {
        self.uses_metadata_service()
            || matches!(self, Auth::WorkloadIdentity | Auth::WebIdentity | Auth::Profile)
    }

    /// Returns whether the provider asks a link-local service, which speaks plain HTTP.
    pub fn uses_metadata_service(self) -> bool {
        matches!(self, Auth::ManagedIdentity | Auth::Instance | Auth::Container | Auth::Metadata)
    }

    /// Returns whether the provider issues credentials that expire and can be renewed.
    pub fn is_renewable(self) -> bool {
        self.is_ambient() || matches!(self, Auth::ClientSecret | Auth::AssumeRole | Auth::ServiceAccount)
    }

    /// Describes the secret for a prompt, or returns `None` if the provider takes none.
    pub fn secret(self) -> Option<&'static str> {
        match self {
            Auth::Key => Some("key"),
            Auth::ClientSecret => Some("client secret"),
            Auth::Session => Some("secret access key and session token, separated by a space"),
            Auth::AssumeRole => Some("secret access key"),
            Auth::ServiceAccount => Some("service account key (JSON)"),
            Auth::DelegationToken => Some("delegation token"),
            Auth::Token => Some("token"),
            Auth::AppRole => Some("secret ID"),
            Auth::Anonymous
            | Auth::Simple
            | Auth::Node
            | Auth::WorkloadIdentity
            | Auth::ManagedIdentity
            | Auth::WebIdentity
            | Auth::Instance
            | Auth::Container
            | Auth::Profile
            | Auth::Metadata => None,
        }
    }
}

/// How a connection uses TLS. The names follow PostgreSQL's `sslmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Encrypt, and verify the server's certificate and host name.
    Verify,
    /// Encrypt, but accept any certificate.
    Require,
    /// Like `Require` if the server offers TLS, and plaintext otherwise. Only databases negotiate this.
    Prefer,
    Disable,
}

impl TlsMode {
    /// Returns the mode that the settings select. The default is `Verify`, except for an `http://` endpoint
    /// and for a database on the loopback interface without a `ca`.
    ///
    /// # Errors
    /// Returns an error if the mode is unknown.
    pub fn of(store: Store, settings: &Settings) -> Result<TlsMode, Error> {
        let endpoint = get(settings, "endpoint").unwrap_or_default();
        let is_database = store.is_sql() || store.has_connector();
        let is_local_database = is_database && is_loopback(endpoint) && get(settings, "ca").is_none();

        Ok(match get(settings, "tls") {
            None if endpoint.starts_with("http://") => TlsMode::Disable,
            None if is_local_database && get(settings, "client_cert").is_some() => TlsMode::Require,
            None if is_local_database && store.has_connector() => TlsMode::Disable,
            None if is_local_database => TlsMode::Prefer,
            None | Some("verify") => TlsMode::Verify,
            Some("require") => TlsMode::Require,
            Some("prefer") => TlsMode::Prefer,
            Some("disable") => TlsMode::Disable,
            Some(other) => {
                let message = format!("invalid `tls` mode `{other}`; use verify, require, prefer or disable");
                return Err(Error::new("tls", message));
            }
        })
    }

    /// Returns the value of the `tls` setting.
    pub fn name(self) -> &'static str {
        match self {
            TlsMode::Verify => "verify",
            TlsMode::Require => "require",
            TlsMode::Prefer => "prefer",
            TlsMode::Disable => "disable",
        }
    }
}

/// Checks the settings of a connection of the given kind, such as `az`.
///
/// # Errors
/// Returns an error if a setting is unknown, missing, malformed, or would have no effect.
pub fn check(kind: &str, settings: &Settings) -> Result<(), Error> {
    let store = store(kind)?;
    let auth = check_provider(store, settings)?;

    let required: &[&str] = match store {
        Store::Azure | Store::AzureTable | Store::AzureQueue if get(settings, "endpoint").is_none() => {
            &["account"]
        }
        Store::Postgres | Store::Mysql | Store::SqlServer | Store::Oracle | Store::Sftp => {
            &["endpoint", "account"]
        }
        Store::Search | Store::Solr | Store::Mongodb | Store::Kafka => &["endpoint"],
        Store::Hdfs | Store::Cassandra | Store::Vault | Store::KeyVault => &["endpoint"],
        Store::Connector => &["program"],
        _ => &[],
    };
    if let Some(name) = required.iter().find(|name| get(settings, name).is_none()) {
        return Err(Error::new(name, format!("a connection of kind {kind} requires `{name}`")));
    }

    // SFTP runs over SSH, so it has no TLS settings.
    if store == Store::Sftp {
        return Ok(());
    }
    check_transport(store, auth, settings)
}

/// Checks the settings of an identity in a node's policy. It has a provider, but names no particular store.
///
/// # Errors
/// Returns an error if the settings are invalid, or the provider does not use the machine's own identity. A
/// policy holds no secrets.
pub fn check_identity(kind: &str, settings: &Settings) -> Result<(), Error> {
    let store = store(kind)?;
    let auth = check_provider(store, settings)?;
    if auth.is_ambient() {
        return Ok(());
    }

    let names = provider_names(store, Auth::is_ambient);
    let remedy = if names.is_empty() {
        "use kind az, s3, gs or keyvault".to_owned()
    } else {
        format!("use one of: {names}")
    };
    Err(Error::new("auth", format!("`auth={}` cannot be a node identity; {remedy}", auth.name())))
}

/// Returns whether a connection with these settings has a secret, apart from a client certificate's key.
pub fn needs_secret(settings: &Settings) -> bool {
    secret_prompt(settings).is_some()
}

/// Describes the secret of a connection with these settings, if it has one.
pub fn secret_prompt(settings: &Settings) -> Option<&'static str> {
    let store = store(get(settings, "kind").unwrap_or("az")).ok()?;
    Auth::of(store, settings).ok()?.secret()
}

/// Returns whether a setting has an effect with the `kind` and `auth` in `settings`. After a change of
/// provider, the previous provider's settings no longer do.
pub fn applies(name: &str, settings: &Settings) -> bool {
    let Ok(store) = store(get(settings, "kind").unwrap_or("az")) else { return false };
    provider(store, settings).is_ok_and(|provider| provider.accepts(store, name))
}

/// Returns the credential providers of a store, the default first, each with the settings that apply besides
/// `kind` and `auth`.
pub fn providers(store: Store) -> impl Iterator<Item = (Auth, Vec<&'static str>)> {
    PROVIDERS.iter().filter(move |row| row.stores.contains(&store)).map(move |row| {
        let names = SETTINGS.iter().map(|setting| setting.name);
        (row.auth, names.filter(|name| *name != "auth" && row.accepts(store, name)).collect())
    })
}

impl Provider {
    fn accepts(&self, store: Store, name: &str) -> bool {
        [&["kind", "auth"], store_settings(store), self.required, self.optional].concat().contains(&name)
    }
}

fn get<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

fn store(kind: &str) -> Result<Store, Error> {
    Store::from_kind(kind).ok_or_else(|| {
        let kinds = Vec::from_iter(Store::kinds().map(|(kind, _)| kind)).join(", ");
        Error::new("kind", format!("unknown connection kind `{kind}`; use one of: {kinds}"))
    })
}

fn provider(store: Store, settings: &Settings) -> Result<&'static Provider, Error> {
    // These stores have no keys.
    let default = match store {
        Store::Gcs => Auth::ServiceAccount,
        Store::Hdfs => Auth::Simple,
        Store::Vault => Auth::Token,
        Store::KeyVault => Auth::ClientSecret,
        _ => Auth::Key,
    };
    let name = get(settings, "auth").unwrap_or(default.name());

    PROVIDERS.iter().find(|row| row.name == name && row.stores.contains(&store)).ok_or_else(|| {
        let names = provider_names(store, |_| true);
        let store = store.description();
        Error::new("auth", format!("`auth={name}` does not work with {store}; use one of: {names}"))
    })
}

fn provider_names(store: Store, keep: impl Fn(Auth) -> bool) -> String {
    let rows = PROVIDERS.iter().filter(|row| row.stores.contains(&store) && keep(row.auth));
    rows.map(|row| row.name).collect::<Vec<_>>().join(", ")
}

fn check_provider(store: Store, settings: &Settings) -> Result<Auth, Error> {
    let provider = provider(store, settings)?;
    let auth = provider.name;

    for (name, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
        check_setting(store, provider, name, value)?;
    }

    if let Some(name) = provider.required.iter().find(|name| get(settings, name).is_none()) {
        let message = format!("{} with `auth={auth}` requires `{name}`", store.description());
        return Err(Error::new(name, message));
    }

    if let Some(authority) = get(settings, "authority") {
        check_url("authority", authority)?;
        let may_be_plaintext = provider.auth.uses_metadata_service() || is_loopback(authority);
        if authority.starts_with("http://") && !may_be_plaintext {
            return Err(Error::new("authority", "`authority` receives credentials; use an https:// URL"));
        }
    }

    Ok(provider.auth)
}

/// Checks that a setting is safe to store and display, and that it applies to this store and provider.
fn check_setting(store: Store, provider: &Provider, name: &str, value: &str) -> Result<(), Error> {
    if value.contains(char::is_control) {
        return Err(Error::new(name, format!("`{name}` must be a single line")));
    }
    if matches!(name, "account" | "endpoint") && azure::has_secret(value) {
        let message =
            format!("`{name}` must not contain credentials; omit it, and enter its value as the secret");
        return Err(Error::new(name, message));
    }
    if name == "addressing" && !matches!(value, "path" | "virtual") {
        return Err(Error::new(name, "`addressing` must be `path` or `virtual`"));
    }
    if provider.accepts(store, name) {
        return Ok(());
    }

    let message = if SETTINGS.iter().any(|setting| setting.name == name) {
        format!("`{name}` has no effect on {} with `auth={}`; remove it", store.description(), provider.name)
    } else {
        let names = SETTINGS.map(|setting| setting.name).join(", ");
        format!("unknown connection setting `{name}`; use one of: {names}")
    };
    Err(Error::new(name, message))
}

/// Checks that the endpoint and the TLS settings agree.
fn check_transport(store: Store, auth: Auth, settings: &Settings) -> Result<(), Error> {
    let mode = TlsMode::of(store, settings)?;
    if store.has_connector() {
        check_connector(mode, settings)?;
    } else if !store.is_sql() {
        match get(settings, "endpoint") {
            // A cluster can have several NameNodes.
            Some(urls) if store == Store::Hdfs => {
                urls.split(',').try_for_each(|url| check_http(store, auth, Some(url), settings))?;
            }
            endpoint => check_http(store, auth, endpoint, settings)?,
        }
    }

    // `ca` also applies to the token service in `authority`, so it can matter even if the store is not
    // verified.
    let verifies_authority = get(settings, "authority").is_some_and(|url| url.starts_with("https://"));
    if get(settings, "ca").is_some() && mode != TlsMode::Verify && !verifies_authority {
        let message = "`ca` has no effect unless the server is verified; use TLS with `tls=verify`";
        return Err(Error::new("ca", message));
    }
    if get(settings, "client_cert").is_some() && matches!(mode, TlsMode::Prefer | TlsMode::Disable) {
        let message = "`client_cert` requires TLS with `tls=verify` or `tls=require`";
        return Err(Error::new("client_cert", message));
    }

    Ok(())
}

/// Checks the endpoint of a store that is accessed over HTTP. `None` is the cloud's default HTTPS endpoint.
fn check_http(store: Store, auth: Auth, endpoint: Option<&str>, settings: &Settings) -> Result<(), Error> {
    let mode = TlsMode::of(store, settings)?;
    if let Some(endpoint) = endpoint {
        check_url("endpoint", endpoint)?;
    }

    let plaintext = endpoint.filter(|endpoint| endpoint.starts_with("http://"));
    if mode == TlsMode::Prefer || plaintext.is_some() != (mode == TlsMode::Disable) {
        let remedy = "use verify or require with https://, and disable with http://";
        return Err(Error::new("tls", format!("`tls` contradicts the endpoint; {remedy}")));
    }

    // Unlike a signature, a bearer token can be replayed by anyone who sees it.
    let is_token = auth.is_renewable() || matches!(auth, Auth::Node | Auth::DelegationToken);
    let is_bearer = store.holds_secrets() || (store != Store::S3 && is_token);
    if is_bearer && get(settings, "tls").is_none() && plaintext.is_some_and(|url| !is_loopback(url)) {
        let message = "tokens would be sent in plaintext; use an https:// endpoint, or set `tls=disable`";
        return Err(Error::new("endpoint", message));
    }
    Ok(())
}

/// Checks the settings of a store that is accessed through a connector, a separate helper program.
fn check_connector(mode: TlsMode, settings: &Settings) -> Result<(), Error> {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if !get(settings, "program").is_none_or(is_name) {
        return Err(Error::new("program", "`program` is not a path; use the NAME in berth-connect-NAME"));
    }
    if get(settings, "endpoint").is_some_and(|endpoint| endpoint.contains('@')) {
        let message = "`endpoint` must not contain credentials; use `account`, and enter the secret";
        return Err(Error::new("endpoint", message));
    }
    if mode == TlsMode::Prefer {
        return Err(Error::new("tls", "this store cannot negotiate TLS; use verify, require or disable"));
    }
    Ok(())
}

fn check_url(name: &str, url: &str) -> Result<(), Error> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).unwrap_or_default();
    if rest.is_empty() {
        return Err(Error::new(name, format!("`{name}` must start with https:// or http://")));
    }

    // Settings are displayed, so a password or a SAS must not hide in one.
    if rest.contains(['?', '#', ' ']) || rest.split('/').next().is_some_and(|host| host.contains('@')) {
        let message = format!("`{name}` must not contain credentials or a query; enter them as the secret");
        return Err(Error::new(name, message));
    }
    Ok(())
}

/// Returns whether a URL, or `HOST:PORT/DATABASE`, names the loopback interface.
fn is_loopback(endpoint: &str) -> bool {
    let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    let host = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split(']').next(),
        None => authority.split(':').next(),
    };

    host.is_some_and(|host| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

#[cfg(test)]
mod tests;
