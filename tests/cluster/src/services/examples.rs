//! Runs the examples in `examples/services` as their READMEs describe.
//!
//! `Load` sends requests in the background, and its `finish` fails if any of them did.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Result, ensure};
use berth_test_support::require_variable;
use serde_json::Value;

use super::fixture::{Tenant, stdout_of, unused_port, with_tenant};
use super::lease::Lease;
use super::load::Load;
use super::site::NODES;
use crate::harness::programs;
use crate::harness::waiting::eventually;

/// Copies an example into the tenant's directory, with the tenant's port and with `tools` in place of `/opt`.
pub(super) fn copy_example(tenant: &Tenant, name: &str) -> Result<()> {
    fs::create_dir(tenant.dir.join(name))?;
    for file in programs::repository().join("examples/services").join(name).read_dir()? {
        let file = file?;
        let text = fs::read_to_string(file.path())?
            .replace("/opt/", &tenant.site.path("tools/").to_string_lossy())
            .replace("publish: 8000", &format!("publish: {}", tenant.port));
        fs::write(tenant.dir.join(name).join(file.file_name()), text)?;
    }
    Ok(())
}

#[test]
fn web_application_survives_an_update_and_a_rollback() {
    with_tenant(Lease::shared, async |tenant| {
        copy_example(tenant, "web")?;
        let greets_with = |greeting: &str| {
            let page = stdout_of(&mut tenant.curl("a", "/")?)?;
            ensure!(page.starts_with(&format!("{greeting} from web-")), "{page}");
            Ok(())
        };

        tenant.berth("service apply web/web.yaml --upload")?;
        let load = Load::start(tenant, "a").await?;
        greets_with("Hello")?;
        ensure!(tenant.berth("exec web-0 -- curl -s http://web-2:8080/")?.contains("Hello from web-2"));

        let source = tenant.dir.join("web/app.py");
        fs::write(&source, fs::read_to_string(&source)?.replace("Hello", "Welcome"))?;
        tenant.berth("service apply web/web.yaml --upload")?;
        greets_with("Welcome")?;

        tenant.berth("service rollback web")?;
        greets_with("Hello")?;

        load.finish().await
    });
}

#[test]
fn nginx_terminates_tls_routes_by_host_and_sees_the_client() {
    let Some(nginx) = require_variable("BERTH_TEST_NGINX") else { return };
    with_tenant(Lease::shared, async |tenant| {
        let program = tenant.site.path("tools/nginx");
        stdout_of(Command::new("cp").arg(&nginx).arg(&program))?;

        copy_example(tenant, "ingress")?;
        let spec = tenant.dir.join("ingress/ingress.yaml");
        let text = fs::read_to_string(&spec)?
            .replace("/usr/sbin/nginx", &program.to_string_lossy())
            .replace("publish: 80,", &format!("publish: {},", unused_port()))
            .replace("publish: 443,", &format!("publish: {},", tenant.port));
        fs::write(&spec, text)?;

        // Store a self-signed certificate and its key as secrets.
        let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=*.example.com -keyout key -out cert";
        stdout_of(Command::new("openssl").args(request.split(' ')).current_dir(&tenant.dir))?;
        for name in ["cert", "key"] {
            let file = fs::File::open(tenant.dir.join(name))?;
            stdout_of(tenant.command(&format!("secret set tls/{name}")).stdin(file))?;
        }

        tenant.berth("service apply ingress/shop.yaml --upload")?;
        tenant.berth("service apply ingress/blog.yaml --upload")?;
        tenant.berth("service apply ingress/ingress.yaml")?;

        // At least one of the three nodes has no instance of nginx.
        for node in NODES {
            tenant.wait_for_port(node).await?;
            for name in ["shop", "blog"] {
                // curl appends its own address to the page. The backend must have seen that one, not the
                // forged header.
                let mut curl = Command::new("curl");
                curl.args(["-fsS", "--noproxy", "*", "--cacert", "cert", "-w", "%{local_ip}"]);
                curl.args([
                    "-H",
                    "X-Real-IP: forged",
                    "--connect-to",
                    &format!("::{}", tenant.published(node)?),
                ]);
                let output =
                    stdout_of(curl.arg(format!("https://{name}.example.com/")).current_dir(&tenant.dir))?;
                let (page, client) = output.split_once('\n').unwrap_or_default();
                ensure!(page == format!("{name} greets {client}"), "{output}");
            }
        }
        for name in ["ingress", "ingress-0"] {
            let page =
                tenant.run_script(&format!("curl -fsSk -H 'Host: blog.example.com' https://{name}:8443/"))?;
            ensure!(page.starts_with("blog greets "), "{page}");
        }
        for name in ["ingress", "shop", "blog"] {
            tenant.berth(&format!("service stop {name}"))?;
        }
        Ok(())
    });
}

