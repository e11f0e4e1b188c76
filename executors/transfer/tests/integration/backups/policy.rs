//! Series, narrowed selections, retention by the calendar, credentials that cannot delete, and the filters of a
//! restore.
//!
//! `source(script)` fills the directory `s`. `BACKUP` backs it up to `bk` and keeps three generations, and
//! `RESTORE` restores the latest to `out`. `expect(code, text)` checks the exit code and that stderr contains
//! `text`.

use anyhow::{Context as _, Result, ensure};

use super::{BACKUP, Paused, RESTORE, generations, run_on, source};
use crate::objects::proxy::Proxy;
use crate::support::{Azurite, ObjectStore as _, Run, Workspace, exit, wait_for};

const TREE: &str = "mkdir db logs; echo 1 > db/a; echo 22 > logs/b.log; echo 333 > c";
const KEEP_TWO: &str = "from s/\nto bk/\ngenerations 2\nexact true\n";

/// Runs a spec with further environment variables.
fn run_with(workspace: &Workspace, variables: &[(&str, &str)], spec: &str) -> Result<Run> {
    Run::of(workspace.command(spec)?.envs(variables.iter().copied()))
}

/// Runs a spec as the run of the job `acme/nightly` for a date, with some of its variables replaced.
fn run_job(workspace: &Workspace, date: &str, changes: &[(&str, &str)], spec: &str) -> Result<Run> {
    let time = format!("{date}T03:00:00Z");
    let run = [("BERTH_RUN_ID", date), ("BERTH_TASK_DATA_DATE", &time), ("BERTH_NODE", "n1")];
    let task = [("BERTH_TENANT", "acme"), ("BERTH_JOB", "nightly"), ("BERTH_TASK", "files")];
    run_with(workspace, &[&run[..], &task, changes].concat(), spec)
}

/// Returns the line of a spec with what the servers say about the task of `run_job`. `fields` starts with a comma.
fn task_of(from: &str, fields: &str) -> String {
    format!("task {{\"job\": \"nightly\", \"from\": \"{from}\"{fields}}}\n")
}

fn names(workspace: &Workspace, location: &str) -> Result<Vec<String>> {
    let name = |generation: &serde_json::Value| generation["name"].as_str().unwrap_or_default().to_owned();
    Ok(generations(workspace, location)?.iter().map(name).collect())
}

/// Describes every file and directory of the location, so that any write shows.
fn state(workspace: &Workspace) -> Result<String> {
    workspace.sh("find bk -printf '%p %C@\\n' | sort")
}

/// Returns the series that a refusal offers to continue.
fn offered_series(refusal: &Run) -> Result<&str> {
    refusal.stderr.split("--series '").nth(1).and_then(|rest| rest.split('\'').next()).context("no remedy")
}

fn files_in(workspace: &Workspace, dir: &str) -> Result<String> {
    Ok(workspace.sh(&format!("cd {dir}; find * ! -type d | LC_ALL=C sort | xargs"))?.trim().to_owned())
}

#[test]
fn backup_from_a_shell_is_refused_in_another_directory_or_on_another_host() -> Result<()> {
    let workspace =
        source("echo 1 > a; mkdir -p ../elsewhere/s; echo 2 > ../elsewhere/s/a; ln -s s ../link")?;
    let backup = |dir: &str, host: &str, spec: &str| {
        let mut command = workspace.command(&format!("to $DIR/bk/\ngenerations 1\n{spec}"))?;
        Run::of(command.current_dir(workspace.path(dir)).env("BERTH_NODE", host))
    };
    for (dir, from) in [(".", "s/"), (".", "$DIR/s"), (".", "link/"), ("elsewhere", "../s/")] {
        backup(dir, "h1", &format!("from {from}"))?.expect(exit::OK, "")?.expect_output("warnings", "")?;
    }

    let before = state(&workspace)?;
    backup("elsewhere", "h1", "from s/")?.expect(exit::INVALID, "belongs to series")?;
    backup(".", "h1", "from s/\nseries other")?.expect(exit::INVALID, "belongs to series")?;
    backup(".", "h2", "from s/\nonly plan")?.expect(exit::INVALID, "belongs to series")?;
    let refusal = backup(".", "h2", "from s/")?.expect(exit::INVALID, "belongs to series `h1/")?;
    ensure!(state(&workspace)? == before, "a refused backup wrote to the location");

    let continued = format!("from s/\nseries {}", offered_series(&refusal)?);
    backup(".", "h2", &continued)?.expect(exit::OK, "expires after 1 more backup")?;
    backup(".", "h2", &continued)?.expect_output("deleted", 2)?;

    workspace.sh("rm -r bk")?;
    backup(".", "h1", "from pipe:echo dump")?.expect(exit::OK, "")?;
    backup(".", "h1", "from pipe:echo other")?.expect(exit::INVALID, "belongs to series")?;
    backup(".", "h2", "from pipe:echo dump")?.expect(exit::INVALID, "belongs to series")?;
    backup("elsewhere", "h1", "from pipe:echo dump")?.expect(exit::OK, "expires after").map(drop)
}

