//! Runs the cgroup v2 tests, and the test of a real shutdown, in QEMU guests.
//!
//! Many hosts mount cgroup v1 hierarchies, which cannot be removed at runtime, so these tests run in a small
//! guest with a stock kernel and only cgroup v2. The guest uses software emulation because nested
//! virtualization is unreliable. It is 20 to 60 times slower than the host, so its tests must not depend on
//! timing.

mod kernel;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use crate::command::{cargo, command, find, quiet, run as run_command};
use crate::host::{Host, Missing};
use crate::workspace;

const TIMEOUT: Duration = Duration::from_secs(600);
/// The test targets whose behavior depends on the cgroup version, each with its arguments.
const TESTS: [(&str, &[&str]); 2] = [("cgroup_behavior", &[]), ("exec", EXEC_ARGUMENTS)];
const EXEC_ARGUMENTS: &[&str] = &[
    "contract::",
    "slots::",
    // This reveals the tests that skip themselves.
    "--show-output",
    // The guest has neither Perl nor Python, and is too slow for a burst. These tests run on the host.
    "--skip=task_sees_no_ipc_objects_of_previous_task",
    "--skip=each_task_has_its_own_progress",
    "--skip=slots::leaks::",
    "--skip=burst_of_instant_tasks",
];

/// The outcome of one guest boot.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// The suite reported a result.
    Reported { passed: u32, failed: u32 },
    /// The guest did not boot. This can be an emulation glitch, so it is retried once.
    NotBooted,
    /// The guest booted but reported no result.
    NoResult,
}

/// Runs `cargo xtask guest [--test NAME | PROGRAM] [ARG..]`.
pub(crate) fn run(arguments: &[&str], host: &Host) -> Result<()> {
    require(host)?;
    match arguments {
        [] => run_tests(),
        ["--test"] => bail!("--test requires the name of a test target"),
        ["--test", name, rest @ ..] => test(name, rest),
        [program, rest @ ..] => {
            let program =
                Path::new(program).canonicalize().with_context(|| format!("cannot find {program}"))?;
            start(&program, &[], rest)
        }
    }
}

/// Installs the emulator and downloads the guest's kernel.
pub(crate) fn require(host: &Host) -> Result<()> {
    if cfg!(not(all(target_os = "linux", target_arch = "x86_64"))) || find("apt-get").is_none() {
        let what = "a Debian or Ubuntu host on x86-64, to provide the guest's kernel".to_owned();
        bail!(Missing { what, remedy: "run this suite on such a host".to_owned() });
    }

    host.require(&[
        ("qemu-system-x86_64", "qemu-system-x86"),
        ("busybox", "busybox-static"),
        ("cpio", "cpio"),
    ])?;

    if kernel::image().is_err() {
        // The package lists may be missing or out of date.
        host.update_package_lists("current package lists", &["linux-image-cloud-amd64"])?;
        kernel::image()?;
    }
    Ok(())
}

pub(crate) fn run_tests() -> Result<()> {
    TESTS.iter().try_for_each(|(name, filters)| test(name, filters))
}

/// Reboots a guest that runs the debug build under the packaged systemd units.
pub(crate) fn test_shutdown() -> Result<()> {
    run_command(&mut cargo(&["build", "--quiet", "--workspace", "--bin", "berth"]))?;

    let target = workspace::target();
    let arguments = [target.join("debug/berth"), target.join("guest/systemd")];
    run_command(command("bash", &["tests/systemd/machine"]).args(arguments))
}

/// Builds a test target and runs it in the guest.
fn test(name: &str, arguments: &[&str]) -> Result<()> {
    let (program, others) = build(name)?;
    start(&program, &others, arguments)
}

/// Builds a test executable, and the binaries that it launches by their build-time absolute paths.
fn build(name: &str) -> Result<(PathBuf, Vec<PathBuf>)> {
    // `--workspace` selects the same features as `cargo test --workspace`, which avoids a rebuild.
    let arguments =
        ["test", "--quiet", "--workspace", "--no-run", "--message-format=json-render-diagnostics", "--test"];
    let mut build = cargo(&arguments);
    let output = build.arg(name).stderr(Stdio::inherit()).output().context("cannot start cargo")?;
    ensure!(output.status.success(), "cannot build the test target {name}");

    let mut program = None;
    let mut others = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let Ok(message) = serde_json::from_str::<Value>(line) else { continue };
        let Some(executable) = message["executable"].as_str().map(PathBuf::from) else { continue };
        if message["target"]["name"] == name {
            program = Some(executable);
        } else {
            others.push(executable);
        }
    }

    let program = program.context("cargo did not report a test executable")?;
    Ok((program, others))
}

/// Runs `program` in a guest that also contains `others`, and fails unless its tests pass.
fn start(program: &Path, others: &[PathBuf], arguments: &[&str]) -> Result<()> {
    let kernel = kernel::image()?;
    let archive = build_initramfs(program, others, arguments)?;

    let mut outcome = boot(&kernel, &archive)?;
    if outcome == Outcome::NotBooted {
        println!("the guest did not boot; retrying once");
        outcome = boot(&kernel, &archive)?;
    }

    match outcome {
        Outcome::Reported { passed: 0, failed: 0 } => bail!("no test ran in the guest"),
        Outcome::Reported { failed: 0, .. } => Ok(()),
        Outcome::Reported { failed, .. } => bail!("{failed} tests failed in the guest"),
        Outcome::NotBooted => bail!("the guest did not boot after two attempts"),
        Outcome::NoResult => {
            bail!("the guest reported no result: it exited early or timed out after {} s", TIMEOUT.as_secs())
        }
    }
}

