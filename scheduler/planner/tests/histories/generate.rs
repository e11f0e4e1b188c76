//! Generates jobs, and the trouble that befalls them.

use crate::cluster::Cluster;
use crate::model::{Cadence, DAY, Follows, HOUR, Job, Model, Rule, millis};

const ZONES: [&str; 5] = ["UTC", "Europe/Berlin", "America/New_York", "Asia/Tokyo", "Australia/Sydney"];
/// A job retains ten schedules, and the model assumes that it has all of them.
const RULES_MAX: usize = 9;
/// The number of jobs that any kind of trouble can befall. They come first, and have scheduled times.
const DATED_JOBS: usize = 10;
/// Two jobs that run several times a day, and are never edited.
const FREQUENT_PAIR: [usize; 2] = [DATED_JOBS, DATED_JOBS + 1];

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
}

/// Returns a time shortly before changes of daylight saving time and the end of a month.
pub(crate) fn start(random: &mut Random) -> u64 {
    let day = random.pick(&["2027-03-11", "2027-03-22", "2027-10-20"]);
    millis(format!("{day}T00:10:00Z").parse().unwrap()) + random.below(24) * HOUR
}

fn rule(random: &mut Random, cadence: Cadence) -> Vec<(u64, Rule)> {
    let zones: &[&str] = if matches!(cadence, Cadence::Hours(_)) { &["UTC", "Asia/Tokyo"] } else { &ZONES };
    let zone = random.pick(zones);
    vec![(0, Rule { cadence, hour: random.hour(), minute: random.pick(&[0, 30]), zone })]
}

/// Returns jobs of which each follows only earlier ones. One joins two jobs that run several times a day, two react to
/// the results of others, and the last two run on demand, for one customer at a time.
pub(crate) fn jobs(random: &mut Random) -> Model {
    let mut model = Model::default();
    let frequent = Cadence::Hours(random.pick(&[1, 6, 6, 6]));
    for cadence in [frequent, Cadence::Daily, Cadence::Daily] {
        let rules = rule(random, cadence);
        let depends_on_past = cadence == Cadence::Daily && random.one_in(4);
        let has_customer = random.one_in(2);
        model.jobs.push(Job { rules, follows: Follows::Nothing, has_customer, depends_on_past });
    }

    while model.jobs.len() < DATED_JOBS {
        let follower = follower(random, &model);
        model.jobs.push(follower);
    }

    let plain = |rules, follows| Job { rules, follows, has_customer: false, depends_on_past: false };
    for step in [8, 12] {
        let rule = Rule { cadence: Cadence::Hours(step), hour: 0, minute: 0, zone: "UTC" };
        model.jobs.push(plain(vec![(0, rule)], Follows::Nothing));
    }
    model.jobs.push(plain(Vec::new(), Follows::SameTime(FREQUENT_PAIR)));

    for follows in [Follows::Failure(random.pick(&[0, 1, 2, 3])), Follows::End(random.pick(&[1, 2, 3, 4]))] {
        model.jobs.push(plain(Vec::new(), follows));
    }

    for follows in [Follows::Nothing, Follows::Day(model.jobs.len())] {
        model.jobs.push(Job { rules: Vec::new(), follows, has_customer: true, depends_on_past: false });
    }
    model
}

/// Returns the daily jobs before `job` that it can follow. Whether a job with `join: latest` has dates of its own depends
/// on the calendar, so it is left out.
fn daily_jobs_before(model: &Model, job: usize) -> Vec<usize> {
    let is_latest = |other: &usize| matches!(model.jobs[*other].follows, Follows::Latest(_));
    (0..job).filter(|other| model.is_daily(*other) && !is_latest(other)).collect()
}

fn one_or_two(random: &mut Random, jobs: &[usize]) -> Vec<usize> {
    let mut picked = vec![random.pick(jobs), random.pick(jobs)];
    picked.dedup();
    picked
}