#[test]
fn job_has_its_own_series_and_continues_it_after_a_rename() -> Result<()> {
    let workspace = source("echo 1 > a; cp -r . ../other")?;
    let spec = "from $DIR/s/\nto bk/\ngenerations 1\n";
    run_job(&workspace, "2026-01-01", &[], spec)?.expect(exit::OK, "")?;

    let before = state(&workspace)?;
    for change in [("BERTH_TENANT", "globex"), ("BERTH_JOB", "renamed"), ("BERTH_TASK", "more")] {
        run_job(&workspace, "2026-01-02", &[change], spec)?.expect(exit::INVALID, "`acme/nightly/files/")?;
    }
    let refusal = run_job(&workspace, "2026-01-02", &[], &format!("{spec}from $DIR/other/"))?;
    let refusal = refusal.expect(exit::INVALID, "belongs to series")?;

    // A plan runs as a copy of the job, and only the first task of an array does anything.
    let plan = format!("{spec}only plan\n{}", task_of("$DIR/s/", ""));
    run_job(&workspace, "2026-01-02", &[("BERTH_JOB", "nightly-plan")], &plan)?
        .expect(exit::OK, "1 would be deleted")?;
    run_job(&workspace, "2026-01-02", &[], &format!("{spec}share 1/2"))?.expect(exit::OK, "")?;
    ensure!(state(&workspace)? == before);
    run_job(&workspace, "2026-01-02", &[], &format!("{spec}share 0/2"))?.expect_output("deleted", 1)?;

    let continued = format!("{spec}series {}", offered_series(&refusal)?);
    let renamed = run_job(&workspace, "2026-01-03", &[("BERTH_JOB", "renamed")], &continued)?;
    renamed.expect_output("deleted", 1)?.expect_output("warnings", "").map(drop)
}

/// Only a node's own disk has other files on another node. The last generation from the first node then stays.
#[test]
fn job_continues_on_another_node_and_with_the_paths_of_another_run() -> Result<()> {
    for (from, is_pinned) in [
        ("$DIR/s/", true),
        ("s/", false),
        ("pipe:cat s/a", false),
        ("$DIR/run-NODE/", false),
        ("pipe:cat $DIR/run-NODE/a", false),
        ("pipe:echo since DATE", false),
        ("DATE/", false),
    ] {
        let workspace =
            source("echo 1 > a; for dir in run-n1 run-n2 2026-01-01 2026-01-02; do cp -r . ../$dir; done")?;
        for (date, node) in [("2026-01-01", "n1"), ("2026-01-02", "n2")] {
            let run_dir = workspace.path(format!("run-{node}")).display().to_string();
            let task =
                task_of(&from.replace("$DIR/run-NODE", "${run.dir}").replace("DATE", "${run.date}"), "");
            let from = from.replace("NODE", node).replace("DATE", date);
            let spec = format!("from {from}\nto bk/\ngenerations 1\n{task}");
            run_job(&workspace, date, &[("BERTH_NODE", node), ("BERTH_RUN_DIR", &run_dir)], &spec)?
                .expect(exit::OK, "")?;
        }
        ensure!((names(&workspace, "bk/")?.len() == 2) == is_pinned, "{from}");
    }
    Ok(())
}

