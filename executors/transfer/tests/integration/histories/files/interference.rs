//! Steps of a history in which another program changes a side while the transfer runs.

use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::{World, ensure_equal};
use crate::histories::History;
use crate::support::exit;

const SHARDS: usize = 3;

impl World<'_> {
    /// Copies the source to an inbox whose owner takes each file at once. It must get each exactly once.
    pub(super) fn deliver_to_collector(&self, history: &mut History) -> Result<()> {
        history.step("copy to a receiver that collects files");
        let mut inbox = self.destination.sibling("inbox");
        let spec = format!("from {}\nto {}\nat_once 1", self.source.location(), inbox.location());
        let workspace = self.workspace;

        let mut received = Vec::new();
        let run = thread::scope(|scope| {
            let transfer = scope.spawn(|| workspace.run(&spec));
            loop {
                let has_ended = transfer.is_finished();
                for path in self.source.model.keys() {
                    let Some(content) = inbox.take(path)? else { continue };
                    received.push((path.clone(), content));
                    if !transfer.is_finished() {
                        history.count("collected during a transfer");
                    }
                }
                if has_ended {
                    return transfer.join().map_err(|_| anyhow!("the transfer's thread panicked"))?;
                }
            }
        })?;

        received.sort();
        let expected = Vec::from_iter(self.source.model.clone());
        ensure!(received == expected, "the receiver got {received:#?}: {run:#?}");
        run.expect(exit::OK, "")?.expect_output("copied", expected.len()).map(drop)
    }

    /// Renames files between the tasks of a mirror. The destination must keep each under one of its names.
    pub(super) fn rename_during_divided_mirror(&mut self, history: &mut History) -> Result<()> {
        let spec = format!("from {}\nto {}\nmirror 100", self.source.location(), self.destination.location());
        let workspace = self.workspace;
        let run_shard =
            |index: usize| workspace.run(&format!("{spec}\nshare {index}/{SHARDS}"))?.expect(exit::OK, "");
        workspace.run(&spec)?.expect(exit::OK, "")?;

        // Some copies are outdated, and have another size than the file that is then renamed.
        let paths: Vec<String> = self.source.model.keys().cloned().collect();
        for path in &paths {
            if history.random.one_in(3) {
                history.step(format!("enlarge {path}"));
                self.source.write(path, &format!("a longer version of {path}"))?;
            }
        }

        let first = history.random.below(SHARDS);
        history.step(format!("rename all files after task {first} of a mirror"));
        run_shard(first)?;
        for path in &paths {
            self.source.rename(path, &format!("{path}.moved"))?;
        }
        for offset in 1..SHARDS {
            run_shard((first + offset) % SHARDS)?;
        }

        let found = self.destination.read()?;
        for path in &paths {
            let is_kept = found.contains_key(path) || found.contains_key(&format!("{path}.moved"));
            ensure!(is_kept, "{path} is under neither name: {found:#?}");
        }
        history.count("renamed during a divided mirror");

        for index in 0..SHARDS {
            run_shard(index)?;
        }
        ensure_equal(&self.destination.read()?, &self.source.model, "the next mirror")
    }
}
