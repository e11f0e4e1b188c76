//! Starts a search server and inspects it with `curl`.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{PrivateCa, Server, Workspace, stdout_of, wait_for};

/// The privileges that the guide lists.
const ROLES: &str = "loader: { cluster: [manage_index_templates], indices: [{ names: ['*'], privileges: [manage, read, write] }] }";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    /// It requires TLS with a private CA, and a password.
    Elasticsearch,
    OpenSearch,
}

pub(crate) struct SearchServer {
    pub(super) url: String,
    /// The connection's `ca` setting, if the server requires TLS and a password.
    pub(super) ca: Option<String>,
    // Fields are dropped in order, so the process ends before its directory is deleted.
    _process: Option<Server>,
    _home: Workspace,
}

impl SearchServer {
    pub(crate) fn start(product: Product) -> Result<Option<SearchServer>> {
        let variable = match product {
            Product::Elasticsearch => "BERTH_TEST_ELASTICSEARCH",
            Product::OpenSearch => "BERTH_TEST_OPENSEARCH",
        };
        let Some(distribution) = require_variable(variable) else { return Ok(None) };

        let home = Workspace::new()?;
        if let Some(url) = distribution.to_str().filter(|text| text.starts_with("http://")) {
            return Ok(Some(SearchServer { url: url.to_owned(), ca: None, _process: None, _home: home }));
        }

        let port = free_port();
        let mut command = Command::new("sh");
        command.arg(script()).arg(distribution).arg(home.path("server")).arg(port.to_string());
        command.arg("-Ehttp.max_content_length=1mb");
        let ca =
            (product == Product::Elasticsearch).then(|| enable_security(&home, &mut command)).transpose()?;

        let process = Server::start(&mut command, port, &home.path("server.log"), Signal::SIGTERM)?;
        let url = format!("{}://127.0.0.1:{port}", if ca.is_some() { "https" } else { "http" });
        let server = SearchServer { url, ca, _process: Some(process), _home: home };
        wait_for("the cluster", || server.get("/_cluster/health?wait_for_status=yellow").ok())?;
        Ok(Some(server))
    }

    /// Returns a workspace in which the connection `search` is this server.
    pub(crate) fn workspace(&self) -> Result<Workspace> {
        let workspace = Workspace::new()?;
        workspace.connect("search", &self.connection("loader-password"))?;
        Ok(workspace)
    }

    pub(crate) fn connection(&self, password: &str) -> String {
        match &self.ca {
            Some(ca) => format!("kind=es\nendpoint={}\naccount=loader\n{ca}\n{password}\n", self.url),
            None => format!("kind=es\nendpoint={}\n\n", self.url),
        }
    }

    /// Sends a request as an administrator, and returns the status and the body.
    pub(super) fn request(&self, method: &str, path: &str, body: &[u8]) -> Result<(u16, String)> {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--insecure",
            "--globoff",
            "-u",
            "admin:admin-password",
            "-w",
            "\n%{http_code}",
            "-X",
            method,
        ]);
        let mut file = tempfile::NamedTempFile::new()?;
        if !body.is_empty() {
            file.write_all(body)?;
            curl.args(["-H", "Content-Type: application/json", "--data-binary"])
                .arg(format!("@{}", file.path().display()));
        }
        let output = stdout_of(curl.arg(format!("{}{path}", self.url)))?;
        let (body, status) = output.rsplit_once('\n').context("curl printed no status")?;
        Ok((status.parse()?, body.to_owned()))
    }

    /// Sends a request that must succeed. It has no body if `body` is null.
    pub(crate) fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (status, text) = self.request(method, path, body.as_bytes())?;
        ensure!(status < 300, "{method} {path}: HTTP {status}: {text}");
        Ok(serde_json::from_str(&text)?)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, &Value::Null)
    }

    pub(super) fn put(&self, path: &str, body: &Value) -> Result<()> {
        self.call("PUT", path, body).map(drop)
    }

    /// Counts the documents that match a query string.
    pub(crate) fn count(&self, index: &str, query: &str) -> Result<u64> {
        let body = json!({ "query": { "query_string": { "query": query } } });
        self.call("POST", &format!("/{index}/_count"), &body)?["count"].as_u64().context("no count")
    }

    /// Sums a field as it is indexed.
    pub(super) fn sum(&self, index: &str, field: &str) -> Result<f64> {
        let body = json!({ "size": 0, "aggs": { "total": { "sum": { "field": field } } } });
        let response = self.call("POST", &format!("/{index}/_search"), &body)?;
        response["aggregations"]["total"]["value"].as_f64().context("no sum")
    }

    /// Returns the text of a stored document.
    pub(super) fn source(&self, index: &str, id: &str) -> Result<String> {
        Ok(self.request("GET", &format!("/{index}/_source/{id}"), &[])?.1)
    }

    /// Returns the definition of the one index that has this name or alias.
    pub(super) fn definition(&self, name: &str) -> Result<Value> {
        let indexes = self.get(&format!("/{name}?flat_settings"))?;
        let indexes = indexes.as_object().filter(|indexes| indexes.len() == 1);
        indexes.and_then(|indexes| indexes.values().next().cloned()).context("expected one index")
    }

    /// Checks the types of top-level fields.
    pub(super) fn expect_types(&self, index: &str, expected: &[(&str, &str)]) -> Result<()> {
        let fields = &self.definition(index)?["mappings"]["properties"];
        for (name, expected) in expected {
            ensure!(fields[name]["type"] == *expected, "`{name}` is not {expected}: {fields}");
        }
        Ok(())
    }

    /// Counts the indexes whose names start with `prefix`.
    pub(super) fn indexes(&self, prefix: &str) -> Result<usize> {
        Ok(self.get(&format!("/{prefix}*/_alias"))?.as_object().map_or(0, |indexes| indexes.len()))
    }
}

fn script() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/search/start-server.sh")
}

/// Configures users and TLS, and returns the connection setting that trusts the CA.
fn enable_security(home: &Workspace, command: &mut Command) -> Result<String> {
    home.write("server/config/users", "admin:admin-password\nloader:loader-password\n")?;
    home.write("server/config/users_roles", "superuser:admin\nloader:loader\n")?;
    home.write("server/config/roles.yml", ROLES)?;
    let ca = PrivateCa::new()?;
    ca.write_server_files(&home.path("server/config"))?;
    let settings = [
        "enabled=true",
        "http.ssl.enabled=true",
        "http.ssl.key=server.key",
        "http.ssl.certificate=server.pem",
    ];
    command.args(settings.map(|setting| format!("-Expack.security.{setting}")));
    Ok(ca.setting())
}