#[test]
fn source_and_patterns_move_with_their_templates() -> Result<()> {
    let workspace = source("mkdir 7f c2 e9; for id in *; do echo 1 | tee $id/$id.sql $id/$id.tmp; done")?;
    let backup = |date: &str, id: &str, include: &str| {
        let patterns = format!(r#", "include": ["{include}"], "exclude": ["${{run.id}}.tmp"]"#);
        let task = task_of("s/${run.id}/", &patterns);
        let spec = format!("from s/{id}/\nto bk/\ngenerations 1\ninclude {id}.*\nexclude {id}.tmp\n{task}");
        run_job(&workspace, date, &[], &spec)?.expect(exit::OK, "")
    };
    backup("2026-01-01", "7f", "${run.id}.*")?;
    backup("2026-01-02", "c2", "${run.id}.*")?.expect_output("warnings", "")?.expect_output("deleted", 1)?;
    backup("2026-01-03", "e9", "e9.*")?.expect(exit::OK, "expires after").map(drop)
}

#[test]
fn named_series_with_a_new_host_every_time_pins_only_its_first_generations() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let spec = format!("{KEEP_TWO}series files");
    for number in 1..=10 {
        let run = run_with(&workspace, &[("BERTH_NODE", &format!("container-{number}"))], &spec)?;
        let run = run.expect(exit::OK, "")?;
        ensure!(run.output("warnings").is_empty() != (2..=6).contains(&number), "{number}: {run:?}");
    }
    ensure!(names(&workspace, "bk/")?.len() == 2);
    Ok(())
}

