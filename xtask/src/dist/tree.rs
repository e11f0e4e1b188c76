//! Builds the installation tree, relative to `/usr` or `/usr/local`.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::archive::{copy, write};
use super::binaries::{BINARIES, libraries, split};
use crate::command::{command, quiet};

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");
pub(super) const UNITS: &str = "lib/systemd/system";

/// Files to install, as (repository path, installed path).
const FILES: [(&str, &str); 7] = [
    ("packaging/systemd", UNITS),
    ("packaging/sysusers.conf", "lib/sysusers.d/berth.conf"),
    ("packaging/berth.toml", "share/berth/berth.toml"),
    ("packaging/compose", "share/berth/compose"),
    ("packaging/helm", "share/berth/helm"),
    ("packaging/monitoring", "share/berth/monitoring"),
    ("LICENSE", "share/doc/berth/copyright"),
];
const DOCUMENTS: [&str; 5] = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "docs", "examples"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/berth"),
    ("fish", "share/fish/vendor_completions.d/berth.fish"),
    ("zsh", "share/zsh/site-functions/_berth"),
];

/// Builds the tree in `tree`, and writes the line tables of its binaries to the directory `debug`.
pub(super) fn build(binaries: &Path, tree: &Path, debug: &Path) -> Result<()> {
    let bin = tree.join("bin");
    let documents = tree.join("share/doc/berth");
    let manual = tree.join("share/man/man1");

    fs::create_dir_all(&bin)?;
    fs::create_dir_all(debug)?;
    for name in BINARIES {
        split(name, binaries, &bin, debug)?;
    }

    for (from, to) in FILES {
        copy(from, &tree.join(to))?;
    }
    for name in DOCUMENTS {
        copy(name, &documents.join(name))?;
    }
    // The site generator is source code, not documentation.
    fs::remove_dir_all(documents.join("docs/site"))?;

    let notices = documents.join("LIBRARIES");
    write(&notices, libraries()?)?;
    quiet(command("python3", &["packaging/licenses"]).arg(notices))?;

    for (shell, path) in COMPLETIONS {
        // Set `argv[0]`, because the generated completion script uses it to invoke the binary.
        let script = quiet(Command::new(bin.join("berth")).arg0("berth").env("COMPLETE", shell))?;
        write(&tree.join(path), script)?;
    }

    quiet(Command::new(bin.join("berth")).env_clear().arg("manual").arg(&manual))?;
    quiet(command("gzip", &["-9nr"]).arg(manual)).map(drop)
}
