//! Runs `examples/text-pipeline.yaml` for three tenants, and crashes the node halfway.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use serde_json::{Value, json};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::programs;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::stores::transfers::{StoreServer, TRANSFER_TIMEOUT};

/// The tenants, and how many pages each has.
const TENANTS: [(&str, usize); 3] = [("acme", 40), ("globex", 50), ("initech", 60)];
const DAY: &str = "2026-01-31";

/// Writes a tenant's crawl and articles. The arguments are its name, its number of pages and MongoDB's address.
const CREATE_SOURCES: &str = r#"
import bson, datetime, pymongo, sys, zipfile
tenant, count, address = sys.argv[1], int(sys.argv[2]), sys.argv[3]
with zipfile.ZipFile(f'{tenant}.zip', 'w') as crawl:
    for n in range(count):
        crawl.writestr(f'{n}.html', f'<html lang="en"><title>Page {n}</title><script>track()</script>'
            f'<article><p>The harbor of {tenant} has berth number {n}.</p></article></html>')
pymongo.MongoClient(address)[tenant].articles.insert_many(
    {'path': f'{n}.html', 'author_id': n % 2, 'tags': [tenant, 'port'], 'published': datetime.datetime(2026, 1, 1),
        'review': {'_id': bson.ObjectId(), 'at': datetime.datetime(1969, 1, 1)}}
    for n in range(count))
"#;

struct Stores {
    blobs: StoreServer,
    postgres: StoreServer,
    mongodb: StoreServer,
    solr: StoreServer,
    search: StoreServer,
}

impl Stores {
    async fn start(dir: &Path, postgres: &Path) -> Result<Option<Stores>> {
        let cores = TENANTS.map(|(tenant, _)| tenant);
        let Some(blobs) = StoreServer::azurite(dir).await? else { return Ok(None) };
        let Some(mongodb) = StoreServer::mongodb(dir).await? else { return Ok(None) };
        let Some(solr) = StoreServer::solr(dir, &[&cores[..], &["articles"]].concat()).await? else {
            return Ok(None);
        };
        let Some(search) = StoreServer::search("BERTH_TEST_ELASTICSEARCH", dir).await? else {
            return Ok(None);
        };
        Ok(Some(Stores {
            blobs,
            postgres: StoreServer::postgres(postgres, dir).await?,
            mongodb,
            solr,
            search,
        }))
    }

    /// Creates the connections to a tenant's databases. `owner` is `--local` or `--tenant=NAME`.
    fn connect(&self, secure: &SecureServer, tenant: &str, owner: &str) -> Result<()> {
        self.blobs.connect(secure, &[owner])?;
        for settings in [
            format!("docs --kind mongodb --endpoint {}/{tenant}", self.mongodb.address),
            format!("crm --kind pg --endpoint {}/{tenant} --account postgres", self.postgres.address),
            format!("solr --kind solr --endpoint http://{}/solr", self.solr.address),
            format!("search --kind es --endpoint http://{}", self.search.address),
        ] {
            let arguments = format!("connection set {settings} --auth anonymous {owner}");
            check_output(&secure.local(&arguments.split(' ').collect::<Vec<_>>())?, 0, &[])?;
        }
        Ok(())
    }

