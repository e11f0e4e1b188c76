//! Tests the CLI's output and exit codes against a real cluster.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `check_output(output, code, texts)` requires that exit code, and each text in stdout or stderr.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::{exit, ports, programs};

/// A job whose task prints one line to each stream. Tests replace `CODE` with its exit code.
const GOOD: &str = r#"
apiVersion: berth/v1
kind: Job
name: good
tenant: default
tasks:
  - name: work
    exec: { command: ["sh", "-c", "echo out; echo err >&2; exit CODE"] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn exit_code_reflects_run_result() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;

        // A newcomer's first commands.
        check_output(&cluster.berth(&["--help"])?, exit::OK, &["Everyday commands:"])?;
        fs::write(cluster.path().join("job.yaml"), cluster.berth(&["job", "example", "command"])?.stdout)?;
        check_output(&cluster.berth(&["run", "job.yaml"])?, exit::USAGE, &["berth job run"])?;
        check_output(&cluster.berth(&["job", "validate", "job.yaml"])?, exit::OK, &["valid"])?;

        // `code` is the task's exit code, and `exit` the CLI's. Each file runs twice, with text and JSON
        // output.
        for (file, code, exit, expected) in
            [("good.yaml", 0, exit::OK, "succeeded"), ("bad.yaml", 3, exit::RUN_FAILED, "failed")]
        {
            fs::write(cluster.path().join(file), GOOD.replace("CODE", &code.to_string()))?;
            let output = cluster.berth(&["job", "run", file, "--wait"])?;
            check_output(&output, exit, &[expected])?;

            let output = cluster.berth(&["job", "run", file, "--wait", "-o", "json"])?;
            check_output(&output, exit, &[])?;
            let documents = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
            let documents: Vec<Value> = documents.collect::<Result<_, _>>()?;
            let last = documents.last().context("no result was printed")?;
            ensure!(last["state"] == "ended" && last["tasks"] == 1, "{last}");

            let lines = &last["failed_tasks"][0]["last_lines"];
            ensure!(
                code == 0 || (&lines["stdout"][0], &lines["stderr"][0]) == (&"out".into(), &"err".into()),
                "{last}"
            );

            let run = last["id"].as_str().context("the run has no ID")?.to_owned();
            let logs = cluster.berth(&["logs", &run])?;
            check_output(&logs, exit::OK, &["out"])?;
        }

        // The order matters: the filters count the four runs above, and the last check kills the servers.
        check_json_output(cluster)?;
        check_run_list_filters(cluster)?;
        check_operator_retention(cluster)?;
        check_invalid_specs(cluster)?;
        check_directory_is_applied_atomically(cluster)?;
        check_deleted_job_retains_runs(cluster)?;
        check_cancelled_run_has_cancelled_steps(cluster)?;
        check_wait_outlasts_lost_cluster(cluster)
    });
}

fn check_cancelled_run_has_cancelled_steps(cluster: &Cluster) -> Result<()> {
    fs::write(cluster.path().join("long.yaml"), GOOD.replace("exit CODE", "sleep 60"))?;
    let run = String::from_utf8(cluster.berth(&["job", "run", "long.yaml"])?.stdout)?;
    check_output(&cluster.berth(&["run", "cancel", run.trim()])?, exit::OK, &[])?;
    check_output(&cluster.berth(&["run", "wait", run.trim()])?, exit::RUN_FAILED, &["cancelled"])?;
    let output = cluster.berth(&["run", "show", run.trim(), "-o", "json"])?;
    let shown: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(shown["steps"][0]["state"] == "cancelled", "{shown}");
    Ok(())
}

/// Kills all servers during a wait, which must outlast the request timeout and end only at `--timeout`. The
/// previous check has written `long.yaml`.
fn check_wait_outlasts_lost_cluster(cluster: &mut Cluster) -> Result<()> {
    let mut command = cluster.command();
    let command = command.args(["job", "run", "long.yaml", "--wait", "--request-timeout", "3s"]);
    let command = command.args(["--timeout", "20s"]);
    let mut waiting = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;

    // The first line shows that the run has been submitted.
    let mut stderr_reader = BufReader::new(waiting.stderr.take().context("stderr is not piped")?);
    let mut first = String::new();
    stderr_reader.read_line(&mut first)?;
    ensure!(first.starts_with("run "), "{first}");

    for server in 0..cluster.servers.len() {
        cluster.kill_server(server)?;
    }

    let mut stderr = Vec::new();
    stderr_reader.read_to_end(&mut stderr)?;
    let output = Output { status: waiting.wait()?, stdout: Vec::new(), stderr };
    check_output(&output, exit::TIMED_OUT, &["lost contact with the cluster"])
}

