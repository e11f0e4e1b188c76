//! Azurite, the Azure Storage emulator. `BERTH_TEST_AZURITE` is `azurite-blob`, with `azurite-table` and
//! `azurite-queue` in the same directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;
use tempfile::TempDir;

use super::{ObjectStore, Server};

const ACCOUNTS: [&str; 2] = ["acme", "other"];
pub(super) const VERSION: &str = "2021-12-02";
const SAS_EXPIRY: &str = "2099-01-01T00:00:00Z";

#[derive(Default)]
pub(crate) struct AzuriteOptions<'a> {
    /// Serve tables instead of blobs.
    pub(crate) tables: bool,
    /// Further arguments, such as `--oauth basic`. With `--cert` and `--key`, the endpoints use HTTPS.
    pub(crate) arguments: &'a [&'a str],
    /// The directory with the data of an earlier instance. Without one, the data is kept in memory.
    pub(crate) data: Option<&'a Path>,
}

/// One service with two accounts.
pub(crate) struct Azurite {
    pub(crate) server: Server,
    accounts: [AzureAccount; 2],
    _home: TempDir,
}

impl Azurite {
    /// Starts the blob service. Returns `None` if it is not installed.
    pub(crate) fn start() -> Result<Option<Azurite>> {
        Azurite::start_with(&AzuriteOptions::default())
    }

    pub(crate) fn start_tables() -> Result<Option<Azurite>> {
        Azurite::start_with(&AzuriteOptions { tables: true, ..AzuriteOptions::default() })
    }

    pub(crate) fn start_with(options: &AzuriteOptions<'_>) -> Result<Option<Azurite>> {
        Azurite::start_service(if options.tables { "table" } else { "blob" }, options)
    }

    pub(crate) fn start_queues() -> Result<Option<Azurite>> {
        Azurite::start_service("queue", &AzuriteOptions::default())
    }

    /// Starts the `blob`, `queue` or `table` service.
    pub(crate) fn start_service(service: &str, options: &AzuriteOptions<'_>) -> Result<Option<Azurite>> {
        let Some(program) = require_variable("BERTH_TEST_AZURITE") else { return Ok(None) };
        let home = tempfile::tempdir()?;
        let port = free_port();

        let kind = match service {
            "queue" => "azqueue",
            "table" => "aztable",
            _ => "az",
        };
        let scheme = if options.arguments.contains(&"--cert") { "https" } else { "http" };
        let accounts = ACCOUNTS.map(|name| AzureAccount {
            name: name.to_owned(),
            key: format!("the key of {name}").into_bytes(),
            kind,
            endpoint: format!("{scheme}://127.0.0.1:{port}/{name}"),
        });
        let keys = accounts.each_ref().map(|account| format!("{}:{}", account.name, account.key()));

        let mut command = Command::new(program.with_file_name(format!("azurite-{service}")));
        command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry"]);
        match options.data {
            Some(dir) => command.arg("--location").arg(dir),
            None => command.arg("--inMemoryPersistence"),
        };
        command.arg(format!("--{service}Host")).arg("127.0.0.1");
        command.arg(format!("--{service}Port")).arg(port.to_string());
        command.args(options.arguments).env("AZURITE_ACCOUNTS", keys.join(";")).current_dir(&home);

        let server = Server::start(&mut command, port, &home.path().join("log"), Signal::SIGKILL)?;
        Ok(Some(Azurite { server, accounts, _home: home }))
    }

    pub(crate) fn account(&self) -> &AzureAccount {
        &self.accounts[0]
    }

    pub(crate) fn other_account(&self) -> &AzureAccount {
        &self.accounts[1]
    }
}

pub(crate) struct AzureAccount {
    pub(crate) name: String,
    key: Vec<u8>,
    kind: &'static str,
    /// The URL of the account, without a trailing slash.
    pub(crate) endpoint: String,
}

impl AzureAccount {
    /// Describes the blob service of an existing account. `key` is in Base64.
    pub(super) fn new(name: &str, key: &str, endpoint: &str) -> Result<AzureAccount> {
        Ok(AzureAccount {
            name: name.to_owned(),
            key: BASE64.decode(key).context("the account key is not Base64")?,
            kind: "az",
            endpoint: endpoint.trim_end_matches('/').to_owned(),
        })
    }

    /// Returns the account key, in Base64.
    pub(crate) fn key(&self) -> String {
        BASE64.encode(&self.key)
    }

    /// Returns the text of a connection whose secret is a key or a SAS token.
    pub(crate) fn connection_with(&self, secret: &str) -> String {
        format!("kind={}\naccount={}\nendpoint={}\n\n{secret}\n", self.kind, self.name, self.endpoint)
    }

    /// Returns an account SAS for blobs, queues and tables with all permissions.
    pub(crate) fn account_sas(&self) -> String {
        let permissions = "rwdlacuptf";
        let fields = format!("{}\n{permissions}\nbqt\nsco\n\n{SAS_EXPIRY}\n\n\n{VERSION}\n\n", self.name);
        format!("ss=bqt&srt=sco&sp={permissions}&{}", self.sign(&fields))
    }

    /// Returns a service SAS for one container, with permissions from `racwdlt`, in this order.
    pub(crate) fn container_sas(&self, container: &str, permissions: &str) -> String {
        let resource = format!("/blob/{}/{container}", self.name);
        let fields = format!("{permissions}\n\n{SAS_EXPIRY}\n{resource}\n\n\n\n{VERSION}\nc\n\n\n\n\n\n\n");
        format!("sr=c&sp={permissions}&{}", self.sign(&fields))
    }

    /// Returns a service SAS for one table, with permissions from `raud`, in this order.
    pub(crate) fn table_sas(&self, table: &str, permissions: &str) -> String {
        let resource = format!("/table/{}/{table}", self.name);
        let fields = format!("{permissions}\n\n{SAS_EXPIRY}\n{resource}\n\n\n\n{VERSION}\n\n\n\n");
        format!("tn={table}&sp={permissions}&{}", self.sign(&fields))
    }

    /// Returns the version, expiry and signature parameters of a shared access signature (SAS). `fields` is
    /// Azure's "string to sign": one field per line in a fixed order, with unused ones empty.
    fn sign(&self, fields: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.key);
        let signature = BASE64.encode(hmac::sign(&key, fields.as_bytes()));
        format!("sv={VERSION}&se={SAS_EXPIRY}&sig={}", utf8_percent_encode(&signature, NON_ALPHANUMERIC))
    }
}

impl ObjectStore for AzureAccount {
    fn connection(&self) -> String {
        self.connection_with(&self.key())
    }

    fn curl(&self, path: &str) -> Command {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut curl = Command::new("curl");
        curl.arg(format!("{}/{path}{separator}{}", self.endpoint, self.account_sas()));
        curl.args(["-H", &format!("x-ms-version: {VERSION}")]);
        curl
    }

    fn rclone_settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("TYPE", "azureblob".to_owned()),
            ("ACCOUNT", self.name.clone()),
            ("KEY", self.key()),
            ("ENDPOINT", self.endpoint.clone()),
        ]
    }

    fn create(&self, name: &str) -> Result<()> {
        self.request("PUT", &format!("{name}?restype=container"), &[], &[])?.ensure_success().map(drop)
    }

    fn put(&self, path: &str, headers: &[&str], body: &[u8]) -> Result<()> {
        let headers = [headers, &["x-ms-blob-type: BlockBlob"]].concat();
        self.request("PUT", path, &headers, body)?.ensure_success().map(drop)
    }
}
