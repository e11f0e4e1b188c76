//! Installs and starts test prerequisites.
//!
//! System packages come from apt (see [`Host`]). All other packages are installed under the target
//! directory.

mod docker;
mod image;
mod java;
mod nginx;
mod packages;
mod remote;
mod search;
mod stores;
mod venv;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Context as _, Result, bail};
use berth_test_support::Capability;

use self::docker::Engine;
pub(crate) use self::docker::Lifetime;
pub(crate) use self::venv::Venv;
use crate::command::{command, find, quiet};
use crate::host::{Host, Missing};
use crate::{client, connect, dist, guest, test};

/// A test prerequisite beyond the Rust toolchain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Prerequisite {
    /// Tools for creating network namespaces and loopback file systems.
    SystemTools,
    Docker,
    Postgres,
    Patroni,
    Etcd,
    Vault,
    MariaDb,
    /// The programs that back up and restore MariaDB.
    MariaDbClients,
    Mysql,
    /// Microsoft's mock of SQL Server.
    MockMssql,
    /// `berth-connect`, next to `berth-transfer`.
    Connect,
    MongoDb,
    Cassandra,
    Kafka,
    /// A Python interpreter with the libraries that check the results of connectors.
    ConnectorClients,
    /// A Python interpreter with the libraries that restore a backup without Berth.
    BackupPython,
    Azurite,
    SeaweedFs,
    FakeGcs,
    Rclone,
    Restic,
    Sshd,
    /// The programs that the store tests use to prepare inputs and to check results.
    StoreTools,
    Livy,
    Spark,
    Yarn,
    Elasticsearch,
    OpenSearch,
    Solr,
    Chromium,
    OidcProvider,
    Python,
    /// The newest version of Python that the SDK is tested with.
    NewestPython,
    /// The oldest version of Python that can apply a job and run its tasks.
    OldestPython,
    /// uv and the system's Python, for `python` tasks.
    Uv,
    GoAndNode,
    Grpcurl,
    Prometheus,
    Promtool,
    /// The programs that the tests of services use to send requests and to capture packets.
    ServiceTools,
    Wrk,
    Haproxy,
    Nginx,
    Squid,
    /// aiosmtpd, a mail server.
    Smtp,
    /// Builds a Debian image on a host that cannot reach a registry.
    Mmdebstrap,
    /// Buildah, skopeo, umoci and crane.
    ImageTools,
    Qemu,
    Strace,
    /// Cachegrind, and the tools for a release build.
    Cachegrind,
    PackagingTools,
    /// Kubernetes, Helm, Docker and Compose as programs that the tests start, and the tools to build the images.
    Orchestrators,
    /// Rust's standard library for macOS.
    MacosTarget,
}

use Prerequisite::*;

/// Marks the one kind of setup error that is Berth's fault, and so fails the steps instead of skipping them.
#[derive(Debug)]
pub(crate) struct BuildFailed;

impl fmt::Display for BuildFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("cannot build a part of Berth")
    }
}

/// The release of uv that the tests use, and that the agent's image contains.
pub(crate) const UV: &str = "uv==0.14.1";

pub(crate) const STORES: &[Prerequisite] =
    &[Postgres, MariaDb, Azurite, SeaweedFs, FakeGcs, Rclone, Sshd, StoreTools, BackupPython];

/// The prerequisites that have been set up so far. Dropping it stops a private Docker engine.
#[derive(Debug)]
pub(crate) struct Environment {
    pub(crate) host: Host,
    /// Environment variables that point tests to the prerequisites.
    pub(crate) variables: Vec<(&'static str, OsString)>,
    engine: Option<Engine>,
    engine_lifetime: Lifetime,
}

impl Environment {
    pub(crate) fn new(host: Host, engine_lifetime: Lifetime) -> Self {
        Self { host, variables: Vec::new(), engine: None, engine_lifetime }
    }