#[test]
fn elected_command_runs_on_one_instance_and_moves_in_a_restart() {
    with_tenant(Lease::shared, async |tenant| {
        copy_example(tenant, "election")?;
        let is_ticking = |pid: &u32| {
            fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"sh\0-c"))
        };
        for command in ["service apply election/ticker.yaml --upload", "service restart ticker"] {
            tenant.berth(command)?;
            eventually("ticks from only the leader", || {
                let status = tenant.json("service show ticker")?;
                let leader = status["leader"]["instance"].as_str().unwrap_or("nobody");
                let ticking = tenant.processes()?.into_iter().filter(is_ticking).count();
                Ok(ticking == 1 && tenant.berth("logs ticker")?.contains(&format!("tick from {leader}")))
            })
            .await?;
        }
        tenant.berth("service stop ticker").map(drop)
    });
}

#[test]
fn opensearch_keeps_its_data_through_a_rolling_restart() {
    let Some(distribution) = require_variable("BERTH_TEST_OPENSEARCH") else { return };
    let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return };
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.timeout *= 10;
        stdout_of(Command::new("cp").arg("-r").arg(&distribution).arg(tenant.site.path("tools/opensearch")))?;
        fs::create_dir_all(tenant.site.path("tools/opensearch/plugins"))?;
        symlink(&jdk, tenant.site.path("tools/opensearch/jdk"))?;
        copy_example(tenant, "opensearch")?;

        // The preloaded library reports the limit on open files that OpenSearch demands, which the host may
        // lack.
        let library = tenant.site.path("tools/open_files.so");
        let spec = tenant.dir.join("opensearch/search.yaml");
        programs::compile_c(include_str!("open_files.c"), &["-shared", "-fPIC"], &library)?;
        let env = format!("env:\n  LD_PRELOAD: {}", library.display());
        fs::write(&spec, fs::read_to_string(&spec)?.replace("env:", &env))?;
        let get = |path: &str| tenant.run_script(&format!("curl -fsS 'http://search:9200/{path}'"));
        tenant.berth("service apply opensearch/search.yaml --upload")?;
        tenant.berth("job run opensearch/load.yaml --wait")?;
        // A node's ID is stored in its data directory.
        let members = "_cat/nodes?h=name,id&full_id&s=name";
        let before = get(members)?;
        let processes = tenant.processes()?;
        ensure!(before.lines().count() == 3 && processes.len() >= 3, "{before} {processes:?}");

        tenant.berth("service restart search")?;
        ensure!(tenant.processes()?.iter().all(|pid| !processes.contains(pid)), "a node was not restarted");
        ensure!(get(members)? == before);
        ensure!(get("_cat/health?h=status")?.trim() == "green");
        let found: Value = serde_json::from_str(&get("numbers/_count")?)?;
        ensure!(found["count"] == 1000, "{found}");
        tenant.berth("service stop search").map(drop)
    });
}

#[test]
fn concurrent_spark_runs_shuffle_across_nodes_and_leave_no_process() {
    let Some(distribution) = require_variable("BERTH_TEST_SPARK") else { return };
    let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return };
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.timeout *= 10;
        stdout_of(Command::new("cp").arg("-r").arg(&distribution).arg(tenant.site.path("tools/spark")))?;
        symlink(&jdk, tenant.site.path("tools/java-17"))?;
        copy_example(tenant, "spark")?;
        let start = |limit: u64| tenant.start_run(&format!("spark/sums.yaml --upload -p limit={limit}"));
        let runs = [(start(10_000)?, 10_000_u64), (start(20_000)?, 20_000)];
        eventually("the processes", || Ok(!tenant.processes()?.is_empty())).await?;
        for (run, limit) in runs {
            tenant.berth(&format!("run wait {run}"))?;
            let log = tenant.berth(&format!("logs {run} --task driver --stream stdout"))?;

            // The job sums the numbers below `limit`, grouped by their last digit.
            let sums: Vec<u64> = (0..10).map(|digit| (digit..limit).step_by(10).sum()).collect();
            ensure!(log.contains(&format!("sums: {sums:?}")), "{log}");
            ensure!(log.contains("computed by worker-0, worker-1 on 2 nodes"), "{log}");
        }
        ensure!(tenant.processes()?.is_empty(), "processes were left behind");
        Ok(())
    });
}
