//! Jobs that files trigger.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;

use super::transfers::TRANSFER_TIMEOUT;
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::waiting::until;

#[test]
fn matching_file_starts_a_run_or_is_shown_with_its_job() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;

        let inbox = cluster.directory("inbox")?;
        let out = cluster.directory("out")?;
        let latin = inbox.join(OsStr::from_bytes(b"caf\xe9.csv"));
        fs::write(&latin, "latin")?;
        fs::write(inbox.join("a\tb.csv"), "tab")?;
        fs::write(inbox.join("target"), "linked")?;
        symlink("target", inbox.join("link.csv"))?;

        let spec = format!(
            "apiVersion: berth/v1
kind: Job
name: load
events: {{ files: '{}/*.csv', every: 1s, max: 1 }}
tasks: [{{ name: copy, transfer: {{ from: '${{params.events}}', to: '{}/' }} }}]
",
            inbox.display(),
            out.display()
        );
        fs::write(cluster.path().join("load.yaml"), spec)?;
        check_output(&cluster.berth(&["job", "apply", "load.yaml"])?, exit::OK, &[])?;

        let has_copy = |name: &str, content: &str| {
            fs::read_to_string(out.join(name)).is_ok_and(|found| found == content).then_some(())
        };
        until("the symlink to be copied", TRANSFER_TIMEOUT, async || Ok(has_copy("link.csv", "linked")))
            .await?;

        for command in ["job show load", "why load", "event list load", "why load-files", "logs load-files"] {
            let arguments = Vec::from_iter(command.split(' '));
            until("the skipped files to be named", TRANSFER_TIMEOUT, async || {
                let text = String::from_utf8(cluster.berth(&arguments)?.stdout)?;
                Ok((text.contains(r"a\tb.csv") && text.contains(r"caf\xe9.csv")).then_some(()))
            })
            .await?;
        }

        fs::rename(&latin, inbox.join("cafe.csv"))?;
        until("the renamed file to be copied", TRANSFER_TIMEOUT, async || Ok(has_copy("cafe.csv", "latin")))
            .await
    });
}
