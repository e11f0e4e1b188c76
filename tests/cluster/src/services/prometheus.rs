//! Discovery and scraping of service instances by a real Prometheus.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use serde_json::{Value, json};

use super::health::{EXEC, TIMEOUT, compile, write_spec};
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::Daemon;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, ports};

const SECRET: &str = "open-sesame";

#[test]
fn scrapes_only_the_instances_of_its_tenant() {
    let Some(program) = require_variable("BERTH_TEST_PROMETHEUS") else { return };
    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let viewer = |tenant: &str| {
            check_output(&server.local(&["tenant", "apply", tenant])?, exit::OK, &[])?;
            server.token(&[&format!("{tenant}/prometheus"), "--role", "viewer"])
        };
        let acme = viewer("acme")?;
        let other = viewer("other")?;
        let evil = viewer("evil")?;

        // Prometheus scrapes with the tokens of two tenants. Only `acme` will have a service.
        let discovery = format!("http://{}/v1/metrics/targets", server.ui);
        let jobs = [("acme", &acme), ("other", &other)].map(|(name, token)| {
            let login = json!({ "type": "Bearer", "credentials": token });
            let source = json!({ "url": discovery, "refresh_interval": "500ms", "authorization": login });
            json!({ "job_name": name, "scrape_interval": "1s", "authorization": login, "http_sd_configs": [source] })
        });
        fs::write(server.dir.join("prometheus.yml"), json!({ "scrape_configs": jobs }).to_string())?;
        let mut command = Command::new(program);
        let address = ports::free();
        command.current_dir(&server.dir).arg(format!("--web.listen-address={address}"));
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
        let _prometheus = Daemon::start("Prometheus", &mut command, &server.dir.join("prometheus.log"))?;

        let _node = server.node("a").await?;
        fs::write(server.dir.join("key"), SECRET)?;
        let mut set = server.command(&server.socket);
        set.args(["secret", "set", "key", "--tenant", "acme"]).stdin(fs::File::open(server.dir.join("key"))?);
        check_output(&set.output()?, exit::OK, &[])?;

        let dir = cluster.directory("program")?;
        compile(&dir)?;
        let apply = |name: &str, path: &str, fields: &str| {
            let spec = write_spec(
                &dir,
                name,
                &format!("{EXEC}\nmetrics: {{ port: http, path: /{path} }}\n{fields}"),
            )?;
            check_output(&server.local(&["service", "apply", &spec, "--upload"])?, exit::OK, &[])
        };
        apply("web", "metrics", "tenant: acme\nreplicas: 3\nenv: { KEY: '${secrets.key}' }")?;

        let target_of = |token: &str, instance: &str| -> Result<String> {
            let groups: Vec<Value> = serde_json::from_str(&get(&discovery, token)?)?;
            let group =
                groups.iter().find(|group| group["labels"]["instance"] == instance).context("no target")?;
            Ok(format!(
                "http://{}{}",
                server.ui,
                group["labels"]["__metrics_path__"].as_str().context("no path")?
            ))
        };

        // An endpoint that sends an endless body or a redirect is reported as down.
        for (name, cause) in [("endless", "exceeds 2 MiB"), ("redirect", "returned 302")] {
            apply(name, name, "tenant: evil")?;
            let text = get(&target_of(&evil, &format!("{name}-0"))?, &evil)?;
            ensure!(text.contains(cause) && text.contains("berth_instance_endpoint_up 0"), "{text}");
        }

        // A secret in a label is masked, and another tenant can neither scrape nor discover the instance.
        let web = target_of(&acme, "web-0")?;
        let text = get(&web, &acme)?;
        ensure!(text.contains("pages_total{key=\"*") && !text.contains(SECRET), "{text}");
        ensure!(get(&web, &other)?.contains(r#""status":404"#));
        ensure!(get(&discovery, &other)?.trim() == "[]");

        // Each of the three instances reports 5 pages and 7 orders. It labels the pages `tenant="other"`,
        // which must not override its real tenant.
        for (query, expected) in [
            ("sum(pages_total{job='acme',tenant='acme',service='web'})", "15"),
            ("sum(orders_accepted_by_the_shop_total)", "21"),
            ("count(berth_instance_connections_total)", "3"),
            ("count(up)", "3"),
        ] {
            until(query, TIMEOUT, async || {
                let reply: Value =
                    serde_json::from_str(&get(&format!("http://{address}/api/v1/query?query={query}"), "")?)?;
                ensure!(reply["data"]["result"][0]["value"][1] == expected, "{reply}");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    });
}

fn get(url: &str, token: &str) -> Result<String> {
    let header = format!("Authorization: Bearer {token}");
    let output = Command::new("curl").args(["-sSg", "--noproxy", "*", "-H", &header, url]).output()?;
    check_output(&output, exit::OK, &[])?;
    Ok(String::from_utf8(output.stdout)?)
}
