//! A real SMTP server, aiosmtpd, whose emails Python's parser has decoded.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use berth_test_support::require_variable;
use serde_json::Value;

use super::cluster::Cluster;
use super::daemon::Daemon;
use super::ports;
use super::waiting::{eventually, until};

/// Long enough for the first few retries of a delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct MailServer {
    pub(crate) address: SocketAddr,
    python: PathBuf,
    dir: PathBuf,
    daemon: Option<Daemon>,
}

impl MailServer {
    /// Chooses an address, on which nothing listens yet. Returns `None` if the test must be skipped.
    pub(crate) fn new(cluster: &Cluster) -> Result<Option<MailServer>> {
        let Some(python) = require_variable("BERTH_TEST_AIOSMTPD") else { return Ok(None) };
        Ok(Some(MailServer { address: ports::free(), python, dir: cluster.directory("mail")?, daemon: None }))
    }

    pub(crate) async fn start(&mut self) -> Result<()> {
        let mut command = Command::new(&self.python);
        command.args(["-c", include_str!("mail_server.py"), &self.address.port().to_string()]);
        command.stdout(File::create(self.dir.join("mail.jsonl"))?);
        self.daemon = Some(Daemon::start("the mail server", &mut command, &self.dir.join("mail.log"))?);
        eventually("the mail server", || Ok(TcpStream::connect(self.address).is_ok())).await
    }

    /// Returns the emails so far. Each has `to` from the envelope, `subject`, `text` and the names of its `headers`.
    pub(crate) fn received(&self) -> Result<Vec<Value>> {
        let text = fs::read_to_string(self.dir.join("mail.jsonl"))?;
        let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        complete.map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    /// Waits for the email with this index.
    pub(crate) async fn wait_for(&self, index: usize) -> Result<Value> {
        until("an email", DELIVERY_TIMEOUT, async || Ok(self.received()?.get(index).cloned())).await
    }
}
