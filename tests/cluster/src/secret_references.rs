//! Secrets that are references to another store.

mod key_vault;
mod vault;

use std::fs;
use std::process::Output;

use anyhow::Result;

use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

/// Runs a command whose arguments are separated by spaces, with `input` on stdin.
fn berth(secure: &SecureServer, arguments: &str, input: &str) -> Result<Output> {
    let file = secure.dir.join("stdin");
    fs::write(&file, input)?;
    let mut command = secure.command(&secure.socket);
    Ok(command.args(arguments.split_whitespace()).stdin(fs::File::open(file)?).output()?)
}

fn set(secure: &SecureServer, arguments: &str, input: &str) -> Result<()> {
    check_output(&berth(secure, arguments, input)?, exit::OK, &[])
}

/// Writes the spec of the job `name`, whose task `use` prints the secret `pw` backwards and leaves it in a file. The task
/// `other` has no secret, and prints that file.
fn write_job(secure: &SecureServer, name: &str) -> Result<()> {
    let tasks = r#"
  - name: use
    retry: { max_attempts: 1 }
    env: { PW: "${secrets.pw}", FILE: "${run.dir}/pw" }
    exec: { command: [sh, -ec, 'echo "$PW" > $FILE; echo "own $PW"; echo "$PW" | rev'] }
  - name: other
    after: [use]
    exec: { command: [sed, "s/^/other /", "${run.dir}/pw"] }
"#;
    let spec = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\ntasks:{tasks}");
    Ok(fs::write(secure.dir.join(format!("{name}.yaml")), spec)?)
}

/// Checks the logs of the latest run of [`write_job`]'s job.
fn check_logs(secure: &SecureServer, job: &str, value: &str) -> Result<()> {
    let reversed: String = value.chars().rev().collect();
    let mask = "*".repeat(value.len());
    let expected = [&reversed, &format!("own {mask}"), &format!("other {mask}")];
    check_output(&secure.local(&["logs", job])?, exit::OK, &expected.map(String::as_str))
}

/// Makes `pw` this reference, and checks that a job receives `value`.
fn check_resolves(secure: &SecureServer, reference: &str, value: &str) -> Result<()> {
    set(secure, &format!("secret set pw --from {reference}"), "")?;
    write_job(secure, "load")?;
    set(secure, "job run load.yaml --wait", "")?;
    check_logs(secure, "load", value)
}

/// Makes `pw` this reference, and checks that a job fails with this cause.
fn check_fails(secure: &SecureServer, reference: &str, cause: &str) -> Result<()> {
    set(secure, &format!("secret set pw --from {reference}"), "")?;
    write_job(secure, "load")?;
    check_output(&berth(secure, "job run load.yaml --wait", "")?, exit::RUN_FAILED, &[reference, cause])
}
