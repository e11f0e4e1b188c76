//! Installs servers from conda-forge and Maven Central into a cache directory.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Result, bail};

use crate::command::{command, find, quiet};
use crate::host::{Host, Missing};
use crate::workspace;

/// Returns the directory of installed tools. `BERTH_TEST_TOOLS` lets several checkouts share one.
pub(super) fn cache() -> PathBuf {
    env::var_os("BERTH_TEST_TOOLS").map_or_else(|| workspace::target().join("tools"), PathBuf::from)
}

/// Returns a directory in the cache, after filling it with `install` unless an earlier call has completed
/// with the same `version`.
pub(super) fn cached(
    name: &str,
    version: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let dir = cache().join(name);
    let marker = cache().join(format!("{name}.installed"));
    if fs::read_to_string(&marker).is_ok_and(|installed| installed == version) {
        return Ok(dir);
    }

    println!("installing {version}");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(cache())?;
    install(&dir)?;

    // The marker is written last, so that an interrupted installation is repeated.
    fs::write(marker, version)?;
    Ok(dir)
}

/// Installs conda-forge packages, given as `NAME=VERSION`, and returns their prefix.
pub(super) fn conda(_host: &Host, packages: &[&str]) -> Result<PathBuf> {
    let name = packages.first().and_then(|package| package.split('=').next()).unwrap_or_default();
    conda_named(name, packages)
}

/// Like [`conda`], in a directory of this name, so that two versions of a package can both be installed.
pub(super) fn conda_named(name: &str, packages: &[&str]) -> Result<PathBuf> {
    cached(name, &packages.join(" "), |dir| {
        let Some(installer) = ["micromamba", "mamba", "conda"].into_iter().find(|name| find(name).is_some())
        else {
            bail!(Missing { what: packages.join(", "), remedy: "install micromamba".to_owned() });
        };

        let arguments =
            ["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"];
        quiet(command(installer, &arguments).arg(dir).args(packages)).map(drop)
    })
}

/// Downloads Maven artifacts, given as `GROUP:ARTIFACT:VERSION[:TYPE]`, with their runtime dependencies, and
/// returns the directory that contains them.
pub(super) fn maven(host: &Host, name: &str, artifacts: &[&str]) -> Result<PathBuf> {
    host.require(&[("java", "default-jre-headless"), ("mvn", "maven")])?;
    cached(name, &artifacts.join(" "), |dir| {
        let mut dependencies = String::new();
        for artifact in artifacts {
            dependencies.push_str("<dependency>");
            for (tag, value) in ["groupId", "artifactId", "version", "type"].iter().zip(artifact.split(':')) {
                write!(dependencies, "<{tag}>{value}</{tag}>")?;
            }
            dependencies.push_str("</dependency>");
        }

        fs::create_dir(dir)?;
        let project = format!(
            "<project><modelVersion>4.0.0</modelVersion><groupId>berth</groupId><artifactId>{name}</artifactId>\
             <version>0</version><dependencies>{dependencies}</dependencies></project>"
        );
        fs::write(dir.join("pom.xml"), project)?;

        let goal = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies";
        let arguments = ["--batch-mode", "--quiet", goal, "-DincludeScope=runtime", "-DoutputDirectory=."];
        quiet(command("mvn", &arguments).current_dir(dir)).map(drop)
    })
}
