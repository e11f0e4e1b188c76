//! Checks for forbidden direct or transitive dependencies between crates, and for import cycles within them.

mod modules;
mod tokens;

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};

use crate::command::{cargo, quiet};
use crate::{client, workspace};
use modules::Layers;

/// Packages and their forbidden dependencies.
const FORBIDDEN: [(&str, &[&str]); 9] = [
    // The deterministic crates do no I/O, and nodes contain no scheduling logic (`docs/design/state-machine.md#crates`).
    ("berth-types", &["berth-api", "tokio"]),
    ("berth-agent", &["berth-state", "berth-planner"]),
    ("berth-executors", &["berth-state", "berth-planner"]),
    ("berth-planner", &["tokio"]),
    // A crash in the search index must not take down a server.
    ("berth-cli", &["tantivy"]),
    // The web UI reaches servers only as an API client.
    ("berth-web", &["berth-scheduler", "berth-raft"]),
    // The proxy knows nothing about jobs.
    ("berth-proxy", &["berth-types", "berth-proto"]),
    // A shim forks tasks and outlives its agent, so it has no async runtime.
    ("berth-shim", &["tokio"]),
    // The Raft log knows nothing about jobs.
    ("berth-raft", &["berth-types", "berth-daemon"]),
];

/// The crates of Berth that the Rust SDK may contain (`docs/design/interfaces.md#the-rust-sdk`).
const PUBLISHED: [&str; 2] = ["berth-api", "berth-client"];

/// Libraries of the servers, on which the Rust SDK must not depend.
const SERVER_LIBRARIES: [&str; 3] = ["cel", "raft", "rcgen"];

/// Crates that support only Linux, on which the client build must not depend (`docs/design/building.md#the-macos-client`).
const LINUX_ONLY: &[&str] = &[
    "berth-agent",
    "berth-executors",
    "berth-proxy",
    "berth-raft",
    "berth-scheduler",
    "berth-shim",
    "berth-transfer",
    "cgroups-rs",
    "netlink-bindings",
    "netlink-socket2",
    "seccompiler",
];

/// The top-level modules of each crate, from the lowest layer to the highest.
const LAYERS: &[Layers] = &[
    Layers {
        root: "scheduler/state/src/lib.rs",
        order: &[
            "injected_bugs",
            "store",
            "cluster",
            "runs",
            "notifications",
            "triggers",
            "lineage",
            "services",
            "recovery",
            "apply",
            "invariants",
            "testing",
        ],
        unrestricted: &["hooks", "state"],
    },
    Layers {
        root: "agent/src/lib.rs",
        order: &[
            "clock",
            "protocol",
            "disk",
            "inventory",
            "journal",
            "effect",
            "supervisor",
            "logs",
            "servers",
            "locks",
            "network",
            "services",
            "staging",
            "cleanup",
            "runtime",
        ],
        unrestricted: &[],
    },
    Layers {
        root: "agent/proxy/src/lib.rs",
        order: &[
            "frame",
            "table",
            "source",
            "socket",
            "config",
            "builtin",
            "control",
            "target",
            "limits",
            "local",
            "memory",
            "link",
            "upstream",
            "pool",
            "backend",
            "routes",
            "shared",
            "peer",
            "balancer",
            "http",
            "api_relay",
            "frontend",
            "server",
        ],
        unrestricted: &[],
    },
    Layers {
        root: "scheduler/src/lib.rs",
        order: &[
            "clock",
            "shared_rate",
            "raft_log",
            "auth",
            "blobs",
            "formation",
            "health",
            "leader",
            "logs",
            "metrics",
            "standby",
            "erasure",
            "notifier",
            "autoscaler",
            "recovery",
            "config",
            "api",
            "server",
        ],
        unrestricted: &[],
    },
    Layers {
        root: "executors/src/lib.rs",
        order: &[
            "cleanup",
            "inspect",
            "executor",
            "devices",
            "discovery",
            "api_access",
            "secrets",
            "staging",
            "volumes",
            "policy",
            "networks",
            "cgroups",
            "container",
            "images",
            "exec",
            "docker",
            "runtimes",
            "fake",
        ],
        unrestricted: &[],
    },
    Layers {
        root: "executors/shim/src/lib.rs",
        order: &[
            "sys",
            "clock",
            "layout",
            "fault",
            "ids",
            "process",
            "cgroup",
            "cache",
            "record",
            "project",
            "log",
            "progress",
            "control",
            "disconnect",
            "fetch",
            "sandbox",
            "launch",
            "venv",
            "durable_dirs",
            "download",
            "init",
            "port_relay",
            "supervisor",
            "exec",
            "image",
            "fence",
            "monitor",
            "probe",
            "entry",
        ],
        unrestricted: &[],
    },
    Layers {
        root: "cli/src/main.rs",
        order: &[
            "failure",
            "output",
            "args",
            "session",
            "view",
            "progress",
            "temp_dir",
            "spec_file",
            "transfer_program",
            "host",
            "join_token",
            "join",
            "config",
            "daemons",
            "doctor",
            "commands",
        ],
        unrestricted: &[],
    },
];

