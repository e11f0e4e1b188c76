//! Tests that `berth dev --run` runs what its user can run, or fails with the cause and a remedy.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Result, ensure};
use berth_test_support::{require, skip};

use crate::cli::command_line::check_output;
use crate::harness::{exit, programs, specs};

const JOB: &str = "apiVersion: berth/v1\nkind: Job\nname: a\n";

/// Runs a shell script in `dir`, with `berth` as a function. `launcher` is a command that starts the shell.
fn run_with(launcher: &[&str], dir: &Path, script: &str) -> Result<Output> {
    let mut command = programs::command_at("env".as_ref());
    let script = format!("berth() {{ timeout 120 \"$0\" \"$@\"; }}\n{script}");
    command.args(launcher).args(["sh", "-ec", &script]).arg(programs::program("berth"));
    Ok(command.current_dir(dir).stdin(Stdio::null()).output()?)
}

fn run(dir: &Path, script: &str) -> Result<Output> {
    run_with(&[], dir, script)
}

#[test]
fn word_count_runs_from_a_private_checkout_with_punctuation_in_its_path() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let checkout = dir.path().join("Ann O'Neil/a: \"b\" [c] $(touch ran); #&");
    specs::copy_word_count(&checkout)?;

    let script = "umask 077; chmod -R go= ..; berth dev --run wordcount.yaml";
    let output = run(&checkout, script)?;
    if String::from_utf8_lossy(&output.stderr).contains("has no ID-mapped mounts") {
        skip("the temporary directory has no ID-mapped mounts");
        return check_output(&output, exit::ERROR, &["chmod"]);
    }
    check_output(&output, exit::OK, &["succeeded"])?;

    let changed = run(&checkout, "find .. -perm /077 -o -name ran")?;
    ensure!(changed.status.success() && changed.stdout.is_empty(), "{changed:?}");
    Ok(())
}

#[test]
fn tasks_of_root_cannot_read_the_keys_in_a_home_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = format!(
        r#"chmod 755 .; umask 077; mkdir .ssh; echo $((40000 + 2)) > .ssh/key
        echo '{JOB}tasks: [{{ name: t, exec: {{ command: [sh, -c, "echo user $(id -u); cat $0 || true", "${{spec.dir}}/.ssh/key"] }} }}]' > a.yaml
        berth dev --run a.yaml"#
    );
    let output = run(dir.path(), &script)?;
    check_output(&output, exit::OK, &["user "])?;

    // A task that runs as the user who started it has that user's rights.
    let printed = String::from_utf8_lossy(&output.stdout);
    let is_same_user = printed.contains(&format!("user {}\n", nix::unistd::geteuid()));
    ensure!(is_same_user || !printed.contains("40002"), "{printed}");
    Ok(())
}

#[test]
fn tasks_run_the_programs_in_the_users_path_and_read_named_paths() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = format!(
        r#"umask 022; chmod 755 .; mkdir -p job home/tool/bin home/tool/lib home/bin data
        echo from-library > home/tool/lib/words; echo from-data > data/words
        printf '#!/bin/sh\ncat %s/home/tool/lib/words %s/data/words\n' "$PWD" "$PWD" > home/tool/bin/tool
        chmod +x home/tool/bin/tool; ln -s "$PWD/home/tool/bin/tool" home/bin/greet
        echo '{JOB}tasks: [{{ name: t, exec: {{ command: [greet] }} }}]' > job/a.yaml
        export HOME=$PWD/home PATH=$PWD/home/bin:$PATH
        berth dev --run job/a.yaml --readable data"#
    );
    check_output(&run(dir.path(), &script)?, exit::OK, &["from-library\nfrom-data"])
}

