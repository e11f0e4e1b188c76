//! Checks the alerts and the dashboard in `xtask/dist/monitoring` with the tool of Prometheus.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Context;
use crate::command::{command, find, quiet, run};
use crate::host::Host;
use crate::workspace;

/// Older distributions have the tool in the package of the server.
const PACKAGES: [&str; 2] = ["promtool", "prometheus"];
const HEADINGS: [&str; 3] = ["## What it means", "## What to look at", "## What to do"];

fn find_promtool() -> Result<Option<PathBuf>> {
    let unpacked = folder()?.join("usr/bin/promtool");
    Ok(find("promtool").or_else(|| unpacked.is_file().then_some(unpacked)))
}

/// Unpacks the package instead of installing it, which would start a Prometheus server.
pub(crate) fn require_promtool(host: &Host) -> Result<()> {
    if find_promtool()?.is_some() {
        return Ok(());
    }
    host.update_package_lists("promtool", &["prometheus"])?;
    let folder = folder()?;
    let download = |package| {
        quiet(
            command("apt-get", &["-qq", "-o", "APT::Sandbox::User=root", "download", package])
                .current_dir(&folder),
        )
    };
    download(PACKAGES[0]).or_else(|_| download(PACKAGES[1]))?;
    quiet(command("sh", &["-c", "dpkg-deb -x *.deb . && rm *.deb"]).current_dir(&folder))?;
    Ok(())
}

pub(super) fn test(_: &Context) -> Result<()> {
    let promtool = &find_promtool()?.context("cannot find promtool")?;
    each_alert_has_a_case_and_a_page()?;
    let queries = folder()?.join("dashboard-queries.yml");
    fs::write(&queries, dashboard_as_rules()?.to_string())?;
    let files = workspace::root().join("xtask/dist/monitoring");
    run(Command::new(promtool).args(["check", "config"]).arg(files.join("prometheus.yml")))?;
    run(Command::new(promtool).args(["test", "rules"]).arg(files.join("alerts.test.yml")))?;
    run(Command::new(promtool).args(["check", "rules"]).arg(queries))
}

fn each_alert_has_a_case_and_a_page() -> Result<()> {
    let (rules, cases) =
        (read("xtask/dist/monitoring/alerts.yml")?, read("xtask/dist/monitoring/alerts.test.yml")?);
    let alerts: Vec<_> = rules.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n')).collect();
    for (name, rule) in &alerts {
        let path = format!("docs/alerts/{name}.md");
        ensure!(rule.contains(&path), "{name} lacks `runbook: {path}`");
        ensure!(cases.contains(&format!("alertname=\"{name}\"")), "{name} has no case in alerts.test.yml");
        let page = read(&path)?;
        ensure!(
            HEADINGS.iter().all(|heading| page.contains(heading)),
            "{path} needs the headings {HEADINGS:?}"
        );
    }
    let pages = fs::read_dir(workspace::root().join("docs/alerts"))?.count();
    ensure!(pages == alerts.len(), "docs/alerts has {pages} pages for {} alerts", alerts.len());
    Ok(())
}

/// The queries of the dashboard in a form that the tool reads.
fn dashboard_as_rules() -> Result<Value> {
    let dashboard: Value = serde_json::from_str(
        &read("xtask/dist/monitoring/dashboard.json")?.replace("$__rate_interval", "1m"),
    )?;
    let panels = dashboard["panels"].as_array().context("the dashboard has no panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let rules = targets
        .enumerate()
        .map(|(at, target)| json!({ "record": format!("query{at}"), "expr": target["expr"] }));
    Ok(json!({ "groups": [{ "name": "dashboard", "rules": rules.collect::<Value>() }] }))
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(workspace::root().join(path)).with_context(|| format!("cannot read {path}"))
}

fn folder() -> Result<PathBuf> {
    let folder = workspace::target().join("alerts");
    fs::create_dir_all(&folder)?;
    Ok(folder)
}
