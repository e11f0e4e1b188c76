//! Tests that tasks can use transparent huge pages, and do not inherit the settings of Berth's memory
//! allocator.

use anyhow::ensure;

use crate::harness::cluster::with_cluster;
use crate::harness::specs;

#[test]
fn task_may_use_huge_pages() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        let spec = specs::shell("pages", 1, "10m", "! grep THP_enabled:.0 /proc/self/status")?;
        let client = cluster.client()?;
        let run = client.submit(specs::submit(spec).start()).await?.run.unwrap_or_default();
        let result = client.wait(&*run).await?;
        ensure!(result.succeeded(), "{:?}", result.reason);
        Ok(())
    });
}
