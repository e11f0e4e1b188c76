//! Checks the configurations and Python programs in a release's manual. The CLI's unit tests check its specs and
//! command lines.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::host::{Host, for_each_release};

#[test]
fn configurations_and_programs_keep_working() {
    for_each_release(async |host| {
        fs::create_dir("/srv/guide")?;
        for program in entries(host, "programs")? {
            fs::write("/srv/guide/flows.py", program["text"].as_str().context("no text")?)?;
            host.berth("job validate --offline guide/flows.py").context(program["page"].to_string())?;
        }

        for configuration in entries(host, "configurations")? {
            fs::write("/srv/guide/berth.toml", configuration["text"].as_str().context("no text")?)?;
            let shown = host.json("config show --config /srv/guide/berth.toml")?;
            let current = shown["settings"].as_array().context("no settings")?;

            for setting in configuration["settings"].as_array().context("no recorded settings")? {
                let is_kept =
                    |other: &Value| other["key"] == setting["key"] && other["value"] == setting["value"];
                ensure!(current.iter().any(is_kept), "{}: {setting} has changed", configuration["page"]);
            }
        }
        Ok(())
    });
}

fn entries<'a>(host: &'a Host, kind: &str) -> Result<&'a Vec<Value>> {
    host.manual[kind].as_array().filter(|entries| !entries.is_empty()).with_context(|| format!("no {kind}"))
}
