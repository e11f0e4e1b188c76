//! Runs that wait for each other through semaphores. In each site, a run of `holder` has permits and cannot finish.

use super::{NOTHING, Site, assert_contains, cron, wait_for};

const HOLDS: &str = "semaphores: [db]";
const TASK_NEEDS: &str = "tasks: [{ name: t, fake: {}, semaphores: [db] }]";
const TODAY: &str = "${run.date}";

fn site_with(permits: u32) -> Site {
    let mut site = Site::new("2027-03-01T00");
    site.cluster.set_semaphore("db", permits);
    site.cluster.set_semaphore("disk", 1);
    site
}

/// Adds `holder`, which runs at 01:00 and waits for that day's run of another job.
fn add_holder(site: &mut Site, semaphores: &str, awaited: &str) {
    site.apply("holder", &[&cron("0 1 * * *"), semaphores, &wait_for(awaited, TODAY)]);
}

fn awaited_run() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    add_holder(&mut site, HOLDS, "load");
    site
}

fn awaited_task() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), TASK_NEEDS]);
    add_holder(&mut site, HOLDS, "load");
    site
}

fn run_that_a_child_awaits() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    site.apply("child", &[&wait_for("load", TODAY)]);
    site.apply("holder", &[&cron("0 1 * * *"), HOLDS, "tasks: [{ name: c, job: { name: child } }]"]);
    site
}

fn child_of_an_awaited_run() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[TASK_NEEDS]);
    site.apply("parent", &[&cron("0 2 * * *"), "tasks: [{ name: c, job: { name: load } }]"]);
    add_holder(&mut site, HOLDS, "parent");
    site
}

fn upstream_of_an_awaited_date() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    site.apply("clean", &["after: [load]"]);
    site.apply("publish", &["after: [clean]"]);
    add_holder(&mut site, HOLDS, "publish");
    site
}

fn two_semaphores_at_once() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), "semaphores: [db, disk]"]);
    add_holder(&mut site, "semaphores: [db, disk]", "load");
    site
}

fn semaphores_in_opposite_order() -> Site {
    let mut site = site_with(1);
    let tasks = |other| {
        format!(
            "tasks: [{{ name: d, delay: 30m }}, {{ name: t, after: [d], fake: {{}}, semaphores: [{other}] }}]"
        )
    };
    site.apply("load", &[&cron("0 1 * * *"), "semaphores: [disk]", &tasks("db")]);
    site.apply("holder", &[&cron("0 1 * * *"), HOLDS, &tasks("disk")]);
    site
}

fn several_holders() -> Site {
    let mut site = site_with(3);
    site.apply("load", &[&cron("0 2 * * *"), "semaphores: { db: 3 }"]);
    add_holder(&mut site, HOLDS, "load");
    site.apply("second", &[&cron("0 1 * * *"), HOLDS, &wait_for("load", TODAY)]);
    site
}

fn permits_that_are_kept_for_another_task() -> Site {
    let mut site = site_with(2);
    site.apply("wide", &[&cron("30 1 * * *"), "tasks: [{ name: t, fake: {}, semaphores: { db: 2 } }]"]);
    site.apply("load", &[&cron("0 2 * * *"), TASK_NEEDS]);
    add_holder(&mut site, HOLDS, "load");
    site
}

fn earlier_date_of_an_awaited_run() -> Site {
    let mut site = site_with(1);
    site.apply(
        "load",
        &[
            &cron("0 2,3 * * *"),
            "concurrency: { limit: 1, overlap: buffer_all }",
            "depends_on_past: true",
            TASK_NEEDS,
        ],
    );
    site.apply("holder", &[&cron("0 1 * * *"), HOLDS, &wait_for("load", "2027-03-01T03:00:00Z")]);
    site
}

fn date_that_a_backfill_has_yet_to_request() -> Site {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 23 * * *"), HOLDS]);
    site.apply("holder", &[&cron("0 1 * * *"), HOLDS, &wait_for("load", "2027-02-27")]);
    site.pause("load", "2027-03-01T01:30");
    site.backfill("load", &["2027-02-26T23", "2027-02-27T23"]);
    site
}