fn check_json_output(cluster: &Cluster) -> Result<()> {
    for arguments in [
        "job list",
        "job show good",
        "run list",
        "node list",
        "node show a",
        "tenant list",
        "tenant show default",
        "notify deliveries",
        "operator members",
        "operator status",
    ] {
        let arguments: Vec<&str> = arguments.split(' ').chain(["-o", "json"]).collect();
        let output = cluster.berth(&arguments)?;
        check_output(&output, exit::OK, &[])?;
        let value: Value =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{arguments:?}"))?;
        ensure!(value.is_object(), "{arguments:?}: {value}");
    }
    let output = cluster.berth(&["run", "show", "000000", "-o", "json"])?;
    check_output(&output, exit::NOT_FOUND, &[])?;
    let error: Value = serde_json::from_slice(&output.stderr)?;
    ensure!(error["error"]["exit"] == 4, "{error}");
    Ok(())
}

/// Checks the filters of `berth run list`. Expects four runs, of which two succeeded and two failed.
fn check_run_list_filters(cluster: &Cluster) -> Result<()> {
    for (filter, found) in [
        ("--state failed --since 1h", 2),
        ("--state failed,succeeded --job good", 4),
        ("--state succeeded --limit 1", 1),
        ("--state running --state waiting", 0),
        ("--since 2020-01-01T00:00:00Z", 4),
    ] {
        let arguments: Vec<&str> = "run list -o json".split(' ').chain(filter.split(' ')).collect();
        let output = cluster.berth(&arguments)?;
        check_output(&output, exit::OK, &[])?;
        let listed: Value = serde_json::from_slice(&output.stdout)?;
        let runs = listed["runs"].as_array().context("the response has no runs")?.len();
        ensure!(runs == found, "{filter}: {listed}");
    }
    let output = cluster.berth(&["run", "list", "--state", "waiting", "--job", "good"])?;
    check_output(&output, exit::OK, &["no waiting runs found for job default/good"])
}

fn check_operator_retention(cluster: &Cluster) -> Result<()> {
    check_output(
        &cluster.berth(&["operator", "retention"])?,
        exit::USAGE,
        &["--succeeded", "--failed", "--memory"],
    )?;
    check_output(
        &cluster.berth(&["operator", "retention", "--succeeded", "1s"])?,
        exit::INVALID_SPEC,
        &["at least 1m"],
    )?;
    check_output(
        &cluster.berth(&["operator", "retention", "--failed", "60d", "--memory", "64Mi"])?,
        exit::OK,
        &[],
    )?;
    let output = cluster.berth(&["operator", "status"])?;
    check_output(&output, exit::OK, &["retained for 7d, or 60d for failed runs, up to 64Mi"])
}

fn check_invalid_specs(cluster: &Cluster) -> Result<()> {
    let text = GOOD.replace("resources", "resorces").replace("kind: Job", "kind: Jop");
    fs::write(cluster.path().join("wrong.yaml"), text)?;
    for subcommand in ["run", "validate"] {
        let output = cluster.berth(&["job", subcommand, "wrong.yaml"])?;
        check_output(
            &output,
            exit::INVALID_SPEC,
            &["wrong.yaml:3", "wrong.yaml:9", "resorces", "resources", "Jop", "^"],
        )?;
    }
    // The CLI cannot detect an unknown tenant locally, so this error comes from the cluster.
    fs::write(cluster.path().join("nobody.yaml"), GOOD.replace("tenant: default", "tenant: nobody"))?;
    let output = cluster.berth(&["job", "run", "nobody.yaml"])?;
    check_output(&output, exit::NOT_FOUND, &["nobody"])
}

fn check_directory_is_applied_atomically(cluster: &Cluster) -> Result<()> {
    let jobs = cluster.path().join("jobs");
    fs::create_dir_all(jobs.join("more"))?;
    let spec = |name: &str| GOOD.replace("name: good", &format!("name: {name}")).replace("CODE", "0");
    // If the specs were applied in file name order, this job would come before its upstream job.
    let report = spec("report").replace("tenant: default", "tenant: default\nafter: { jobs: [source] }");
    fs::write(jobs.join("a.yaml"), report)?;
    fs::write(jobs.join("more/b.yml"), spec("source"))?;
    fs::write(jobs.join("wrong.yaml"), spec("wrong").replace("resources", "resorces"))?;
    check_output(
        &cluster.berth(&["job", "validate", "jobs"])?,
        exit::INVALID_SPEC,
        &["a.yaml: valid", "resorces", "1 of 3 specs"],
    )?;
    check_output(
        &cluster.berth(&["job", "apply", "jobs"])?,
        exit::INVALID_SPEC,
        &["resorces", "none were applied"],
    )?;
    check_output(&cluster.berth(&["job", "show", "source"])?, exit::NOT_FOUND, &[])?;

    fs::remove_file(jobs.join("wrong.yaml"))?;
    check_output(
        &cluster.berth(&["job", "apply", "jobs", "--plan"])?,
        exit::HAS_CHANGES,
        &["default/report: would be created"],
    )?;
    let applied = cluster.berth(&["job", "apply", "jobs"])?;
    check_output(&applied, exit::OK, &["default/source: registered, version 1\ndefault/report: registered"])?;
    fs::write(jobs.join("more/b.yml"), spec("source").replace("100m", "200m"))?;
    let plan = cluster.berth(&["job", "apply", "jobs", "--plan"])?;
    check_output(
        &plan,
        exit::HAS_CHANGES,
        &["default/report: unchanged", "~ tasks.work.resources.cpu: 100m -> 200m"],
    )
}

