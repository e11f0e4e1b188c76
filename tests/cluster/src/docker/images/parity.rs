//! An image behaves on both runtimes as it does under `docker run`.
//!
//! The fixture has one server, one agent and a registry. `RUNTIMES` are Berth's own sandbox and the Docker
//! engine. `kinds::shell(layers, config, script)` is an image with extra layers, an OCI configuration and a
//! script as its command.

use std::process::Command;

use anyhow::{Result, ensure};
use berth_client::TaskFilter;
use berth_proto::convert::ProtoEnum as _;
use berth_test_support::require_variable;
use berth_types::model::ContainerRuntime::{Engine, Sandbox};
use serde_json::{Value, json};

use super::registry::Image;
use super::{Fixture, RUNTIMES, docker, kinds, stdout, with_fixture};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::{TIMEOUT, eventually, until};

/// A task, and the arguments with which `docker run` does the same.
struct Case {
    name: &'static str,
    container: Value,
    arguments: Vec<String>,
}

impl Case {
    fn new(name: &'static str, container: Value, arguments: &[&str]) -> Case {
        Case { name, container, arguments: arguments.iter().map(ToString::to_string).collect() }
    }

    fn plain(name: &'static str, image: &str) -> Case {
        Case::new(name, json!({ "image": image }), &[image])
    }
}