#[test]
fn named_series_is_not_shared_by_tenants_or_the_tasks_of_an_array() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let spec = "from s/\nto bk/\ngenerations 1\nseries db\n";
    run_job(&workspace, "2026-01-01", &[], spec)?.expect(exit::OK, "")?;

    let before = state(&workspace)?;
    run_job(&workspace, "2026-01-02", &[("BERTH_TENANT", "globex")], spec)?
        .expect(exit::INVALID, "tenant `acme`")?;
    let second = format!("{spec}{}", task_of("s/", r#", "shares_destination": true"#));
    run_job(&workspace, "2026-01-01", &[], &second)?.expect(exit::INVALID, "${task.index}")?;
    ensure!(state(&workspace)? == before);

    // A shell has no tenant.
    workspace.run(spec)?.expect(exit::OK, "").map(drop)
}

#[test]
fn trial_neither_claims_a_location_nor_displaces_a_generation() -> Result<()> {
    let workspace = source("echo real > a; mkdir ../edited; echo edited > ../edited/a")?;
    let deployed = |date: &str| {
        run_job(&workspace, date, &[], &format!("{KEEP_TWO}{}", task_of("s/", "")))?.expect(exit::OK, "")
    };
    let trial = |date: &str, from: &str| {
        let task = task_of(from, r#", "is_trial": true"#);
        let spec = format!("from {from}\nto bk/\ngenerations 1\nexact true\n{task}");
        run_job(&workspace, date, &[("BERTH_JOB", "nightly-trial")], &spec)
    };

    trial("2026-01-01", "edited/")?.expect(exit::OK, "is a trial's")?;
    deployed("2026-01-02")?.expect_output("deleted", 0)?;
    deployed("2026-01-03")?.expect_output("deleted", 1)?;

    workspace.sh("echo tried > s/a")?;
    trial("2026-01-04", "edited/")?.expect(exit::INVALID, "belongs to series")?;
    trial("2026-01-04", "s/")?.expect(exit::OK, "")?.expect_output("deleted", 0)?;
    workspace.run(&format!("{RESTORE}exact true"))?.expect(exit::OK, "")?;
    ensure!(workspace.read("out/a")? == b"real\n");

    deployed("2026-01-05")?;
    let days: Vec<String> = names(&workspace, "bk/")?.iter().map(|name| name[8..10].to_owned()).collect();
    ensure!(days == ["03", "04", "05"], "{days:?}");
    Ok(())
}

#[test]
fn backup_from_a_script_in_a_task_continues_on_another_node() -> Result<()> {
    for (from, is_pinned) in [("pipe:echo dump", false), ("$DIR/s/", true)] {
        let workspace = source("echo 1 > a; mkdir ../n1 ../n2")?;
        for (node, task, code) in
            [("n1", "dump", exit::OK), ("n2", "dump", exit::OK), ("n2", "other", exit::INVALID)]
        {
            let mut command = workspace.command(&format!("from {from}\nto $DIR/bk/\ngenerations 1"))?;
            command.current_dir(workspace.path(node)).env("BERTH_NODE", node).env("BERTH_TASK", task);
            Run::of(&mut command)?.expect(code, "")?;
        }
        ensure!((names(&workspace, "bk/")?.len() == 2) == is_pinned, "{from}");
    }
    Ok(())
}

#[test]
fn backup_from_a_script_in_a_task_continues_in_the_next_run_of_that_task() -> Result<()> {
    let workspace = source("mkdir -p 1/data 2/data 2/sub/data; echo 1 | tee 1/data/a 2/data/a 2/sub/data/a")?;
    for (run, dir, job, code) in [
        ("s/1", "s/1", "nightly", exit::OK),
        ("s/2", "s/2", "nightly", exit::OK),
        ("s/2", "s/2/sub", "nightly", exit::INVALID),
        ("s/2", "s/2", "other", exit::INVALID),
    ] {
        let mut command = workspace.command("from data/\nto $DIR/bk/\ngenerations 1")?;
        command.current_dir(workspace.path(dir)).env("BERTH_RUN_DIR", workspace.path(run));
        Run::of(command.env("BERTH_JOB", job).env("BERTH_NODE", run))?.expect(code, "")?;
    }
    ensure!(names(&workspace, "bk/")?.len() == 1);
    Ok(())
}

/// Each server stages its backups in its own data directory.
#[test]
fn new_leader_continues_the_series_of_the_servers() -> Result<()> {
    let workspace = source(
        "mkdir -p one/cluster two/cluster; echo 1 | tee one/cluster/a two/cluster/a; ln -s s ../link",
    )?;
    for server in ["one", "two"] {
        let dir = workspace.path("link").join(server);
        let mut command = workspace.command("from cluster/\nto $DIR/bk/\ngenerations 1\nseries cluster")?;
        Run::of(command.current_dir(&dir).env("BERTH_RUN_DIR", &dir).env("BERTH_NODE", server))?
            .expect(exit::OK, "")?;
    }
    ensure!(names(&workspace, "bk/")?.len() == 1);
    Ok(())
}

#[test]
fn only_one_of_two_first_backups_takes_the_location() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let specs = ["one", "two"].map(|series| format!("{BACKUP}series {series}"));
    let paused = Paused::start(&workspace, "bk", &[&specs[0], &specs[1]])?;
    std::fs::remove_file(&paused.lease)?;

    let mut winners = 0;
    for mut backup in paused.backups {
        let code = backup.0.wait()?.code();
        ensure!(matches!(code, Some(exit::OK | exit::INVALID)), "{code:?}");
        winners += usize::from(code == Some(exit::OK));
    }
    ensure!(winners <= 1 && names(&workspace, "bk/")?.len() == winners, "{winners}");
    Ok(())
}

/// A backup that loses the race may be killed before it has withdrawn its manifest.
#[test]
fn location_with_two_series_names_the_manifest_to_delete() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let own = format!("{BACKUP}series one");
    workspace.run(&own)?.expect(exit::OK, "")?;
    workspace.run(&format!("{BACKUP}to other/\nseries two"))?.expect(exit::OK, "")?;
    let foreign =
        workspace.sh("cp other/generations/* bk/generations/; cd other; printf %s generations/*")?;

    workspace.run(&own)?.expect(exit::INVALID, &foreign)?;
    workspace.run(RESTORE)?.expect(exit::INVALID, "several series")?;
    workspace.run(&format!("{RESTORE}series one"))?.expect(exit::OK, "")?;
    workspace.sh(&format!("rm bk/{foreign}"))?;
    workspace.run(&own)?.expect(exit::OK, "").map(drop)
}

