//! Load from `wrk`: POST requests over keep-alive connections, both from a task and through a published port.
//!
//! The script `load.lua` appends a line per response to `SOURCE.responses` or `SOURCE.errors`. Once
//! `SOURCE.stop` exists, each connection finishes its request and adds a line to `SOURCE.idle`. That exposes
//! requests that are never answered, which `wrk` does not count. `SOURCE.done` marks the exit of `wrk`.
//!
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use super::app;
use super::fixture::Tenant;
use crate::harness::daemon::{Daemon, signal};
use crate::harness::waiting::eventually;
use crate::size;

const SOURCES: [&str; 2] = ["task", "published"];
/// The number of connections from each source.
pub(super) const CONNECTIONS: usize = 4;

pub(super) struct Load<'a> {
    tenant: &'a Tenant,
    published: Daemon,
}

impl<'a> Load<'a> {
    /// Starts to send requests to `web` through the proxy of `node`, and waits for the first responses.
    pub(super) async fn start(tenant: &'a Tenant, node: &str) -> Result<Load<'a>> {
        Load::start_with(tenant, node, "/", size(20, 0)).await
    }

    /// Like [`Load::start`]. Each connection waits for `pause_ms` between requests.
    pub(super) async fn start_with(
        tenant: &'a Tenant,
        node: &str,
        path: &str,
        pause_ms: u64,
    ) -> Result<Load<'a>> {
        let arguments = |source: &str, address: &str| {
            let prefix = tenant.dir.join(source);
            let script = tenant.site.path("tools/load.lua");
            let line = format!(
                "env LOAD={} PAUSE_MS={pause_ms} wrk -t1 -c{CONNECTIONS} -d1h --timeout 20s -s {} http://{address}{path}",
                prefix.display(),
                script.display()
            );
            line.split(' ').map(str::to_owned).collect::<Vec<_>>()
        };
        tenant.wait_for_port(node).await?;
        let task = json!({
            "name": "wrk",
            "exec": { "command": arguments("task", "web:8080") },
            "constraints": format!("name == {node}"),
            "on_disconnect": "keep_running",
            "stop_signal": "SIGINT",
        });
        tenant.start_job("load", &json!({ "tasks": [task] }))?;
        let line = arguments("published", &tenant.published(node)?);
        let mut wrk = Command::new(&line[0]);
        let published =
            Daemon::start("wrk", wrk.args(&line[1..]).stdout(Stdio::null()), &tenant.dir.join("wrk.log"))?;
        let load = Load { tenant, published };
        load.wait_for_responses().await?;
        Ok(load)
    }

    /// Waits until both sources have received more responses.
    pub(super) async fn wait_for_responses(&self) -> Result<()> {
        for (source, before) in SOURCES.map(|source| (source, self.lines(source, "responses").len())) {
            eventually(&format!("responses to the {source} load"), || {
                // Each connection may have had a request in flight, so twice that many include new requests.
                let count = self.lines(source, "responses").len() - before;
                ensure!(count >= 2 * CONNECTIONS, "last error: {:?}", self.lines(source, "errors").last());
                Ok(true)
            })
            .await?;
        }
        Ok(())
    }

    /// Stops the load, and checks that every request has succeeded.
    pub(super) async fn finish(self) -> Result<()> {
        self.wait_for_responses().await?;
        for source in SOURCES {
            fs::write(self.tenant.dir.join(source).with_extension("stop"), "")?;
        }
        let reported = |file, count| Ok(SOURCES.iter().all(|source| self.lines(source, file).len() >= count));
        eventually("a response to every request", || reported("idle", CONNECTIONS)).await?;
        signal(self.published.pid(), Signal::SIGINT)?;
        self.tenant.berth("run cancel load")?;
        eventually("the summaries of wrk", || reported("done", 1)).await?;
        for source in SOURCES {
            println!("{source} load: {} responses", self.lines(source, "responses").len());
            let mut errors = self.lines(source, "errors");
            errors.sort();
            errors.dedup();
            ensure!(errors.is_empty(), "requests of the {source} load failed: {errors:?}");
        }
        Ok(())
    }

    fn lines(&self, source: &str, file: &str) -> Vec<String> {
        app::lines(&self.tenant.dir.join(source).with_extension(file))
    }
}
