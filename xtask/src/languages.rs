//! Tests the examples in Go and TypeScript. Their first build takes more than a minute, so they belong to the long tests.

use anyhow::Result;

use crate::command::{build_programs, command, run};
use crate::machine::{Machine, Missing};

pub(crate) fn ready(machine: Machine) -> Result<Result<(), Missing>> {
    machine.provide(&[("go", "golang-go"), ("protoc", "protobuf-compiler"), ("npm", "npm")])
}

pub(crate) fn test() -> Result<()> {
    let programs = build_programs()?;
    run(command("node", &["--test-reporter=spec", "sdk/tests/examples.mjs"])
        .env("BERTH_TEST_PROGRAMS", programs))
}