const DEADLOCKS: [fn() -> Site; 11] = [
    awaited_run,
    awaited_task,
    run_that_a_child_awaits,
    child_of_an_awaited_run,
    upstream_of_an_awaited_date,
    two_semaphores_at_once,
    semaphores_in_opposite_order,
    several_holders,
    permits_that_are_kept_for_another_task,
    earlier_date_of_an_awaited_run,
    date_that_a_backfill_has_yet_to_request,
];

#[test]
fn deadlock_through_a_semaphore_is_reported_once_and_ends_with_its_remedy() {
    for (case, build) in DEADLOCKS.iter().enumerate() {
        let mut site = build();
        site.until("2027-03-01T04");
        for job in ["holder", "load"] {
            assert!(site.health(job).contains("waits for itself"), "{case}: {}", site.health(job));
            assert_contains(&site.health(job), "semaphore `db`");
        }
        assert_eq!(site.sent().len(), 1, "{case}: {:?}", site.sent());

        site.follow_remedies("holder");
        assert_eq!(site.succeeded("holder"), ["03-01T01:00"], "{case}: {}", site.health("holder"));
        assert!(site.cluster.state.index().active_runs().is_empty(), "{case}");
        assert!(site.sent()[1].ends_with("resolved"), "{case}: {:?}", site.sent());
    }
}

#[test]
fn deadlock_through_a_semaphore_ends_when_its_holders_are_cancelled() {
    for (case, build) in DEADLOCKS.iter().enumerate() {
        let mut site = build();
        site.until("2027-03-01T04");
        site.follow_alternative("load");
        assert!(!site.succeeded("load").is_empty(), "{case}");
        assert!(site.cluster.state.index().active_runs().is_empty(), "{case}");
        assert_eq!(site.health("holder") + &site.health("load"), "", "{case}");
    }
}

#[test]
fn job_that_waits_for_a_deadlocked_permit_has_the_same_cause() {
    let mut site = awaited_run();
    site.apply("bystander", &[&cron("0 3 * * *"), TASK_NEEDS]);
    site.until("2027-03-01T04");
    assert_contains(&site.health("bystander"), "waits for itself");
    assert_eq!(site.health("bystander"), site.health("holder"));
    assert_eq!(site.sent().len(), 1);
}

#[test]
fn remedy_leaves_a_permit_although_further_holders_are_queued() {
    let mut site = site_with(1);
    site.apply("load", &[&cron("0 2 * * *"), TASK_NEEDS]);
    site.apply(
        "holder",
        &[
            &cron("0,10,20 1 * * *"),
            "concurrency: { limit: 5, overlap: buffer_all }",
            HOLDS,
            &wait_for("load", TODAY),
        ],
    );
    site.until("2027-03-01T04");
    assert_contains(&site.health("holder"), "`berth semaphore set db 4 --tenant default`");

    site.follow_remedies("holder");
    assert_eq!(site.succeeded("holder").len(), 3);
}

#[test]
fn wait_for_a_permit_that_will_be_released_is_no_deadlock() {
    // Another holder is still working.
    let mut working = site_with(2);
    working.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    working.apply("worker", &[&cron("0 1 * * *"), HOLDS]);
    working.hanging.insert("worker");
    add_holder(&mut working, HOLDS, "load");

    let mut timed = site_with(1);
    timed.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    timed.apply(
        "holder",
        &[
            &cron("0 1 * * *"),
            HOLDS,
            "tasks: [{ name: w, wait_for_run: { job: load, date: 2027-03-01 }, timeout: 6h }]",
        ],
    );

    // The holder waits for a run that needs no permit.
    let mut unrelated = site_with(1);
    unrelated.apply("load", &[&cron("0 2 * * *"), HOLDS]);
    unrelated.apply("late", &[&cron("0 9 * * *")]);
    add_holder(&mut unrelated, HOLDS, "late");

    for mut site in [working, timed, unrelated] {
        site.until("2027-03-01T04");
        assert_eq!(site.succeeded("load"), NOTHING);
        assert_eq!(site.sent(), NOTHING);
    }
}
