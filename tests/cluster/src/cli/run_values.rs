//! Tests what the CLI does with variables, previous successes, tables and backfill parameters, and its retry advice.
//!
//! `berth(cluster, line, code, texts)` requires that exit code and each text in the output.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::exit;
use crate::harness::waiting::{eventually, until};

const EXPORT: &str = r#"
params:
  limit: { type: integer, default: "${vars.limit}" }
tasks:
  - name: say
    exec: { command: [echo, "az://lake/${vars.container}/ ${params.limit}"] }
"#;

const INCREMENTAL: &str = r#"
schedule: { cron: "0 0 1 1 *" }
params:
  region: { type: text, default: eu }
  since: { type: text, default: "${previous.tasks.load.outputs.mark:-0}" }
tasks:
  - name: load
    exec: { command: [sh, -c, 'echo mark=7 > $BERTH_OUTPUT'] }
"#;

/// The first attempt of `fetch[b]` fails, and `load` processes the other item.
const FAN_OUT: &str = r#"
schedule: "0 3 * * *"

tasks:
  - name: fetch
    for_each: [a, b]
    env: { ITEM: "${task.value}", ATTEMPT: "${attempt}" }
    exec: { command: [sh, -c, 'test $ITEM$ATTEMPT != b1 && echo file=$ITEM > $BERTH_OUTPUT'] }
  - name: load
    after: [fetch]
    trigger_rule: all_done
    for_each: "${tasks.fetch.outputs.file}"
    exec: { command: [echo, "${task.value}"] }
"#;

fn write_job(cluster: &Cluster, dir: &str, name: &str, body: &str) -> Result<()> {
    let dir = cluster.path().join(dir);
    fs::create_dir_all(&dir)?;
    Ok(fs::write(
        dir.join(format!("{name}.yaml")),
        format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{body}"),
    )?)
}

/// Returns stdout followed by stderr.
fn berth(cluster: &Cluster, line: &str, exit: i32, parts: &[&str]) -> Result<String> {
    let output = cluster.berth(&Vec::from_iter(line.split(' ')))?;
    check_output(&output, exit, parts).with_context(|| format!("berth {line}"))?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

async fn add_node(cluster: &mut Cluster) -> Result<()> {
    cluster.add_agent("a", "2")?;
    cluster.wait_for_node("a").await?;
    Ok(())
}

#[test]
fn one_directory_deploys_to_each_tenant_with_its_own_values() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        write_job(cluster, "jobs", "export", EXPORT)?;
        for tenant in ["staging", "customers", "customers--acme"] {
            berth(cluster, &format!("tenant apply {tenant}"), exit::OK, &[])?;
        }

        let apply = "job apply jobs --tenant staging";
        berth(cluster, "variable set limit many --tenant staging", exit::OK, &[])?;
        berth(cluster, apply, exit::NOT_FOUND, &["has no variable `container`"])?;
        berth(cluster, "variable set container=test --tenant staging", exit::OK, &[])?;
        berth(cluster, apply, exit::INVALID_SPEC, &["parameter `limit` is `many`"])?;
        berth(cluster, "variable set limit -1 --tenant staging", exit::OK, &[])?;
        berth(cluster, apply, exit::OK, &[])?;
        berth(cluster, "job run staging/export --wait", exit::OK, &["container=test", "limit=-1 (default)"])?;
        berth(cluster, "logs staging/export", exit::OK, &["az://lake/test/ -1"])?;

        // As a template, the job takes the container from each child, and the limit from their parent.
        write_job(cluster, "templates", "export", &format!("for_each_tenant: true{EXPORT}"))?;
        berth(cluster, "variable set limit 100 --shared --tenant customers", exit::OK, &[])?;
        berth(cluster, "variable set container acme-data --tenant customers--acme", exit::OK, &[])?;
        berth(cluster, "job apply templates --tenant customers", exit::OK, &[])?;
        let instance = async || berth(cluster, "job show customers--acme/export", exit::OK, &[]).map(Some);
        until("the instance", READY_TIMEOUT, instance).await?;
        berth(cluster, "job run customers--acme/export --wait", exit::OK, &[])?;
        berth(cluster, "logs customers--acme/export", exit::OK, &["az://lake/acme-data/ 100"])?;

        berth(cluster, "variable list --tenant customers--acme", exit::OK, &["from customers"])?;
        ensure!(berth(cluster, "variable show limit --tenant customers--acme", exit::OK, &[])? == "100\n");
        berth(cluster, "variable show container --tenant customers", exit::NOT_FOUND, &[])?;
        berth(
            cluster,
            "variable delete limit --tenant customers",
            exit::CONFLICT,
            &["customers--acme/export"],
        )?;
        Ok(())
    });
}

