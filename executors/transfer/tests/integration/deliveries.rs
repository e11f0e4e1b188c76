//! One attempt delivers a file once, also if the receiver takes it away at once. The histories cover Azure.

use std::fs;
use std::path::Path;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use crate::support::{Sshd, Workspace, exit, random_bytes};

const FILES: [(&str, usize); 3] = [("a.csv", 10), ("b.bin", 9 << 20), ("c.csv", 20)];

/// Copies files to `location`, while they are collected from `inbox`, which is its directory on this machine.
fn check_inbox(workspace: &Workspace, location: &str, inbox: &Path) -> Result<()> {
    for (name, size) in FILES {
        workspace.write(format!("out/{name}"), random_bytes(size))?;
    }

    let mut received = Vec::new();
    let run = thread::scope(|scope| {
        let transfer = scope.spawn(|| workspace.run(&format!("from out/\nto {location}\nat_once 1")));
        loop {
            let has_ended = transfer.is_finished();
            for (name, size) in FILES {
                let taken = workspace.path("taken");
                if fs::rename(inbox.join(name), &taken).is_ok() {
                    ensure!(fs::read(taken)? == random_bytes(size), "{name} is incomplete");
                    received.push(name);
                }
            }
            if has_ended {
                return transfer.join().map_err(|_| anyhow!("the transfer's thread panicked"))?;
            }
            thread::yield_now();
        }
    })?;

    received.sort_unstable();
    ensure!(received == FILES.map(|(name, _)| name), "the receiver got {received:?}: {run:#?}");
    run.expect(exit::OK, "")?.expect_output("copied", FILES.len()).map(drop)
}

#[test]
fn local_inbox_gets_each_file_once() -> Result<()> {
    let workspace = Workspace::new()?;
    check_inbox(&workspace, "inbox/", &workspace.path("inbox"))
}

#[test]
fn sftp_inbox_gets_each_file_once() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("partner", &sshd.connection()?)?;
    check_inbox(&workspace, "sftp://partner/inbox/", &sshd.home().join("inbox"))
}