    /// Checks that both indexes have exactly the tenant's pages.
    fn check(&self, tenant: &str, pages: usize) -> Result<()> {
        let mut solr = self.solr.get(&format!("/solr/{tenant}/select?q=text:harbor&rows=100"))?;
        let mut search = self.search.get(&format!("/{tenant}-pages/_search?q=text:harbor&size=100"))?;
        let hits = search["hits"]["hits"].as_array_mut().context("no hits")?;
        let search = hits.iter_mut().map(|hit| hit["_source"].take()).collect();
        for documents in [solr["response"]["docs"].take(), Value::Array(search)] {
            let documents = documents.as_array().context("no documents")?;
            ensure!(documents.len() == pages, "{tenant} has {} documents", documents.len());
            for n in 0..pages {
                let found = documents.iter().find(|document| document["path"] == format!("{n}.html"));
                let found = found.with_context(|| format!("{tenant} lacks page {n}: {documents:?}"))?;
                let expected = json!({
                    "title": format!("Page {n}"),
                    "text": format!("The harbor of {tenant} has berth number {n}."),
                    "language": "en",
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
        let berth = |arguments: &[&str]| check_output(&secure.local(arguments)?, 0, &[]);
        let psql = |database: &str| {
            let mut psql = Command::new(tools.join("psql"));
            psql.arg(format!("postgres://postgres@{}/{database}", stores.postgres.address)).arg("-XAtq");
            psql
        };
        let sql =
            |database: &str, text: &str| check_output(&psql(database).args(["-c", text]).output()?, 0, &[]);
        until("the database", READY_TIMEOUT, async || Ok(sql("postgres", "SELECT 1").ok())).await?;

        // The stores run on this host, which tasks cannot reach by default.
        let spec = fs::read_to_string(programs::repository().join("examples/text-pipeline.yaml"))?;
        fs::write(
            secure.dir.join("job.yaml"),
            spec.replace("    transfer:", "    network: host\n    transfer:"),
        )?;
        stores.connect(&secure, "acme", "--local")?;
        for (tenant, pages) in TENANTS {
            let mut create = Command::new(&python);
            create.args([
                "-c",
                CREATE_SOURCES,
                tenant,
                &pages.to_string(),
                &stores.mongodb.address.to_string(),
            ]);
            check_output(&create.current_dir(&secure.dir).output()?, 0, &[])?;
            sql("postgres", &format!("CREATE DATABASE {tenant}"))?;
            let authors =
                format!("SELECT n AS author_id, '{tenant}-' || n AS author FROM generate_series(0, 1) n");
            sql(tenant, &format!("CREATE TABLE authors AS {authors}"))?;
            berth(&["cp", &format!("{tenant}.zip"), &format!("az://lake/{tenant}/crawl/{DAY}.zip")])?;
            berth(&["tenant", "apply", tenant])?;
            stores.connect(&secure, tenant, &format!("--tenant={tenant}"))?;
        }

        // A lock holds one tenant's `join` until the node has crashed.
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
        for (tenant, _) in TENANTS {
            berth(&["job", "run", "job.yaml", "--tenant", tenant, "--as-of", &format!("{DAY}T02:30:00Z")])?;
        }
        until("`join` to wait for the lock", TRANSFER_TIMEOUT, async || has_lock("NOT granted")).await?;
        first.crash()?;
        drop(session);
        lock.wait()?;
        let _second = secure.node("b").await?;

        for (tenant, pages) in TENANTS {
            berth(&["run", "wait", &format!("{tenant}/text-pipeline"), "--timeout", "5m"])?;
            stores.check(tenant, pages)?;
        }
        let shown = secure.local(&["run", "show", "acme/text-pipeline", "--tasks", "-o", "json"])?;
        let shown: Value = serde_json::from_slice(&shown.stdout)?;
        let join = shown["all_tasks"].as_array().into_iter().flatten().find(|task| task["name"] == "join");
        ensure!(join.is_some_and(|join| join["attempts"][1]["node"] == "b"), "{shown:#}");

        // The shortest way from a collection to an index, as in the MongoDB guide.
        berth(&["cp", "mongodb://docs/articles", "articles.parquet"])?;
        for from in ["mongodb://docs/articles", "articles.parquet"] {
            berth(&["cp", from, "solr://solr/articles", "--id", "_id", "--read-back"])?;
            let found = stores.solr.get("/solr/articles/select?q=tags:port")?["response"].take();
            ensure!(found["numFound"] == 40 && found["docs"][0]["review._id"].is_string(), "{found}");
        }
        Ok(())
    });
}
