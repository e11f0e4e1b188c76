//! Checks the alerts and the dashboard in `packaging/monitoring` with `promtool`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::command::{command, find, quiet, run};
use crate::host::Host;
use crate::workspace;

const HEADINGS: [&str; 3] = ["## Meaning", "## Diagnosis", "## Mitigation"];

fn find_program(name: &str) -> Result<Option<PathBuf>> {
    let unpacked = work_dir()?.join("usr/bin").join(name);
    Ok(find(name).or_else(|| unpacked.is_file().then_some(unpacked)))
}

/// Returns the path of `prometheus` or `promtool`. Unpacks its package instead of installing it, which would start a
/// Prometheus server.
pub(crate) fn require_program(host: &Host, name: &'static str) -> Result<PathBuf> {
    if let Some(path) = find_program(name)? {
        return Ok(path);
    }
    host.update_package_lists(name, &["prometheus"])?;
    let work_dir = work_dir()?;
    let download = |package| {
        quiet(
            command("apt-get", &["-qq", "-o", "APT::Sandbox::User=root", "download", package])
                .current_dir(&work_dir),
        )
    };
    // Older distributions ship both programs in one package.
    download(name).or_else(|_| download("prometheus"))?;
    quiet(command("sh", &["-c", "dpkg-deb -x *.deb . && rm *.deb"]).current_dir(&work_dir))?;
    find_program(name)?.with_context(|| format!("cannot find {name} in its package"))
}

pub(super) fn test() -> Result<()> {
    let promtool = &find_program("promtool")?.context("cannot find promtool")?;
    check_tests_and_runbooks()?;
    let queries = work_dir()?.join("dashboard-queries.yml");
    fs::write(&queries, dashboard_as_rules()?.to_string())?;
    let files = workspace::root().join("packaging/monitoring");
    run(Command::new(promtool).args(["check", "config"]).arg(files.join("prometheus.yml")))?;
    run(Command::new(promtool).args(["test", "rules"]).arg(files.join("alerts.test.yml")))?;
    run(Command::new(promtool).args(["check", "rules"]).arg(queries))
}

fn check_tests_and_runbooks() -> Result<()> {
    let rules = read("packaging/monitoring/alerts.yml")?;
    let cases = read("packaging/monitoring/alerts.test.yml")?;
    let alerts: Vec<_> = rules.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n')).collect();
    for (name, rule) in &alerts {
        let path = format!("docs/alerts/{name}.md");
        ensure!(rule.contains(&path), "{name} is missing `runbook: {path}`");
        ensure!(cases.contains(&format!("alertname=\"{name}\"")), "{name} has no test in alerts.test.yml");
        let page = read(&path)?;
        ensure!(
            HEADINGS.iter().all(|heading| page.contains(heading)),
            "{path} must have the headings {HEADINGS:?}"
        );
    }
    let pages = fs::read_dir(workspace::root().join("docs/alerts"))?.count();
    ensure!(pages == alerts.len(), "docs/alerts has {pages} pages for {} alerts", alerts.len());
    Ok(())
}

/// Converts the dashboard's queries to recording rules so that `promtool` can check them.
fn dashboard_as_rules() -> Result<Value> {
    let dashboard: Value = serde_json::from_str(
        &read("packaging/monitoring/dashboard.json")?.replace("$__rate_interval", "1m"),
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

fn work_dir() -> Result<PathBuf> {
    let work_dir = workspace::target().join("alerts");
    fs::create_dir_all(&work_dir)?;
    Ok(work_dir)
}
