//! Generates jobs, and the trouble that befalls them.

use jiff::civil::Weekday;

use crate::cluster::Cluster;
use crate::model::{Cadence, DAY, Follows, HOUR, Job, Rule, Unit, millis};

const ZONES: [&str; 5] = ["UTC", "Europe/Berlin", "America/New_York", "Asia/Tokyo", "Australia/Sydney"];
/// A job retains ten schedules, and the checker assumes that it has all of them.
const RULES_MAX: usize = 9;
/// The number of jobs that any kind of trouble can befall. They come first, and have scheduled times.
const DATED_JOBS: usize = 10;
/// Two jobs that run several times a day, and are never edited.
const FREQUENT_PAIR: [usize; 2] = [DATED_JOBS, DATED_JOBS + 1];
/// A daily and a frequent job with the default `overlap`, whose old days are repeated. Nothing follows them.
const REPEATED_PAIR: [usize; 2] = [DATED_JOBS + 3, DATED_JOBS + 4];
const MONDAYS: Cadence = Cadence::Weekly(Weekday::Monday);

/// The SplitMix64 generator.
#[derive(Debug)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).unwrap()]
    }

    fn hour(&mut self) -> i8 {
        self.below(24).try_into().unwrap()
    }

    fn hours_up_to(&mut self, count: u64) -> u64 {
        (1 + self.below(count)) * HOUR
    }
}

/// Returns a time shortly before changes of daylight saving time and the end of a month.
pub(crate) fn start(random: &mut Random) -> u64 {
    let day = random.pick(&["2027-03-11", "2027-03-22", "2027-10-20"]);
    millis(format!("{day}T00:10:00Z").parse().unwrap()) + random.below(24) * HOUR
}

fn rule(random: &mut Random, cadence: Cadence) -> Rule {
    let zones: &[&str] = if matches!(cadence, Cadence::Hours(_)) { &["UTC", "Asia/Tokyo"] } else { &ZONES };
    let zone = random.pick(zones);
    Rule { cadence, hour: random.hour(), minute: random.pick(&[0, 30]), zone }
}

/// Returns a job with the default settings.
pub(crate) fn plain(rule: Option<Rule>, follows: Follows) -> Job {
    let is_frequent = rule.is_some_and(|rule| matches!(rule.cadence, Cadence::Hours(_)));
    Job {
        rules: vec![(0, rule)],
        follows,
        unit: if is_frequent { Unit::Time } else { Unit::Day },
        has_customer: false,
        depends_on_past: false,
        has_default_overlap: true,
    }
}

/// Returns jobs of which each follows only earlier ones. One joins two jobs that run several times a day, two react to
/// the results of others, and the last two run on demand, for one customer at a time.
pub(crate) fn jobs(random: &mut Random) -> Vec<Job> {
    let mut jobs = Vec::new();
    let frequent = Cadence::Hours(random.pick(&[1, 6, 6, 6]));
    for cadence in [frequent, Cadence::Daily, Cadence::Daily] {
        let depends_on_past = cadence == Cadence::Daily && random.one_in(4);
        jobs.push(Job { depends_on_past, ..plain(Some(rule(random, cadence)), Follows::Nothing) });
    }
    while jobs.len() < DATED_JOBS {
        let follower = follower(random, &jobs);
        jobs.push(follower);
    }
    for job in &mut jobs {
        job.has_customer = random.one_in(2);
        job.has_default_overlap = random.one_in(2);
    }

    for step in [8, 12] {
        let rule = Rule { cadence: Cadence::Hours(step), hour: 0, minute: 0, zone: "UTC" };
        jobs.push(plain(Some(rule), Follows::Nothing));
    }
    jobs.push(Job { unit: Unit::Time, ..plain(None, Follows::After(FREQUENT_PAIR.to_vec())) });
    for cadence in [Cadence::Daily, Cadence::Hours(8)] {
        jobs.push(plain(Some(rule(random, cadence)), Follows::Nothing));
    }

    let undated = |follows| Job { rules: Vec::new(), unit: Unit::Time, ..plain(None, follows) };
    for follows in [Follows::Failure(random.pick(&[0, 1, 2, 3])), Follows::End(random.pick(&[1, 2, 3, 4]))] {
        jobs.push(undated(follows));
    }
    for follows in [Follows::Nothing, Follows::Day(jobs.len())] {
        jobs.push(Job { has_customer: true, ..undated(follows) });
    }
    jobs
}