pub(super) fn check() -> Result<()> {
    check_crates()?;
    check_client()?;
    check_sdk()?;
    LAYERS.iter().try_for_each(check_modules)
}

/// Checks that no top-level module of a crate refers to a higher layer.
fn check_modules(layers: &Layers) -> Result<()> {
    let violations = layers
        .find_violations(|path| fs::read_to_string(workspace::root().join(path)))
        .with_context(|| format!("cannot read the modules of {}", layers.root))?;
    ensure!(
        violations.is_empty(),
        "{}\nMove the shared code to a lower module, or update `LAYERS` in {}.",
        violations.join("\n"),
        file!()
    );

    println!("the modules of {} refer only to lower layers", layers.root);
    Ok(())
}

/// Checks each package's dependency tree as resolved by cargo.
fn check_crates() -> Result<()> {
    for (package, forbidden) in FORBIDDEN {
        let tree = quiet(&mut cargo(&["tree", "-p", package, "-e", "normal", "--prefix", "none"]))?;
        let found = find_packages(&tree, forbidden);
        ensure!(found.is_empty(), "{package} must not depend on {}", found.join(", "));
        println!("{package} does not depend on {}", forbidden.join(" or "));
    }
    Ok(())
}

/// Checks that the client build has no dependency that would keep it from compiling for macOS.
fn check_client() -> Result<()> {
    let tree = quiet(cargo(&["tree", "-e", "normal,build", "--prefix", "none"]).args(client::ARGUMENTS))?;
    let found = find_packages(&tree, LINUX_ONLY);
    ensure!(
        found.is_empty(),
        "berth-cli must not depend on {} without its `daemons` feature",
        found.join(", ")
    );

    println!("the client build depends on no Linux-only crate");
    Ok(())
}

/// Checks that publishing the Rust SDK would not publish any of the servers' code.
fn check_sdk() -> Result<()> {
    let tree = quiet(&mut cargo(&["tree", "-p", "berth-client", "-e", "normal,build", "--prefix", "none"]))?;
    let found: BTreeSet<&str> = packages(&tree).filter(|package| is_forbidden_in_sdk(package)).collect();
    ensure!(found.is_empty(), "berth-client must not depend on {}", Vec::from_iter(found).join(", "));

    println!("the Rust SDK depends on no code of the servers");
    Ok(())
}

fn is_forbidden_in_sdk(package: &str) -> bool {
    let is_internal = package.starts_with("berth-") && !PUBLISHED.contains(&package);
    is_internal || SERVER_LIBRARIES.contains(&package)
}

/// Returns the names of the packages in the output of `cargo tree`.
fn packages(tree: &str) -> impl Iterator<Item = &str> {
    tree.lines().filter_map(|line| line.split_whitespace().next())
}

/// Returns the entries of `names` that appear in the output of `cargo tree`.
fn find_packages<'a>(tree: &str, names: &[&'a str]) -> Vec<&'a str> {
    names.iter().copied().filter(|name| packages(tree).any(|package| package == *name)).collect()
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
