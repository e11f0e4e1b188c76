//! When the directories of runs go.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use anyhow::ensure;
use berth_client::Submit;
use berth_types::id::RunId;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;

#[test]
fn only_idle_directories_of_runs_that_the_servers_have_forgotten_go() {
    with_cluster(1, async |cluster| {
        let spec = specs::shell("known", 1, "10m", "true")?;
        let known = cluster.client()?.submit(Submit::spec(spec).start()).await?.run.unwrap_or_default();
        let make = |name: String, days: u64| {
            let path = cluster.shared().join(name);
            fs::create_dir_all(&path)?;
            File::open(&path)?.set_modified(SystemTime::now() - Duration::from_secs(days * 24 * 3600))?;
            anyhow::Ok(path)
        };
        let stay = [make(known, 40)?, make("of-a-person".into(), 40)?, make(RunId(1).to_string(), 6)?];
        let go = [make(RunId(2).to_string(), 8)?, make(format!("{}.1", RunId(2)), 8)?];
        let trash = cluster.shared().join(".berth-trash");
        cluster.add_agent("a", "4")?;
        until("the end of the sweep", Duration::from_secs(60), async || {
            let is_over = go.iter().all(|path| !path.exists()) && fs::read_dir(&trash)?.count() == 0;
            Ok(is_over.then_some(()))
        })
        .await?;
        ensure!(stay.iter().all(|path| path.exists()), "{stay:?}");
        Ok(())
    });
}
