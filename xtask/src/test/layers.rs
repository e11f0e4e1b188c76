//! Checks which crates must not depend on which others, directly or indirectly.

use anyhow::{Result, ensure};

use crate::command::{cargo, quiet};

/// A package, and what must not be in its dependency tree. A shim exists for each task and outlives its
/// agent, so it has no async runtime. The replicated log knows no jobs. The page reaches a server only as its client.
/// No fault of an index may stop a server.
const APART: [(&str, &[&str]); 8] = [
    ("berth-client", &["berth-state", "berth-planner"]),
    ("berth-agent", &["berth-state", "berth-planner"]),
    ("berth-executors", &["berth-state", "berth-planner"]),
    ("berth-planner", &["tokio"]),
    ("berth-cli", &["tantivy"]),
    ("berth-web", &["berth-scheduler", "berth-raft"]),
    ("berth-shim", &["tokio"]),
    ("berth-raft", &["berth-types", "berth-daemon"]),
];

/// Checks each tree as cargo resolves it.
pub(crate) fn check() -> Result<()> {
    for (package, apart) in APART {
        let tree = quiet(&mut cargo(&["tree", "-p", package, "-e", "normal", "--prefix", "none"]))?;
        let found = found(&tree, apart);
        ensure!(found.is_empty(), "{package} must not depend on {}", found.join(", "));
        println!("{package} does not depend on {}", apart.join(" or "));
    }
    Ok(())
}

/// Returns the names that are packages of a tree.
fn found<'a>(tree: &str, names: &[&'a str]) -> Vec<&'a str> {
    let packages = || tree.lines().filter_map(|line| line.split_whitespace().next());
    names.iter().copied().filter(|name| packages().any(|package| package == *name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_found_by_its_whole_name() {
        let tree = "berth-shim v0.1.0 (/x/tokio)\ntokio-util v1.0.0\nnix v0.31.3 (*)\n";
        assert_eq!(found(tree, &["tokio", "nix"]), ["nix"]);
    }
}