#[test]
fn last_generation_before_any_narrowing_stays_for_a_further_period() -> Result<()> {
    for narrowing in [
        "include db/**",
        "exclude *.log",
        "min_size 3",
        "max_size 3",
        "newer_than 3600000",
        "older_than 3600000",
        "from s/db/",
    ] {
        let workspace = source(&format!("{TREE}; touch -d '1 day ago' c"))?;
        let backup = |options: &str| workspace.run(&format!("{KEEP_TWO}series files\n{options}"));
        let full = backup("")?.expect(exit::OK, "")?;
        let full = full.output("generation");

        for remaining in ["3 more backups", "2 more backups", "1 more backup"] {
            let run = backup(narrowing)?.expect(exit::OK, &format!("expires after {remaining}"))?;
            ensure!(run.output("warnings").contains(full), "{narrowing}: {run:?}");
        }
        workspace.run(&format!("from bk/\nto out/\nrestore {full}"))?.expect(exit::OK, "")?;
        workspace.sh("diff -r s out")?;

        backup(narrowing)?.expect_output("warnings", "")?.expect_output("deleted", 2)?;
        ensure!(names(&workspace, "bk/")?.len() == 2, "{narrowing}");
    }
    Ok(())
}

#[test]
fn widening_and_reordering_keep_nothing_longer() -> Result<()> {
    let workspace = source(TREE)?;
    for options in [
        "include db/\ninclude c\nexclude x\nexclude y\nmax_size 9",
        "include c\ninclude db/\nexclude y\nexclude x\nmax_size 9",
        "include c\ninclude db/\ninclude logs/\nexclude y\nmax_size 10",
        "",
    ] {
        workspace
            .run(&format!("from s/\nto bk/\ngenerations 1\n{options}"))?
            .expect_output("warnings", "")?;
        ensure!(names(&workspace, "bk/")?.len() == 1, "{options}");
    }
    Ok(())
}

#[test]
fn each_of_several_narrowings_has_its_own_period() -> Result<()> {
    let workspace = source(TREE)?;
    let mut written = Vec::new();
    for (options, kept) in [
        ("", &[0][..]),
        ("exclude c", &[0, 1]),
        ("exclude c\nexclude logs/", &[0, 1, 2]),
        ("exclude c\nexclude logs/", &[0, 1, 2, 3]),
        ("exclude c\nexclude logs/", &[1, 3, 4]),
        ("", &[4, 5]),
    ] {
        let run = workspace.run(&format!("{KEEP_TWO}{options}"))?.expect(exit::OK, "")?;
        written.push(run.output("generation").to_owned());
        let expected: Vec<String> = kept.iter().map(|index| written[*index].clone()).collect();
        ensure!(names(&workspace, "bk/")? == expected, "{kept:?} of {written:?}");
    }
    Ok(())
}

#[test]
fn keeps_last_generations_of_days_weeks_and_months() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let spec = "from s/\nto bk/\ngenerations 1\nkeep_daily 2\nkeep_weekly 3\nkeep_monthly 4";
    // The 11th and the 18th of January are Sundays.
    for date in "2025-09-30 2025-10-30 2025-10-31 2025-12-01 2025-12-02 2026-01-04 2026-01-10 2026-01-11 \
                 2026-01-12 2026-01-18 2026-01-19 2026-01-20 2026-01-22"
        .split(' ')
    {
        run_job(&workspace, date, &[], spec)?.expect(exit::OK, "")?;
    }

    let dates: Vec<String> = names(&workspace, "bk/")?.iter().map(|name| name[..10].to_owned()).collect();
    ensure!(
        dates.join(" ") == "2025-09-30 2025-10-31 2025-12-02 2026-01-11 2026-01-18 2026-01-20 2026-01-22",
        "{dates:?}"
    );

    let remaining = "after 1 more backup and backups on 3 more days and backups in 6 more weeks and backups in 8 more months";
    run_job(&workspace, "2026-01-23", &[], &format!("{spec}\nexclude b"))?
        .expect(exit::OK, remaining)
        .map(drop)
}

#[test]
fn retries_and_late_runs_do_not_use_up_the_further_period() -> Result<()> {
    let workspace = source(TREE)?;
    run_on(&workspace, 10, "from s/\nto bk/\ngenerations 1")?.expect(exit::OK, "")?;
    for day in [11, 11, 11, 1, 2] {
        run_on(&workspace, day, "from s/\nto bk/\ngenerations 1\ninclude db/")?
            .expect(exit::OK, "expires after 1 more backup")?;
    }
    Ok(())
}