/// Returns the jobs before `job` that run on every Monday, or on every day. Whether a job with `join: latest` has dates of
/// its own depends on the calendar, so it is left out.
fn daily_jobs_before(jobs: &[Job], job: usize) -> Vec<usize> {
    let is_daily = |job: &Job| match job.rule() {
        Some(rule) => matches!(rule.cadence, Cadence::Daily | MONDAYS),
        None => matches!(job.follows, Follows::After(_)),
    };
    (0..job).filter(|other| is_daily(&jobs[*other])).collect()
}

fn one_or_two(random: &mut Random, jobs: &[usize]) -> Vec<usize> {
    let mut picked = vec![random.pick(jobs), random.pick(jobs)];
    picked.dedup();
    picked
}

fn follower(random: &mut Random, jobs: &[Job]) -> Job {
    let daily = daily_jobs_before(jobs, jobs.len());
    let dated = [&daily[..], &[0]].concat();
    let upstream = random.pick(&dated);

    let fridays = Cadence::Weekly(Weekday::Friday);
    let cadence =
        random.pick(&[Cadence::Daily, Cadence::Daily, Cadence::Daily, MONDAYS, fridays, Cadence::Monthly(1)]);
    let rule = Some(rule(random, cadence));
    match random.below(11) {
        0..=3 => plain(None, Follows::After(one_or_two(random, &daily))),
        4 => plain(None, Follows::Latest(vec![2, 1])),
        5 => plain(rule, Follows::Day(upstream)),
        6 => plain(rule, Follows::LastTime(upstream)),
        7 => plain(rule, Follows::Gaps(upstream)),
        _ => plain(rule, Follows::After(one_or_two(random, &dated))),
    }
}

/// Does what may happen before one tick. Each kind of trouble comes about once a week.
pub(crate) fn trouble(random: &mut Random, cluster: &mut Cluster) {
    let count = cluster.checker.days.jobs.len();
    let job = random.pick(&Vec::from_iter(0..DATED_JOBS));
    let now = cluster.now;

    let kind = random.below(300);
    let needs_ledger = matches!(kind, 3..=7 | 15..=20 | 30);
    if cluster.is_stopped(job) || (needs_ledger && !cluster.is_finalized()) {
        return;
    }

    match kind {
        0 | 1 => cluster.fail_next_run(job),
        2 => cluster.stop_servers(random.hours_up_to(30)),
        3 => cluster.pause(job, now + random.hours_up_to(60)),
        4..=7 => edit_schedule(random, cluster, job),
        8 => cluster.backfill(job, now - 3 * DAY, now),
        9 => {
            let customer = random.pick(&["x", "y"]);
            if let Some(due) = cluster.checker.days.due_between(job, now - 9 * DAY, now - DAY).pop() {
                cluster.run_for_customer((job, due.slot), customer);
            }
        }
        10 | 11 => {
            for job in [count - 2, count - 1] {
                cluster.run_for_customer((job, now / DAY * DAY), random.pick(&["x", "y"]));
            }
        }
        12..=14 => cluster.follow_reports(),
        15..=19 => edit_upstream_jobs(random, cluster, job),
        20 => cluster.stop_job(job, now + random.hours_up_to(60)),
        21..=26 => cluster.dismiss(job),
        27 => cluster.fail_next_run(random.pick(&FREQUENT_PAIR)),
        28 | 29 => cluster.slow_down_next_run(job, random.hours_up_to(30)),
        30 => add_or_remove_schedule(random, cluster, job),
        31 => {
            let job = random.pick(&REPEATED_PAIR);
            if let Some(due) = cluster.checker.days.due_between(job, now - 9 * DAY, now - 2 * DAY).pop() {
                cluster.rerun((job, due.slot), random.hours_up_to(60));
            }
        }
        _ => {}
    }
}

