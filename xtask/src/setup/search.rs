//! Installs the distributions of Elasticsearch, OpenSearch and Solr.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::packages;
use crate::command::{command, quiet};
use crate::host::Host;

const ELASTICSEARCH_VERSION: &str = "8.19.0";
const OPENSEARCH: &str = "opensearch=2.19.1";
/// Maven Central has no Solr distribution. The test framework has the real server and a launcher for it.
const SOLR: &str = "org.apache.solr:solr-test-framework:9.10.0";

/// What the tests need to start a server as another user, and to inspect it.
const PROGRAMS: &[(&str, &str)] = &[("setpriv", "util-linux"), ("curl", "curl")];

/// Returns the directory of the distribution that Elastic publishes for integration tests. It is the real
/// server with few modules.
pub(super) fn elasticsearch(host: &Host) -> Result<PathBuf> {
    host.require(&[PROGRAMS, &[("unzip", "unzip")]].concat())?;
    let name = format!("elasticsearch-{ELASTICSEARCH_VERSION}");
    let artifact =
        format!("org.elasticsearch.distribution.integ-test-zip:elasticsearch:{ELASTICSEARCH_VERSION}:zip");
    let archive = packages::maven(host, "elasticsearch-zip", &[&artifact])?.join(format!("{name}.zip"));
    let unpack = |dir: &Path| quiet(command("unzip", &["-q"]).arg(archive).arg("-d").arg(dir)).map(drop);
    Ok(packages::cached("elasticsearch", &name, unpack)?.join(name))
}

/// Returns the directory of the distribution.
pub(super) fn opensearch(host: &Host) -> Result<PathBuf> {
    host.require(PROGRAMS)?;
    Ok(packages::conda(host, &[OPENSEARCH])?.join("libexec/opensearch"))
}

/// Returns the directory with Solr's JAR files. The tests compile a launcher against them.
pub(super) fn solr(host: &Host) -> Result<PathBuf> {
    host.require(&[("javac", "default-jdk-headless"), ("curl", "curl")])?;
    packages::maven(host, "solr", &[SOLR])
}