#[test]
fn damaged_manifest_neither_counts_nor_expires_until_it_is_removed_as_advised() -> Result<()> {
    let workspace = source("")?;
    let backup = |content: &str| {
        workspace.write("s/a", content)?;
        workspace.run(KEEP_TWO)?.expect(exit::OK, "")
    };
    let stored = || anyhow::Ok(workspace.sh("find bk/objects -type f")?.lines().count());
    let first = backup("1")?;
    let second = backup("22")?;
    workspace.sh(&format!("truncate -s -5 bk/generations/{}*", second.output("generation")))?;

    backup("333")?.expect_output("deleted", 0)?;
    ensure!(names(&workspace, "bk/")?[0] == first.output("generation"));
    let warned = backup("4444")?.expect_output("deleted", 1)?;
    let listed = generations(&workspace, "bk/")?;
    ensure!(
        listed.len() == 3 && listed.iter().any(|it| it["damaged"] == true) && stored()? == 4,
        "{listed:?}"
    );

    let path = warned.output("warnings").split("or delete ").nth(1).context("no remedy")?;
    workspace.sh(&format!("rm {path}"))?;
    backup("4444")?.expect_output("warnings", "")?;
    ensure!(stored()? == 1);
    Ok(())
}

#[test]
fn credentials_that_cannot_delete_still_back_up() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let account = azurite.account();
    account.create("raw")?;
    let workspace = source("")?;
    let backup = |permissions: &str, content: &str| {
        workspace.connect("lake", &account.connection_with(&account.container_sas("raw", permissions)))?;
        workspace.write("s/a", content)?;
        workspace.run("from s/\nto az://lake/raw/bk/\ngenerations 1\nexact true")?.expect(exit::OK, "")
    };
    let stored = |dir: &str| {
        let listing = account.rclone(&["lsf", "-R", "--files-only", &format!("store:raw/bk/{dir}")])?;
        anyhow::Ok(listing.lines().map(str::to_owned).collect::<Vec<_>>())
    };

    // A process that could delete has finished, but has failed to release its lease.
    account.put("raw/bk/leases/sweep.elsewhere.1.0", &[], b"\n")?;
    account.put("raw/bk/leases/sweep.elsewhere.1.0_done", &[], b"\n")?;

    // Without `w`, a SAS cannot overwrite either.
    for (permissions, content) in [("racwl", "1"), ("racwl", "22"), ("rcl", "333")] {
        let run = backup(permissions, content)?.expect_output("deleted", 0)?;
        ensure!(run.output("warnings").starts_with("retention was skipped"), "{run:?}");
    }
    ensure!(stored("leases")?.iter().filter(|name| name.starts_with("sweep.")).count() == 2);
    workspace.run("from az://lake/raw/bk/\nto out/\nrestore latest")?.expect(exit::OK, "")?;
    ensure!(workspace.read("out/a")? == b"333");

    backup("racwdl", "4444")?.expect_output("deleted", 3)?.expect_output("warnings", "")?;
    ensure!(stored("objects")?.len() == 1 && stored("leases")?.is_empty());
    Ok(())
}

/// Creates a source whose connection `lake` leads through a proxy.
fn behind_proxy(azurite: &Azurite) -> Result<(Workspace, Proxy)> {
    let account = azurite.account();
    account.create("raw")?;
    let proxy = Proxy::start(azurite.server.port)?;
    let workspace = source("echo 1 > a")?;
    workspace.connect("lake", &proxy.redirect(&account.connection()))?;
    Ok((workspace, proxy))
}

fn response(status: u16) -> String {
    format!("HTTP/1.1 {status} Injected\r\ncontent-length: 0\r\n\r\n")
}

#[test]
fn retention_deletes_what_a_rule_no_longer_keeps_immutable() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let (workspace, proxy) = behind_proxy(&azurite)?;
    let backup = |day: u8, first_immutable: &'static str| {
        proxy.intercept(move |head| {
            let request = head.lines().next()?.strip_prefix("DELETE ")?;
            let manifest = request.split("/generations/").nth(1);
            let is_young =
                request.contains("/leases/") || manifest.is_some_and(|name| name >= first_immutable);
            is_young.then(|| response(409))
        });
        workspace.write("s/a", "x".repeat(day.into()))?;
        run_on(&workspace, day, "from s/\nto az://lake/raw/bk/\ngenerations 1")?.expect(exit::OK, "")
    };
    let objects = || {
        let listing = azurite.account().rclone(&["lsf", "-R", "--files-only", "store:raw/bk/objects"])?;
        anyhow::Ok(listing.lines().count())
    };

    backup(1, "2026-01-01")?;
    backup(2, "2026-01-01")?.expect(exit::OK, "retention was skipped")?;
    backup(3, "2026-01-02")?.expect(exit::OK, "some expired generations")?.expect_output("deleted", 1)?;
    ensure!(objects()? == 2);
    backup(4, "2026-01-04")?.expect_output("warnings", "")?.expect_output("deleted", 2)?;
    ensure!(objects()? == 1);
    Ok(())
}

