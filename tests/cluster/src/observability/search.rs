//! Logs leave their nodes, and are read and found when nodes and servers are gone.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_logstore::catalog::Catalog;
use berth_scheduler::logs;
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, READY_WITHIN, with_cluster};
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;
use crate::harness::{attempts, specs};

fn json(output: &Output) -> Result<Value> {
    says(output, 0, &[])?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Waits until a search shows exactly so many lines.
async fn found(lines: usize, search: impl Fn() -> Result<Output>) -> Result<Value> {
    until("the lines of a search", 3 * READY_WITHIN, async || {
        let reply = json(&search()?)?;
        let shown = reply["items"].as_array().context("hits")?.len();
        ensure!(shown == lines, "it shows {shown} lines, not {lines}");
        Ok(Some(reply))
    })
    .await
}

fn search_at(cluster: &Cluster, at: usize, query: &str) -> Result<Output> {
    let server = cluster.servers[at].clients.to_string();
    cluster.berth(&["search", query, "--limit", "5000", "--server", &server, "-o", "json"])
}

fn start(cluster: &Cluster, job: &str, count: u32, line: &str) -> Result<()> {
    let file = cluster.path().join(format!("{job}.yaml"));
    fs::write(&file, berth_spec::to_yaml(&specs::shell(job, count, "100m", line)?))?;
    says(&cluster.berth(&["job", "run", &file.display().to_string()])?, 0, &[])
}

fn catalog(data_dir: &Path) -> Result<Catalog> {
    Ok(Catalog::read(&data_dir.join(logs::DIR))?)
}

#[test]
fn a_log_outlives_its_node_and_every_server_has_all_of_it_after_kills_in_the_middle() {
    with_cluster(3, async |cluster| {
        let agent = cluster.add_agent("a", "2")?;
        cluster.node_ready("a").await?;
        start(cluster, "done", 1, "echo early; printf 'no end of line' >&2")?;
        let count =
            "for n in $(seq 0 119); do seq -f 'row %g' $((n * 10 + 1)) $((n * 10 + 10)); sleep 0.1; done";
        start(cluster, "busy", 1, &format!("{count}; echo 'FATAL last words'; sleep 600"))?;

        let first = cluster.leader().await?;
        found(1, || search_at(cluster, first, "\"row 10\"")).await?;
        cluster.kill_server(first)?;
        let second = cluster.leader().await?;
        found(1, || search_at(cluster, second, "\"row 500\"")).await?;
        cluster.kill_agent(agent)?;
        cluster.start_agent(agent)?;
        found(1, || search_at(cluster, second, "level:error words")).await?;
        cluster.kill_agent(agent)?;
        attempts::kill_all(&cluster.agents[agent].data_dir);

        cluster.start_server(first)?;
        for at in 0..3 {
            found(1201, || search_at(cluster, at, "job:busy kind:log")).await?;
            found(2, || search_at(cluster, at, "job:done kind:log")).await?;
            found(2, || search_at(cluster, at, "job:done kind:event")).await?;
        }
        cluster.kill_server(second)?;
        let read = cluster.berth(&["logs", "busy"])?;
        says(&read, 0, &["some output may be missing"])?;
        let rows: String = (1..=1200).map(|row| format!("row {row}\n")).collect();
        ensure!(read.stdout == format!("{rows}FATAL last words\n").as_bytes(), "{read:?}");
        ensure!(cluster.berth(&["logs", "busy", "--tail", "2"])?.stdout == b"row 1200\nFATAL last words\n");
        let complete = cluster.berth(&["logs", "done", "--follow"])?;
        says(&complete, 0, &["early", "no end of line"])?;
        ensure!(!String::from_utf8_lossy(&complete.stderr).contains("missing"), "{complete:?}");
        says(
            &cluster.berth(&["search", "fatal", "-C", "1"])?,
            0,
            &["default/busy", "    row 1200\n  > FATAL last words"],
        )
    });
}

#[test]
fn short_tasks_share_chunks_and_their_errors_are_one_group_also_in_the_index() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.node_ready("a").await?;
        for job in ["etl-a", "etl-b"] {
            start(cluster, job, 150, "seq 200; echo \"ERROR connection reset in part $BERTH_TASK_INDEX\"")?;
        }
        let query = "level:error \"connection reset\" job:etl-* since:2h";
        let before = found(300, || search_at(cluster, 0, query)).await?;
        ensure!(
            before["groups"][0]["lines"] == 300 && before["groups"][0]["jobs"] == 2,
            "{}",
            before["groups"]
        );
        says(&cluster.berth(&["search", "--groups"])?, 0, &["300", "ERROR connection reset in part *"])?;
        says(&cluster.berth(&["logs", "etl-a", "--index", "149"])?, 0, &["reset in part 149"])?;
        let catalog = catalog(&cluster.servers[0].data_dir)?;
        let chunks: usize = catalog.packs().map(|pack| catalog.chunks_of(pack, 0).len()).sum();
        ensure!(chunks < 100, "300 tasks have made {chunks} chunks");

        let meta = catalog.dir().join(berth_logstore::index::DIR).join("meta.json");
        until("the index", Duration::from_secs(90), async || {
            Ok(fs::read_to_string(&meta)?.contains("payload").then_some(()))
        })
        .await?;
        ensure!(json(&search_at(cluster, 0, query)?)? == before);

        // The node has rotated the beginning of a log away.
        start(cluster, "long", 1, "echo first; echo second")?;
        found(2, || search_at(cluster, 0, "job:long kind:log")).await?;
        let run = json(&cluster.berth(&["run", "show", "long", "-o", "json"])?)?;
        let name = format!("attempts/{}.work.0.1/log", &run["id"].as_str().context("an id")?[..10]);
        let log = cluster.agents[0].data_dir.join(name);
        fs::write(log.join("stdout.0"), "SECOND\n")?;
        fs::write(log.join("stdout.0.idx"), [6u64, 0].map(u64::to_le_bytes).as_flattened())?;
        says(&cluster.berth(&["logs", "long"])?, 0, &["first\nSECOND\n"])?;
        says(&cluster.berth(&["search", "levl:error"])?, 3, &["no field `levl`"])
    });
}

