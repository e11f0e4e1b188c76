//! SeaweedFS, an object store with an S3 API. `BERTH_TEST_SEAWEEDFS` is the `weed` binary.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{ObjectStore, Server, wait_for};

/// An S3 service that checks signatures.
pub(crate) struct SeaweedFs {
    pub(crate) server: Server,
    /// The URL of the service, without a trailing slash.
    pub(crate) endpoint: String,
    /// The Unix sockets that the server creates outside its directory.
    sockets: Vec<PathBuf>,
    _home: TempDir,
}

impl SeaweedFs {
    pub(crate) const ACCESS_KEY: &str = "berth";
    pub(crate) const SECRET_KEY: &str = "s3-secret";
    /// A bucket that exists from the start. Prefer it, because each bucket allocates its own volumes.
    pub(crate) const BUCKET: &str = "raw";

    /// Starts the service. Returns `None` if it is not installed.
    pub(crate) fn start() -> Result<Option<SeaweedFs>> {
        SeaweedFs::start_with(&[], &[])
    }

    /// Starts the service with further identities (entries of `-s3.config`) and arguments.
    pub(crate) fn start_with(identities: &[Value], arguments: &[&str]) -> Result<Option<SeaweedFs>> {
        let Some(program) = require_variable("BERTH_TEST_SEAWEEDFS") else { return Ok(None) };
        let home = tempfile::tempdir()?;
        let port = free_port();

        let admin = json!({
            "name": "admin",
            "credentials": [{ "accessKey": Self::ACCESS_KEY, "secretKey": Self::SECRET_KEY }],
            "actions": ["Admin", "Read", "Write", "List", "Tagging"],
        });
        let identities = [&[admin], identities].concat();
        fs::write(home.path().join("s3.json"), json!({ "identities": identities }).to_string())?;

        let mut command = Command::new(program);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.electionTimeout=200ms", "-master.volumeSizeLimitMB=256", "-volume.max=1000"]);
        command.args(["-volume.minFreeSpace=0", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);

        let mut sockets = Vec::new();
        for component in ["master", "volume", "filer", "s3"] {
            let http = if component == "s3" { port } else { free_port() };
            let grpc = free_port();
            command.args([format!("-{component}.port={http}"), format!("-{component}.port.grpc={grpc}")]);
            sockets.push(format!("/tmp/seaweedfs-{component}-grpc-{grpc}.sock").into());
        }

        command.args(arguments).current_dir(&home);
        let server = Server::start(&mut command, port, &home.path().join("log"), Signal::SIGKILL)?;
        let store = SeaweedFs { server, endpoint: format!("http://127.0.0.1:{port}"), sockets, _home: home };
        wait_for("the first bucket", || store.create(Self::BUCKET).ok())?;
        Ok(Some(store))
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        for socket in &self.sockets {
            let _ = fs::remove_file(socket);
        }
    }
}

impl ObjectStore for SeaweedFs {
    fn connection(&self) -> String {
        format!("kind=s3\naccount={}\nendpoint={}\n\n{}\n", Self::ACCESS_KEY, self.endpoint, Self::SECRET_KEY)
    }

    /// Older releases of curl sign the query as it is, so its parameters must be sorted and each have a `=`.
    fn curl(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.arg(format!("{}/{path}", self.endpoint)).args(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["-u", &format!("{}:{}", Self::ACCESS_KEY, Self::SECRET_KEY)]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl
    }

    fn rclone_settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("TYPE", "s3".to_owned()),
            ("PROVIDER", "SeaweedFS".to_owned()),
            ("ACCESS_KEY_ID", Self::ACCESS_KEY.to_owned()),
            ("SECRET_ACCESS_KEY", Self::SECRET_KEY.to_owned()),
            ("ENDPOINT", self.endpoint.clone()),
        ]
    }

    fn create(&self, name: &str) -> Result<()> {
        self.request("PUT", name, &[], &[])?.ensure_success().map(drop)
    }

    fn put(&self, path: &str, headers: &[&str], body: &[u8]) -> Result<()> {
        self.request("PUT", path, headers, body)?.ensure_success().map(drop)
    }
}
