//! Runs `berth-counts`, which compares allocations, instructions and system calls with the table in `tests/counts`.

use anyhow::Result;

use crate::command::{program, run};
use crate::dist::binaries;
use crate::workspace;

const PROGRAM: &str = "berth-counts";

pub(super) fn test_allocations() -> Result<()> {
    run(program(&workspace::target().join("debug").join(PROGRAM)).arg("allocations"))
}

pub(super) fn test_system_calls() -> Result<()> {
    run(program(&workspace::target().join("debug").join(PROGRAM)).arg("system-calls"))
}

pub(super) fn test_instructions() -> Result<()> {
    run(program(&binaries::build("release", &[PROGRAM])?.join(PROGRAM)).arg("instructions"))
}
