//! Backups with the same spec but other data: from other clusters, trials, parameters and environments. The variables
//! are those that the servers give a task.

use anyhow::{Result, ensure};

use super::{RESTORE, source};
use crate::support::{Run, Workspace, exit};

const DUMP: &str = "from pipe:cat s/$DB\nto bk/\ngenerations 1\n";
const FILES: &str = "from s/\nto bk/\ngenerations 1\nseries orders\n";
const DATABASES: &str = "echo shop > shop; echo crm > crm";
/// What `berth cp` inherits from the script of a task.
const SCRIPT: [(&str, &str); 3] =
    [("BERTH_TENANT", "acme"), ("BERTH_JOB", "nightly"), ("BERTH_TASK", "main")];
const PRODUCTION: (&str, &str) = ("BERTH_CLUSTER", "aaaa");

fn in_shell(workspace: &Workspace, variables: &[(&str, &str)], spec: &str) -> Result<Run> {
    Run::of(workspace.command(spec)?.envs(variables.iter().copied()))
}

fn in_script(workspace: &Workspace, variables: &[(&str, &str)], spec: &str) -> Result<Run> {
    in_shell(workspace, &[&SCRIPT, variables].concat(), spec)?.expect(exit::OK, "")
}

fn latest(workspace: &Workspace, options: &str) -> Result<String> {
    workspace.sh("rm -rf out")?;
    workspace.run(&format!("{RESTORE}{options}"))?.expect(exit::OK, "")?;
    workspace.sh("cat out/*")
}

fn count(workspace: &Workspace) -> Result<usize> {
    Ok(workspace.sh("ls bk/generations")?.lines().count())
}

#[test]
fn command_with_other_variables_is_refused_until_its_series_is_named() -> Result<()> {
    let keyspace = "from pipe:cat s/$KEYSPACE\nto bk/\ngenerations 1\n";
    for (spec, name) in [
        (DUMP, "DB"),
        (keyspace, "KEYSPACE"),
        ("from pipe:sh dump.sh\nto bk/\ngenerations 1\n", "PGDATABASE"),
    ] {
        let workspace = source(&format!("{DATABASES}; echo 'cat s/$PGDATABASE' > ../dump.sh"))?;
        in_shell(&workspace, &[(name, "shop")], spec)?.expect(exit::OK, "")?;

        let refusal = in_shell(&workspace, &[(name, "crm")], spec)?.expect(exit::INVALID, "other data")?;
        ensure!(latest(&workspace, "")? == "shop\n");
        in_shell(&workspace, &[(name, "shop")], spec)?.expect_output("deleted", 1)?;

        let series = refusal.stderr.split('\'').nth(1).unwrap_or_default();
        in_shell(&workspace, &[(name, "crm")], &format!("{spec}series {series}"))?
            .expect_output("deleted", 1)?;
    }
    Ok(())
}

#[test]
fn credentials_and_variables_of_the_run_do_not_change_the_series() -> Result<()> {
    let workspace = source(DATABASES)?;
    let spec = "from pipe:echo $PGPASSWORD $URL $DAY $BERTH_NODE; cat s/$DB\nto bk/\ngenerations 1";
    for value in ["1", "2"] {
        let url = format!("pg://ann:{value}@db/shop");
        let changing = [("PGPASSWORD", value), ("URL", &url), ("DAY", value), ("BERTH_NODE", value)];
        let fixed = [PRODUCTION, ("DB", "shop"), ("BERTH_TASK_VARYING_ENV", "OTHER DAY")];
        in_script(&workspace, &[&changing[..], &fixed].concat(), spec)?.expect_output("warnings", "")?;
    }
    ensure!(count(&workspace)? == 1);
    Ok(())
}

#[test]
fn edit_of_the_variables_of_a_job_expires_no_earlier_generation() -> Result<()> {
    let workspace = source(&format!("{DATABASES}; echo 'cat s/$DB' > ../dump.sh"))?;
    let spec = "from pipe:sh dump.sh\nto bk/\ngenerations 1\n";
    let backup = |db: &str, token: &str, spec: &str| {
        let fixed = ("BERTH_TASK_FIXED_ENV", "DB TOKEN");
        in_script(&workspace, &[PRODUCTION, fixed, ("DB", db), ("TOKEN", token)], spec)
    };
    backup("shop", "1", spec)?;
    backup("shop", "2", spec)?.expect_output("deleted", 1)?;

    backup("crm", "2", spec)?.expect_output("deleted", 0)?;
    let edited = backup("crm", "2", spec)?.expect_output("deleted", 1)?;
    ensure!(latest(&workspace, "")? == "crm\n" && count(&workspace)? == 2);

    let series = edited.output("warnings").rsplit('`').nth(1).unwrap_or_default();
    backup("crm", "2", &format!("{spec}series {series}"))?.expect_output("deleted", 2).map(drop)
}

#[test]
fn run_with_other_parameters_has_a_series_of_its_own() -> Result<()> {
    for options in ["", "series orders"] {
        let workspace = source(DATABASES)?;
        let spec = format!("{DUMP}{options}");
        let crm = || in_script(&workspace, &[PRODUCTION, ("DB", "crm"), ("BERTH_VARIANT", "12")], &spec);

        // A location that only ever gets these parameters is restored as usual.
        crm()?;
        crm()?.expect_output("deleted", 1)?;
        ensure!(latest(&workspace, "")? == "crm\n");

        in_script(&workspace, &[PRODUCTION, ("DB", "shop")], &spec)?.expect_output("deleted", 0)?;
        let warnings = crm()?.expect_output("deleted", 1)?.output("warnings").to_owned();
        ensure!(latest(&workspace, "")? == "shop\n" && count(&workspace)? == 2);

        let series = warnings.split('`').nth(1).unwrap_or_default();
        ensure!(latest(&workspace, &format!("series {series}"))? == "crm\n", "{warnings}");
    }
    Ok(())
}

