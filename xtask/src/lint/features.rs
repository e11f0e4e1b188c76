//! Checks that the tests and benchmarks use the same features of each crate as the shipped programs (`docs/design/building.md`).
//!
//! Cargo compiles a crate, and everything that depends on it, once for each set of features. One dev-dependency that
//! enables a further feature of `tokio` would make the tests recompile most of Berth.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::command::{cargo, quiet};

pub(super) fn check() -> Result<()> {
    let tree = ["tree", "--locked", "--prefix=none", "--format={p} [{f}]"];
    let shipped = quiet(cargo(&tree).arg("--edges=normal,build"))?;
    let tested = quiet(cargo(&tree).args(["--edges=normal,build,dev", "--workspace"]))?;
    let changed = find_changed(&shipped, &tested);
    ensure!(
        changed.is_empty(),
        "a test or benchmark enables more features of these crates than `cargo build` does:\n  {}\n\
         Find it with `cargo tree --workspace --edges features --invert CRATE`. Then do without the feature, or enable it \
         in a shipped crate too.",
        changed.join("\n  ")
    );
    println!("the tests and benchmarks use the same features as the shipped programs");
    Ok(())
}

/// Compares two outputs of `cargo tree`, and returns the crates whose features in `shipped` are replaced by others in `tested`.
///
/// A crate that is also a dependency of a build script has two sets of features. `cargo tree` sometimes shows only one of
/// them, so a set that is merely missing or added means nothing.
fn find_changed<'a>(shipped: &'a str, tested: &'a str) -> Vec<&'a str> {
    let only_in = |one: &'a str, other: &'a str| -> BTreeSet<&'a str> {
        let lines = |tree: &'a str| -> BTreeSet<&'a str> {
            tree.lines().map(|line| line.trim_end_matches(" (*)")).collect()
        };
        lines(one).difference(&lines(other)).filter_map(|line| Some(line.split_once(" [")?.0)).collect()
    };
    only_in(shipped, tested).intersection(&only_in(tested, shipped)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_added_features_but_not_added_crates() {
        let shipped = "bytes v1.0.0 [std]\ntokio v1.0.0 [rt]\nbytes v1.0.0 [std] (*)\nbytes v1.0.0 []\n";
        let tested = "bytes v1.0.0 [std]\nproptest v1.0.0 [std]\ntokio v1.0.0 [rt,test-util]\n";
        assert_eq!(find_changed(shipped, tested), ["tokio v1.0.0"]);
    }
}
