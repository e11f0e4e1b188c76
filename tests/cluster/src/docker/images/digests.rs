//! A tag means one digest per run, and per version of a service.
//!
//! The fixture has one server, one agent and a registry. `RUNTIMES` are Berth's own sandbox and the Docker
//! engine. `kinds::shell(layers, config, script)` is an image with extra layers, an OCI configuration and a
//! script as its command.

use std::fs;

use anyhow::{Result, ensure};
use berth_client::TaskFilter;
use berth_client::api::ContainerRuntime::{Engine, Sandbox};
use berth_types::model::ContainerRuntime;
use serde_json::{Value, json};

use super::{Fixture, RUNTIMES, kinds, with_fixture};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::eventually;

/// Moves the tag `latest` to an image that has this `$RELEASE`, and returns its digest.
fn push(fixture: &mut Fixture<'_>, release: &str) -> Result<String> {
    let image = kinds::shell(&[], json!({ "Env": [format!("RELEASE={release}")] }), "true");
    fixture.registry.push_index("latest", &image)
}

fn task(fixture: &Fixture<'_>, script: &str) -> Value {
    json!({ "name": "etl", "container": { "image": fixture.registry.name("latest"), "command": ["sh", "-ec", script] } })
}

#[test]
fn each_run_resolves_its_tag_and_uses_the_cache_only_without_a_registry() {
    for runtime in RUNTIMES {
        with_fixture(async |fixture| {
            fixture.use_runtime(runtime).await?;
            let tasks = [task(fixture, "printf $RELEASE")];
            for release in ["old", "new"] {
                let digest = push(fixture, release)?;
                let run = fixture.start(&tasks)?;
                let shown = fixture.wait(&run)?;
                ensure!(
                    shown.contains(&digest) && shown.contains(runtime.as_str()) && !shown.contains("warning"),
                    "{shown}"
                );
                assert_eq!(fixture.output(&run, "etl")?.trim(), release);
                check_output(
                    &fixture.cluster.berth(&["-o", "json", "run", "show", &run, "--tasks"])?,
                    exit::OK,
                    &[&digest],
                )?;
            }

            // Without the registry, the node falls back to the tag's last known image, with a warning.
            fixture.registry.daemon.kill()?;
            let run = fixture.start(&tasks)?;
            let shown = fixture.wait(&run)?;
            ensure!(shown.contains("warning"), "{shown}");
            assert_eq!(fixture.output(&run, "etl")?.trim(), "new");
            Ok(())
        });
    }
}

#[test]
fn array_keeps_its_digest_across_a_push_restarts_and_runtimes() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Sandbox).await?;
        let digest = push(fixture, "old")?;

        // Three items run one after another, and each fails unless it has the old image. The first blocks
        // until `/go` exists, while the test moves the tag, restarts the server and switches the runtime.
        let script =
            "echo $RELEASE; test $RELEASE = old; until [ ${task.index} != 0 -o -e /go ]; do sleep 0.1; done";
        let mut array = task(fixture, script);
        array["count"] = json!(3);
        array["max_parallel"] = json!(1);
        let run = fixture.start(&[array])?;
        eventually("the first item", || Ok(fixture.output(&run, "etl")?.contains("old"))).await?;

        // The engine has never seen the old image, and must pull it by its digest.
        push(fixture, "new")?;
        fixture.cluster.kill_server(0)?;
        fixture.cluster.start_server(0)?;
        fixture.use_runtime(ContainerRuntime::Engine).await?;
        eventually("the second item", || {
            // The command can be killed along with the item that it releases.
            fixture.cluster.berth(&["exec", &run, "etl", "--index", "0", "--", "touch", "/go"])?;
            Ok(fixture.output(&run, "etl")?.lines().count() > 1)
        })
        .await?;
        fixture.wait(&run)?;

        let tasks = fixture.cluster.client()?.tasks(&run, TaskFilter::default()).collect().await?;
        let attempts = tasks.iter().filter_map(|task| task.attempts.last());
        let used = Vec::from_iter(attempts.map(|attempt| (attempt.runtime(), &attempt.image_digest)));
        assert_eq!(used, [(Sandbox, &digest), (Engine, &digest), (Engine, &digest)]);
        Ok(())
    });
}

#[test]
fn only_a_retry_with_current_picks_up_a_new_image() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Sandbox).await?;
        let broken = push(fixture, "broken")?;
        let run = fixture.start(&[task(fixture, "test $RELEASE = fixed")])?;
        check_output(&fixture.cluster.berth(&["run", "wait", &run])?, exit::RUN_FAILED, &[&broken])?;

        let fixed = push(fixture, "fixed")?;
        check_output(
            &fixture.cluster.berth(&["run", "retry", &run, "--wait"])?,
            exit::RUN_FAILED,
            &[&broken],
        )?;
        let retried = fixture.cluster.berth(&["run", "retry", &run, "--current", "--wait"])?;
        check_output(&retried, exit::OK, &[&fixed, "changed from", &broken])
    });
}

#[test]
fn service_keeps_its_digest_until_it_is_restarted() {
    with_fixture(async |fixture| {
        fixture.use_runtime(ContainerRuntime::Sandbox).await?;
        let old = push(fixture, "old")?;
        let spec = json!({
            "apiVersion": "berth/v1",
            "kind": "Service",
            "name": "web",
            "container": { "image": fixture.registry.name("latest"), "command": ["sleep", "1000"] },
            "resources": { "cpu": "100m", "memory": "64Mi" },
            "update": { "min_healthy": "200ms" },
        });
        fs::write(fixture.cluster.path().join("web.json"), spec.to_string())?;
        fixture.berth(&["service", "apply", "web.json"])?;

        // An instance that is added after the tag has moved still gets the old image.
        let new = push(fixture, "new")?;
        let release_of = |instance| fixture.berth(&["exec", instance, "--", "sh", "-c", "echo $RELEASE"]);
        fixture.berth(&["service", "scale", "web", "2"])?;
        assert_eq!(release_of("web-1")?, "old\n");
        check_output(&fixture.cluster.berth(&["service", "show", "web"])?, exit::OK, &[&old, "sandbox"])?;

        let restarted = fixture.cluster.berth(&["service", "restart", "web"])?;
        check_output(&restarted, exit::OK, &[&format!("changed from {old} to {new}")])?;
        assert_eq!([release_of("web-0")?, release_of("web-1")?], ["new\n", "new\n"]);
        fixture.berth(&["service", "stop", "web"]).map(drop)
    });
}