#[test]
fn latest_names_a_newer_generation_with_other_parameters() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    in_script(&workspace, &[PRODUCTION], FILES)?;
    let newer = in_script(&workspace, &[PRODUCTION, ("BERTH_VARIANT", "12")], FILES)?
        .expect(exit::OK, "BERTH_VARIANT")?;
    let notice = format!("generation {} is newer", newer.output("generation"));
    workspace.run(&format!("{RESTORE}exact true"))?.expect(exit::OK, &notice)?;

    in_script(&workspace, &[PRODUCTION], FILES)?;
    let restore = workspace.run(RESTORE)?.expect(exit::OK, "")?;
    ensure!(!restore.stderr.contains("is newer"), "{restore:#?}");
    Ok(())
}

#[test]
fn script_of_a_trial_expires_nothing_and_is_not_the_latest() -> Result<()> {
    for spec in [FILES, "from s/\nto bk/\ngenerations 1"] {
        let workspace = source("echo tried > a")?;
        let trial = [PRODUCTION, ("BERTH_JOB", "nightly-trial"), ("BERTH_TRIAL_OF", "nightly")];
        in_script(&workspace, &trial, spec)?;
        workspace.run(RESTORE)?.expect(exit::NOT_FOUND, "only by its name")?;

        workspace.write("s/a", "real\n")?;
        in_script(&workspace, &[PRODUCTION], spec)?;
        workspace.write("s/a", "tried again\n")?;
        for _ in 0..2 {
            in_script(&workspace, &trial, spec)?.expect_output("deleted", 0)?;
        }
        ensure!(latest(&workspace, "")? == "real\n");
    }
    Ok(())
}

#[test]
fn script_continues_an_old_location_without_expiring_it() -> Result<()> {
    let workspace = source("echo old > a")?;
    in_script(&workspace, &[], FILES)?;

    workspace.write("s/a", "new\n")?;
    in_script(&workspace, &[PRODUCTION], FILES)?.expect(exit::OK, "cannot show to be its own")?;
    in_script(&workspace, &[PRODUCTION], FILES)?.expect_output("deleted", 1)?;
    ensure!(latest(&workspace, "")? == "new\n" && count(&workspace)? == 2);
    Ok(())
}

#[test]
fn old_generation_still_expires_after_the_cluster_has_forgotten_its_run() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let spec = format!("{FILES}generations 2");
    let old = in_script(&workspace, &[], &spec)?;

    in_script(&workspace, &[PRODUCTION, ("BERTH_TASK_GENERATIONS", old.output("generation"))], &spec)?;
    in_script(&workspace, &[PRODUCTION, ("BERTH_TASK_GENERATIONS", "")], &spec)?
        .expect_output("deleted", 1)?
        .expect_output("warnings", "")
        .map(drop)
}

#[test]
fn clusters_without_an_identity_expire_only_what_they_remember() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup =
        |own: &str| in_script(&workspace, &[("BERTH_CLUSTER", ""), ("BERTH_TASK_GENERATIONS", own)], FILES);
    let first = backup("")?;
    let second = backup("")?.expect_output("deleted", 0)?;
    backup(second.output("generation"))?.expect_output("deleted", 1)?;
    workspace.sh(&format!("ls bk/generations/{}*", first.output("generation"))).map(drop)
}

#[test]
fn shell_or_new_cluster_continues_the_series_that_it_names() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    in_script(&workspace, &[PRODUCTION], FILES)?;
    workspace.run(FILES)?.expect(exit::OK, "")?;
    in_script(&workspace, &[PRODUCTION], FILES)?;
    in_script(&workspace, &[PRODUCTION], FILES)?;
    ensure!(count(&workspace)? == 1);

    let successor = [("BERTH_CLUSTER", "cccc")];
    in_script(&workspace, &successor, &format!("{FILES}series orders@aaaa"))?.expect_output("deleted", 1)?;
    in_script(&workspace, &successor, FILES)?.expect_output("deleted", 0)?;
    workspace.run(&format!("{RESTORE}series orders"))?.expect(exit::INVALID, "orders@cccc")?;
    workspace.run(&format!("{RESTORE}series typo"))?.expect(exit::INVALID, "no such series")?;
    workspace.run(FILES)?.expect_output("deleted", 0).map(drop)
}

#[test]
fn series_passes_only_from_the_cluster_that_holds_it() -> Result<()> {
    let workspace = source("echo 1 > a")?;
    let backup = |cluster: &str, series: &str| {
        workspace.write("s/a", format!("from {cluster}\n"))?;
        in_script(&workspace, &[("BERTH_CLUSTER", cluster)], &format!("{FILES}series {series}"))
    };
    let production = || latest(&workspace, "series orders@aaaa");
    backup("aaaa", "orders")?;

    backup("8000000000000123", "orders@aaaa")?.expect_output("deleted", 0)?;
    ensure!(production()? == "from aaaa\n", "a trial restore has taken over");

    for _ in 0..2 {
        backup("bbbb", "orders@aaaa")?.expect_output("deleted", 1)?;
    }
    backup("cccc", "orders@aaaa")?.expect_output("deleted", 0)?.expect(exit::OK, "`orders@bbbb`")?;
    ensure!(production()? == "from bbbb\n", "a second cluster has taken over");

    for _ in 0..2 {
        backup("dddd", "orders@bbbb")?.expect_output("deleted", 1)?;
    }
    backup("bbbb", "orders@aaaa")?.expect_output("deleted", 0)?;
    ensure!(production()? == "from dddd\n");
    Ok(())
}
