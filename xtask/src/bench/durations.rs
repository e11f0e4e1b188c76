//! How long cargo's own work takes: the first build that a newcomer waits for, and the tests. `berth-bench all`
//! reads the durations from `target/measured`. Beside each is that of a fixed build by the same compiler, so that
//! the ratio of the two depends little on the machine.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::command::{cargo, command, quiet, run as run_command};
use crate::workspace;

/// Functions in the source of the fixed build, each with four lines.
const FUNCTIONS: usize = 1_000;

/// Measures README's first build, into an empty target folder. The sources of other crates are fetched before,
/// because the network is no part of the figure.
pub(crate) fn measure_first_build() -> Result<()> {
    run_command(&mut cargo(&["fetch", "--locked"]))?;
    let folder = workspace::target().join("first-build");
    let _ = fs::remove_dir_all(&folder);
    let began = Instant::now();
    let built = run_command(cargo(&["build", "--quiet"]).env("CARGO_TARGET_DIR", &folder));
    let took = began.elapsed();
    fs::remove_dir_all(&folder)?;
    built?;
    record("first-build", took)
}

/// Writes down how long something took, and how long the fixed build takes now.
pub(crate) fn record(name: &str, took: Duration) -> Result<()> {
    let folder = workspace::target().join("measured");
    fs::create_dir_all(&folder)?;
    let fixed = fixed_build()?;
    println!("{name} took {:.1} s; a fixed build takes {:.2} s", took.as_secs_f64(), fixed.as_secs_f64());
    fs::write(folder.join(name), format!("{} {}\n", took.as_secs_f64(), fixed.as_secs_f64()))?;
    Ok(())
}

/// Compiles the same source twice, and returns the shorter time.
fn fixed_build() -> Result<Duration> {
    let folder = workspace::target().join("measured/fixed-build");
    fs::create_dir_all(&folder)?;
    let (source, program) = (folder.join("fixed.rs"), folder.join("fixed"));
    fs::write(&source, fixed_source())?;
    let mut took = Duration::MAX;
    for _ in 0..2 {
        let began = Instant::now();
        let options = ["--edition", "2024", "-C", "opt-level=0", "-o"];
        quiet(command("rustc", &options).arg(&program).arg(&source))?;
        took = took.min(began.elapsed());
    }
    fs::remove_dir_all(&folder)?;
    Ok(took)
}

/// A program of many generic functions. Each calls the one before, for two types.
fn fixed_source() -> String {
    let mut source =
        "use std::ops::{Add, Mul};\nfn f0<T: Copy>(x: T, _: &mut Vec<T>) -> T { x }\n".to_owned();
    for number in 1..FUNCTIONS {
        let before = number - 1;
        writeln!(
            source,
            "fn f{number}<T: Copy + Add<Output = T> + Mul<Output = T> + PartialOrd>(x: T, seen: &mut Vec<T>) -> T {{\n    \
             if seen.iter().any(|y| *y > x) {{ seen.push(x * x) }}\n    f{before}(x + x, seen) + x\n}}"
        )
        .expect("a string takes everything");
    }
    let last = FUNCTIONS - 1;
    writeln!(source, "fn main() {{ f{last}(0u64, &mut vec![]); f{last}(0f64, &mut vec![]); }}")
        .expect("a string takes everything");
    source
}