/// Gives a job other upstream jobs, or the same in another order.
fn edit_upstream_jobs(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let jobs = &cluster.checker.days.jobs;
    if !matches!(jobs[job].follows, Follows::After(_)) {
        return;
    }

    let rule = jobs[job].rule();
    let mut candidates = daily_jobs_before(jobs, job);
    candidates.extend(rule.map(|_| 0));
    let kind = if rule.is_some() { "edit of a scheduled job's `after`" } else { "edit of `after`" };
    cluster.edit(job, rule, Follows::After(one_or_two(random, &candidates)), kind);
}

/// Returns true if a job's schedule may be replaced. One of which no time has run is forgotten, which the checker leaves out.
fn has_used_schedule(cluster: &Cluster, job: usize) -> bool {
    let days = &cluster.checker.days;
    days.due_between(job, days.start, cluster.now).iter().any(|due| due.has_run && !due.is_inherited())
}

fn add_or_remove_schedule(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let jobs = &cluster.checker.days.jobs;
    if !matches!(jobs[job].follows, Follows::After(_)) || jobs[job].rules.len() >= RULES_MAX {
        return;
    }

    // The checker leaves out which runs from before the history end a first schedule's first period.
    if cluster.now < cluster.checker.days.start + 8 * DAY {
        return;
    }

    let follows = Follows::After(one_or_two(random, &daily_jobs_before(jobs, job)));
    if jobs[job].rule().is_none() {
        let cadence = random.pick(&[Cadence::Daily, Cadence::Daily, MONDAYS]);
        cluster.edit(job, Some(rule(random, cadence)), follows, "new schedule");
    } else if has_used_schedule(cluster, job) {
        cluster.edit(job, None, follows, "removed schedule");
    }
}

/// Changes the hour, the time zone or the cadence of a schedule, or goes back to the previous one.
fn edit_schedule(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let jobs = &cluster.checker.days.jobs;
    let Job { rules, follows, .. } = jobs[job].clone();
    let Some(current) = jobs[job].rule() else { return };
    if rules.len() >= RULES_MAX || !has_used_schedule(cluster, job) {
        return;
    }

    // The checker knows `join: latest` only for jobs that have the same days.
    let needs_all_days =
        jobs.iter().any(|other| matches!(&other.follows, Follows::Latest(jobs) if jobs.contains(&job)));
    let cadence = match current.cadence {
        Cadence::Hours(_) => Cadence::Hours(random.pick(&[4, 6, 12])),
        Cadence::Daily if !needs_all_days => MONDAYS,
        Cadence::Daily | MONDAYS => Cadence::Daily,
        Cadence::Weekly(_) => {
            Cadence::Weekly(random.pick(&[Weekday::Tuesday, Weekday::Friday, Weekday::Sunday]))
        }
        Cadence::Monthly(_) => Cadence::Monthly(random.pick(&[1, 12, 25])),
    };

    let (edited, kind) = match (random.below(5), &rules[..]) {
        (0 | 1, [.., (_, Some(previous)), _]) => (*previous, "rollback"),
        (2, _) => (Rule { cadence, ..current }, "edit of a cadence"),
        (3, _) => (Rule { zone: rule(random, current.cadence).zone, ..current }, "edit of a zone"),
        _ => (Rule { hour: random.hour(), ..current }, "edit of an hour"),
    };
    let keeps_times =
        matches!(current.cadence, Cadence::Hours(_)) && Rule { hour: current.hour, ..edited } == current;
    if edited != current && !keeps_times {
        cluster.edit(job, Some(edited), follows, kind);
    }
}
