//! Submits a job, waits for the run to finish, and prints its output.
//!
//! Usage: `submit_and_wait [TENANT]`. The tenant must exist and defaults to `default`. Exits with 0 if the
//! run succeeded, and with 20 otherwise.

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Context, Result};
use berth_client::{IdempotencyKey, LogDecoder, LogQuery, Submit};
use futures_util::StreamExt;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: sdk-hello
tenant: TENANT
tasks:
  - name: prepare
    exec: { command: ["sh", "-c", "for w in left right; do echo names=$w >> $BERTH_OUTPUT; done"] }
    resources: { cpu: 100m, memory: 32Mi }
  - name: greet
    after: [prepare]
    for_each: "${tasks.prepare.outputs.names}"
    exec: { command: ["echo", "hello from the ${task.value}"] }
    resources: { cpu: 100m, memory: 32Mi }
"#;

#[tokio::main]
async fn main() -> Result<ExitCode> {
    let client = berth_examples::client_from_environment()?;
    let tenant = std::env::args().nth(1).unwrap_or_else(|| "default".to_owned());
    let spec = client.parse_spec("sdk-hello", &SPEC.replace("TENANT", &tenant)).await?;

    // After a failover, the client retries the request with this idempotency key. A program that persists the
    // key can also retry after its own restart without starting a second run.
    let key = IdempotencyKey::random();
    let submitted = client.submit(Submit::spec(spec).start().key(key)).await?;
    let run = submitted.run.context("the server did not start a run")?;
    let mut out = std::io::stdout();
    writeln!(out, "run {run} of version {}", submitted.version)?;

    let result = client.wait(&run).await?;
    writeln!(out, "{}: {} of {} tasks", result.run.status(), result.run.tasks_succeeded, result.run.tasks)?;

    for step in &result.run.steps {
        for index in 0..step.size.unwrap_or(0) {
            let mut logs = client.logs(LogQuery { index, ..LogQuery::new(&run, &step.name) });
            let mut decoder = LogDecoder::default();
            while let Some(chunk) = logs.next().await {
                if let Some(decoded) = decoder.text(&chunk?) {
                    write!(out, "{}[{index}]: {}", step.name, decoded.text)?;
                }
            }
        }
    }
    Ok(if result.succeeded() { ExitCode::SUCCESS } else { ExitCode::from(20) })
}
