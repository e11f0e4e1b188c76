//! Log shipping and search, including after nodes and servers fail.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_logstore::catalog::Catalog;
use berth_scheduler::logs;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{attempts, exit, specs};

fn json(output: &Output) -> Result<Value> {
    check_output(output, exit::OK, &[])?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Waits until a search returns exactly this many lines.
async fn wait_for_hits(lines: usize, search: impl Fn() -> Result<Output>) -> Result<Value> {
    until("search results", 3 * READY_TIMEOUT, async || {
        let reply = json(&search()?)?;
        let shown = reply["items"].as_array().context("hits")?.len();
        ensure!(shown == lines, "expected {lines} lines, got {shown}");
        Ok(Some(reply))
    })
    .await
}

/// Searches through only the server with the index `at`.
fn search_at(cluster: &Cluster, at: usize, query: &str) -> Result<Output> {
    let server = cluster.servers[at].clients.to_string();
    cluster.berth(&["search", query, "--limit", "5000", "--server", &server, "-o", "json"])
}

/// Starts a job with `count` tasks that run the shell command `line`, without waiting for it.
fn start(cluster: &Cluster, job: &str, count: u32, line: &str) -> Result<()> {
    let file = cluster.path().join(format!("{job}.yaml"));
    fs::write(&file, berth_spec::to_yaml(&specs::shell(job, count, "100m", line)?))?;
    check_output(&cluster.berth(&["job", "run", &file.display().to_string()])?, exit::OK, &[])
}

fn catalog(data_dir: &Path) -> Result<Catalog> {
    Ok(Catalog::read(&data_dir.join(logs::DIR))?)
}

#[test]
fn logs_outlive_their_node_and_replicate_despite_kills() {
    with_cluster(3, async |cluster| {
        let agent = cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;
        start(cluster, "done", 1, "echo early; printf 'no end of line' >&2")?;

        // `busy` prints 120 batches of 10 rows over about 12 s, and one last line: 1,201 lines in all.
        let count =
            "for n in $(seq 0 119); do seq -f 'row %g' $((n * 10 + 1)) $((n * 10 + 10)); sleep 0.1; done";
        start(cluster, "busy", 1, &format!("{count}; echo 'FATAL last words'; sleep 600"))?;

        // While it prints, kill the leader and restart the agent. Then lose the node for good.
        let first = cluster.leader().await?;
        wait_for_hits(1, || search_at(cluster, first, "\"row 10\"")).await?;
        cluster.kill_server(first)?;
        let second = cluster.leader().await?;
        wait_for_hits(1, || search_at(cluster, second, "\"row 500\"")).await?;
        cluster.kill_agent(agent)?;
        cluster.start_agent(agent)?;
        wait_for_hits(1, || search_at(cluster, second, "level:error words")).await?;
        cluster.kill_agent(agent)?;
        attempts::kill_all(&cluster.agents[agent].data_dir);

        // Every server, including the one that was down, must have each line exactly once.
        cluster.start_server(first)?;
        for at in 0..3 {
            wait_for_hits(1201, || search_at(cluster, at, "job:busy kind:log")).await?;
            wait_for_hits(2, || search_at(cluster, at, "job:done kind:log")).await?;
            wait_for_hits(2, || search_at(cluster, at, "job:done kind:event")).await?;
        }

        // `berth logs` falls back to the servers' copy. It warns only about the task that never finished.
        cluster.kill_server(second)?;
        let read = cluster.berth(&["logs", "busy"])?;
        check_output(&read, exit::OK, &["output may be missing"])?;
        let rows: String = (1..=1200).map(|row| format!("row {row}\n")).collect();
        ensure!(read.stdout == format!("{rows}FATAL last words\n").as_bytes(), "{read:?}");
        ensure!(cluster.berth(&["logs", "busy", "--tail", "2"])?.stdout == b"row 1200\nFATAL last words\n");
        let complete = cluster.berth(&["logs", "done", "--follow"])?;
        check_output(&complete, exit::OK, &["early", "no end of line"])?;
        ensure!(!String::from_utf8_lossy(&complete.stderr).contains("missing"), "{complete:?}");
        check_output(
            &cluster.berth(&["search", "fatal", "-C", "1"])?,
            exit::OK,
            &["default/busy", "    row 1200\n  > FATAL last words"],
        )
    });
}

#[test]
fn short_tasks_share_chunks_and_errors_are_grouped() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.wait_for_node("a").await?;

        // Two jobs of 150 tasks print one error each. The 300 lines differ only in a number, and form one
        // group.
        for job in ["etl-a", "etl-b"] {
            start(cluster, job, 150, "seq 200; echo \"ERROR connection reset in part $BERTH_TASK_INDEX\"")?;
        }
        let query = "level:error \"connection reset\" job:etl-* since:2h";
        wait_for_hits(300, || search_at(cluster, 0, query)).await?;

        // On a busy host, a search can reach its time limit, and then says so.
        let complete_results = || {
            until("complete results", 3 * READY_TIMEOUT, async || {
                Ok(Some(json(&search_at(cluster, 0, query)?)?).filter(|found| found["partial"].is_null()))
            })
        };
        let before = complete_results().await?;
        ensure!(
            before["groups"][0]["lines"] == 300 && before["groups"][0]["jobs"] == 2,
            "{}",
            before["groups"]
        );
        check_output(
            &cluster.berth(&["search", "--groups"])?,
            exit::OK,
            &["300", "ERROR connection reset in part *"],
        )?;
        check_output(
            &cluster.berth(&["logs", "etl-a", "--index", "149"])?,
            exit::OK,
            &["reset in part 149"],
        )?;

        // Logs are stored in chunks. Short tasks must share them instead of taking one each.
        let catalog = catalog(&cluster.servers[0].data_dir)?;
        let chunks: usize = catalog.segments().map(|segment| catalog.chunks_of(segment, 0).len()).sum();
        ensure!(chunks < 100, "300 tasks produced {chunks} chunks");

        // The index's metadata gets a `payload` with its first commit. Indexing must not change the results.
        let meta = catalog.dir().join(berth_logstore::index::DIR).join("meta.json");
        until("the index", Duration::from_secs(90), async || {
            Ok(fs::read_to_string(&meta)?.contains("payload").then_some(()))
        })
        .await?;
        let after = complete_results().await?;
        for (key, value) in before.as_object().context("an object")? {
            ensure!(after[key] == *value, "`{key}` was {value}, and is {}", after[key]);
        }

        // Simulate a log whose beginning has been removed from the node by log rotation.
        start(cluster, "long", 1, "echo first; echo second")?;
        wait_for_hits(2, || search_at(cluster, 0, "job:long kind:log")).await?;
        let run = json(&cluster.berth(&["run", "show", "long", "-o", "json"])?)?;
        let name = format!("attempts/{}.work.0.1/log", &run["id"].as_str().context("an id")?[..10]);
        let log = cluster.agents[0].data_dir.join(name);

        // The `.idx` file holds an offset and a time. Offset 6 is just after "first\n", which must then come
        // from the server. The capitals show that the rest comes from the node.
        fs::write(log.join("stdout.0"), "SECOND\n")?;
        fs::write(log.join("stdout.0.idx"), [6u64, 0].map(u64::to_le_bytes).as_flattened())?;
        check_output(&cluster.berth(&["logs", "long"])?, exit::OK, &["first\nSECOND\n"])?;
        check_output(
            &cluster.berth(&["search", "levl:error"])?,
            exit::INVALID_SPEC,
            &["unknown field `levl`"],
        )
    });
}

