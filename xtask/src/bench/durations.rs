//! Records the durations of a clean build and of the tests in `target/measured`, for `berth-bench all`. Each
//! is stored with the duration of a reference build by the same compiler, so that their ratio is mostly
//! independent of the host.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::command::{cargo, command, quiet, run as run_command};
use crate::workspace;

/// Number of four-line functions in the reference build.
const FUNCTIONS: usize = 1_000;

/// Times a clean build, as described in the README, in an empty target directory. Dependencies are fetched
/// beforehand to exclude network time.
pub(crate) fn measure_first_build() -> Result<()> {
    run_command(&mut cargo(&["fetch", "--locked"]))?;
    let dir = workspace::target().join("first-build");

    // The directory exists only if an earlier measurement was interrupted.
    let _ = fs::remove_dir_all(&dir);

    let started = Instant::now();
    let built = run_command(cargo(&["build", "--quiet", "--bin", "berth"]).env("CARGO_TARGET_DIR", &dir));
    let elapsed = started.elapsed();

    // Free the disk space even if the build has failed.
    fs::remove_dir_all(&dir)?;
    built?;
    record("first-build", elapsed)
}

/// Records a duration together with a fresh measurement of the reference build.
pub(crate) fn record(name: &str, elapsed: Duration) -> Result<()> {
    let dir = workspace::target().join("measured");
    fs::create_dir_all(&dir)?;

    let reference = reference_build()?;
    println!(
        "{name} took {:.1} s; the reference build takes {:.2} s",
        elapsed.as_secs_f64(),
        reference.as_secs_f64()
    );
    fs::write(dir.join(name), format!("{} {}\n", elapsed.as_secs_f64(), reference.as_secs_f64()))?;
    Ok(())
}

/// Compiles the reference source twice and returns the shorter time.
fn reference_build() -> Result<Duration> {
    let dir = workspace::target().join("measured/fixed-build");
    fs::create_dir_all(&dir)?;
    let source = dir.join("fixed.rs");
    let program = dir.join("fixed");
    fs::write(&source, reference_source())?;

    let mut shortest = Duration::MAX;
    for _ in 0..2 {
        let started = Instant::now();
        let options = ["--edition", "2024", "-C", "opt-level=0", "-o"];
        quiet(command("rustc", &options).arg(&program).arg(&source))?;
        shortest = shortest.min(started.elapsed());
    }

    fs::remove_dir_all(&dir)?;
    Ok(shortest)
}

/// Generates a chain of generic functions, instantiated for two types.
fn reference_source() -> String {
    let mut source =
        "use std::ops::{Add, Mul};\nfn f0<T: Copy>(x: T, _: &mut Vec<T>) -> T { x }\n".to_owned();
    for number in 1..FUNCTIONS {
        let previous = number - 1;
        writeln!(
            source,
            "fn f{number}<T: Copy + Add<Output = T> + Mul<Output = T> + PartialOrd>(x: T, seen: &mut Vec<T>) -> T {{\n    \
             if seen.iter().any(|y| *y > x) {{ seen.push(x * x) }}\n    f{previous}(x + x, seen) + x\n}}"
        )
        .expect("writing to a string cannot fail");
    }

    let last = FUNCTIONS - 1;
    writeln!(source, "fn main() {{ f{last}(0u64, &mut vec![]); f{last}(0f64, &mut vec![]); }}")
        .expect("writing to a string cannot fail");
    source
}
