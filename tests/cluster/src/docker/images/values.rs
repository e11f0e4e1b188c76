//! A value stays data in the command of an image whose entrypoint is a shell, which only the node knows.

use anyhow::{Result, ensure};
use berth_types::model::ContainerRuntime;
use serde_json::json;

use super::{Fixture, kinds, with_fixture};

const VALUE: &str = "O'Brien  $(echo ran) *";

#[test]
fn shell_entrypoint_gets_values_as_text_in_the_sandbox() {
    with_fixture(async |fixture| check(fixture, ContainerRuntime::Sandbox).await);
}

#[test]
fn shell_entrypoint_gets_values_as_text_on_the_engine() {
    with_fixture(async |fixture| check(fixture, ContainerRuntime::Engine).await);
}

async fn check(fixture: &mut Fixture<'_>, runtime: ContainerRuntime) -> Result<()> {
    fixture.use_runtime(runtime).await?;
    let shell = kinds::shell(&[], json!({ "Entrypoint": ["/bin/sh", "-c"] }), "true");
    let shell = fixture.registry.push("shell", &shell)?;
    let tool = fixture.registry.push("tool", &kinds::tool())?;

    let script = "printf '[%s]' ${task.value}";
    let cases = [
        ("of-image", json!({ "image": shell, "command": [script] }), format!("[{VALUE}]")),
        (
            "of-spec",
            json!({ "image": tool, "entrypoint": ["sh", "-c"], "command": [script] }),
            format!("[{VALUE}]"),
        ),
        ("no-shell", json!({ "image": tool, "command": ["${task.value}"] }), format!("entrypoint {VALUE}")),
    ];
    let tasks = cases
        .iter()
        .map(|(name, container, _)| json!({ "name": name, "for_each": [VALUE], "container": container }));
    let run = fixture.start(&Vec::from_iter(tasks))?;
    fixture.wait(&run)?;
    for (name, _, expected) in &cases {
        let printed = fixture.output(&run, name)?;
        ensure!(printed.trim_end() == expected, "{name} prints {printed:?}");
    }

    let container = json!({ "image": shell, "command": ["eval echo ${task.value}"] });
    let run = fixture.start(&[json!({ "name": "eval", "for_each": [VALUE], "container": container })])?;
    let refusal = fixture.wait(&run).err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(refusal.contains("cannot substitute `task.value`"), "{refusal}");
    Ok(())
}