#[test]
fn search_hides_secrets_and_other_tenants_and_limits_audit_to_admins() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let mut node = secure.node("a").await?;
        let run_ok =
            |line: &str| check_output(&secure.local(&Vec::from_iter(line.split(' ')))?, exit::OK, &[]);
        let operator = |query: &str| secure.local(&["search", query, "-o", "json"]);
        fs::write(secure.dir.join("value"), "hunter2hunter2")?;
        // The first half of the secret is shipped to the servers before the task writes the second half.
        let script = format!(
            "echo whole $PW; printf 'cut %.7s' $PW; until test -e {}/go; do sleep 0.1; done; printf '%.7s done' $PW",
            secure.dir.display()
        );
        let spec = format!(
            "name: login\ntenant: acme\ntasks:\n  - name: work\n    exec: {{ command: [sh, -c, \"{script}\"] }}\n    \
             env: {{ PW: '${{secrets.pw}}' }}\n    resources: {{ cpu: 100m, memory: 16Mi }}\n"
        );
        fs::write(secure.dir.join("login.yaml"), format!("apiVersion: berth/v1\nkind: Job\n{spec}"))?;
        for line in [
            "tenant apply acme",
            "tenant apply other",
            "secret set pw --tenant acme --file value",
            "job run login.yaml",
        ] {
            run_ok(line)?;
        }
        wait_for_hits(1, || operator("cut kind:log")).await?;
        fs::write(secure.dir.join("go"), "")?;
        wait_for_hits(1, || operator("done kind:log")).await?;
        wait_for_hits(0, || operator("hunter*")).await?;

        // A running task still holds a secret value that the servers have since deleted.
        fs::remove_file(secure.dir.join("go"))?;
        let late = fs::read_to_string(secure.dir.join("login.yaml"))?.replace("login", "late");
        fs::write(secure.dir.join("late.yaml"), late.replace("done' $PW", "done' $PW; exit 3"))?;
        run_ok("job run late.yaml")?;
        wait_for_hits(1, || operator("whole job:late kind:log")).await?;

        run_ok("secret delete pw --tenant acme --force")?;
        fs::write(secure.dir.join("value"), "another")?;
        run_ok("secret set pw --tenant acme --file value")?;
        fs::write(secure.dir.join("go"), "")?;
        wait_for_hits(1, || operator("kind:error \"exit code 3\" attempt:1")).await?;

        fs::write(
            secure.dir.join("after.yaml"),
            berth_spec::to_yaml(&specs::shell("after", 1, "100m", "echo later")?),
        )?;
        run_ok("job run after.yaml")?;
        wait_for_hits(1, || operator("later kind:log")).await?;
        ensure!(json(&operator("hunter*")?)?["lines"] == 0);

        // The secret is still masked when the logs are read without the node.
        node.crash()?;
        check_output(
            &secure.local(&["logs", "acme/login"])?,
            exit::OK,
            &["whole **************\ncut ************** done"],
        )?;

        wait_for_hits(1, || operator("\"add job\" job:login")).await?;

        // The numbers are how many log lines and audit events the token may find. The task's two lines count
        // as three, because the second was shipped in two parts. No `OR` may widen a token's view.
        for (tenant, role, output, audit_events) in
            [("acme", "viewer", 3, 0), ("acme", "admin", 3, 1), ("other", "admin", 0, 0)]
        {
            let token = secure.token(&[&format!("{tenant}/{role}"), "--role", role])?;
            for (query, lines) in [
                ("job:login kind:log tenant:acme OR tenant:*", output),
                ("\"add job\" job:login kind:audit OR kind:log", audit_events),
                ("node registered", 0),
            ] {
                let reply = json(&secure.with_token(&token, &["search", query, "-o", "json"])?)?;
                ensure!(reply["lines"] == lines, "{tenant} {role} `{query}`: {reply}");
            }
        }

        // A restore includes the task logs only with `--logs`, and then byte for byte.
        run_ok("operator snapshot save backup --logs saved")?;
        let restore = "operator snapshot restore backup --trial --keys server/keys --data-dir";
        run_ok(&format!("{restore} without"))?;
        ensure!(catalog(&secure.dir.join("without")).is_err());
        run_ok(&format!("{restore} with --logs saved"))?;
        let server_catalog = catalog(&secure.dir.join("server"))?;
        let output = &server_catalog
            .segments()
            .find(|segment| segment.name.to_string().contains("output"))
            .context("no output segment")?
            .name;
        ensure!(
            fs::read(output.path(server_catalog.dir()))?
                == fs::read(output.path(&secure.dir.join("with").join(logs::DIR)))?
        );
        Ok(())
    });
}
