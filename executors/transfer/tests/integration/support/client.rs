//! Clients that share no code with Berth: `curl` and `rclone` (`BERTH_TEST_RCLONE`).

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs a program that must succeed, and returns its standard output.
pub(crate) fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// An HTTP response, exactly as it was sent.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The headers, with lowercase names.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    /// Returns the value of a header, or an empty string if there is none.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn ensure_success(self) -> Result<Reply> {
        ensure!(self.status < 300, "HTTP {}: {:?} {}", self.status, self.headers, self.text());
        Ok(self)
    }
}

/// An account in an object store. Paths start with the container or bucket, are percent-encoded, and may
/// have a query. Headers have the form `Name: value`.
pub(crate) trait ObjectStore {
    /// Returns the text of a connection with all permissions.
    fn connection(&self) -> String;

    /// Returns a `curl` command with the URL of `path` and credentials.
    fn curl(&self, path: &str) -> Command;

    /// Returns the settings of an rclone remote, with uppercase names.
    fn rclone_settings(&self) -> Vec<(&'static str, String)>;

    /// Returns what rclone receives in place of an argument.
    fn rclone_argument(&self, argument: &str) -> String {
        argument.to_owned()
    }

    /// Returns `true` if the tests have started the server, so that its certificate need not be verified.
    fn is_emulator(&self) -> bool {
        true
    }

    /// Creates a container or bucket.
    fn create(&self, name: &str) -> Result<()>;

    /// Uploads an object.
    fn put(&self, path: &str, headers: &[&str], body: &[u8]) -> Result<()>;

    /// Downloads an object that must exist.
    fn get(&self, path: &str) -> Result<Reply> {
        self.request("GET", path, &[], &[])?.ensure_success().with_context(|| path.to_owned())
    }

    fn request(&self, method: &str, path: &str, headers: &[&str], body: &[u8]) -> Result<Reply> {
        let dir = tempfile::tempdir()?;
        let mut curl = self.curl(path);
        curl.current_dir(&dir).args(["-sS", "--path-as-is", "-D", "-", "-o", "response"]);
        curl.args(self.is_emulator().then_some("--insecure"));
        curl.args(if method == "HEAD" { vec!["--head"] } else { vec!["-X", method] });
        if matches!(method, "PUT" | "POST") {
            fs::write(dir.path().join("request"), body)?;
            curl.args(["--data-binary", "@request"]);
            if !headers.iter().any(|header| header.to_lowercase().starts_with("content-type:")) {
                curl.args(["-H", "Content-Type: application/octet-stream"]);
            }
        }
        curl.args(headers.iter().flat_map(|header| ["-H", header]));
        let heads = stdout_of(&mut curl)?;
        // An interim `100 Continue` may come first.
        let head = heads.trim_end().rsplit("\r\n\r\n").next().unwrap_or_default();
        let headers = head.lines().filter_map(|line| line.split_once(':'));
        Ok(Reply {
            status: head.split(' ').nth(1).context("the response has no status")?.parse()?,
            headers: headers.map(|(name, value)| (name.to_lowercase(), value.trim().to_owned())).collect(),
            body: fs::read(dir.path().join("response")).unwrap_or_default(),
        })
    }

    /// Runs rclone, in which this account is the remote `store:`, and returns its standard output.
    fn rclone(&self, arguments: &[&str]) -> Result<String> {
        let program = std::env::var_os("BERTH_TEST_RCLONE").context("BERTH_TEST_RCLONE is not set")?;
        let mut command = Command::new(program);
        for (name, value) in self.rclone_settings() {
            command.env(format!("RCLONE_CONFIG_STORE_{name}"), value);
        }
        command.env_remove("AWS_CA_BUNDLE").args(["--config=", "--retries=1"]);
        command.args(self.is_emulator().then_some("--no-check-certificate"));
        stdout_of(command.args(arguments.iter().map(|argument| self.rclone_argument(argument))))
    }
}
