//! Runs `examples/text-pipeline.yaml` for three tenants, and crashes the node halfway.
//!
//! The pipeline reads articles from MongoDB, strips their HTML, looks up their authors in PostgreSQL, and
//! indexes them in Solr and Elasticsearch.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use serde_json::{Value, json};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};
use crate::stores::transfers::{StoreServer, TRANSFER_TIMEOUT};

/// The tenants, and how many articles each has.
const TENANTS: [(&str, usize); 3] = [("acme", 40), ("globex", 50), ("initech", 60)];

/// Writes a tenant's articles. The arguments are its name, its number of articles and MongoDB's address.
const CREATE_SOURCES: &str = r#"
import bson, datetime, pymongo, sys
tenant, count, address = sys.argv[1], int(sys.argv[2]), sys.argv[3]
pymongo.MongoClient(address)[tenant].articles.insert_many(
    {'title': f'Article {n}', 'author_id': n % 2, 'tags': [tenant, 'port'], 'published': datetime.datetime(2026, 1, 1),
        'body': f'<script>track()</script><p>The <b>harbor</b> of {tenant} has berth &#35;{n}.</p>',
        'review': {'_id': bson.ObjectId(), 'at': datetime.datetime(1969, 1, 1)}}
    for n in range(count))
"#;

struct Stores {
    postgres: StoreServer,
    mongodb: StoreServer,
    solr: StoreServer,
    search: StoreServer,
}

impl Stores {
    async fn start(dir: &Path, postgres: &Path) -> Result<Option<Stores>> {
        let cores = TENANTS.map(|(tenant, _)| tenant);
        let Some(mongodb) = StoreServer::mongodb(dir).await? else { return Ok(None) };
        let Some(solr) = StoreServer::solr(dir, &[&cores[..], &["articles"]].concat()).await? else {
            return Ok(None);
        };
        let Some(search) = StoreServer::search("BERTH_TEST_ELASTICSEARCH", dir).await? else {
            return Ok(None);
        };
        Ok(Some(Stores { postgres: StoreServer::postgres(postgres, dir).await?, mongodb, solr, search }))
    }

    /// Creates the connections to a tenant's databases. `owner` is `--local` or `--tenant=NAME`.
    fn connect(&self, secure: &SecureServer, tenant: &str, owner: &str) -> Result<()> {
        for settings in [
            format!("docs --kind mongodb --endpoint {}/{tenant}", self.mongodb.address),
            format!("crm --kind pg --endpoint {}/{tenant} --account postgres", self.postgres.address),
            format!("solr --kind solr --endpoint http://{}/solr", self.solr.address),
            format!("search --kind es --endpoint http://{}", self.search.address),
        ] {
            let arguments = format!("connection set {settings} --auth anonymous {owner}");
            check_output(&secure.local(&arguments.split(' ').collect::<Vec<_>>())?, exit::OK, &[])?;
        }
        Ok(())
    }

    /// Checks that both indexes have exactly the tenant's articles.
    fn check(&self, tenant: &str, articles: usize) -> Result<()> {
        let mut solr = self.solr.get(&format!("/solr/{tenant}/select?q=body:harbor&rows=100"))?;
        let mut search = self.search.get(&format!("/{tenant}-articles/_search?q=body:harbor&size=100"))?;
        let hits = search["hits"]["hits"].as_array_mut().context("no hits")?;
        let search = hits.iter_mut().map(|hit| hit["_source"].take()).collect();

        for documents in [solr["response"]["docs"].take(), Value::Array(search)] {
            let documents = documents.as_array().context("no documents")?;
            ensure!(documents.len() == articles, "{tenant} has {} documents", documents.len());

            for n in 0..articles {
                let found = documents.iter().find(|document| document["title"] == format!("Article {n}"));
                let found = found.with_context(|| format!("{tenant} lacks article {n}: {documents:?}"))?;
                let expected = json!({
                    "body": format!("The harbor of {tenant} has berth #{n}."),
                    "author_id": null,
                    "tags": [tenant, "port"],
                    "author": format!("{tenant}-{}", n % 2),
                });
                let mut fields = expected.as_object().into_iter().flatten();
                ensure!(
                    fields.all(|(name, value)| found[name] == *value),
                    "expected {expected}, found {found}"
                );
            }
        }
        Ok(())
    }
}

