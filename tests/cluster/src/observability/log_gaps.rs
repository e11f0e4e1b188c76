//! A burst of output keeps its start and its end, and the gap between them is reported.

use std::fs;

use anyhow::{Context as _, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

/// Three times as much as a node keeps.
const BURST_BYTES: usize = 150 << 20;

#[test]
fn burst_keeps_its_start_and_end_and_reports_the_gap() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let line = "x".repeat(1000);
        let script = format!("echo first; yes {line} | head -c {BURST_BYTES}; echo last");
        let task = format!("{{ name: print, exec: {{ command: [sh, -c, '{script}'] }} }}");
        let spec =
            format!("apiVersion: berth/v1\nkind: Job\nname: burst\ntenant: default\ntasks: [{task}]\n");
        fs::write(secure.dir.join("burst.yaml"), spec)?;
        check_output(&secure.local(&["job", "run", "burst.yaml"])?, exit::OK, &[])?;
        check_output(&secure.local(&["run", "wait", "default/burst"])?, exit::OK, &["succeeded"])?;

        let logs = secure.local(&["logs", "default/burst"])?;
        ensure!(logs.stdout.starts_with(b"first\n") && logs.stdout.ends_with(b"last\n"));
        ensure!(String::from_utf8(logs.stderr)?.contains("of output missing"));

        let shown = String::from_utf8(secure.local(&["run", "show", "default/burst"])?.stdout)?;
        let (_, amount) =
            shown.split_once("lost up to ").with_context(|| format!("no warning in:\n{shown}"))?;
        let reported_mib: usize = amount.split(' ').next().unwrap_or_default().parse()?;
        let missing_mib = (BURST_BYTES - logs.stdout.len()) >> 20;
        ensure!(missing_mib <= reported_mib, "{missing_mib} MiB are missing:\n{shown}");
        Ok(())
    });
}
