//! The test suites and their steps.
//!
//! Every Rust test belongs to exactly one step. A step with filters claims the matching tests, a step without
//! filters runs the rest of its executable, and [`Action::CrateTests`] runs the rest of all other
//! executables. New tests therefore run without being registered here.

use std::env;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::{alerts, counts, node, python, simulation};
use crate::command::{cargo, run};
use crate::setup::Prerequisite::{self, *};
use crate::setup::STORES;
use crate::{client, connect, dist, guest};

pub(super) const DEFAULT: &str = "default";

#[derive(Debug)]
pub(super) struct Suite {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) steps: &'static [Step],
}

#[derive(Debug)]
pub(super) struct Step {
    /// Unique among the steps of all suites.
    pub(super) name: &'static str,
    /// About how long the step takes on two cores, including what it compiles itself. This determines the order of the steps
    /// and their timeouts.
    pub(super) minutes: u64,
    /// The step is skipped unless all of these are available.
    pub(super) needs: &'static [Prerequisite],
    pub(super) action: Action,
    pub(super) sharing: Sharing,
}

/// What may run while a test of a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sharing {
    /// Any other test.
    Shared,
    /// Only other tests of the same step, because it saturates the CPUs, depends on timing or holds a lock for long.
    Exclusive,
    /// Nothing. Each test runs several clustered servers, which lose their leaders if they wait too long for a CPU.
    Serial,
}

