//! Checks for forbidden direct or transitive dependencies between crates.

use anyhow::{Result, ensure};

use crate::command::{cargo, quiet};

/// Packages and their forbidden dependencies. The shim runs once per task and outlives its agent, so it has
/// no async runtime. The Raft log and the proxy know nothing about jobs. The web UI reaches servers only as an API client.
/// A crash in the search index must not take down a server.
const FORBIDDEN: [(&str, &[&str]); 9] = [
    ("berth-client", &["berth-state", "berth-planner"]),
    ("berth-agent", &["berth-state", "berth-planner"]),
    ("berth-executors", &["berth-state", "berth-planner"]),
    ("berth-planner", &["tokio"]),
    ("berth-cli", &["tantivy"]),
    ("berth-web", &["berth-scheduler", "berth-raft"]),
    ("berth-proxy", &["berth-types", "berth-proto"]),
    ("berth-shim", &["tokio"]),
    ("berth-raft", &["berth-types", "berth-daemon"]),
];

/// Checks each package's dependency tree as resolved by cargo.
pub(super) fn check() -> Result<()> {
    for (package, forbidden) in FORBIDDEN {
        let tree = quiet(&mut cargo(&["tree", "-p", package, "-e", "normal", "--prefix", "none"]))?;
        let found = find_packages(&tree, forbidden);
        ensure!(found.is_empty(), "{package} must not depend on {}", found.join(", "));
        println!("{package} does not depend on {}", forbidden.join(" or "));
    }
    Ok(())
}

/// Returns the entries of `names` that appear in the output of `cargo tree`.
fn find_packages<'a>(tree: &str, names: &[&'a str]) -> Vec<&'a str> {
    let packages = || tree.lines().filter_map(|line| line.split_whitespace().next());
    names.iter().copied().filter(|name| packages().any(|package| package == *name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_whole_package_names() {
        let tree = "berth-shim v0.1.0 (/x/tokio)\ntokio-util v1.0.0\nnix v0.31.3 (*)\n";
        assert_eq!(find_packages(tree, &["tokio", "nix"]), ["nix"]);
    }
}
