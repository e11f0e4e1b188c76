//! Provides Java 17 for the servers that do not start on Java 25. All others run on the `java` in `PATH`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::Prerequisite::{self, Cassandra, Elasticsearch, Livy, OpenSearch, Spark, Yarn};
use crate::host::Host;

/// These need the Security Manager, which Java 24 has disabled (JEP 486), or depend on the internals of older JDKs.
pub(super) const NEED_17: [Prerequisite; 6] = [Cassandra, Elasticsearch, Livy, OpenSearch, Spark, Yarn];

/// The variable that names the home directory of that JDK.
pub(super) const VARIABLE_17: &str = "BERTH_TEST_JAVA_17";

/// Returns the home directory of a system-wide JDK 17, which other users and sandboxed tasks can read too.
pub(super) fn home_of_17(host: &Host) -> Result<PathBuf> {
    if find_17().is_none() {
        host.install("Java 17", &["openjdk-17-jdk-headless"])?;
    }
    find_17().context("cannot find Java 17 in /usr/lib/jvm")
}

fn find_17() -> Option<PathBuf> {
    let mut homes = fs::read_dir("/usr/lib/jvm").ok()?.flatten().map(|entry| entry.path());
    homes.find(|home| {
        let release = fs::read_to_string(home.join("release")).unwrap_or_default();
        release.contains("JAVA_VERSION=\"17.") && home.join("bin/javac").exists()
    })
}