#[test]
fn nobody_finds_a_secret_or_another_tenant_and_only_admins_find_deeds() {
    with_cluster(0, async |cluster| {
        let guarded = Guarded::start(cluster).await?;
        let mut node = guarded.node("a").await?;
        let does = |line: &str| says(&guarded.local(&Vec::from_iter(line.split(' ')))?, 0, &[]);
        let operator = |query: &str| guarded.local(&["search", query, "-o", "json"]);
        fs::write(guarded.place.join("value"), "hunter2hunter2")?;
        // The first half of the value leaves the node before the second is written.
        let script = format!(
            "echo whole $PW; printf 'cut %.7s' $PW; until test -e {}/go; do sleep 0.1; done; printf '%.7s done' $PW",
            guarded.place.display()
        );
        let spec = format!(
            "name: login\ntenant: acme\ntasks:\n  - name: work\n    exec: {{ command: [sh, -c, \"{script}\"] }}\n    \
             env: {{ PW: {{ secret: pw }} }}\n    resources: {{ cpu: 100m, memory: 16Mi }}\n"
        );
        fs::write(guarded.place.join("login.yaml"), format!("apiVersion: berth/v1\nkind: Job\n{spec}"))?;
        for line in [
            "tenant apply acme",
            "tenant apply other",
            "secret set pw --tenant acme --file value",
            "job run login.yaml",
        ] {
            does(line)?;
        }
        found(1, || operator("cut kind:log")).await?;
        fs::write(guarded.place.join("go"), "")?;
        found(1, || operator("done kind:log")).await?;
        found(0, || operator("hunter*")).await?;

        // A task goes on with a value that the servers have forgotten.
        fs::remove_file(guarded.place.join("go"))?;
        let late = fs::read_to_string(guarded.place.join("login.yaml"))?.replace("login", "late");
        fs::write(guarded.place.join("late.yaml"), late.replace("done' $PW", "done' $PW; exit 3"))?;
        does("job run late.yaml")?;
        found(1, || operator("whole job:late kind:log")).await?;
        does("secret delete pw --tenant acme --force")?;
        fs::write(guarded.place.join("value"), "another")?;
        does("secret set pw --tenant acme --file value")?;
        fs::write(guarded.place.join("go"), "")?;
        found(1, || operator("kind:error \"exit code 3\" attempt:1")).await?;
        fs::write(
            guarded.place.join("after.yaml"),
            berth_spec::to_yaml(&specs::shell("after", 1, "100m", "echo later")?),
        )?;
        does("job run after.yaml")?;
        found(1, || operator("later kind:log")).await?;
        ensure!(json(&operator("hunter*")?)?["lines"] == 0);
        node.lose()?;
        says(
            &guarded.local(&["logs", "acme/login"])?,
            0,
            &["whole **************\ncut ************** done"],
        )?;

        found(1, || operator("\"add job\" job:login")).await?;
        for (tenant, role, output, deeds) in
            [("acme", "viewer", 3, 0), ("acme", "admin", 3, 1), ("other", "admin", 0, 0)]
        {
            let token = guarded.token(&[&format!("{tenant}/{role}"), "--role", role])?;
            for (query, lines) in [
                ("job:login kind:log tenant:acme OR tenant:*", output),
                ("\"add job\" job:login kind:audit OR kind:log", deeds),
                ("node registered", 0),
            ] {
                let reply = json(&guarded.with(&token, &["search", query, "-o", "json"])?)?;
                ensure!(reply["lines"] == lines, "{tenant} {role} `{query}`: {reply}");
            }
        }

        does("operator snapshot save backup --logs saved")?;
        let restore = "operator snapshot restore backup --trial --keys server/keys --data-dir";
        does(&format!("{restore} without"))?;
        ensure!(catalog(&guarded.place.join("without")).is_err());
        does(&format!("{restore} with --logs saved"))?;
        let own = catalog(&guarded.place.join("server"))?;
        let output =
            &own.packs().find(|pack| pack.name.to_string().contains("output")).context("a pack")?.name;
        ensure!(
            fs::read(output.path(own.dir()))?
                == fs::read(output.path(&guarded.place.join("with").join(logs::DIR)))?
        );
        Ok(())
    });
}