fn check_deleted_job_retains_runs(cluster: &Cluster) -> Result<()> {
    fs::write(cluster.path().join("gone.yaml"), GOOD.replace("good", "gone").replace("CODE", "0"))?;
    check_output(&cluster.berth(&["job", "run", "gone.yaml", "--wait"])?, exit::OK, &[])?;
    check_output(
        &cluster.berth(&["run", "show", "gone", "--tasks", "--tenant", "default"])?,
        exit::OK,
        &["work  succeeded"],
    )?;
    check_output(
        &cluster.berth(&["run", "cancel", "gone", "good"])?,
        exit::OK,
        &["already finished: succeeded"],
    )?;
    check_output(
        &cluster.berth(&["job", "delete", "gone"])?,
        exit::OK,
        &["berth run list --job default/gone"],
    )?;
    check_output(&cluster.berth(&["run", "list", "--job", "gone"])?, exit::OK, &["default/gone"])?;
    check_output(
        &cluster.berth(&["run", "list", "--job", "gone", "--until", "1d"])?,
        exit::OK,
        &["no runs found"],
    )?;
    check_output(&cluster.berth(&["run", "list", "--job", "never"])?, exit::NOT_FOUND, &["never"])
}

#[test]
fn unreachable_error_lists_each_server() {
    with_cluster(1, async |cluster| {
        let unreachable = [ports::free().to_string(), ports::free().to_string()];
        let arguments = ["node", "list", "--request-timeout", "500ms", "--server", &unreachable.join(",")];
        let output = cluster.berth(&arguments)?;
        check_output(&output, exit::UNAVAILABLE, &["E901", &unreachable[0], &unreachable[1], "refused"])?;

        // One reachable server is enough.
        let output = cluster.berth(&[
            "node",
            "list",
            "--server",
            &format!("{},{}", unreachable[0], cluster.endpoints()),
        ])?;
        check_output(&output, exit::OK, &[])
    });
}

#[test]
fn daemons_reject_unsafe_configuration() {
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let server = cluster.servers[0].data_dir.display().to_string();
        let agent = cluster.agents[agent].data_dir.display().to_string();
        let any = "127.0.0.1:0";
        let listen = ["--listen", any, "--peer-listen", any, "--metrics-listen", any];

        // A data directory that is in use is refused, with the PID of its owner.
        let second = berth(&[&["server", "--data-dir", &server][..], &listen].concat())?;
        let owner = |daemon: &Option<crate::harness::daemon::Daemon>| {
            daemon.as_ref().map_or(0, |d| d.pid()).to_string()
        };
        check_output(
            &second,
            exit::ERROR,
            &["in use by process", &owner(&cluster.servers[0].daemon), &server],
        )?;
        let second = berth(&["agent", "--data-dir", &agent, "--metrics-listen", any])?;
        check_output(
            &second,
            exit::ERROR,
            &["in use by process", &owner(&cluster.agents[0].daemon), &agent],
        )?;

        let new = cluster.path().join("new").display().to_string();
        // A cluster started from a list without a secret has no TLS.
        let peers = "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3";
        let listen = ["--listen", "0.0.0.0:0", "--peer-listen", any, "--peers", peers];
        let open = berth(&[&["server", "--data-dir", &new][..], &listen].concat())?;
        check_output(&open, exit::INVALID_SPEC, &["--insecure", "0.0.0.0:0"])?;
        let open = berth(&["agent", "--data-dir", &new, "--metrics-listen", "0.0.0.0:0"])?;
        check_output(&open, exit::INVALID_SPEC, &["metrics_public", "0.0.0.0:0"])?;

        // A misspelled setting is an error that names the correct one.
        let file = cluster.path().join("berth.toml");
        fs::write(&file, "[server]\nlisten = \"127.0.0.1:0\"\ndata_dri = \"/nowhere\"\n")?;
        let unknown = berth(&["server", "--config", &file.display().to_string()])?;
        check_output(&unknown, exit::INVALID_SPEC, &["data_dri", "data_dir", "berth.toml"])?;
        ensure!(
            !cluster.path().join("new").exists(),
            "the daemon created its directory despite the invalid configuration"
        );
        Ok(())
    });
}

/// Runs `berth` with no cluster configured.
fn berth(arguments: &[&str]) -> Result<Output> {
    Ok(programs::command("berth").args(arguments).output()?)
}

/// Checks a command's exit code, and that its output contains all of `parts`.
pub(crate) fn check_output(output: &Output, exit: i32, parts: &[&str]) -> Result<()> {
    let text = [&*output.stdout, &*output.stderr].map(String::from_utf8_lossy).concat();
    ensure!(output.status.code() == Some(exit), "expected exit code {exit}, got {}:\n{text}", output.status);
    for part in parts {
        ensure!(text.contains(part), "`{part}` not found in:\n{text}");
    }
    Ok(())
}
