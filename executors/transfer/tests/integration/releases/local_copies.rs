//! The markers of a copy between local directories.
//!
//! They cover the source's inode numbers and change times, which unpacking changes. So the test computes them itself:
//! first for the recorded values, to show that it does so as the release did, and then for the unpacked files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use rustix::fs::XattrFlags;
use serde::Deserialize;

use crate::support::exit;

const MIRROR: &str = "from private/\nto open/\nmirror 50\n";
const SECOND_NS: i64 = 1_000_000_000;

/// A file of the source, and the marker of its copy.
#[derive(Deserialize)]
struct Copied {
    path: String,
    size: u64,
    inode: u64,
    mtime_ns: i64,
    ctime_ns: i64,
    marker: String,
}

impl Copied {
    fn compute_marker(&self) -> String {
        let [mtime, ctime] =
            [self.mtime_ns, self.ctime_ns].map(|ns| format!("{}.{}", ns / SECOND_NS, ns % SECOND_NS));
        let digest = blake3::hash(format!("{} {mtime} {ctime} {}", self.size, self.inode).as_bytes());
        format!("{} {mtime}", &digest.to_hex()[..16])
    }
}

#[test]
fn local_mirror_skips_what_it_has_copied() -> Result<()> {
    for part in super::find_parts("local-copies")? {
        let workspace = super::unpack(&part)?;
        for recorded in serde_json::from_slice::<Vec<Copied>>(&fs::read(&part)?)? {
            ensure!(recorded.compute_marker() == recorded.marker);

            let source = workspace.path("private").join(&recorded.path).metadata()?;
            let ctime_ns = source.ctime() * SECOND_NS + source.ctime_nsec();
            let copy = workspace.path("open").join(&recorded.path);
            let marker = Copied { inode: source.ino(), ctime_ns, ..recorded }.compute_marker();
            rustix::fs::setxattr(copy, "user.berth", marker.as_bytes(), XattrFlags::REPLACE)?;
        }

        let inodes = || workspace.sh("stat -c %i open/a.txt open/dir/b.txt");
        let before = inodes()?;
        workspace.run(MIRROR)?.expect(exit::OK, "")?.expect_output("copied", 0)?;

        workspace.write("private/new.txt", "3")?;
        workspace.run(MIRROR)?.expect(exit::OK, "")?.expect_output("copied", 1)?;
        workspace.sh("diff -r private open")?;
        ensure!(inodes()? == before);
    }
    Ok(())
}