    /// Sets up a prerequisite, installing it if necessary.
    ///
    /// # Errors
    /// Returns [`Missing`] if it is absent and cannot be installed with the current permissions.
    pub(crate) fn provide(&mut self, prerequisite: Prerequisite) -> Result<()> {
        let host = &self.host;

        let is_provided = |name| self.variables.iter().any(|(variable, _)| *variable == name);
        if java::NEED_17.contains(&prerequisite) && !is_provided(java::VARIABLE_17) {
            self.variables.push((java::VARIABLE_17, java::home_of_17(host)?.into()));
        }

        // Tests find most prerequisites through an environment variable. Those that need none return early.
        let (variable, path) = match prerequisite {
            SystemTools => {
                return host.require(&[
                    ("ip", "iproute2"),
                    ("iptables", "iptables"),
                    ("nft", "nftables"),
                    ("mkfs.ext4", "e2fsprogs"),
                    ("mkfs.xfs", "xfsprogs"),
                    ("mkfs.btrfs", "btrfs-progs"),
                ]);
            }
            StoreTools => {
                return host.require(&[
                    ("bzip2", "bzip2"),
                    ("curl", "curl"),
                    ("getfacl", "acl"),
                    ("getfattr", "attr"),
                    ("mariadb", "mariadb-client-core"),
                    ("openssl", "openssl"),
                    ("python3", "python3"),
                    ("rsync", "rsync"),
                    ("setpriv", "util-linux"),
                    ("unzip", "unzip"),
                    ("xz", "xz-utils"),
                    ("zip", "zip"),
                ]);
            }
            Docker => return self.provide_docker(),
            Python => {
                Venv::require(host)?;
                Venv::require_index()?;
                return host.require(&[("openssl", "openssl")]);
            }
            GoAndNode => {
                // Debian ships the `.proto` files that `protoc` imports in a separate package.
                if !Path::new("/usr/include/google/protobuf/descriptor.proto").exists() {
                    host.install("protoc's standard imports", &["libprotobuf-dev"])?;
                }
                return host.require(&[("go", "golang-go"), ("protoc", "protobuf-compiler"), ("npm", "npm")]);
            }
            Promtool => return test::alerts::require_program(host, "promtool").map(drop),
            Prometheus => {
                host.require(&[("curl", "curl")])?;
                ("BERTH_TEST_PROMETHEUS", test::alerts::require_program(host, "prometheus")?)
            }
            ServiceTools => {
                host.require(&[
                    ("busybox", "busybox-static"),
                    ("curl", "curl"),
                    ("python3", "python3"),
                    ("tcpdump", "tcpdump"),
                    ("wrk", "wrk"),
                ])?;
                ("BERTH_TEST_SERVICE_TOOLS", "1".into())
            }
            Mmdebstrap => return host.require(&[("mmdebstrap", "mmdebstrap")]),
            ImageTools => {
                host.require(&[
                    ("buildah", "buildah"),
                    ("skopeo", "skopeo"),
                    ("umoci", "umoci"),
                    ("getfattr", "attr"),
                    ("jq", "jq"),
                ])?;
                ("BERTH_TEST_CRANE", packages::conda(host, &["crane=0.21"])?.join("bin/crane"))
            }
            Nginx => ("BERTH_TEST_NGINX", nginx::require(host)?),
            Squid => {
                host.require(&[("squid", "squid"), ("openssl", "openssl"), ("python3", "python3")])?;
                ("BERTH_TEST_SQUID", find("squid").context("cannot find squid")?)
            }
            Smtp => ("BERTH_TEST_AIOSMTPD", aiosmtpd(host)?),
            Wrk => return host.require(&[("wrk", "wrk")]),
            Haproxy => return host.require(&[("haproxy", "haproxy")]),
            Strace => return host.require(&[("strace", "strace")]),
            Cachegrind => {
                host.require(&[("valgrind", "valgrind")])?;
                return dist::require(host, false);
            }
            Connect => {
                connect::require(host)?;
                return connect::build().context(BuildFailed);
            }
            Qemu => return guest::require(host),
            PackagingTools => return dist::require(host, true),
            Orchestrators => (dist::deploy::TOOLS_VARIABLE, orchestrators(host)?),
            MacosTarget => return client::require_macos_target(host),
            Uv => ("BERTH_TEST_UV", uv(host)?),
            Postgres => ("BERTH_TEST_POSTGRES", stores::postgres(host)?),
            Patroni => ("BERTH_TEST_PATRONI", patroni(host)?),
            Grpcurl => ("BERTH_TEST_GRPCURL", packages::conda(host, &["grpcurl=1.9.3"])?.join("bin/grpcurl")),
            NewestPython => {
                ("BERTH_TEST_NEWEST_PYTHON", packages::conda(host, &["python=3.15"])?.join("bin/python"))
            }
            OldestPython => {
                let dir = packages::conda_named("oldest-python", &["python=3.9"])?;
                ("BERTH_TEST_OLDEST_PYTHON", dir.join("bin/python"))
            }
            Vault => ("BERTH_TEST_VAULT", packages::conda(host, &["vault=2.0"])?.join("bin/vault")),
            Etcd => ("BERTH_TEST_ETCD", packages::conda(host, &["etcd=3.4"])?.join("bin/etcd")),
            MariaDbClients => return host.require(&[("mariadb-dump", "mariadb-client")]),
            MariaDb => ("BERTH_TEST_MARIADB", stores::mariadb(host)?),
            Mysql => ("BERTH_TEST_MYSQL", stores::mysql(host)?),
            Kafka => ("BERTH_TEST_KAFKA", stores::kafka(host)?),
            MockMssql => ("BERTH_TEST_MOCK_MSSQL", stores::mock_mssql(host)?),
            MongoDb => ("BERTH_TEST_MONGODB", stores::mongodb(host)?),
            Cassandra => ("BERTH_TEST_CASSANDRA", stores::cassandra(host)?),
            ConnectorClients => ("BERTH_TEST_CLIENTS", stores::connector_clients(host)?),
            BackupPython => ("BERTH_TEST_BACKUP_PYTHON", stores::backup_python(host)?),
            Azurite => ("BERTH_TEST_AZURITE", stores::azurite(host)?),
            SeaweedFs => ("BERTH_TEST_SEAWEEDFS", stores::seaweedfs(host)?),
            FakeGcs => ("BERTH_TEST_GCS", stores::fake_gcs(host)?),
            Rclone => ("BERTH_TEST_RCLONE", stores::rclone(host)?),
            Restic => ("BERTH_TEST_RESTIC", stores::restic(host)?),
            Sshd => ("BERTH_TEST_SSHD", stores::sshd(host)?),
            Livy => ("BERTH_TEST_LIVY", remote::livy(host)?),
            Spark => ("BERTH_TEST_SPARK", remote::spark(host)?),
            Yarn => ("BERTH_TEST_YARN", remote::yarn(host)?),
            Elasticsearch => ("BERTH_TEST_ELASTICSEARCH", search::elasticsearch(host)?),
            OpenSearch => ("BERTH_TEST_OPENSEARCH", search::opensearch(host)?),
            Solr => ("BERTH_TEST_SOLR", search::solr(host)?),
            OidcProvider => ("BERTH_TEST_OIDC_PROVIDER", oidc_provider(host)?),
            Chromium => {
                host.require(&[
                    ("chromium", "chromium"),
                    ("npm", "npm"),
                    ("openssl", "openssl"),
                    ("python3", "python3"),
                ])?;
                test::node::install_browser_modules()?;
                ("BERTH_TEST_CHROMIUM", find("chromium").context("cannot find chromium")?)
            }
        };

        self.variables.push((variable, path.into()));
        Ok(())
    }

