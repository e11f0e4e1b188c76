//! Follows the guides in `docs/` as a reader does, beside `berth dev`.
//!
//! A `yaml` block is a file, named in its first line. In a `console` block, `$` begins a command. It must succeed unless its comment
//! names an exit code, and it must print the lines below it in their order. `…` stands for any text.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::{READY_WITHIN, with_cluster};
use crate::daemon::Daemon;
use crate::dev::dev_of_nobody;
use crate::programs;
use crate::waiting::until;

#[test]
fn the_first_hour_goes_as_it_is_written() {
    follow("first-hour.md");
}

#[test]
fn imported_jobs_run_as_it_is_written() {
    follow("coming-from.md");
}

fn follow(guide: &str) {
    with_cluster(0, async |cluster| {
        let (place, mut command) = dev_of_nobody(cluster, "reader")?;
        fs::copy(programs::program("berth-transfer"), place.join("berth-transfer"))?;
        for example in fs::read_dir(programs::repository().join("examples/import"))? {
            let example = example?;
            fs::copy(example.path(), place.join(example.file_name()))?;
        }
        command
            .args(["--listen", "127.0.0.1:0", "--socket"])
            .arg(place.join("dev.sock"))
            .stdout(Stdio::null());
        let mut dev = Daemon::start("berth dev", &mut command, &cluster.path().join("dev.log"))?;
        until("the greeting", READY_WITHIN, async || Ok(dev.log()?.contains("/metrics").then_some(())))
            .await?;

        let text = fs::read_to_string(programs::repository().join("docs").join(guide))?;
        for block in text.split("```").skip(1).step_by(2) {
            if let Some(file) = block.strip_prefix("yaml\n# ") {
                let (name, content) = file.split_once('\n').context("an empty file")?;
                fs::write(place.join(name), content)?;
            } else {
                ensure!(block.starts_with("console\n$ "), "this block cannot be tried: {block}");
                block.split("\n$ ").skip(1).try_for_each(|step| try_step(step, &place))?;
            }
        }
        dev.stop().await.map(drop)
    });
}

fn try_step(step: &str, place: &Path) -> Result<()> {
    let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
    let code = line.split_once("# exit code ").map_or(Ok(0), |(_, code)| code.parse())?;
    let output = Command::new("timeout")
        .args(["120", "sh", "-c", &format!("exec 2>&1; {line}")])
        .current_dir(place)
        .env_clear()
        .env("PATH", format!("{}:{}", place.display(), env::var("PATH")?))
        .env("BERTH_SERVER", format!("unix:{}/dev.sock", place.display()))
        .output()?;
    let printed = String::from_utf8(output.stdout)?;
    ensure!(output.status.code() == Some(code), "`{line}` has ended with {}:\n{printed}", output.status);
    let mut rest = printed.as_str();
    for part in expected.split(['\n', '…']).map(str::trim) {
        (_, rest) = rest.split_once(part).with_context(|| format!("`{line}` lacks `{part}`:\n{printed}"))?;
    }
    Ok(())
}