#[test]
fn runs_show_their_previous_success_and_backfills_take_parameters() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        write_job(cluster, "jobs", "sync", INCREMENTAL)?;
        berth(cluster, "job apply jobs", exit::OK, &[])?;
        berth(cluster, "job run sync --wait", exit::OK, &["none: defaults apply", "since=0 (default)"])?;
        berth(cluster, "job run sync --wait", exit::OK, &["with load.mark=7", "since=7 (default)"])?;

        let backfill = "job backfill sync --from 2024-01-01 --until 2024-01-01";
        berth(cluster, &format!("{backfill} -p regio=us --dry-run"), exit::INVALID_SPEC, &["regio"])?;
        berth(
            cluster,
            &format!("{backfill} -p region=us --wait"),
            exit::OK,
            &["with region=us", "1 of 1 date"],
        )?;
        berth(cluster, &format!("{backfill} -p region=us"), exit::OK, &["nothing to backfill"])?;
        berth(cluster, &format!("{backfill} -p region=asia --dry-run"), exit::OK, &["would run 1 date"])?;
        Ok(())
    });
}

#[test]
fn table_is_traced_and_repaired_without_a_window() {
    with_cluster(1, async |cluster| {
        let task = "tasks: [{ name: t, delay: 1s }]";
        write_job(cluster, "jobs", "courses", &format!("outputs: table://courses\n{task}"))?;
        write_job(
            cluster,
            "jobs",
            "daily",
            &format!("outputs: 'table://daily/${{window:%Y-%m-%d}}'\n{task}"),
        )?;
        berth(cluster, "job apply jobs", exit::OK, &[])?;

        berth(cluster, "repair accept courses", exit::OK, &["default/courses: marked as materialized"])?;
        berth(cluster, "lineage", exit::OK, &["default/courses, a table that each run replaces"])?;
        berth(
            cluster,
            "repair courses --wait",
            exit::OK,
            &["of default/courses: succeeded", "1 of 1 table rebuilt"],
        )?;
        berth(cluster, "lineage courses", exit::OK, &["(table)", "fresh"])?;
        berth(cluster, "lineage courses -o json", exit::OK, &["\"until_ms\": null"])?;
        berth(cluster, "repair daily", exit::USAGE, &["requires --window or --stale"])?;
        Ok(())
    });
}

#[test]
fn run_on_every_node_names_those_that_it_could_not_reach() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        cluster.add_agent("b", "2")?;
        cluster.wait_for_node("b").await?;
        berth(cluster, "node drain b", exit::OK, &[])?;

        write_job(
            cluster,
            "jobs",
            "clean",
            "tasks: [{ name: t, count: per_node, exec: { command: [echo] } }]",
        )?;
        berth(
            cluster,
            "job run jobs/clean.yaml --wait",
            exit::OK,
            &["t[0] on a", "could not reach 1 node: b ("],
        )?;
        Ok(())
    });
}

#[test]
fn suggested_retry_works_after_a_fan_out_has_processed_the_other_items() {
    with_cluster(1, async |cluster| {
        add_node(cluster).await?;
        write_job(cluster, "jobs", "files", FAN_OUT)?;
        write_job(
            cluster,
            "jobs",
            "next",
            "after: [files]\ntasks: [{ name: t, exec: { command: [echo] } }]",
        )?;
        berth(cluster, "job apply jobs", exit::OK, &[])?;
        berth(cluster, "job run files --as-of 2025-03-01 --wait", exit::RUN_FAILED, &["--from load"])?;
        eventually("the remedy", || berth(cluster, "why next", exit::OK, &["--from load"]).map(|_| true))
            .await?;

        let shown = berth(cluster, "run show files", exit::OK, &[])?;
        let advice = shown.lines().find(|line| line.contains("to retry the failed tasks"));
        let (_, command) = advice.and_then(|line| line.split_once(": berth ")).context("no advice")?;
        berth(cluster, command, exit::OK, &[])?;
        berth(cluster, "run wait files", exit::OK, &["2/2"])?;
        Ok(())
    });
}
