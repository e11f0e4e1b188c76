//! Tests the examples in Go and TypeScript. Their first build takes more than a minute, so they belong to the long tests.

use anyhow::Result;

use crate::command::{cargo, command, run};
use crate::machine::{Machine, Missing};
use crate::workspace;

pub(crate) fn ready(machine: Machine) -> Result<Result<(), Missing>> {
    machine.provide(&[("go", "golang-go"), ("protoc", "protobuf-compiler"), ("npm", "npm")])
}

pub(crate) fn test() -> Result<()> {
    // As the cluster tests build it, so that nothing is compiled again.
    run(&mut cargo(&["build", "--workspace", "--bin", "berth"]))?;
    run(command("node", &["--test-reporter=spec", "sdk/tests/examples.mjs"])
        .env("BERTH_TEST_PROGRAMS", workspace::target().join("debug")))
}
