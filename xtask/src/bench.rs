//! `cargo xtask bench` and `cargo xtask sim`: build and run the benchmarks and the simulator.

pub(crate) mod durations;

use std::process::Command;

use anyhow::{Result, bail, ensure};

use crate::command::{cargo, program, run as run_command};
use crate::host::Host;
use crate::setup::{Environment, Lifetime, Prerequisite};
use crate::{connect, workspace};

const BENCHMARKS: [&str; 17] = [
    "all",
    "array",
    "group",
    "cluster",
    "transfers",
    "failover",
    "fires",
    "footprint",
    "launch",
    "log",
    "placement",
    "proxy",
    "python",
    "lineage",
    "search",
    "state",
    "time",
];

/// Cargo arguments that optimize the crates where the simulation spends most of its time.
pub(crate) const SIMULATION_PROFILE: [&str; 2] = ["--config", ".cargo/simulation.toml"];

pub(crate) fn run(arguments: &[&str]) -> Result<()> {
    let name = match arguments.first() {
        Some(name) if BENCHMARKS.contains(name) => *name,
        Some(name) => bail!("unknown benchmark `{name}`; choose one of {}", BENCHMARKS.join(", ")),
        None => bail!("specify a benchmark: {}", BENCHMARKS.join(", ")),
    };
    if name == "failover" {
        return match arguments[1..] {
            [] => measure_failover("long"),
            ["--short"] => measure_failover("default"),
            _ => bail!("the only option of the benchmark `failover` is --short"),
        };
    }
    let (build, arguments): (Vec<&str>, Vec<&str>) =
        arguments.iter().partition(|argument| name == "all" && **argument == "--build");
    if !build.is_empty() {
        durations::measure_first_build()?;
    }
    let mut environment = Environment::new(Host::detect(false), Lifetime::Scoped);
    if ["all", "transfers"].contains(&name) {
        environment.provide_available(&[
            Prerequisite::Azurite,
            Prerequisite::Postgres,
            Prerequisite::Rclone,
            Prerequisite::MongoDb,
            Prerequisite::ConnectorClients,
        ])?;
        connect::build_release()?;
    }
    if ["all", "proxy"].contains(&name) {
        environment.provide_available(&[Prerequisite::Wrk, Prerequisite::Haproxy])?;
    }
    // The benchmarks start real servers and agents.
    let binaries = ["berth", "berth-transfer", "berth-search", "berth-bench"].map(|name| ["--bin", name]);
    run_command(build_command().arg("--release").args(binaries.as_flattened()))?;
    run_command(
        program(&workspace::target().join("release/berth-bench")).args(arguments).envs(environment.variables),
    )
}

/// This benchmark is part of the cluster tests, because it needs their simulated hosts.
fn measure_failover(size: &str) -> Result<()> {
    use Prerequisite::{Etcd, Patroni, Postgres, ServiceTools, SystemTools};
    let mut environment = Environment::new(Host::detect(false), Lifetime::Scoped);
    ensure!(environment.host.is_root, "cannot create network namespaces; run this benchmark as root");
    for prerequisite in [SystemTools, ServiceTools, Postgres, Patroni, Etcd] {
        environment.provide(prerequisite)?;
    }
    let mut test = cargo(&["test", "--workspace", "--test", "cluster", "services::databases::benchmark::"]);
    test.env("BERTH_TEST_SIZE", size);
    run_command(test.args(["--", "--ignored", "--nocapture", "--test-threads=1"]).envs(environment.variables))
}

pub(crate) fn simulate(arguments: &[&str]) -> Result<()> {
    // `--examples` enables the features of dev-dependencies, so the simulation suite's build is reused.
    run_command(build_command().args(SIMULATION_PROFILE).args(["--examples", "--bin", "sim"]))?;
    run_command(program(&workspace::target().join("debug/sim")).args(arguments))
}

/// Returns a build command that uses workspace-wide features, so that each library is compiled once for all
/// binaries.
fn build_command() -> Command {
    cargo(&["build", "--workspace"])
}