fn follower(random: &mut Random, model: &Model) -> Job {
    let daily = daily_jobs_before(model, model.jobs.len());
    let dated = [&daily[..], &[0]].concat();
    let upstream = random.pick(&dated);

    let cadence = random.pick(&[Cadence::Daily, Cadence::Daily, Cadence::Mondays, Cadence::Monthly]);
    let (rules, follows) = match random.below(10) {
        0..=2 => (Vec::new(), Follows::After(one_or_two(random, &daily))),
        3 => (Vec::new(), Follows::Latest(vec![2, 1])),
        4 => (rule(random, cadence), Follows::Day(upstream)),
        5 => (rule(random, cadence), Follows::LastTime(upstream)),
        6 => (rule(random, cadence), Follows::Gaps(random.pick(&[0, 1]))),
        7 => (rule(random, cadence), Follows::After(vec![0])),
        _ => (rule(random, cadence), Follows::After(one_or_two(random, &dated))),
    };
    Job { rules, follows, has_customer: random.one_in(2), depends_on_past: false }
}

/// Does what may happen before one tick. Each kind of trouble comes about once a week.
pub(crate) fn trouble(random: &mut Random, cluster: &mut Cluster) {
    let count = cluster.checker.model.jobs.len();
    let job = random.pick(&Vec::from_iter(0..DATED_JOBS));
    let now = cluster.now;

    let kind = random.below(300);
    if cluster.is_stopped(job) {
        return;
    }

    match kind {
        0 | 1 => cluster.fail_next_run(job),
        2 => cluster.stop_servers((1 + random.below(30)) * HOUR),
        3 => cluster.pause(job, now + (1 + random.below(60)) * HOUR),
        4..=7 => edit_schedule(random, cluster, job),
        8 => cluster.backfill(job, now - 3 * DAY, now),
        9 => {
            let customer = random.pick(&["x", "y"]);
            if let Some(date) = cluster.checker.model.last_time(job, now - DAY) {
                cluster.run_for_customer(job, date, customer);
            }
        }
        10 | 11 => {
            for job in [count - 2, count - 1] {
                cluster.run_for_customer(job, now / DAY * DAY, random.pick(&["x", "y"]));
            }
        }
        12..=14 => cluster.follow_reports(),
        15..=17 => edit_upstream_jobs(random, cluster, job),
        18 => cluster.stop_job(job, now + (1 + random.below(60)) * HOUR),
        19..=24 => cluster.dismiss(job),
        25 => cluster.fail_next_run(random.pick(&FREQUENT_PAIR)),
        _ => {}
    }
}

/// Gives a job that has no schedule other upstream jobs, or the same in another order.
fn edit_upstream_jobs(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let model = &cluster.checker.model;
    if model.jobs[job].rules.is_empty() && matches!(model.jobs[job].follows, Follows::After(_)) {
        let edited = one_or_two(random, &daily_jobs_before(model, job));
        cluster.edit_upstream_jobs(job, edited);
    }
}

/// Changes the hour, the time zone or the cadence of a schedule, or goes back to the previous one.
fn edit_schedule(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let model = &cluster.checker.model;
    let rules = model.jobs[job].rules.clone();
    let Some(&(since, current)) = rules.last() else { return };

    // A schedule that is replaced before its first time is forgotten, which the model leaves out. So is a job's first
    // schedule if all of its times have fallen into pauses.
    let mut times = model.times(job, since.max(cluster.start), cluster.now);
    if rules.len() == 1 {
        times.retain(|time| !cluster.checker.is_paused(job, *time));
    }
    if rules.len() >= RULES_MAX || times.is_empty() {
        return;
    }

    // The model knows `join: latest` only for jobs that have the same days.
    let needs_all_days =
        model.jobs.iter().any(|other| matches!(&other.follows, Follows::Latest(jobs) if jobs.contains(&job)));
    let cadence = match current.cadence {
        Cadence::Hours(_) => Cadence::Hours(random.pick(&[4, 6, 12])),
        Cadence::Daily if !needs_all_days => Cadence::Mondays,
        Cadence::Daily | Cadence::Mondays => Cadence::Daily,
        Cadence::Monthly => Cadence::Monthly,
    };

    let (edited, kind) = match (random.below(5), &rules[..]) {
        (0 | 1, [.., (_, previous), _]) => (*previous, "rollback"),
        (2, _) => (Rule { cadence, ..current }, "edit of a cadence"),
        (3, _) => (Rule { zone: rule(random, current.cadence)[0].1.zone, ..current }, "edit of a zone"),
        _ => (Rule { hour: random.hour(), ..current }, "edit of an hour"),
    };
    let keeps_times =
        matches!(current.cadence, Cadence::Hours(_)) && Rule { hour: current.hour, ..edited } == current;
    if edited != current && !keeps_times {
        cluster.edit(job, edited, kind);
    }
}
