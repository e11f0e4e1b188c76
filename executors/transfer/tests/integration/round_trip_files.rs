//! Properties that must hold between every pair of file stores.
//!
//! `BERTH_TEST_TREES` selects the seeds of the random trees, as in `0..100`.
//!
//! A random tree is copied to a first store, on to a second store or an archive, and back to the disk. A
//! *portable* entry, which is a regular file with a name that all stores accept, must come back unchanged.
//! Any other is *awkward*, and may be left out if a message names it. Each name has a unique `tag` to find it
//! by.

mod stores;
mod tree;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use crate::support::{ObjectStore as _, Run, exit};
use stores::{Store, Stores};
use tree::{Leaf, Tree};

const DEFAULT_SEEDS: &str = "0..1";

#[test]
fn files_arrive_unchanged_or_are_named() -> Result<()> {
    let Some(stores) = Stores::start()? else { return Ok(()) };
    for seed in seeds()? {
        Trip { stores: &stores, seed, tree: tree::generate(seed) }
            .run()
            .with_context(|| format!("seed {seed}"))?;
    }
    copies_other_file_with_same_size_and_time(&stores)?;
    never_writes_outside_the_destination(&stores)
}

fn seeds() -> Result<Range<u64>> {
    let text = std::env::var("BERTH_TEST_TREES").unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    let (start, end) = text.split_once("..").context("BERTH_TEST_TREES must be a range such as 0..100")?;
    Ok(start.parse()?..end.parse()?)
}

fn copy(stores: &Stores, from: &str, to: &str, options: &str) -> Result<Run> {
    stores.workspace.run(&format!("from {from}\nto {to}\n{options}"))
}

/// The round trips of one tree.
struct Trip<'a> {
    stores: &'a Stores,
    seed: u64,
    tree: Tree,
}

impl Trip<'_> {
    fn run(&self) -> Result<()> {
        let original = format!("original/{}/", self.seed);
        tree::write(&self.tree, &self.stores.workspace.path(&original))?;

        // SeaweedFS stores a backslash as a slash, which fails the transfer as a whole.
        let has_backslash = self.tree.keys().any(|path| path.to_string_lossy().contains('\\'));
        let stores = || Store::ALL.into_iter().filter(|store| !has_backslash || *store != Store::S3);

        for first in stores() {
            let dir = format!("{}/{first:?}/", self.seed);
            let start = first.location(&dir);
            let uploaded = self.hop(&original, &start, "verify read_back\n")?;
            self.check_stored(first, Path::new(&dir))?;

            for second in stores() {
                let next = second.location(&format!("{}/{first:?}-{second:?}/", self.seed));
                let messages = self.hop(&start, &next, "")?;
                self.come_back(&next, "", &format!("{uploaded}{messages}"))?;
            }

            for format in ["tar", "zip"] {
                let archive = first.location(&format!("{}/{first:?}.{format}", self.seed));
                let packed = copy(self.stores, &start, &archive, "archive pack\n")?;
                // An archive is written whole or not at all.
                if packed.code == exit::REJECTED && self.names_awkward_entry(&packed.stderr) {
                    continue;
                }
                let messages = format!("{uploaded}{}", packed.expect(exit::OK, "")?.stderr);
                self.come_back(&archive, "archive unpack\n", &messages)?;
            }
        }
        Ok(())
    }

    /// Runs a transfer that may reject single entries, and returns its messages.
    fn hop(&self, from: &str, to: &str, options: &str) -> Result<String> {
        let run = copy(self.stores, from, to, options)?;
        ensure!(
            run.code == exit::OK || (run.code == exit::REJECTED && self.names_awkward_entry(&run.stderr)),
            "{run:#?}"
        );
        Ok(run.stderr)
    }

    fn names_awkward_entry(&self, messages: &str) -> bool {
        let errors = || messages.lines().filter(|line| !line.starts_with("warning: "));
        self.tree.values().any(|item| !item.is_portable && errors().any(|line| line.contains(&item.tag)))
    }

    /// Checks the names in a store, because an encoding error could be undone on the way back.
    fn check_stored(&self, store: Store, dir: &Path) -> Result<()> {
        for (path, item) in self.tree.iter().filter(|(_, item)| item.is_portable) {
            let found =
                self.stores.read(store, dir.join(path)).with_context(|| format!("{path:?} in {store:?}"))?;
            ensure!(Leaf::File(found) == item.leaf, "{path:?} differs in {store:?}");
        }
        Ok(())
    }

    /// Copies a location to the local disk, and compares the result with the tree.
    fn come_back(&self, from: &str, options: &str, earlier_messages: &str) -> Result<()> {
        let messages = format!("{earlier_messages}{}", self.hop(from, "back/", options)?);
        let back = self.stores.workspace.path("back");
        let compared = self.compare(tree::read(&back)?, &messages);
        compared.with_context(|| format!("by way of {from}:\n{messages}"))?;
        Ok(fs::remove_dir_all(back)?)
    }

    fn compare(&self, mut found: BTreeMap<PathBuf, Leaf>, messages: &str) -> Result<()> {
        let omissions = || messages.lines().filter(|line| !line.starts_with("warning: altered"));
        // An error names only the first ten entries.
        let is_truncated = omissions().filter(|line| line.starts_with("  ")).count() >= 10;
        for (path, item) in &self.tree {
            if let Some(leaf) = found.remove(path) {
                ensure!(leaf == item.leaf, "{path:?} differs");
            } else {
                ensure!(!item.is_portable, "{path:?} is missing");
                ensure!(
                    is_truncated || omissions().any(|line| line.contains(&item.tag)),
                    "{path:?} was lost silently"
                );
            }
        }
        // What remains can only be a directory whose entries were left out.
        for (extra, leaf) in found {
            let is_parent = self.tree.keys().any(|path| path.starts_with(&extra));
            ensure!(leaf == Leaf::EmptyDirectory && is_parent, "{extra:?} has appeared");
        }
        Ok(())
    }
}

fn copies_other_file_with_same_size_and_time(stores: &Stores) -> Result<()> {
    let versions = [("v1", "price=100"), ("v2", "price=999")];
    for (version, content) in versions {
        let path = stores.workspace.write(format!("prices/{version}/p"), content)?;
        File::open(path)?.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000))?;
    }
    for from in Store::ALL {
        copy(stores, "prices/", &from.location("prices/"), "")?.expect(exit::OK, "2 copied")?;
        for to in Store::ALL {
            let dir = format!("price-from-{from:?}/");
            let update =
                |version| copy(stores, &from.location(&format!("prices/{version}/")), &to.location(&dir), "");
            for (version, content) in versions {
                update(version)?.expect(exit::OK, "1 copied")?;
                ensure!(stores.read(to, format!("{dir}p"))? == content.as_bytes(), "from {from:?} to {to:?}");
            }
            update("v2")?.expect(exit::OK, "0 copied")?;
        }
    }
    Ok(())
}

fn never_writes_outside_the_destination(stores: &Stores) -> Result<()> {
    for name in ["..%2Fescaped", "a%2F..%2F..%2Fescaped", "%2Fabsolute", "ok"] {
        stores.azurite.account().put(&format!("raw/hostile/{name}"), &[], b"1")?;
    }
    for to in Store::ALL {
        copy(stores, "az://az/raw/hostile/", &to.location("jail/cell/"), "")?
            .expect(exit::REJECTED, "../escaped")?;
        ensure!(
            stores.read(to, "jail/cell/ok")? == b"1" && stores.read(to, "jail/escaped").is_err(),
            "{to:?}"
        );
    }
    Ok(())
}