/// Builds an initramfs with the binaries, their shared libraries, busybox and the two scripts in
/// `tests/guest`.
fn build_initramfs(program: &Path, others: &[PathBuf], arguments: &[&str]) -> Result<PathBuf> {
    let dir = workspace::target().join("guest");
    let root = dir.join("root");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    for name in ["bin", "etc", "tmp"] {
        fs::create_dir_all(root.join(name))?;
    }

    fs::copy(find("busybox").context("cannot find busybox")?, root.join("bin/busybox"))?;
    let scripts = workspace::root().join("tests/guest");
    for script in ["init", "suite"] {
        fs::copy(scripts.join(script), root.join(script))?;
    }

    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\nnogroup:x:65534:\n")?;
    fs::write(root.join("arguments"), arguments.join("\n"))?;

    install_binary(program, &root.join("program"))?;
    for other in others {
        install_binary(other, &inside(&root, other))?;
    }

    let mut shared_libraries = libraries(program);
    for other in others {
        shared_libraries.extend(libraries(other));
    }
    for library in shared_libraries {
        // Only the host's loader is configured to search other directories.
        let is_standard = ["/lib", "/lib64", "/usr/lib"].iter().any(|dir| library.starts_with(dir));
        let destination = match library.file_name() {
            Some(name) if !is_standard => root.join("usr/lib").join(name),
            Some(_) | None => inside(&root, &library),
        };
        fs::create_dir_all(destination.parent().context("the library path has no parent directory")?)?;
        fs::copy(&library, destination)?;
    }

    let archive = dir.join("initramfs");
    let list = "find . -print0 | cpio --quiet --null --create --format=newc --owner=0:0";
    run_command(command("sh", &["-c", list]).current_dir(&root).stdout(File::create(&archive)?))?;
    Ok(archive)
}

/// Returns the location under `root` of a file that the guest will see at `path`.
fn inside(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Copies a binary without its debug info, which accounts for most of its size.
fn install_binary(program: &Path, destination: &Path) -> Result<()> {
    fs::create_dir_all(destination.parent().context("the binary path has no parent directory")?)?;
    if quiet(command("strip", &["-o"]).arg(destination).arg(program)).is_err() {
        fs::copy(program, destination)?;
    }
    Ok(())
}

/// Returns a binary's shared libraries and dynamic loader, or nothing if it is statically linked.
fn libraries(program: &Path) -> Vec<PathBuf> {
    let Ok(text) = quiet(command("ldd", &[]).arg(program)) else { return Vec::new() };
    let words = text.lines().filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')));
    words.map(PathBuf::from).collect()
}

/// Boots the guest once and prints its output.
fn boot(kernel: &Path, archive: &Path) -> Result<Outcome> {
    // Avoid KVM even where it is available, because nested KVM hangs under full load.
    let machine = "-accel tcg,thread=multi -M q35 -cpu max -smp 2 -m 1024 -nodefaults -no-reboot -display none -serial stdio";
    let arguments: Vec<&str> = machine.split(' ').collect();

    let started = Instant::now();
    let child = command("qemu-system-x86_64", &arguments)
        .arg("-kernel")
        .arg(kernel)
        .arg("-initrd")
        .arg(archive)
        .args(["-append", "console=ttyS0 quiet panic=-1"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start qemu-system-x86_64")?;

    let outcome = watch(child, started)?;
    println!("guest: exited after {:.1} s", started.elapsed().as_secs_f64());
    Ok(outcome)
}

/// Prints the guest's console until it exits or times out, and reads the outcome from it.
fn watch(mut child: Child, started: Instant) -> Result<Outcome> {
    let output = BufReader::new(child.stdout.take().context("qemu has no stdout")?);
    let (lines, received) = sync_channel(1024);

    // The thread exits when the guest closes its output.
    std::thread::spawn(move || {
        for line in output.split(b'\n').map_while(Result::ok) {
            if lines.send(String::from_utf8_lossy(&line).trim_end().to_owned()).is_err() {
                break;
            }
        }
    });

    let mut outcome = Outcome::NotBooted;
    loop {
        match received.recv_timeout(TIMEOUT.saturating_sub(started.elapsed())) {
            Ok(line) => {
                println!("guest| {line}");
                if line.contains("GUEST BOOTED") {
                    outcome = Outcome::NoResult;
                } else if let Some((_, result)) = line.split_once("GUEST RESULT ") {
                    outcome = parse_result(result).context("cannot parse the guest's result")?;
                }
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {
                println!("guest: killed after {} s", TIMEOUT.as_secs());
                child.kill()?;
                break;
            }
        }
    }

    child.wait()?;
    Ok(outcome)
}

/// Parses a line such as `30 passed, 0 failed`.
fn parse_result(result: &str) -> Option<Outcome> {
    let mut words = result.split_whitespace();
    let passed = words.next()?.parse().ok()?;
    let failed = words.nth(1)?.parse().ok()?;
    Some(Outcome::Reported { passed, failed })
}
