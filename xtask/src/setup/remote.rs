//! Installs the servers that the tests of remote jobs run against. The tests start the servers themselves.

use std::path::PathBuf;

use anyhow::Result;

use super::{Venv, packages, system_python};
use crate::host::Host;

const LIVY: &[&str] = &["org.apache.livy:livy-server:0.7.1-incubating"];
/// `hadoop-client-minicluster` would be smaller, but its REST API has a different JSON format.
const YARN: &[&str] = &[
    "org.apache.hadoop:hadoop-yarn-server-resourcemanager:3.4.1",
    "org.apache.hadoop:hadoop-yarn-server-nodemanager:3.4.1",
    "org.apache.hadoop:hadoop-yarn-server-timelineservice:3.4.1",
    "org.apache.hadoop:hadoop-common:3.4.1",
    "org.apache.hadoop:hadoop-hdfs:3.4.1",
];
const SPARK: &str = "pyspark==3.5.3";

/// Returns the directory with Livy's JAR files.
pub(super) fn livy(host: &Host) -> Result<PathBuf> {
    packages::maven(host, "livy", LIVY)
}

/// Returns the directory with the JAR files of YARN and HDFS. The tests compile a launcher against them.
pub(super) fn yarn(host: &Host) -> Result<PathBuf> {
    packages::maven(host, "yarn", YARN)
}

/// Returns a directory that can serve as `SPARK_HOME`.
pub(super) fn spark(host: &Host) -> Result<PathBuf> {
    Venv::require(host)?;
    // Spark 3.5 cannot serialize the functions of a current Python.
    system_python(host)?;
    let dir = packages::cached("spark", SPARK, |dir| {
        Venv::named("spark")?.install(&["--no-deps", "--target", &dir.to_string_lossy(), SPARK])
    })?;
    Ok(dir.join("pyspark"))
}
