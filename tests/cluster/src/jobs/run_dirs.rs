//! Garbage collection of run directories.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use berth_types::id::RunId;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

#[test]
fn removes_only_idle_directories_of_unknown_runs() {
    with_cluster(1, async |cluster| {
        let spec = specs::shell("known", 1, "10m", "true")?;
        let known = cluster.client()?.submit(specs::submit(spec).start()).await?.run.unwrap_or_default();

        let create_dir = |name: String, days: u64| {
            let path = cluster.shared().join(name);
            fs::create_dir_all(&path)?;
            File::open(&path)?.set_modified(SystemTime::now() - Duration::from_secs(days * 24 * 3600))?;
            anyhow::Ok(path)
        };

        let retained = [
            create_dir(specs::run_dir(known), 40)?,
            create_dir("user-data".into(), 40)?,
            create_dir(specs::run_dir(RunId(1)), 6)?,
        ];
        let removed = [
            create_dir(specs::run_dir(RunId(2)), 8)?,
            create_dir(format!("{}.1", specs::run_dir(RunId(2))), 8)?,
        ];

        let trash = cluster.shared().join(".berth-trash");
        cluster.add_agent("a", "4")?;
        until("the sweep to finish", Duration::from_secs(60), async || {
            let is_done = removed.iter().all(|path| !path.exists()) && fs::read_dir(&trash)?.count() == 0;
            Ok(is_done.then_some(()))
        })
        .await?;

        ensure!(retained.iter().all(|path| path.exists()), "{retained:?}");
        Ok(())
    });
}