#[test]
fn three_tenants_get_their_own_indexes_despite_a_node_crash() {
    with_cluster(0, async |cluster| {
        let Some(tools) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let Some(python) = require_variable("BERTH_TEST_CLIENTS") else { return Ok(()) };
        let Some(stores) = Stores::start(cluster.path(), &tools).await? else { return Ok(()) };
        let secure = SecureServer::start(cluster).await?;
        let berth = |arguments: &[&str]| check_output(&secure.local(arguments)?, exit::OK, &[]);
        let mut submitters = Vec::new();
        let psql = |database: &str| {
            let mut psql = Command::new(tools.join("psql"));
            psql.arg(format!("postgres://postgres@{}/{database}", stores.postgres.address)).arg("-XAtq");
            psql
        };
        let sql = |database: &str, text: &str| {
            check_output(&psql(database).args(["-c", text]).output()?, exit::OK, &[])
        };
        until("the database", READY_TIMEOUT, async || Ok(sql("postgres", "SELECT 1").ok())).await?;

        // The stores run on this host, which tasks cannot reach by default.
        let spec = fs::read_to_string(programs::repository().join("examples/text-pipeline.yaml"))?;
        fs::write(
            secure.dir.join("job.yaml"),
            spec.replace("    transfer:", "    network: host\n    transfer:"),
        )?;

        stores.connect(&secure, "acme", "--local")?;
        for (tenant, articles) in TENANTS {
            let mut create = Command::new(&python);
            create.args([
                "-c",
                CREATE_SOURCES,
                tenant,
                &articles.to_string(),
                &stores.mongodb.address.to_string(),
            ]);
            check_output(&create.output()?, exit::OK, &[])?;

            sql("postgres", &format!("CREATE DATABASE {tenant}"))?;
            let authors =
                format!("SELECT n AS author_id, '{tenant}-' || n AS author FROM generate_series(0, 1) n");
            sql(tenant, &format!("CREATE TABLE authors AS {authors}"))?;

            submitters.push(secure.submitter(tenant)?);
            stores.connect(&secure, tenant, &format!("--tenant={tenant}"))?;
        }

        // A lock holds one tenant's lookups until the node has crashed.
        let mut lock = psql("acme").stdin(Stdio::piped()).spawn()?;
        let mut session = lock.stdin.take().context("no stdin")?;
        session.write_all(b"BEGIN; LOCK authors;\n")?;
        let has_lock = |condition: &str| {
            let query =
                format!("SELECT 1 FROM pg_locks WHERE relation = 'authors'::regclass AND {condition}");
            anyhow::Ok((!psql("acme").args(["-c", &query]).output()?.stdout.is_empty()).then_some(()))
        };
        until("the lock", READY_TIMEOUT, async || has_lock("granted")).await?;

        let mut first = secure.node("a").await?;
        for submitter in &submitters {
            check_output(&submitter(&["job", "run", "job.yaml"])?, exit::OK, &[])?;
        }
        until("a lookup to wait for the lock", TRANSFER_TIMEOUT, async || has_lock("NOT granted")).await?;

        first.crash()?;
        drop(session);
        lock.wait()?;
        let _second = secure.node("b").await?;

        // Otherwise the tasks would wait for their disconnect timeout.
        until("the node's lease to expire", TRANSFER_TIMEOUT, async || {
            Ok(secure.local(&["node", "remove", "--dead", "a"])?.status.success().then_some(()))
        })
        .await?;

        for (tenant, articles) in TENANTS {
            berth(&["run", "wait", &format!("{tenant}/text-pipeline"), "--request-timeout", "5m"])?;
            stores.check(tenant, articles)?;
        }

        // A second attempt on node `b` proves that the crash interrupted a task.
        let shown = secure.local(&["run", "show", "acme/text-pipeline", "--tasks", "-o", "json"])?;
        let shown: Value = serde_json::from_slice(&shown.stdout)?;
        let tasks = shown["all_tasks"].as_array().context("no tasks")?;
        ensure!(tasks.iter().any(|task| task["attempts"][1]["node"] == "b"), "{shown:#}");

        // The shortest way from a collection to an index, as in the guide.
        berth(&["cp", "mongodb://docs/articles", "articles.parquet"])?;
        for from in ["mongodb://docs/articles", "articles.parquet"] {
            berth(&[
                "cp",
                from,
                "solr://solr/articles",
                "--id",
                "_id",
                "--extract",
                "body=html",
                "--read-back",
            ])?;

            // `acme` has 40 articles. The second copy has the same IDs, and adds none.
            let found = stores.solr.get("/solr/articles/select?q=tags:port")?["response"].take();
            ensure!(found["numFound"] == 40 && found["docs"][0]["review._id"].is_string(), "{found}");
            let body = found["docs"][0]["body"].as_str().unwrap_or_default();
            ensure!(body.starts_with("The harbor of acme"), "{found}");
        }
        Ok(())
    });
}