#[test]
fn failed_request_does_not_withdraw_a_generation() -> Result<()> {
    let Some(azurite) = Azurite::start()? else { return Ok(()) };
    let (workspace, proxy) = behind_proxy(&azurite)?;
    let mut is_published = false;
    proxy.intercept(move |head| {
        let request = head.lines().next()?;
        is_published |= request.starts_with("PUT") && request.contains("/generations/");
        (is_published && request.contains("comp=list") && request.contains("leases")).then(|| response(403))
    });

    let run = workspace.run("from s/\nto az://lake/raw/bk/\ngenerations 1")?;
    ensure!(run.code != exit::OK && run.stderr.contains("cannot be confirmed"), "{run:?}");
    workspace.run("from az://lake/raw/bk/\nto out/\nrestore latest")?.expect(exit::OK, "1 file").map(drop)
}

#[test]
fn further_period_of_a_slow_backup_begins_when_it_ends() -> Result<()> {
    let workspace = source(TREE)?;
    let spec = "from s/\nto bk/\ngenerations 1\n";
    let mut paused = Paused::start(&workspace, "bk", &[spec])?;
    let slow = paused.backups.remove(0);
    workspace.sh(&format!("kill -STOP {}; rm bk/leases/sweep.*", slow.0.id()))?;

    let partial = || workspace.run(&format!("{spec}include db/"))?.expect(exit::OK, "");
    (0..3).try_for_each(|_| partial().map(drop))?;
    workspace.sh(&format!("kill -CONT {}", slow.0.id()))?;
    slow.finish(exit::OK)?;
    partial()?.expect(exit::OK, "expires after 1 more backup").map(drop)
}

/// Credentials that cannot overwrite must be able to renew a lease. This waits for the first renewal.
#[test]
fn renewal_is_a_new_file_that_goes_with_its_lease() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let paused = Paused::start(&workspace, "bk", &[BACKUP])?;
    wait_for("a renewal", || workspace.sh("ls bk/leases/backup.*_alive-1").ok())?;
    paused.finish(exit::OK)?;
    ensure!(workspace.sh("ls bk/leases")?.is_empty());
    Ok(())
}

/// The leases of other hosts, whose process IDs say nothing.
#[test]
fn lease_protects_objects_while_it_is_renewed_and_not_done() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = || workspace.run("from s/\nto bk/\ngenerations 1")?.expect(exit::OK, "");
    let stored = || anyhow::Ok(workspace.sh("find bk/objects -type f")?.lines().count());
    backup()?;
    workspace.sh(
        "echo 22 > s/a; cd bk/leases; touch -d '1 hour ago' backup.far.1.0; touch backup.far.1.0_alive-7",
    )?;
    backup()?;
    ensure!(stored()? == 2);

    workspace.sh("touch bk/leases/backup.far.1.0_done")?;
    backup()?;
    ensure!(stored()? == 1 && workspace.sh("ls bk/leases")?.is_empty());
    Ok(())
}