#[derive(Debug)]
pub(super) enum Action {
    /// All tests that no [`Action::Tests`] step selects.
    CrateTests,
    /// Runs the tests of a Cargo test target that match one of the libtest `filters`. If there are no
    /// filters, runs all of the target's tests that no other step selects.
    Tests { target: &'static str, filters: &'static [&'static str] },
    /// A function that needs the workspace's binaries or test executables.
    Custom(fn() -> Result<()>),
    /// A function that needs neither.
    Standalone(fn() -> Result<()>),
}

impl Step {
    const fn new(name: &'static str, minutes: u64, needs: &'static [Prerequisite], action: Action) -> Step {
        Step { name, minutes, needs, action, sharing: Sharing::Shared }
    }

    pub(super) const fn exclusive(self) -> Step {
        Step { sharing: Sharing::Exclusive, ..self }
    }

    const fn serial(self) -> Step {
        Step { sharing: Sharing::Serial, ..self }
    }

    /// Returns the time after which a job of this step is considered hung. It allows for a much slower host.
    pub(super) fn timeout(&self) -> Duration {
        const GRACE_MINUTES: u64 = 10;
        const MAX_SLOWDOWN: u64 = 4;

        Duration::from_mins(GRACE_MINUTES + MAX_SLOWDOWN * self.minutes)
    }
}

/// Returns a step that runs those tests of the Cargo test target `target` whose names contain one of
/// `filters`.
const fn tests(
    name: &'static str,
    minutes: u64,
    needs: &'static [Prerequisite],
    target: &'static str,
    filters: &'static [&'static str],
) -> Step {
    Step::new(name, minutes, needs, Action::Tests { target, filters })
}

const fn custom(
    name: &'static str,
    minutes: u64,
    needs: &'static [Prerequisite],
    work: fn() -> Result<()>,
) -> Step {
    Step::new(name, minutes, needs, Action::Custom(work))
}

pub(super) const fn standalone(
    name: &'static str,
    minutes: u64,
    needs: &'static [Prerequisite],
    work: fn() -> Result<()>,
) -> Step {
    Step::new(name, minutes, needs, Action::Standalone(work))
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

/// All suites. The number after a step's name is its [duration in minutes](Step::minutes).
pub(super) const SUITES: &[Suite] = &[
    Suite {
        name: DEFAULT,
        about: "unit and crate tests, a short simulation, core cluster tests, allocation counts, smoke tests of real components",
        steps: &[
            Step::new("crate tests", 5, &[], Action::CrateTests),
            tests("exec executor", 2, &[], "exec", &[]),
            tests("short simulation", 3, &[], "simulation", &[]),
            tests("core cluster tests", 4, &[], "cluster", CORE_CLUSTER_TESTS),
            custom("counts: allocations", 1, &[], counts::test_allocations),
            tests("smoke: Docker", 1, &[Docker], "cluster", &["docker::containers::"]),
            tests("smoke: PostgreSQL", 1, &[Postgres], "cluster", &["table_transfer_is_atomic"]),
            tests("smoke: Azurite", 1, &[Azurite], "integration", &["verifies_blob_uploads_and_downloads"]),
            custom("smoke: Chromium", 1, &[Chromium], || node::test_web_ui("smoke.js")),
            custom("smoke: Python wheel", 2, &[Python], python::test_guide),
        ],
    },
    Suite {
        name: "exhaustive",
        about: "the slowest property tests, fuzz targets and tests with large inputs",
        steps: &[
            tests(
                "exhaustive: state machine",
                3,
                &[],
                "berth_state",
                &[
                    "apply::tests::cascades::",
                    "apply::tests::random::",
                    "apply::tests::erasure::erasures_among_random_commands_finish",
                    "lineage::tests::random::",
                    "recovery::tests::recovered_successes_never_rerun",
                    "runs::tests::admission::model::",
                    "runs::tests::flow::graphs::random_graph_matches_model",
                    "runs::tests::flow::model::",
                    "store::shares::tests::finished_runs_of_one_child",
                ],
            ),
            tests(
                "exhaustive: planner",
                2,
                &[],
                "berth_planner",
                &[
                    "placement::tests::planner::incremental_planner_matches_fresh_one",
                    "placement::tests::planner::events_can_be_observed_late_in_batches",
                    "placement::tests::random::",
                    "placement::tests::week::",
                    "placement::tests::weights::",
                ],
            ),
            tests(
                "exhaustive: Raft",
                1,
                &[],
                "berth_raft",
                &["acknowledged_writes_survive_crashes_loss_and_partitions"],
            ),
            tests("exhaustive: diverged servers", 1, &[], "server", &["three_servers::diverged_"]),
            tests(
                "exhaustive: fuzz targets",
                1,
                &[],
                "fuzz",
                &["extreme_commands_keep_the_state_consistent", "parser_accepts_what_the_server_accepts"],
            ),
            tests(
                "exhaustive: spec parser",
                1,
                &[],
                "properties",
                &[
                    "mutated_input_never_panics",
                    "rejects_malicious_input_quickly",
                    "canonical_yaml_round_trips",
                ],
            ),
            tests("exhaustive: calendars", 1, &[], "clocks", &["exception_excludes_exactly_its_own_times"]),
            tests(
                "exhaustive: search index",
                1,
                &[],
                "equal",
                &[
                    "index_recovers_from_kills_corruption_and_deletions",
                    "index_matches_full_scan_for_all_term_pairs",
                ],
            ),
            tests(
                "exhaustive: simulation",
                2,
                &[],
                "simulation",
                &[
                    "coverage::",
                    "attempts_continue_after_the_servers_were_cut_off_from_all_nodes",
                    "elects_and_commits_in_batches_with_slow_disks",
                    "erasures_reach_all_nodes_under_faults",
                    "invariants_hold_on_all_seeds",
                    "services_stay_within_their_budget_and_recover",
                    "switchovers_lose_nothing",
                    "fences_late_reports_of_replaced_agents_without_loss",
                ],
            ),
        ],
    },
    Suite {
        name: "remote",
        about: "remote jobs against Livy with Spark, YARN and scripted HTTP services, and transfers with HDFS",
        steps: &[tests("remote", 5, &[Livy, Postgres, Spark, Yarn], "integration", &["remote::"])],
    },
    Suite {
        name: "search",
        about: "transfers with Elasticsearch, OpenSearch and Solr",
        steps: &[
            tests(
                "search: berth-transfer",
                7,
                &[Elasticsearch, OpenSearch, Solr, Postgres],
                "integration",
                &["search::"],
            ),
            tests(
                "search: through a cluster",
                2,
                &[OpenSearch, Postgres, Azurite],
                "cluster",
                &["search_example"],
            ),
        ],
    },
    Suite {
        name: "mongodb",
        about: "transfers with MongoDB and Parquet, and the connector protocol",
        steps: &[tests(
            "mongodb: transfers",
            4,
            &[Connect, MongoDb, Postgres, ConnectorClients],
            "integration",
            CORE_CONNECTOR_TESTS,
        )],
    },
    Suite {
        name: "connectors",
        about: "the unit tests of berth-connect, and its remaining drivers with real servers",
        steps: &[
            standalone("connectors: small build", 4, &[Connect], connect::check_small_build).exclusive(),
            standalone("connectors: unit tests", 2, &[Connect], connect::run_unit_tests).exclusive(),
            tests(
                "connectors: transfers",
                10,
                &[
                    Connect,
                    Cassandra,
                    MockMssql,
                    MongoDb,
                    Kafka,
                    Postgres,
                    MariaDb,
                    OpenSearch,
                    Solr,
                    ConnectorClients,
                ],
                "integration",
                &["connectors::"],
            ),
            tests(
                "connectors: matrix",
                8,
                &[
                    Connect,
                    Azurite,
                    Cassandra,
                    MongoDb,
                    Kafka,
                    Postgres,
                    MariaDb,
                    OpenSearch,
                    Solr,
                    ConnectorClients,
                ],
                "integration",
                &["matrix::"],
            )
            .exclusive(),
            tests(
                "connectors: through a cluster",
                1,
                &[Connect, Postgres],
                "cluster",
                &["bundled_connector"],
            ),
            tests(
                "connectors: text pipeline",
                3,
                &[Connect, Azurite, MongoDb, Postgres, Solr, Elasticsearch, ConnectorClients],
                "cluster",
                &["stores::text_pipeline::"],
            ),
            tests(
                "connectors: SQL across sources",
                2,
                &[Connect, Cassandra, MariaDb, MongoDb, Postgres, ConnectorClients, Uv],
                "cluster",
                &["stores::report::"],
            ),
        ],
    },
    Suite {
        name: "mysql",
        about: "the table tests with MySQL in place of MariaDB",
        steps: &[tests("mysql", 6, &[Mysql, Postgres, StoreTools], "integration", &["tables::on_mysql::"])],
    },
    Suite {
        name: "stores",
        about: "transfers against PostgreSQL, MariaDB, Azurite, SeaweedFS, fake-gcs-server and OpenSSH",
        steps: &[
            tests("stores: berth-transfer", 8, STORES, "integration", &[]),
            tests("stores: through a cluster", 4, STORES, "cluster", &["stores::"]),
        ],
    },
    Suite {
        name: "vault",
        about: "secrets that are references, against Vault and a stand-in for Azure Key Vault",
        steps: &[tests("vault", 3, &[Vault], "cluster", &["secret_references::"])],
    },
    Suite {
        name: "sweep",
        about: "fails every file system call of a node in turn, while jobs run and while the agent restarts",
        steps: &[tests("sweep", 60, &[ServiceTools, Uv], "cluster", &["faults::sweep::all_sites"]).serial()],
    },
    Suite {
        name: "faults",
        about: "a sample of the sweep, and chosen calls whose failure risks a wrong result",
        steps: &[tests("faults", 4, &[ServiceTools, Uv], "cluster", &["faults::sweep::", "faults::cases::"])
            .exclusive()],
    },
    Suite {
        name: "cluster",
        about: "the remaining tests with real server and agent processes",
        steps: &[tests("cluster", 10, &[], "cluster", &[]).exclusive()],
    },
    Suite {
        name: "service-examples",
        about: "the examples of services: a web application, nginx, an OpenSearch cluster and Spark",
        steps: &[tests(
            "service-examples",
            5,
            &[ServiceTools, Nginx, OpenSearch, Spark, Uv],
            "cluster",
            &["services::examples::"],
        )
        .serial()],
    },
    Suite {
        name: "databases",
        about: "PostgreSQL with Patroni under faults and write load, and MariaDB, with their backups",
        steps: &[tests(
            "databases",
            10,
            &[ServiceTools, Postgres, Patroni, MariaDb, MariaDbClients, Azurite],
            "cluster",
            &["services::databases::"],
        )
        .serial()],
    },
    Suite {
        name: "services",
        about: "services on six simulated hosts, with wrk, Docker, tcpdump and Prometheus",
        steps: &[
            tests("services", 4, &[ServiceTools, Docker, Prometheus], "cluster", &["services::"]).exclusive()
        ],
    },
    Suite {
        name: "simulation",
        about: "the deterministic simulation in an optimized build: many fixed seeds, injected bugs, and fresh seeds",
        steps: &[
            custom("simulation: Raft seeds", 3, &[], simulation::test_raft_seeds),
            custom("simulation: random commands", 10, &[], simulation::test_random_commands),
            standalone("simulation: generated years", 5, &[], simulation::test_histories).exclusive(),
            standalone("simulation: generated clusters", 5, &[], simulation::test_clusters).exclusive(),
            standalone("simulation: fixed seeds", 30, &[], simulation::test_fixed_seeds).exclusive(),
            standalone("simulation: injected bugs", 5, &[], simulation::test_injected_bugs).exclusive(),
            standalone("simulation: fresh seeds", 4, &[], simulation::test_fresh_seeds).exclusive(),
        ],
    },
    Suite {
        name: "counts",
        about: "system calls and instructions per task, compared with a committed table",
        steps: &[
            custom("counts: system calls", 1, &[Strace], counts::test_system_calls).exclusive(),
            standalone("counts: instructions", 5, &[Cachegrind], counts::test_instructions).exclusive(),
        ],
    },
    Suite {
        name: "docker",
        about: "containers in the sandbox and on a real engine, compared with `docker run`",
        steps: &[
            tests("docker", 3, &[Docker], "docker", &[]).exclusive(),
            tests("kinds of images", 2, &[Docker, Nginx, Postgres], "cluster", &["docker::images::"])
                .exclusive(),
        ],
    },
    Suite {
        name: "hosts",
        about: "a new user's first jobs as root, as another user, in containers, and on unusual hosts",
        steps: &[tests("hosts", 2, &[Docker], "cluster", &["first_job::"])],
    },
    Suite {
        name: "releases",
        about: "what released builds have stored: data directories, backups, checkpoints, markers, uploads, specs and commands",
        steps: &[
            tests(
                "releases: transfers",
                2,
                &[Postgres, MariaDb, Azurite, StoreTools, BackupPython],
                "integration",
                &["releases::"],
            ),
            tests("releases: cluster", 3, &[SystemTools, Uv], "cluster", &["upgrade::releases::"])
                .exclusive(),
        ],
    },
    Suite {
        name: "upgrade",
        about: "a rolling upgrade to a patched next release",
        steps: &[tests("upgrade", 7, &[], "cluster", &["upgrade::"]).exclusive()],
    },
    Suite {
        name: "cgroup-v2",
        about: "the exec executor in a QEMU guest that has only cgroup v2",
        steps: &[custom("cgroup-v2", 5, &[Qemu], guest::run_tests).exclusive()],
    },
    Suite {
        name: "systemd",
        about: "a reboot of a QEMU guest that runs tasks under the packaged systemd units",
        steps: &[custom("systemd", 10, &[PackagingTools], guest::test_shutdown).exclusive()],
    },
    Suite {
        name: "web",
        about: "the web UI in Chromium, the REST API, and single sign-on",
        steps: &[
            tests("single sign-on", 1, &[OidcProvider], "sso", &[]),
            custom("web", 15, &[Chromium, OidcProvider], || node::test_web_ui("suite.js")),
        ],
    },
    Suite {
        name: "company",
        about: "a company's network: clients behind nginx, a mail server, and a cluster that reaches the internet only through Squid",
        steps: &[
            tests("company: proxy", 2, &[Squid, Uv], "cluster", &["company::"]),
            tests("company: mail", 2, &[Smtp], "cluster", &["jobs::messages::"]),
            custom("company: ingress", 2, &[Chromium, OidcProvider, Nginx], || {
                node::test_web_ui("ingress.js")
            }),
        ],
    },
    Suite {
        name: "python",
        about: "`python` tasks with uv, and the tests of the Python SDK's installed wheel",
        steps: &[
            tests("python environments", 2, &[Uv], "exec", &["python::"]),
            tests("python job files", 1, &[Uv], "cluster", &["cli::interpreter::"]),
            // The other steps that build the wheel would wait for this one's lock until they timed out.
            custom(
                "python",
                25,
                &[Python, NewestPython, OldestPython, Uv, Postgres, Nginx],
                python::test_sdk,
            )
            .exclusive(),
        ],
    },
    Suite {
        name: "docs",
        about: "rustdoc without warnings, doctests, and the Prometheus alerts with their runbooks",
        steps: &[
            standalone("alerts", 1, &[Promtool], alerts::test),
            standalone("rustdoc", 5, &[], || {
                run(cargo(&["doc", "--workspace", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"))
            })
            .exclusive(),
            custom("doctests", 2, &[], || run(&mut cargo(&["test", "--workspace", "--doc"]))).exclusive(),
        ],
    },
    Suite {
        name: "airflow",
        about: "the Airflow operator in a real Airflow",
        steps: &[custom("airflow", 5, &[Python], python::test_airflow)],
    },
    Suite {
        name: "sdk-examples",
        about: "stock gRPC clients (grpcurl, Go and Python), and the TypeScript example",
        steps: &[custom("sdk-examples", 5, &[GoAndNode, Grpcurl, Python], node::test_sdk_examples)],
    },
    Suite {
        name: "images",
        about: "the example images with their jobs, and generated images from standard tools",
        steps: &[
            tests("images", 6, &[Docker, Mmdebstrap], "cluster", &["docker::example_images::"]),
            tests("image tools", 5, &[Docker, ImageTools], "cluster", &["docker::image_tools::"]).exclusive(),
        ],
    },
    Suite {
        name: "client",
        about: "the client build: used with a real cluster on Linux, and type-checked for macOS; the published crates",
        steps: &[
            custom("client: Linux", 8, &[Python], client::test).exclusive(),
            standalone("client: macOS", 6, &[MacosTarget], client::check_for_macos).exclusive(),
            standalone("client: crates", 15, &[], client::package_crates).exclusive(),
        ],
    },
    Suite {
        name: "deploy",
        about: "the Compose file and the Helm chart on Docker and Kubernetes, while servers and agents are deleted",
        steps: &[custom("deploy", 12, &[Orchestrators], dist::deploy::test).exclusive()],
    },
    Suite {
        name: "rehearsal",
        about: "an hour of production on the release images: customers run the examples while an operator maintains the cluster",
        steps: &[standalone(
            "rehearsal",
            120,
            &[
                Orchestrators,
                Python,
                Postgres,
                MariaDb,
                MongoDb,
                Cassandra,
                Solr,
                Azurite,
                Rclone,
                ConnectorClients,
                BackupPython,
            ],
            dist::deploy::rehearse,
        )
        .exclusive()],
    },
    Suite {
        name: "packages",
        about: "a release build, installed from each package in Docker and on a clean Debian",
        steps: &[standalone("packages", 60, &[PackagingTools, Docker], dist::build_and_test).exclusive()],
    },
];

/// Returns whether a test may skip itself even where skips are failures, because xtask cannot provide what it needs on this host.
pub(super) fn is_impossible_on_this_host(test: &str) -> bool {
    // Only the freezer of cgroup v1 can make a process unkillable.
    if test.starts_with("stuck::") {
        return !Path::new("/sys/fs/cgroup/freezer").exists();
    }

    match test {
        // These servers are proprietary (`docs/design/row-transfers.md#sql-server-and-oracle`).
        "connectors::conformance::sql_server" => env::var_os("BERTH_TEST_MSSQL").is_none(),
        "connectors::conformance::oracle" => env::var_os("BERTH_TEST_ORACLE").is_none(),
        _ => false,
    }
}

pub(super) fn steps() -> impl Iterator<Item = &'static Step> {
    SUITES.iter().flat_map(|suite| suite.steps)
}

/// Returns the steps that run Rust tests, with their targets and filters, in order of precedence.
fn claims() -> impl Iterator<Item = (&'static Step, &'static str, &'static [&'static str])> {
    steps().filter_map(|step| match step.action {
        Action::Tests { target, filters } => Some((step, target, filters)),
        Action::CrateTests | Action::Custom(_) | Action::Standalone(_) => None,
    })
}

/// Returns whether a step runs the rest of this Cargo test target, so that [`Action::CrateTests`] runs none of it.
pub(super) fn is_claimed(target: &str) -> bool {
    claims().any(|(_, claimed, filters)| claimed == target && filters.is_empty())
}

/// Returns the filters of all steps for this Cargo test target.
pub(super) fn claimed_filters(target: &str) -> Vec<&'static str> {
    claims().filter(|(_, claimed, _)| *claimed == target).flat_map(|(.., filters)| filters).copied().collect()
}

/// Returns the filters for tests that `step` must skip because another step runs them. If filters overlap,
/// the earlier step wins.
pub(super) fn skipped_filters(step: &Step) -> Vec<&'static str> {
    let Action::Tests { target, filters } = step.action else { return Vec::new() };
    let takes_the_rest = filters.is_empty();

    let mut skipped = Vec::new();
    for (other, other_target, other_filters) in claims() {
        // A step without filters yields to later steps too.
        if other.name == step.name && !takes_the_rest {
            break;
        }
        if other_target == target {
            skipped.extend_from_slice(other_filters);
        }
    }
    skipped
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::test::file_name;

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
            let new_test = is_claimed(target).then_some(&"a_test_that_was_just_added");
            for test in filters.iter().chain(new_test) {
                assert_eq!(steps_for(target, test).len(), 1, "{target}: {test}");
            }
        }
        assert_eq!(steps_for("cluster", "stores::table_transfer_is_atomic"), ["smoke: PostgreSQL"]);
    }

    #[test]
    fn step_names_are_unique() {
        let names: BTreeSet<String> = steps().map(|step| file_name(step.name)).collect();
        assert_eq!(names.len(), steps().count());
    }

    /// Returns the words between `start` and `end`.
    fn list<'a>(text: &'a str, start: &str, end: char) -> BTreeSet<&'a str> {
        let (_, rest) = text.split_once(start).unwrap();
        let (list, _) = rest.split_once(end).unwrap();
        list.split([',', ' ', '\n']).filter(|word| !word.is_empty()).collect()
    }

    #[test]
    fn github_workflow_runs_every_suite() {
        let matrix = list(include_str!("../../../.github/workflows/ci.yml"), "suite: [", ']');
        assert_eq!(matrix, SUITES.iter().map(|suite| suite.name).collect());
    }

    #[test]
    fn contributor_guide_lists_every_suite_and_whether_ci_runs_it() {
        let in_ci = list(include_str!("../../../.ci/run"), "suites=(", ')');
        for Suite { name, .. } in SUITES {
            let mut rows = include_str!("../../../docs/contributing/tests.md").lines();
            let row = rows.find(|row| row.starts_with(&format!("| `{name}` |"))).expect(name);
            assert_eq!(row.ends_with("| yes |"), *name == DEFAULT || in_ci.contains(name), "{row}");
        }
    }
}
