//! Generates jobs, and the trouble that befalls them.

use crate::cluster::Cluster;
use crate::model::{Cadence, DAY, Follows, HOUR, Job, Model, Rule, millis};

const ZONES: [&str; 5] = ["UTC", "Europe/Berlin", "America/New_York", "Asia/Tokyo", "Australia/Sydney"];
/// A job retains ten schedules, and the model assumes that it has all of them.
const RULES_MAX: usize = 9;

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
    let zone = if matches!(cadence, Cadence::Hours(_)) { "UTC" } else { random.pick(&ZONES) };
    vec![(0, Rule { cadence, hour: random.hour(), minute: random.pick(&[0, 30]), zone })]
}

/// Returns jobs of which each follows only earlier ones. The last two run on demand, for one customer at a time.
pub(crate) fn jobs(random: &mut Random) -> Model {
    let mut model = Model { jobs: Vec::new() };
    let frequent = Cadence::Hours(random.pick(&[1, 6, 6, 6]));
    for cadence in [frequent, Cadence::Daily, Cadence::Daily] {
        let rules = rule(random, cadence);
        let depends_on_past = cadence == Cadence::Daily && random.one_in(4);
        let has_customer = random.one_in(2);
        model.jobs.push(Job { rules, follows: Follows::Nothing, has_customer, depends_on_past });
    }

    for _ in 0..7 {
        let follower = follower(random, &model);
        model.jobs.push(follower);
    }

    for follows in [Follows::Nothing, Follows::Day(model.jobs.len())] {
        model.jobs.push(Job { rules: Vec::new(), follows, has_customer: true, depends_on_past: false });
    }
    model
}

fn follower(random: &mut Random, model: &Model) -> Job {
    let daily: Vec<usize> = (0..model.jobs.len()).filter(|job| model.is_daily(*job)).collect();
    let mut pair = vec![random.pick(&daily), random.pick(&daily)];
    pair.dedup();

    // Whether a job with `join: latest` has dates of its own depends on the calendar, so none can be waited for.
    let is_latest = |job: usize| is_after_latest(model, job);
    let dated: Vec<usize> = daily.iter().copied().filter(|job| !is_latest(*job)).chain([0]).collect();
    let upstream = random.pick(&dated);
    pair.retain(|job| !is_latest(*job));
    if pair.is_empty() {
        pair = vec![1, 2];
    }

    let cadence = random.pick(&[Cadence::Daily, Cadence::Daily, Cadence::Mondays, Cadence::Monthly]);
    let (rules, follows) = match random.below(8) {
        0 | 1 => (Vec::new(), Follows::After(pair)),
        2 => (Vec::new(), Follows::Latest(vec![2, 1])),
        3 => (rule(random, cadence), Follows::Day(upstream)),
        4 => (rule(random, cadence), Follows::LastTime(upstream)),
        5 => (rule(random, cadence), Follows::After(vec![0])),
        _ => (rule(random, cadence), Follows::After(vec![upstream])),
    };
    Job { rules, follows, has_customer: random.one_in(2), depends_on_past: false }
}

fn is_after_latest(model: &Model, job: usize) -> bool {
    matches!(model.jobs[job].follows, Follows::Latest(_))
}

/// Does what may happen before one tick. Each kind of trouble comes about once a week.
pub(crate) fn trouble(random: &mut Random, cluster: &mut Cluster) {
    let count = cluster.checker.model.jobs.len();
    let job = random.pick(&Vec::from_iter(0..count - 2));
    let now = cluster.now;

    match random.below(300) {
        0 | 1 => cluster.fail_next_run(job),
        2 => cluster.stop_servers((1 + random.below(30)) * HOUR),
        3 => cluster.pause(job, now + (1 + random.below(60)) * HOUR),
        4..=6 => edit(random, cluster, job),
        7 => cluster.backfill(job, now - 3 * DAY, now),
        8 => {
            let customer = random.pick(&["x", "y"]);
            if let Some(date) = cluster.checker.model.last_time(job, now - DAY) {
                cluster.run_for_customer(job, date, customer);
            }
        }
        9 | 10 => {
            for job in [count - 2, count - 1] {
                cluster.run_for_customer(job, now / DAY * DAY, random.pick(&["x", "y"]));
            }
        }
        11..=14 => cluster.follow_reports(),
        15 | 16 => edit_upstream_jobs(random, cluster, job),
        _ => {}
    }
}

/// Adds a second upstream job to a job that has no schedule, or removes it.
fn edit_upstream_jobs(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let record = &cluster.checker.model.jobs[job];
    let Follows::After(jobs) = &record.follows else { return };
    if !record.rules.is_empty() {
        return;
    }

    let mut edited = vec![jobs[0]];
    if jobs.len() == 1 {
        edited.push(random.pick(&[1, 2]));
        edited.dedup();
    }
    cluster.edit_upstream_jobs(job, edited);
}

/// Moves a daily job to another hour, or back to its previous one.
fn edit(random: &mut Random, cluster: &mut Cluster, job: usize) {
    let rules = cluster.checker.model.jobs[job].rules.clone();
    let Some(&(_, current)) = rules.last() else { return };
    if current.cadence != Cadence::Daily || rules.len() >= RULES_MAX {
        return;
    }

    match rules[..] {
        [.., (_, previous), _] if random.one_in(2) => cluster.edit(job, previous, "rollback"),
        _ => cluster.edit(job, Rule { hour: random.hour(), ..current }, "edit"),
    }
}