#[test]
fn restore_fails_if_its_filters_match_nothing() -> Result<()> {
    let workspace = source(TREE)?;
    let backup = workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let restore = |options: &str| workspace.run(&format!("{RESTORE}{options}"));
    for filter in ["include db/typo.txt", "min_size 100", "exclude a\nexclude b.log\nexclude c"] {
        restore(filter)?.expect(exit::NOT_FOUND, "the filters match nothing")?;
    }
    restore("include typo\nallow_empty true")?.expect(exit::OK, "0 files")?;
    restore("include db")?.expect(exit::OK, "1 file")?.expect_output("warnings", "")?;
    restore("include c\ninclude typo")?.expect(exit::OK, "`typo` matches nothing")?;
    ensure!(files_in(&workspace, "out")? == "c db/a");

    // One of the shards has no file.
    for index in 0..2 {
        let name = backup.output("generation");
        workspace
            .run(&format!("from bk/\nto shared/\nrestore {name}\ninclude c\nshare {index}/2"))?
            .expect(exit::OK, "")?;
    }
    ensure!(files_in(&workspace, "shared")? == "c");

    workspace.sh("rm -r s/*")?;
    workspace.run(&format!("{BACKUP}allow_empty true"))?.expect(exit::OK, "")?;
    restore("")?.expect(exit::OK, "0 files")?;
    restore("include db")?.expect(exit::OK, "0 files")?;
    restore("mirror 100")?.expect(exit::NOT_FOUND, "it has no files")?;
    ensure!(files_in(&workspace, "out")? == "c db/a");
    Ok(())
}

#[test]
fn mirroring_restore_keeps_what_the_backup_left_out() -> Result<()> {
    for filter in ["exclude logs/", "exclude *.log", "include db/"] {
        let workspace = source(TREE)?;
        workspace.run(&format!("{BACKUP}{filter}"))?.expect(exit::OK, "")?;
        workspace.sh("echo > s/db/stray")?;

        let restore = workspace.run("from bk/\nto s/\nrestore latest\nmirror 100\nverify read_back")?;
        restore.expect(exit::OK, "")?.expect_output("deleted", 1)?;
        ensure!(files_in(&workspace, "s")? == "c db/a logs/b.log", "{filter}");
    }
    Ok(())
}

/// The copy of `c` at the destination is within the limits, whereas the source's no longer is.
#[test]
fn mirroring_restore_fails_if_the_limits_of_the_backup_may_have_left_out_a_file() -> Result<()> {
    for (limit, change) in
        [("max_size 4", "echo larger > s/c"), ("newer_than 3600000", "touch -d '1 day ago' s/c")]
    {
        let workspace = source(TREE)?;
        let mirror =
            || workspace.run(&format!("{RESTORE}mirror 100\nverify read_back"))?.expect(exit::OK, "");
        workspace.run(&format!("{BACKUP}{limit}"))?.expect(exit::OK, "")?;
        mirror()?.expect_output("warnings", "")?;

        workspace.sh(change)?;
        workspace.run(&format!("{BACKUP}{limit}"))?.expect(exit::OK, "")?;
        workspace.run(&format!("{RESTORE}mirror 100"))?.expect(exit::CONFLICT, "it lacks c")?;

        // The source's own file is outside the limits, so the backup has left it out.
        workspace.sh("cp -p s/c out/c")?;
        mirror()?.expect_output("deleted", 0)?;
        ensure!(files_in(&workspace, "out")? == "c db/a logs/b.log", "{limit}");
    }
    Ok(())
}

#[test]
fn generation_is_listed_and_checked_without_its_source() -> Result<()> {
    let workspace = source("echo 1 > a; ln -s a link; mkdir d")?;
    let first = workspace.run(BACKUP)?.expect(exit::OK, "")?;
    let object = workspace.sh("find bk/objects -type f")?;
    workspace.sh("rm s/a s/link; echo 22 > s/d/b")?;
    workspace.run(BACKUP)?.expect(exit::OK, "")?;
    workspace.sh("rm -r s")?;

    let inspect = |mode: &str, selector: &str| {
        workspace.run(&format!("from bk/\nto \nonly {mode}\nrestore {selector}"))
    };
    for (selector, expected) in [(first.output("generation"), ["a", "link"].as_slice()), ("latest", &["d/b"])]
    {
        let listing = inspect("list", selector)?.expect(exit::OK, "")?.stdout;
        let files: Vec<serde_json::Value> =
            listing.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        ensure!(files.iter().map(|file| &file["path"]).eq(expected), "{listing}");
        inspect("check", selector)?.expect(exit::OK, "verified")?;
    }

    workspace.sh(&format!("printf x | dd conv=notrunc status=none of={object}"))?;
    inspect("check", first.output("generation"))?.expect(exit::REJECTED, "a: ")?;
    inspect("check", "latest")?.expect(exit::OK, "verified: 1 file").map(drop)
}