#[test]
fn python_task_gets_the_interpreter_behind_a_version_managers_wrapper() -> Result<()> {
    if !require(Command::new("python3").arg("-V").output().is_ok(), "python3") {
        return Ok(());
    }

    // Like a pyenv shim, the wrapper works only in the user's environment.
    let dir = tempfile::tempdir()?;
    let script = format!(
        r#"umask 022; chmod 755 .; mkdir -p job home/shims; python3 -m venv --without-pip home/own-python
        printf '#!/bin/sh\nexec "$SELECTED/bin/python3" "$@"\n' > home/shims/python3; chmod +x home/shims/python3
        echo '{JOB}tasks: [{{ name: t, python: {{ code: "import sys; print(sys.prefix)" }} }}]' > job/a.yaml
        export HOME=$PWD/home PATH=$PWD/home/shims:$PATH SELECTED=$PWD/home/own-python
        berth dev --run job/a.yaml"#
    );
    check_output(&run(dir.path(), &script)?, exit::OK, &["home/own-python\n"])
}

#[test]
fn tasks_run_their_own_programs_although_the_temporary_directory_is_noexec() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mount = "mkdir -p tmp; mount -t tmpfs -o noexec none tmp";
    if !require(run_with(&["unshare", "--mount"], dir.path(), mount)?.status.success(), "mount namespaces") {
        return Ok(());
    }

    let task = r##"{ name: t, count: 3, files: { own: "#!/bin/sh\nexpr 40000 + 2 | tee ${run.dir}/sum" }, exec: { command: [./own] } }"##;
    fs::write(dir.path().join("a.yaml"), format!("{JOB}tasks: [{task}]"))?;
    let script = format!("{mount}; export TMPDIR=$PWD/tmp; berth dev --run a.yaml");
    check_output(&run_with(&["unshare", "--mount"], dir.path(), &script)?, exit::OK, &["40002"])
}

#[test]
fn temporary_directory_that_is_too_long_for_a_socket_is_reported() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = format!(
        "export TMPDIR=$PWD/{0}; mkdir {0}; echo '{JOB}tasks: [{{ name: t, delay: 1s }}]' | berth dev --run -",
        "x".repeat(100)
    );
    check_output(&run(dir.path(), &script)?, exit::ERROR, &["shorter path"])
}

#[test]
fn run_fails_if_it_waits_for_something_that_cannot_happen() -> Result<()> {
    let job = |task: &str| format!("{JOB}tasks: [{{ name: t, {task} }}]");
    let service = "apiVersion: berth/v1\nkind: Service\nname: a\nconstraints: name == x\nexec: { command: [sleep, '60'] }";
    let cases = [
        (job("constraints: name == x, exec: { command: ['true'] }"), "only node"),
        (job("count: 1000, gang: true, resources: { cpu: 1 }, exec: { command: ['true'] }"), "only node"),
        (job("approval: { message: Ship? }"), "berth run approve"),
        (job("wait_for_run: other"), "berth job apply"),
        (service.to_owned(), "only node"),
    ];

    // Each case mostly sleeps, so they run together.
    std::thread::scope(|scope| {
        let checks = cases.map(|(spec, remedy)| {
            scope.spawn(move || {
                let dir = tempfile::tempdir()?;
                fs::write(dir.path().join("a.yaml"), spec)?;
                check_output(&run(dir.path(), "berth dev --run a.yaml")?, exit::RUN_FAILED, &[remedy])
            })
        });
        checks.into_iter().try_for_each(|check| check.join().expect("the check does not panic"))
    })
}

#[test]
fn run_waits_for_what_ends_by_itself() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let tasks = "{ name: each, count: 2, distinct: node, exec: { command: [sh, -c, 'sleep $((7 - 7 * ${task.index}))'] } }, \
                 { name: ask, approval: { message: Ship?, on_timeout: approve }, timeout: 7s }";
    fs::write(dir.path().join("a.yaml"), format!("{JOB}tasks: [{tasks}]"))?;
    check_output(&run(dir.path(), "berth dev --run a.yaml")?, exit::OK, &["succeeded"])
}

#[test]
fn container_job_fails_without_root_and_without_an_engine() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
    fs::write(dir.path().join("a.yaml"), format!("{JOB}tasks: [{{ name: t, container: {{ image: a }} }}]"))?;

    let mut command = programs::command_at(&programs::install("berth", dir.path())?);
    command.args(["dev", "--run", "a.yaml"]).current_dir(&dir).env("DOCKER_HOST", "unix:///absent");
    super::drop_privileges(&mut command);
    check_output(&command.output()?, exit::RUN_FAILED, &["/absent", "needs a Docker engine"])
}
