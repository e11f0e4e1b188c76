//! `cargo xtask bench` and `cargo xtask sim`: build and run the benchmarks and the simulator.

pub(crate) mod durations;

use anyhow::{Result, bail, ensure};

use crate::command::{cargo, program, run as run_command};
use crate::dist::{self, binaries};
use crate::host::Host;
use crate::setup::{Environment, Lifetime, Prerequisite};
use crate::workspace;

const BENCHMARKS: [&str; 23] = [
    "all",
    "array",
    "backups",
    "group",
    "growth",
    "cluster",
    "container",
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
    "soak",
    "state",
    "tenants",
    "time",
    "trace",
];

/// Cargo arguments that optimize the crates where the simulation spends most of its time.
pub(crate) const SIMULATION_PROFILE: [&str; 2] = ["--config", ".cargo/simulation.toml"];

pub(crate) fn run(arguments: &[&str], host: Host) -> Result<()> {
    let name = match arguments.first() {
        Some(name) if BENCHMARKS.contains(name) => *name,
        Some(name) => bail!("unknown benchmark `{name}`; choose one of {}", BENCHMARKS.join(", ")),
        None => bail!("specify a benchmark: {}", BENCHMARKS.join(", ")),
    };

    if name == "trace" {
        return run_optimized("berth-trace", &arguments[1..]);
    }
    if name == "failover" {
        return match arguments[1..] {
            [] => measure_failover("long", host),
            ["--short"] => measure_failover("default", host),
            _ => bail!("the only option of the benchmark `failover` is --short"),
        };
    }
    run_release_build(name, arguments, host)
}

/// Builds the release programs that a benchmark needs, and passes `arguments` to `berth-bench`.
fn run_release_build(name: &str, arguments: &[&str], host: Host) -> Result<()> {
    // `all --build` also times a clean build, which `berth-bench` does not do itself.
    let (build, arguments): (Vec<&str>, Vec<&str>) =
        arguments.iter().partition(|argument| name == "all" && **argument == "--build");
    if !build.is_empty() {
        durations::measure_first_build()?;
    }

    let mut environment = Environment::new(host, Lifetime::Scoped);
    dist::require(&environment.host, false)?;
    let mut programs = [&binaries::MAIN[..], &["berth-bench"]].concat();
    if ["all", "transfers"].contains(&name) {
        environment.provide_available(&[
            Prerequisite::Azurite,
            Prerequisite::Postgres,
            Prerequisite::Rclone,
            Prerequisite::MongoDb,
            Prerequisite::ConnectorClients,
        ])?;
        programs.push(binaries::CONNECT);
    }
    if ["all", "transfers", "backups"].contains(&name) {
        environment.provide_available(&[Prerequisite::Restic])?;
    }
    if ["all", "proxy"].contains(&name) {
        environment.provide_available(&[Prerequisite::Wrk, Prerequisite::Haproxy])?;
    }

    // The benchmarks start real servers and agents, from the same binaries that `cargo xtask dist` packages.
    let built = binaries::build("release", &programs)?;
    let dir = workspace::fresh_dir("bench")?;
    programs.iter().try_for_each(|name| binaries::split(name, &built, &dir, &dir))?;
    run_command(program(&dir.join("berth-bench")).args(arguments).envs(environment.variables))
}

/// This benchmark is part of the cluster tests, because it needs their simulated hosts.
fn measure_failover(size: &str, host: Host) -> Result<()> {
    use Prerequisite::{Etcd, Patroni, Postgres, ServiceTools, SystemTools};
    let mut environment = Environment::new(host, Lifetime::Scoped);
    ensure!(environment.host.is_root, "cannot create network namespaces; run this benchmark as root");
    for prerequisite in [SystemTools, ServiceTools, Postgres, Patroni, Etcd] {
        environment.provide(prerequisite)?;
    }

    let mut test = cargo(&["test", "--workspace", "--test", "cluster", "services::databases::benchmark::"]);
    test.env("BERTH_TEST_SIZE", size);
    run_command(test.args(["--", "--ignored", "--nocapture", "--test-threads=1"]).envs(environment.variables))
}

pub(crate) fn simulate(arguments: &[&str]) -> Result<()> {
    run_optimized("sim", arguments)
}

/// Builds and runs a program that works in simulated time, and therefore needs no release build.
fn run_optimized(name: &str, arguments: &[&str]) -> Result<()> {
    run_command(cargo(&["build", "--workspace", "--bin", name]).args(SIMULATION_PROFILE))?;
    run_command(program(&workspace::target().join("debug").join(name)).args(arguments))
}
