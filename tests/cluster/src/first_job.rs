//! Runs a new user's first jobs with `berth dev --run`, on many kinds of host.
//!
//! A host is a shell script, which runs as root in mount and network namespaces of its own. It changes what makes that
//! kind of host different, and ends by running its arguments. `$HOME` is an empty directory, and the working directory
//! holds the jobs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Output, Stdio};

use anyhow::{Result, ensure};
use berth_test_support::{Capability, require_variable};
use tempfile::TempDir;

use crate::cli::command_line::check_output;
use crate::harness::{exit, programs, specs};

const WORD_COUNT: &str = "wordcount.yaml";
const PYTHON_JOB: &str = "answer.py";
const CONTAINER_JOB: &str = "container.yaml";

const PYTHON_SOURCE: &str = "\
import berth

@berth.task
def multiply():
    print(6 * 7 * 1001)

@berth.job
def answer():
    multiply()
";
const CONTAINER_SOURCE: &str = "{ apiVersion: berth/v1, kind: Job, name: hello, tasks: \
                                [{ name: say, container: { image: 'berth-test:local', command: ['true'] } }] }";

/// Gives the host an interface and no forwarding, and fails with status 99 if `$HOST` leaves its network changed.
const WATCH_NETWORK: &str = r#"
    ip link set lo up
    ip link add eth0 up type veth peer name peer
    ip address add 10.0.0.1/24 dev eth0
    echo 0 > /proc/sys/net/ipv4/ip_forward

    describe() {
        grep . /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv4/conf/eth0/forwarding
        ip -o link show eth0; ip -4 rule; ip -4 route show table local dev lo; ss -Hltun
        { iptables-save; ip6tables-save; } | grep -e '^-A' -e BERTH || true
    }
    before=$(describe)

    status=0
    unshare --mount sh -ec "$HOST" host "$@" || status=$?
    test "$(describe)" = "$before" || { echo "the network has changed from $before to $(describe)"; exit 99; }
    exit $status"#;

/// Starts a `docker run` with default settings. The image is nearly empty, so the programs come from the host.
const DOCKER_RUN: &str = r#"exec docker run --rm --network none --env HOME --volume "$ROOT:$ROOT" --workdir "$PWD" \
    $(for dir in /usr /bin /lib /lib64 /etc/alternatives; do test -e $dir && echo --volume $dir:$dir:ro; done)"#;

/// A directory with `berth`, the jobs, and a home directory.
struct Checkout {
    root: TempDir,
    name: &'static str,
}

impl Checkout {
    /// Returns `None` if the test must be skipped.
    fn new(name: &'static str) -> Result<Option<Checkout>> {
        if !Capability::Sandboxes.require() {
            return Ok(None);
        }

        let root = tempfile::tempdir()?;
        let jobs = root.path().join(name);
        specs::copy_word_count(&jobs)?;
        fs::write(jobs.join(PYTHON_JOB), PYTHON_SOURCE)?;
        fs::write(jobs.join(CONTAINER_JOB), CONTAINER_SOURCE)?;
        programs::install("berth", root.path())?;

        let home = root.path().join("home");
        fs::create_dir(&home)?;
        fs::set_permissions(home, Permissions::from_mode(0o777))?;
        fs::set_permissions(&root, Permissions::from_mode(0o755))?;
        Ok(Some(Checkout { root, name }))
    }

    fn run(&self, host: &str, job: &str) -> Result<Output> {
        let root = self.root.path();
        let mut command = programs::command_at(Path::new("timeout"));
        command.args(["300", "unshare", "--net", "sh", "-ec", WATCH_NETWORK, "watch"]);
        command.arg(root.join("berth")).args(["dev", "--run", job]);

        command.env("HOST", host).env("ROOT", root).env("HOME", root.join("home"));
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        Ok(command.current_dir(root.join(self.name)).stdin(Stdio::null()).output()?)
    }

    fn check_word_count(&self, host: &str) -> Result<()> {
        check_output(&self.run(host, WORD_COUNT)?, exit::OK, &["succeeded"])
    }

    fn check_python_job(&self, host: &str) -> Result<()> {
        check_output(&self.run(host, PYTHON_JOB)?, exit::OK, &["42042"])
    }

