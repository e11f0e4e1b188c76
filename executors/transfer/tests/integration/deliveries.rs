//! One attempt delivers a file once, also if the receiver takes it away at once.

use std::fs;
use std::path::Path;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use crate::support::{Azurite, FakeGcs, ObjectStore, SeaweedFs, Sshd, Workspace, exit, random_bytes};

const FILES: [(&str, usize); 3] = [("a.csv", 10), ("b.bin", 9 << 20), ("c.csv", 20)];

/// Copies files to `location`, while `take` moves the file with a name from there to a local path, if it has arrived.
pub(crate) fn check_inbox(
    workspace: &Workspace,
    location: &str,
    take: impl Fn(&str, &Path) -> Result<()>,
) -> Result<()> {
    for (name, size) in FILES {
        workspace.write(format!("outbox/{name}"), random_bytes(size))?;
    }

    // The rate lets even a slow client take the first file before the last one is sent.
    let spec = format!("from outbox/\nto {location}\nat_once 1\nmax_rate 4000000");
    let taken = workspace.path("taken");
    let mut received = Vec::new();
    let run = thread::scope(|scope| {
        let transfer = scope.spawn(|| workspace.run(&spec));
        loop {
            let has_ended = transfer.is_finished();
            for (name, size) in FILES {
                take(name, &taken)?;
                if taken.try_exists()? {
                    ensure!(fs::read(&taken)? == random_bytes(size), "{name} is incomplete");
                    fs::remove_file(&taken)?;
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

/// `inbox` is the directory of `location` on this machine.
fn check_directory(workspace: &Workspace, location: &str, inbox: &Path) -> Result<()> {
    check_inbox(workspace, location, |name, to| {
        let file = inbox.join(name);
        if file.try_exists()? {
            fs::rename(file, to)?;
        }
        Ok(())
    })
}

fn check_bucket(scheme: &str, store: &dyn ObjectStore) -> Result<()> {
    let workspace = Workspace::new()?;
    workspace.connect("lake", &store.connection())?;
    check_inbox(&workspace, &format!("{scheme}://lake/raw/inbox/"), |name, to| {
        if store.rclone(&["lsf", "store:raw/inbox/"])?.lines().any(|listed| listed == name) {
            store.rclone(&["moveto", &format!("store:raw/inbox/{name}"), &to.to_string_lossy()])?;
        }
        Ok(())
    })
}

#[test]
fn local_inbox_gets_each_file_once() -> Result<()> {
    let workspace = Workspace::new()?;
    check_directory(&workspace, "inbox/", &workspace.path("inbox"))
}

#[test]
fn sftp_inbox_gets_each_file_once() -> Result<()> {
    let Some(sshd) = Sshd::start()? else { return Ok(()) };
    let workspace = Workspace::new()?;
    workspace.connect("partner", &sshd.connection()?)?;
    check_directory(&workspace, "sftp://partner/inbox/", &sshd.home().join("inbox"))
}

#[test]
fn azure_inbox_gets_each_file_once() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    azurite.account().create("raw")?;
    check_bucket("az", azurite.account())
}

#[test]
fn s3_inbox_gets_each_file_once() -> Result<()> {
    let Some(store) = SeaweedFs::start()? else { return Ok(()) };
    check_bucket("s3", &store)
}

#[test]
fn gcs_inbox_gets_each_file_once() -> Result<()> {
    let Some(store) = FakeGcs::start()? else { return Ok(()) };
    check_bucket("gs", &store)
}
