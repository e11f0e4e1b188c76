//! fake-gcs-server, an emulator of Google Cloud Storage. `BERTH_TEST_GCS` is its binary.

use std::process::Command;

use anyhow::Result;
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ObjectStore, Server};

/// A service that checks no credentials. The paths of [`ObjectStore::request`] start at its root.
pub(crate) struct FakeGcs {
    pub(crate) server: Server,
    /// The URL of the service, without a trailing slash.
    pub(crate) endpoint: String,
    _home: TempDir,
}

impl FakeGcs {
    /// Starts the service with the bucket `raw`. Returns `None` if it is not installed.
    pub(crate) fn start() -> Result<Option<FakeGcs>> {
        let Some(program) = require_variable("BERTH_TEST_GCS") else { return Ok(None) };
        let home = tempfile::tempdir()?;
        let port = free_port();
        let mut command = Command::new(program);
        command.args(["-backend=memory", "-scheme=http", "-host=127.0.0.1", "-log-level=error"]);
        command.args([format!("-port={port}"), format!("-public-host=127.0.0.1:{port}")]);
        let server = Server::start(&mut command, port, &home.path().join("log"), Signal::SIGKILL)?;
        let store = FakeGcs { server, endpoint: format!("http://127.0.0.1:{port}"), _home: home };
        store.create("raw")?;
        Ok(Some(store))
    }

    /// Uploads an object to `raw`. `resource` has its name and properties.
    pub(crate) fn insert(&self, resource: &Value, content: &[u8]) -> Result<()> {
        let content_type = resource["contentType"].as_str().unwrap_or("application/octet-stream");
        let head = format!("--end\r\n\r\n{resource}\r\n--end\r\nContent-Type: {content_type}\r\n\r\n");
        let body = [head.as_bytes(), content, b"\r\n--end--\r\n"].concat();
        let path = "upload/storage/v1/b/raw/o?uploadType=multipart";
        let headers = ["Content-Type: multipart/related; boundary=end"];
        self.request("POST", path, &headers, &body)?.ensure_success().map(drop)
    }

    /// Returns the resources of the objects in `raw` whose names start with `prefix`.
    pub(crate) fn objects(&self, prefix: &str) -> Result<Vec<Value>> {
        let page: Value =
            serde_json::from_slice(&self.get(&format!("storage/v1/b/raw/o?prefix={prefix}"))?.body)?;
        Ok(page["items"].as_array().cloned().unwrap_or_default())
    }
}

impl ObjectStore for FakeGcs {
    fn connection(&self) -> String {
        format!("kind=gs\nauth=anonymous\nendpoint={}\n\n", self.endpoint)
    }

    fn curl(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        // Without this header, the service decompresses objects that have the encoding `gzip`.
        curl.arg(format!("{}/{path}", self.endpoint)).args(["-H", "Accept-Encoding: gzip"]);
        curl
    }

    fn rclone_settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("TYPE", "gcs".to_owned()),
            ("ANONYMOUS", "true".to_owned()),
            ("ENDPOINT", format!("{}/storage/v1/", self.endpoint)),
        ]
    }

    fn create(&self, name: &str) -> Result<()> {
        let body = json!({ "name": name }).to_string();
        self.request("POST", "storage/v1/b", &[], body.as_bytes())?.ensure_success().map(drop)
    }

    fn put(&self, path: &str, headers: &[&str], body: &[u8]) -> Result<()> {
        let (bucket, name) = path.split_once('/').unwrap_or((path, ""));
        let path = format!("upload/storage/v1/b/{bucket}/o?uploadType=media&name={name}");
        self.request("POST", &path, headers, body)?.ensure_success().map(drop)
    }
}
