//! Tests that the agent can accept a batch with more attempts than its open file limit (`RLIMIT_NOFILE`).
//! This is a separate test binary because the limit is process-wide.

use berth_agent::disk::{Disk, Durability, FsDisk, NewDir};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

#[test]
fn large_batch_stays_within_open_file_limit() {
    let home = tempfile::tempdir().unwrap();
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, 400, hard).unwrap();
    let new = |n: u32| NewDir { dir: format!("attempts/{n:04}"), file: "spec", bytes: vec![b'x'; 100] };
    let dirs: Vec<NewDir> = (0..1_000).map(new).collect();
    let mut disk = FsDisk::new(home.path().to_owned());
    disk.create(&dirs, Durability::Synced).unwrap();
    assert_eq!(disk.list("attempts").unwrap().len(), dirs.len());
    assert_eq!(disk.read("attempts/0999/spec").unwrap().unwrap(), dirs[999].bytes);
}