    /// Uses a running Docker engine, or starts a private one. Then imports the test image.
    fn provide_docker(&mut self) -> Result<()> {
        let running = Engine::running();
        if running.is_none() && !Capability::Mounts.is_available() {
            bail!(Missing {
                what: "a Docker engine".to_owned(),
                remedy: "start one that your user may access, or run as root on a host".to_owned(),
            });
        }

        let mut programs = vec![
            ("busybox", "busybox-static"),
            ("curl", "curl"),
            ("docker-registry", "docker-registry"),
            ("setcap", "libcap2-bin"),
            ("ip", "iproute2"),
            ("iptables", "iptables"),
        ];
        if running.is_none() {
            programs.push(("dockerd", "docker.io"));
        }
        self.host.require(&programs)?;

        let engine = match running {
            Some(engine) => engine,
            None => Engine::start(self.engine_lifetime)?,
        };
        image::ensure_imported(engine.socket())?;

        self.variables.extend([
            ("BERTH_TEST_DOCKER_HOST", engine.host().into()),
            ("DOCKER_HOST", engine.host().into()),
            ("BERTH_TEST_DOCKER_IMAGE", image::NAME.into()),
        ]);
        self.engine = Some(engine);
        Ok(())
    }

    /// Provides as many of the prerequisites as possible, and prints one line for each that is missing.
    pub(crate) fn provide_available(&mut self, prerequisites: &[Prerequisite]) -> Result<()> {
        for &prerequisite in prerequisites {
            if let Err(error) = self.provide(prerequisite) {
                // Any other error, such as a failed download, ends the setup.
                let missing = error.downcast::<Missing>()?;
                eprintln!("skipping {prerequisite:?}: {missing}");
            }
        }
        Ok(())
    }
}

/// Installs the OpenID Connect provider that the tests sign in to, and returns the directory with its `node_modules`.
fn oidc_provider(host: &Host) -> Result<PathBuf> {
    const PACKAGE: &str = "oidc-provider@9.17.0";
    host.require(&[("npm", "npm"), ("openssl", "openssl")])?;

    packages::cached("oidc-provider", PACKAGE, |dir| {
        fs::create_dir(dir)?;
        let install = ["install", "--no-audit", "--no-fund", "--ignore-scripts", PACKAGE, "--prefix"];
        quiet(command("npm", &install).arg(dir)).map(drop)
    })
}

/// Installs what the `deploy` suite needs, and returns the directory of the programs that are not Debian's.
fn orchestrators(host: &Host) -> Result<PathBuf> {
    const PACKAGES: [&str; 8] = [
        "kubernetes-server=1.34",
        "kubernetes-node=1.34",
        "kubernetes-client=1.34",
        "kubernetes-helm=4.2",
        "etcd=3.4",
        "coredns=1.8",
        "cni-plugins=1.3",
        "docker-compose=5",
    ];
    if !Capability::Sandboxes.is_available() {
        bail!(Missing {
            what: "namespaces and cgroups".to_owned(),
            remedy: "run as root on a host".to_owned()
        });
    }

    dist::require(host, false)?;
    host.require(&[
        ("busybox", "busybox-static"),
        ("dockerd", "docker.io"),
        ("containerd", "containerd"),
        ("ip", "iproute2"),
        ("iptables", "iptables"),
        ("jq", "jq"),
        ("openssl", "openssl"),
    ])?;
    Ok(packages::conda(host, &PACKAGES)?.join("bin"))
}

/// Installs uv, and returns a directory that contains nothing else, for tests to add to an agent's `PATH`.
fn uv(host: &Host) -> Result<PathBuf> {
    Venv::require(host)?;
    system_python(host)?;

    let install = |dir: &Path| Venv::named("uv")?.install(&["--target", &dir.to_string_lossy(), UV]);
    let dir = packages::cached("uv", UV, install)?;
    Ok(dir.join("bin"))
}

/// Installs aiosmtpd, and returns the interpreter that has it.
fn aiosmtpd(host: &Host) -> Result<PathBuf> {
    Venv::require(host)?;
    let venv = Venv::named("aiosmtpd")?;
    venv.install(&["aiosmtpd==1.4.6"])?;
    Ok(venv.bin_dir().join("python"))
}

/// Installs Patroni for the system's Python, and returns the directory to add to `PYTHONPATH`.
fn patroni(host: &Host) -> Result<PathBuf> {
    const PACKAGE: &str = "patroni[consul,etcd3,psycopg2-binary]==4.1.6";
    host.require(&[("pgrep", "procps")])?;
    Venv::require(host)?;

    let install = ["--python", system_python(host)?, "install", PACKAGE, "--target"];
    packages::cached("patroni", PACKAGE, |dir| {
        quiet(Venv::named("patroni")?.command("pip", &install).arg(dir)).map(drop)
    })
}

/// Returns an interpreter that tasks can use. A sandbox does not see those under a home directory.
fn system_python(host: &Host) -> Result<&'static str> {
    const PATH: &str = "/usr/bin/python3";
    if !Path::new(PATH).exists() {
        host.install("the system's Python", &["python3"])?;
    }
    if !Path::new("/usr/share/zoneinfo/Europe/Berlin").exists() {
        host.install("the time zones for the system's Python", &["tzdata"])?;
    }
    Ok(PATH)
}

/// `cargo xtask setup`: prepares for running `cargo test` directly.
pub(crate) fn run(arguments: &[&str], host: Host) -> Result<()> {
    if arguments == ["--stop"] {
        return Engine::stop_detached();
    }
    let prerequisites = match arguments {
        [] => [&[SystemTools], STORES, &[Docker]].concat(),
        _ => test::prerequisites(arguments)?,
    };

    let mut environment = Environment::new(host, Lifetime::Detached);
    environment.provide_available(&prerequisites)?;

    // The output may be given to a shell, so everything but the variables is a comment.
    println!("\n# Set these variables before you run `cargo test`:");
    for (variable, value) in &environment.variables {
        println!("export {variable}={}", value.display());
    }

    if let Some(engine) = environment.engine {
        println!("# If a private Docker engine was started, `cargo xtask setup --stop` stops it.");
        engine.detach();
    }
    Ok(())
}
