//! Tasks do not inherit the settings of Berth's allocator.

use anyhow::ensure;
use berth_client::Submit;

use crate::cluster::with_cluster;
use crate::specs;

#[test]
fn a_task_may_use_huge_pages() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        let client = cluster.client()?;
        // The tasks of an array start in another way if the agent is root. Then they do not see their parent.
        let on_base = "test $BERTH_TASK_COUNT = 1 -o $PPID = 0";
        let on_base = if nix::unistd::Uid::effective().is_root() { on_base } else { "true" };
        for count in [1, 20] {
            let script = format!("{on_base} && ! grep THP_enabled:.0 /proc/self/status");
            let spec = specs::shell("pages", count, "1000m", &script)?;
            let run = client.submit(Submit::spec(spec).start()).await?.run.unwrap_or_default();
            let end = client.wait(&*run).await?;
            ensure!(end.succeeded(), "{count}: {}", end.reason);
        }
        Ok(())
    });
}