/// Checks that each case succeeds everywhere, with the same output.
async fn compare(fixture: &mut Fixture<'_>, cases: &[Case]) -> Result<()> {
    let tasks =
        Vec::from_iter(cases.iter().map(|case| json!({ "name": case.name, "container": case.container })));
    let mut problems = Vec::new();
    let mut runs = Vec::new();
    for runtime in RUNTIMES {
        fixture.use_runtime(runtime).await?;
        let run = fixture.start(&tasks)?;
        problems.extend(fixture.wait(&run).err().map(|error| format!("{runtime:?}: {error}")));

        let images = fixture.cluster.client()?.run(&run).await?.images;
        ensure!(images.iter().all(|image| image.runtimes == [runtime.to_proto()]), "{images:?}");
        runs.push((runtime, run));
    }

    // Docker comes last, so that Berth has had to pull the images into the engine.
    for Case { name, arguments, .. } in cases {
        let expected =
            stdout(Command::new("docker").args(["run", "--rm", "--network=none"]).args(arguments))?;
        ensure!(!expected.is_empty(), "{name} prints nothing to compare");
        for (runtime, run) in &runs {
            let actual = fixture.output(run, name).unwrap_or_else(|error| error.to_string());
            if actual != expected {
                problems.push(format!("{name} on {runtime:?}: expected {expected:?}, got {actual:?}"));
            }
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

fn compare_images(images: &[(&'static str, Image)]) {
    with_fixture(async |fixture| {
        let mut cases = Vec::new();
        for (name, image) in images {
            cases.push(Case::plain(name, &fixture.registry.push(name, image)?));
        }
        compare(fixture, &cases).await
    });
}

#[test]
fn users_match_docker() {
    compare_images(&kinds::users());
}

#[test]
fn file_systems_match_docker() {
    compare_images(&kinds::file_systems());
}

#[test]
fn environments_match_docker() {
    compare_images(&kinds::environments());
}

#[test]
fn overrides_of_a_multi_platform_image_match_docker() {
    with_fixture(async |fixture| {
        let digest = fixture.registry.push_index("tool", &kinds::tool())?;
        let image = &*fixture.registry.name("tool");
        let cases = [
            Case::plain("by-digest", &format!("{image}@{digest}")),
            Case::new("command", json!({ "image": image, "command": ["own"] }), &[image, "own"]),
            Case::new(
                "entrypoint",
                json!({ "image": image, "entrypoint": "echo" }),
                &["--entrypoint=echo", image],
            ),
            Case::new(
                "cleared",
                json!({ "image": image, "entrypoint": [], "command": ["pwd"] }),
                &["--entrypoint=", image, "pwd"],
            ),
            Case::new(
                "work-dir",
                json!({ "image": image, "entrypoint": [""], "command": ["pwd"], "work_dir": "/new" }),
                &["--entrypoint=", "--workdir=/new", image, "pwd"],
            ),
        ];
        compare(fixture, &cases).await
    });
}

#[test]
fn postgres_keeps_its_data_when_the_runtime_changes() {
    let Some(_) = require_variable("BERTH_TEST_POSTGRES") else { return };
    with_fixture(async |fixture| {
        let image = fixture.registry.push("postgres", &kinds::postgres())?;
        let tasks = [
            json!({ "name": "db", "container": { "image": image }, "volumes": ["db:/var/lib/postgresql/data"] }),
        ];

        // Each run records a visit in the database, and prints the total.
        for (visits, runtime) in (1..).zip([Sandbox, Engine, Sandbox]) {
            fixture.use_runtime(runtime).await?;
            let run = fixture.start(&tasks)?;
            fixture.wait(&run)?;
            assert_eq!(fixture.output(&run, "db")?, format!("{visits}\n"));
        }
        compare(fixture, &[Case::plain("without-volume", &image)]).await
    });
}

#[test]
fn nginx_serves_port_80_and_a_site_from_an_absolute_path() {
    let Some(_) = require_variable("BERTH_TEST_NGINX") else { return };
    with_fixture(async |fixture| {
        let image = &*fixture.registry.push("nginx", &kinds::nginx())?;
        let script = "nginx > /dev/null; wget -qO- 127.0.0.1";
        let container = json!({ "image": image, "command": ["sh", "-ec", script] });
        compare(fixture, &[Case::new("fetch", container, &[image, "sh", "-ec", script])]).await?;

        let tasks = [json!({
            "name": "web",
            "container": { "image": image, "ports": { "default": 80, "site": 81 } },
            "files": { "/etc/nginx/conf.d/site.conf": "server { listen 81; return 200 site; }" },
        })];
        for runtime in RUNTIMES {
            fixture.use_runtime(runtime).await?;
            let run = fixture.start(&tasks)?;
            assert_eq!(fetch(fixture, &run, "default").await?, "welcome\n");
            assert_eq!(fetch(fixture, &run, "site").await?, "site");
            eventually("the access log", || Ok(fixture.output(&run, "web")?.contains("/index.html 200")))
                .await?;
            assert_eq!(
                fixture.berth(&["exec", &run, "--", "stat", "-c%U", "/var/lib/nginx/body"])?,
                "nginx\n"
            );
            cancel(fixture, &run)?;
        }
        Ok(())
    });
}

/// Returns the page that a run's only task serves on a published port.
async fn fetch(fixture: &Fixture<'_>, run: &str, port: &str) -> Result<String> {
    until("a response", TIMEOUT, async || {
        let tasks = fixture.cluster.client()?.tasks(run, TaskFilter::default()).collect().await?;
        let port = tasks.first().and_then(|task| task.attempts.last()?.ports.get(port));
        let Some(port) = port else { anyhow::bail!("the port is not published: {tasks:?}") };
        stdout(Command::new("curl").args([
            "-fsS",
            "--max-time",
            "10",
            "--noproxy",
            "*",
            &format!("127.0.0.1:{port}"),
        ]))
        .map(Some)
    })
    .await
}

fn cancel(fixture: &Fixture<'_>, run: &str) -> Result<()> {
    fixture.berth(&["run", "cancel", run])?;
    check_output(&fixture.cluster.berth(&["run", "wait", run])?, exit::RUN_FAILED, &["cancelled"])
}

#[test]
fn stop_signal_of_the_image_reaches_a_process_that_has_changed_its_user() {
    with_fixture(async |fixture| {
        let config = json!({ "Entrypoint": ["gosu", "nobody"], "StopSignal": "SIGQUIT" });
        let script = "trap 'echo quit; exit' QUIT; echo ready; while :; do sleep 0.1 || :; done";
        let image = fixture.registry.push("stop", &kinds::shell(&[], config, script))?;

        let id = docker(&["run", "--detach", "--network=none", &image])?.trim().to_owned();
        eventually("the handler", || Ok(docker(&["logs", &id])? == "ready\n")).await?;
        docker(&["stop", &id])?;
        assert_eq!(docker(&["logs", &id])?, "ready\nquit\n");
        docker(&["rm", &id])?;

        for runtime in RUNTIMES {
            fixture.use_runtime(runtime).await?;
            let run = fixture.start(&[json!({ "name": "stop", "container": { "image": image } })])?;
            eventually("the handler", || Ok(fixture.output(&run, "stop")? == "ready\n")).await?;
            cancel(fixture, &run)?;
            assert_eq!(fixture.output(&run, "stop")?, "ready\nquit\n", "{runtime:?}");
        }
        Ok(())
    });
}

#[test]
fn function_task_fails_if_the_entrypoint_ignores_its_arguments() {
    with_fixture(async |fixture| {
        let image = fixture.registry.push("tool", &kinds::tool())?;
        // The Python SDK creates these two files for a function task.
        let ignored = json!({
            "name": "function",
            "container": { "image": image, "command": ["sh", "-c", "touch $(dirname $BERTH_OUTPUT)/finished"] },
            "files": { ".berth-call/call.json": "{}" },
        });

        // The image's entrypoint only echoes the command, so it exits with 0 without creating `finished`.
        // `gosu` does run the command.
        let mut wrapped = ignored.clone();
        wrapped["container"]["entrypoint"] = json!(["gosu", "app"]);

        for runtime in RUNTIMES {
            fixture.use_runtime(runtime).await?;
            let run = fixture.start(std::slice::from_ref(&ignored))?;
            let expected = ["the entrypoint `echo entrypoint` exited", r#""entrypoint": []"#];
            check_output(&fixture.cluster.berth(&["run", "wait", &run])?, exit::RUN_FAILED, &expected)?;
            fixture.wait(&fixture.start(std::slice::from_ref(&wrapped))?)?;
        }
        Ok(())
    });
}