    /// Checks that the container job ends by itself, with an explanation. `timeout` exits with 124.
    fn check_container_job_fails(&self, host: &str, explanation: &str) -> Result<()> {
        let output = self.run(host, CONTAINER_JOB)?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_explained =
            errors.contains(explanation) || String::from_utf8_lossy(&output.stdout).contains(explanation);
        ensure!(is_explained && !matches!(output.status.code(), Some(exit::OK | 99 | 124)), "{output:?}");
        Ok(())
    }
}

/// Checks that the word count and the Python job succeed on a host.
fn check_jobs(host: &str) -> Result<()> {
    let Some(checkout) = Checkout::new("jobs")? else { return Ok(()) };
    checkout.check_word_count(host)?;
    checkout.check_python_job(host)
}

/// Returns the host of a default container with further options, or `None` if the test must be skipped.
fn container(options: &str) -> Option<String> {
    require_variable("DOCKER_HOST")?;
    Some(format!(r#"{DOCKER_RUN} {options} berth-test:local "$@""#))
}

#[test]
fn as_root() -> Result<()> {
    check_jobs(r#"exec "$@""#)
}

#[test]
fn as_an_ordinary_user() -> Result<()> {
    check_jobs(r#"exec setpriv --reuid 1000 --regid 1000 --clear-groups "$@""#)
}

#[test]
fn in_a_default_container_as_root() -> Result<()> {
    container("").map_or(Ok(()), |host| check_jobs(&host))
}

#[test]
fn in_a_default_container_as_another_user() -> Result<()> {
    container("--user 1000:1000").map_or(Ok(()), |host| check_jobs(&host))
}

#[test]
fn with_python_only_in_the_home_directory() -> Result<()> {
    check_jobs(
        r#"python=$(readlink -f /usr/bin/python3); prefix=$HOME/.pyenv/versions/3
           mkdir -p "$prefix/bin" "$prefix/lib"
           cp "$python" "$prefix/bin/python3"
           cp -r "/usr/lib/${python##*/}" "$prefix/lib"
           mount --bind /dev/null "$python"
           PATH=$prefix/bin:$PATH exec "$@""#,
    )
}

#[test]
fn as_root_with_a_strict_umask() -> Result<()> {
    check_jobs(r#"umask 077; chmod -R go= .; "$@"; test -z "$(find . -perm /077)""#)
}

#[test]
fn with_punctuation_in_the_path() -> Result<()> {
    let Some(checkout) = Checkout::new(r#"Ann O'Neil/a "b" $(exit); c #1"#)? else { return Ok(()) };
    checkout.check_word_count(r#"exec "$@""#)?;
    checkout.check_python_job(r#"exec "$@""#)
}

#[test]
fn with_programs_outside_usr() -> Result<()> {
    let Some(checkout) = Checkout::new("jobs")? else { return Ok(()) };
    checkout.check_word_count(
        r#"bin=$ROOT/store/bin; mkdir -p "$bin"
           cp "$(command -v busybox)" "$(command -v split)" "$bin"; "$bin/busybox" --install -s "$bin"
           export PATH=$bin
           mount -t tmpfs none /usr/bin; mount -t tmpfs none /bin
           exec "$@""#,
    )
}

#[test]
fn with_a_temporary_directory_that_is_mounted_noexec() -> Result<()> {
    check_jobs(
        r#"export TMPDIR=$ROOT/tmp; mkdir -p "$TMPDIR"; mount -t tmpfs -o noexec none "$TMPDIR"; exec "$@""#,
    )
}

#[test]
fn in_a_container_with_the_hosts_docker_socket() -> Result<()> {
    let options = r#"--volume "${DOCKER_HOST#unix://}:/var/run/docker.sock""#;
    let (Some(host), Some(checkout)) = (container(options), Checkout::new("jobs")?) else { return Ok(()) };
    checkout.check_word_count(&host)?;
    checkout.check_container_job_fails(&host, "the Docker engine cannot see")
}

#[test]
fn without_an_engine_or_the_right_to_run_containers() -> Result<()> {
    let (Some(host), Some(checkout)) = (container(""), Checkout::new("jobs")?) else { return Ok(()) };
    checkout.check_container_job_fails(&host, "docker.sock")
}
