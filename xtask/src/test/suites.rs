//! The test suites and their steps.
//!
//! Every Rust test belongs to exactly one step. A step with filters claims the matching tests, a step without
//! filters runs the rest of its executable, and [`Action::CrateTests`] runs all executables that no step
//! lists. New tests therefore run without being registered here.

use anyhow::Result;

use super::{Context, alerts, layers, node, python};
use crate::command::{cargo, run};
use crate::setup::Prerequisite::{self, *};
use crate::setup::STORES;
use crate::{connect, dist, guest};

pub(super) const DEFAULT: &str = "default";

#[derive(Debug)]
pub(super) struct Suite {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) steps: &'static [Step],
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    /// The step is skipped unless all of these are available.
    pub(super) needs: &'static [Prerequisite],
    pub(super) action: Action,
}

#[derive(Debug)]
pub(super) enum Action {
    /// A check that does not need the test executables, and runs before they are built.
    Lint(fn(&Context) -> Result<()>),
    /// All test executables that no [`Action::Tests`] step lists.
    CrateTests,
    /// Runs the tests of a Cargo test target that match one of the libtest `filters`. If there are no
    /// filters, runs all of the target's tests that no other step selects.
    Tests { target: &'static str, filters: &'static [&'static str] },
    /// A custom step that runs after the build.
    Other(fn(&Context) -> Result<()>),
}

const fn lint(name: &'static str, needs: &'static [Prerequisite], check: fn(&Context) -> Result<()>) -> Step {
    Step { name, needs, action: Action::Lint(check) }
}

const fn tests(
    name: &'static str,
    needs: &'static [Prerequisite],
    target: &'static str,
    filters: &'static [&'static str],
) -> Step {
    Step { name, needs, action: Action::Tests { target, filters } }
}

const fn other(name: &'static str, needs: &'static [Prerequisite], work: fn(&Context) -> Result<()>) -> Step {
    Step { name, needs, action: Action::Other(work) }
}

/// The cluster tests that run by default. They check that no work is lost or duplicated under `kill -9`, and
/// that no tenant sees another's data.
const CORE_CLUSTER_TESTS: &[&str] = &[
    "failover::word_count::",
    "failover::submissions::",
    "failover::schedules::",
    "failover::agent_restart::",
    "security::access::",
    "cli::command_line::",
    "cli::dev::",
    "jobs::retries::",
    "upgrade::next_release::",
];

const CORE_CONNECTOR_TESTS: &[&str] = &[
    "connectors::conformance::custom",
    "connectors::conformance::mongodb",
    "connectors::mongodb::",
    "connectors::parquet::",
    "connectors::protocol::",
];

pub(super) const SUITES: &[Suite] = &[
    Suite {
        name: DEFAULT,
        about: "lints, unit and crate tests, a short simulation, core cluster tests, smoke tests of real components",
        steps: &[
            lint("fmt", &[], |_| run(&mut cargo(&["fmt", "--all", "--", "--check"]))),
            lint("layers", &[], |_| layers::check()),
            lint("clippy", &[], |_| {
                run(&mut cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))
            }),
            Step { name: "crate tests", needs: &[], action: Action::CrateTests },
            tests("exec executor", &[], "exec", &[]),
            tests("short simulation", &[], "simulation", &[]),
            tests("core cluster tests", &[], "cluster", CORE_CLUSTER_TESTS),
            tests("smoke: Docker", &[Docker], "cluster", &["docker::containers::"]),
            tests("smoke: PostgreSQL", &[Postgres], "cluster", &["table_transfer_is_atomic"]),
            tests("smoke: Azurite", &[Azurite], "integration", &["verifies_blob_uploads_and_downloads"]),
            other("smoke: Chromium", &[Chromium], |context| node::test_web_ui(context, "smoke.js")),
            other("smoke: Python wheel", &[Python], python::test_guide),
        ],
    },
    Suite {
        name: "remote",
        about: "remote jobs against Livy with Spark, YARN and scripted HTTP services, and transfers with HDFS",
        steps: &[tests("remote", &[Livy, Postgres, Spark, Yarn], "integration", &["remote::"])],
    },
    Suite {
        name: "search",
        about: "transfers with Elasticsearch, OpenSearch and Solr",
        steps: &[
            tests(
                "search: berth-transfer",
                &[Elasticsearch, OpenSearch, Solr, Postgres],
                "integration",
                &["search::"],
            ),
            tests(
                "search: through a cluster",
                &[OpenSearch, Postgres, Azurite],
                "cluster",
                &["search_example"],
            ),
        ],
    },
    Suite {
        name: "mongodb",
        about: "berth-connect with only MongoDB and Parquet, and the connector protocol",
        steps: &[
            other("mongodb: berth-connect", &[], |_| connect::build_core()),
            tests(
                "mongodb: transfers",
                &[MongoDb, Postgres, ConnectorClients],
                "integration",
                CORE_CONNECTOR_TESTS,
            ),
        ],
    },
    Suite {
        name: "connectors",
        about: "berth-connect with all drivers: lints, unit tests and the remaining tests with real servers",
        steps: &[
            lint("connectors: lints", &[], |_| connect::lint()),
            other("connectors: berth-connect", &[], |_| connect::build_and_test()),
            tests(
                "connectors: transfers",
                &[Cassandra, MockMssql, MongoDb, Kafka, Postgres, MariaDb, OpenSearch, ConnectorClients],
                "integration",
                &["connectors::"],
            ),
            tests("connectors: through a cluster", &[Postgres], "cluster", &["bundled_connector"]),
            tests(
                "connectors: text pipeline",
                &[Azurite, MongoDb, Postgres, Solr, Elasticsearch, ConnectorClients],
                "cluster",
                &["stores::text_pipeline::"],
            ),
            tests(
                "connectors: SQL across sources",
                &[Cassandra, MariaDb, MongoDb, Postgres, ConnectorClients, Uv],
                "cluster",
                &["stores::report::"],
            ),
        ],
    },
    Suite {
        name: "stores",
        about: "transfers against PostgreSQL, MariaDB, Azurite, SeaweedFS, fake-gcs-server and OpenSSH",
        steps: &[
            tests("stores: berth-transfer", STORES, "integration", &[]),
            tests("stores: through a cluster", STORES, "cluster", &["stores::"]),
        ],
    },
    Suite {
        name: "cluster",
        about: "the remaining tests with real server and agent processes",
        steps: &[tests("cluster", &[], "cluster", &[])],
    },
    Suite {
        name: "service-examples",
        about: "the examples of services: a web application, an OpenSearch cluster and Spark",
        steps: &[tests(
            "service-examples",
            &[ServiceTools, OpenSearch, Spark, Uv],
            "cluster",
            &["services::examples::"],
        )],
    },
    Suite {
        name: "databases",
        about: "PostgreSQL with Patroni under faults and write load, and MariaDB, with their backups",
        steps: &[tests(
            "databases",
            &[ServiceTools, Postgres, Patroni, MariaDb, MariaDbClients, Azurite],
            "cluster",
            &["services::databases::"],
        )],
    },
    Suite {
        name: "services",
        about: "services on six simulated hosts, with wrk, Docker, tcpdump and Prometheus",
        steps: &[tests("services", &[ServiceTools, Docker, Prometheus], "cluster", &["services::"])],
    },
    Suite {
        name: "simulation",
        about: "the deterministic simulation with many seeds and injected bugs, in an optimized build",
        steps: &[
            other("raft seeds", &[], super::test_raft_seeds),
            other("simulation", &[], super::test_simulation),
        ],
    },
    Suite {
        name: "docker",
        about: "the Docker executor against a real engine",
        steps: &[tests("docker", &[Docker], "docker", &[])],
    },
    Suite {
        name: "upgrade",
        about: "a rolling upgrade to a patched next release, and archived data directories",
        steps: &[tests("upgrade", &[], "cluster", &["upgrade::"])],
    },
    Suite {
        name: "cgroup-v2",
        about: "the exec executor in a QEMU guest that has only cgroup v2",
        steps: &[other("cgroup-v2", &[Qemu], |_| guest::run_tests())],
    },
    Suite {
        name: "web",
        about: "the web UI in Chromium, the REST API, and single sign-on",
        steps: &[
            tests("single sign-on", &[OidcProvider], "sso", &[]),
            other("web", &[Chromium, OidcProvider], |context| node::test_web_ui(context, "suite.js")),
        ],
    },
    Suite {
        name: "python",
        about: "`python` tasks with uv, and the Python SDK: lints, types and tests of the installed wheel",
        steps: &[
            tests("python environments", &[Uv], "exec", &["python::"]),
            tests("python job files", &[Uv], "cluster", &["cli::interpreter::"]),
            other("python", &[Python, Uv], python::test_sdk),
        ],
    },
    Suite {
        name: "docs",
        about: "rustdoc without warnings, doctests, and the Prometheus alerts with their runbooks",
        steps: &[
            lint("alerts", &[Promtool], alerts::test),
            lint("rustdoc", &[], |_| {
                run(cargo(&["doc", "--workspace", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"))
            }),
            other("doctests", &[], |_| run(&mut cargo(&["test", "--workspace", "--doc"]))),
        ],
    },
    Suite {
        name: "airflow",
        about: "the Airflow operator in a real Airflow",
        steps: &[other("airflow", &[Python], python::test_airflow)],
    },
    Suite {
        name: "sdk-examples",
        about: "the Go and TypeScript examples",
        steps: &[other("sdk-examples", &[GoAndNode], node::test_sdk_examples)],
    },
    Suite {
        name: "images",
        about: "builds the example images and runs the jobs that use them",
        steps: &[tests("images", &[Docker], "cluster", &["docker::example_images::"])],
    },
    Suite {
        name: "packages",
        about: "a release build, installed from each package in Docker and on a clean Debian",
        steps: &[lint("packages", &[PackagingTools, Docker], |context| {
            dist::build_and_test(&context.variables)
        })],
    },
];

/// Returns the steps that run Rust tests, with their targets and filters, in order of precedence.
fn claims() -> impl Iterator<Item = (&'static Step, &'static str, &'static [&'static str])> {
    SUITES.iter().flat_map(|suite| suite.steps).filter_map(|step| match step.action {
        Action::Tests { target, filters } => Some((step, target, filters)),
        Action::Lint(_) | Action::CrateTests | Action::Other(_) => None,
    })
}

pub(super) fn is_claimed(target: &str) -> bool {
    claims().any(|(_, claimed, _)| claimed == target)
}

/// Returns the filters for tests that `step` must skip because another step runs them. If filters overlap,
/// the earlier step wins.
pub(super) fn skipped_filters(step: &Step) -> Vec<&'static str> {
    let Action::Tests { target, filters } = step.action else { return Vec::new() };
    let others = claims().take_while(|(other, ..)| filters.is_empty() || other.name != step.name);
    others.filter(|(_, claimed, _)| *claimed == target).flat_map(|(.., filters)| filters).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the steps that would run a test, following libtest's rules for filters and `--skip`.
    fn steps_for(target: &str, test: &str) -> Vec<&'static str> {
        let matches = |filters: &[&str]| filters.iter().any(|filter| test.contains(filter));
        claims()
            .filter(|(_, claimed, filters)| *claimed == target && (filters.is_empty() || matches(filters)))
            .filter(|(step, ..)| !matches(&skipped_filters(step)))
            .map(|(step, ..)| step.name)
            .collect()
    }

    #[test]
    fn every_test_runs_in_exactly_one_step() {
        for (_, target, filters) in claims() {
            for test in filters.iter().chain(&["a_test_that_was_just_added"]) {
                assert_eq!(steps_for(target, test).len(), 1, "{target}: {test}");
            }
        }
        assert_eq!(steps_for("cluster", "stores::table_transfer_is_atomic"), ["smoke: PostgreSQL"]);
    }

    #[test]
    fn contributor_guide_lists_every_suite() {
        for Suite { name, .. } in SUITES {
            assert!(include_str!("../../../CONTRIBUTING.md").contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
