//! Starts Solr and inspects it with `curl`.

use std::process::Command;

use anyhow::{Context as _, Result};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{Server, Workspace, stdout_of, wait_for};

pub(crate) struct SolrServer {
    url: String,
    // Fields are dropped in order, so the process ends before its directory is deleted.
    _process: Server,
    home: Workspace,
}

impl SolrServer {
    pub(crate) fn start() -> Result<Option<SolrServer>> {
        let Some(jars) = require_variable("BERTH_TEST_SOLR") else { return Ok(None) };
        let home = Workspace::new()?;
        let port = free_port();
        home.write("solr/solr.xml", "<solr/>")?;

        let mut java = Command::new("java");
        java.args(["-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp"]).arg(jars.join("*"));
        java.arg(format!("-Dsolr.install.dir={}", home.dir().display()));
        java.arg(home.write("Solr.java", include_str!("Solr.java"))?).arg(home.path("solr"));
        java.arg(port.to_string()).current_dir(home.dir());

        let process = Server::start(&mut java, port, &home.path("log"), Signal::SIGKILL)?;
        let server = SolrServer { url: format!("http://127.0.0.1:{port}/solr"), _process: process, home };
        wait_for("Solr", || server.get("/admin/cores").ok())?;
        Ok(Some(server))
    }

    /// Creates empty cores, and returns a workspace in which the connection `solr` is this server.
    pub(crate) fn workspace(&self, cores: &[&str]) -> Result<Workspace> {
        for core in cores {
            self.home.write(format!("solr/{core}/conf/solrconfig.xml"), include_str!("solrconfig.xml"))?;
            self.home.write(format!("solr/{core}/conf/schema.xml"), include_str!("schema.xml"))?;
            self.get(&format!("/admin/cores?action=CREATE&name={core}"))?;
        }
        let workspace = Workspace::new()?;
        workspace.connect("solr", &format!("kind=solr\nendpoint={}\n\n", self.url))?;
        Ok(workspace)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        self.curl(path, &[])
    }

    pub(crate) fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.curl(path, &["-H", "Content-Type: application/json", "--data-binary", &body.to_string()])
    }

    /// Counts the committed documents that match a query.
    pub(crate) fn count(&self, core: &str, query: &str) -> Result<u64> {
        let found = self.post(&format!("/{core}/select"), &json!({ "query": query, "limit": 0 }))?;
        found["response"]["numFound"].as_u64().context("no count")
    }

    /// Returns the first committed documents in the order of their IDs, without their versions.
    pub(super) fn documents(&self, core: &str) -> Result<Value> {
        let mut documents =
            self.get(&format!("/{core}/select?q=*:*&sort=id+asc"))?["response"]["docs"].take();
        for document in documents.as_array_mut().context("no documents")? {
            document.as_object_mut().context("not a document")?.remove("_version_");
        }
        Ok(documents)
    }

    fn curl(&self, path: &str, arguments: &[&str]) -> Result<Value> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail", "--globoff"]).args(arguments).arg(format!("{}{path}", self.url));
        Ok(serde_json::from_str(&stdout_of(&mut curl)?)?)
    }
}
