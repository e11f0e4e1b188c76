//! The cluster that the tests of services run on.
//!
//! It has three servers and three nodes, each on a simulated host with its own network namespace. Dropping a
//! `Daemon` kills its process, so the `kill_*` methods only remove it from the map.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use tempfile::TempDir;

use crate::harness::daemon::Daemon;
use crate::harness::hosts::Hosts;
use crate::harness::programs;

pub(super) const SERVERS: [u32; 3] = [1, 2, 3];
pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
pub(super) const NODE_CPU: &str = "4";
pub(super) const PUBLISHED_PORTS: Range<u16> = 8400..8500;
const DOCKER_HOST: &str = "BERTH_TEST_DOCKER_HOST";

pub(super) struct Site {
    // Fields are dropped in order: the daemons, their tasks, and then the files.
    daemons: Mutex<BTreeMap<String, Daemon>>,
    pub(super) hosts: Hosts,
    dir: TempDir,
}

impl Site {
    /// Starts a cluster. Returns `None` if the test must be skipped.
    pub(super) fn new() -> Result<Option<Site>> {
        let mut dir = tempfile::Builder::new().prefix("berth-test-").tempdir()?;
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
        dir.disable_cleanup(env::var_os("BERTH_TEST_KEEP").is_some());
        let Some(hosts) = Hosts::new(dir.path())? else { return Ok(None) };
        let mut site = Site { daemons: Mutex::default(), hosts, dir };
        site.configure()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let started = runtime.block_on(site.start());
        started.inspect_err(|_| site.print_logs())?;
        Ok(Some(site))
    }

    fn configure(&mut self) -> Result<()> {
        create_writable_dir(&self.path("work"))?;
        fs::create_dir(self.path("tools"))?;
        programs::compile_c(include_str!("app.c"), &["-static", "-pthread"], &self.path("tools/app"))?;
        fs::write(self.path("tools/load.lua"), include_str!("load.lua"))?;
        let ports = format!(
            r#"[{{ port = "{}-{}", tenants = ["*"] }}]"#,
            PUBLISHED_PORTS.start,
            PUBLISHED_PORTS.end - 1
        );
        self.hosts.daemon_env = vec![
            ("BERTH_SERVER_CHANNELS", self.path("channels.toml").into()),
            ("BERTH_SERVER_PROVIDERS", self.path("providers.toml").into()),
            ("BERTH_AGENT_CPU", NODE_CPU.into()),
            ("BERTH_AGENT_DISK_RESERVE", "none".into()),
            ("BERTH_POLICY_HOST_PATHS", self.path("tools").into()),
            ("BERTH_POLICY_PUBLISH_PORTS", ports.into()),
        ];
        if let Ok(host) = env::var(DOCKER_HOST) {
            self.hosts.daemon_env.extend([
                ("BERTH_AGENT_EXECUTORS", "exec,container".into()),
                ("BERTH_AGENT_DOCKER_SOCKET", host.trim_start_matches("unix://").into()),
                ("BERTH_POLICY_DOCKER_ENGINE", "true".into()),
                ("BERTH_POLICY_IMAGES", r#"[{ name = "berth-*" }]"#.into()),
            ]);
        }
        Ok(())
    }

    async fn start(&mut self) -> Result<()> {
        let mut voters = Vec::new();
        for host in SERVERS {
            let join = (host > 1).then(|| self.hosts.join_token(1, "server")).transpose()?;
            self.start_server(host, join.as_deref())?;
            voters.push(host.into());
            self.hosts.wait_for_voters(1, &voters).await?;
        }
        let join = self.hosts.join_token(1, "agent")?;
        for name in NODES {
            let agent = self.hosts.agent(name, Some(&join))?;
            self.daemons().insert(name.to_owned(), agent);
        }
        self.hosts.wait_for_nodes(1, &NODES).await
    }

    /// A path in the cluster's directory. Tasks can read `tools` and write to `work`.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn start_server(&self, host: u32, join: Option<&str>) -> Result<()> {
        self.daemons().insert(format!("s{host}"), self.hosts.server(host, join)?);
        Ok(())
    }

    pub(super) fn kill_server(&self, host: u32) {
        self.daemons().remove(&format!("s{host}"));
    }

    pub(super) fn start_agent(&self, name: &str) -> Result<()> {
        self.daemons().insert(name.to_owned(), self.hosts.start_agent(name, None)?);
        Ok(())
    }

    pub(super) fn kill_agent(&self, name: &str) {
        self.daemons().remove(name);
    }

    pub(super) fn print_logs(&self) {
        self.daemons().values().for_each(Daemon::print_log_tail);
    }

    fn daemons(&self) -> MutexGuard<'_, BTreeMap<String, Daemon>> {
        self.daemons.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.daemons().clear();
        if let Ok(host) = env::var(DOCKER_HOST) {
            // Exactly the containers of this cluster mount its `tools` directory.
            let script = r#"docker ps -aq --filter "volume=$0" | xargs -r docker rm -fv"#;
            let _ = Command::new("sh")
                .args(["-c", script])
                .arg(self.path("tools"))
                .env("DOCKER_HOST", host)
                .output();
        }
    }
}

pub(super) fn create_writable_dir(path: &Path) -> Result<()> {
    fs::create_dir(path)?;
    Ok(fs::set_permissions(path, Permissions::from_mode(0o777))?)
}
