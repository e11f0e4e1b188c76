//! Plays one history for each property, and judges it.

use std::collections::{BTreeMap, BTreeSet};

use crate::Report;
use crate::cluster::Cluster;
use crate::generate::{self, MAIN, Random};
use crate::model::{CPU, Kind, Model, Work, amounts};

/// The number of ticks in which work of all kinds arrives.
const BUSY_TICKS: u64 = 12;
/// The time after which all finite work must have started. A task takes at most six ticks.
const PATIENCE_TICKS: u64 = 100;
/// The length of a contest for a pool. Shares are measured after its first quarter.
const CONTEST_TICKS: u64 = 120;
/// The part of a pool by which a tenant may miss its weighted share.
const WEIGHT_TOLERANCE: f64 = 0.1;
/// The part of a pool by which unrelated work may change a tenant's share.
const INDEPENDENCE_TOLERANCE: f64 = 0.02;

fn submit_mixed_work(random: &mut Random, cluster: &mut Cluster) {
    for _ in 0..random.below(3) {
        cluster.submit(&generate::mixed_work(random, &cluster.model));
    }
}

fn runs_finite_work(cluster: &Cluster) -> bool {
    cluster.moment().running.iter().any(|task| cluster.model.work[task.work].kind != Kind::Service)
}

/// Limits hold, only guaranteed work preempts, guaranteed work that can fit starts, and preemption ends.
pub(crate) fn guarantees(random: &mut Random) -> Report {
    let model = generate::mixed_cluster(random);
    check_guarantees(random, &model, generate::mixed_work)
}

/// The same holds if a guarantee names only one resource, and the task needs much of another.
pub(crate) fn lopsided_guarantees(random: &mut Random) -> Report {
    let model = generate::lopsided_cluster(random);
    check_guarantees(random, &model, generate::lopsided_work)
}

fn check_guarantees(random: &mut Random, model: &Model, work: fn(&mut Random, &Model) -> Work) -> Report {
    let mut cluster = Cluster::new(model);
    while cluster.tick < BUSY_TICKS || runs_finite_work(&cluster) {
        cluster.advance();
        if cluster.tick < BUSY_TICKS {
            for _ in 0..random.below(3) {
                cluster.submit(&work(random, &cluster.model));
            }
            cluster.judge(|moment, report| moment.count_obstacles(report));
        }

        cluster.settle();
        cluster.judge(|moment, report| {
            for waiting in moment.owed() {
                report.violate(format!("guarantee: w{} could start", waiting.work));
            }
        });

        if cluster.tick == BUSY_TICKS {
            check_preemption_ends(&mut cluster);
        }
        if cluster.tick > 5 * PATIENCE_TICKS {
            cluster.report.violate("preemption: finite work does not finish".to_owned());
            break;
        }
    }

    cluster.judge(|moment, report| {
        for waiting in &moment.waiting {
            report.count("never fits");
            if moment.fits(*waiting) {
                report.violate(format!("starvation: w{} fits beside the services", waiting.work));
            }
        }
    });
    cluster.finish()
}

/// While no task arrives or finishes, the mere passing of time must not keep causing preemptions.
fn check_preemption_ends(cluster: &mut Cluster) {
    let mut frozen = cluster.fork();

    // Reservations stall one after another, and each that does can lead to a preemption. So the first period is longer.
    let victims = [9, 6].map(|ticks| {
        for _ in 0..ticks {
            frozen.sleep();
            frozen.settle();
        }
        frozen.victims
    });

    if victims[0] != victims[1] {
        cluster.report.log.extend(frozen.report.log.iter().map(|line| format!("frozen {line}")));
        cluster.report.violate("preemption: it continues although nothing changes".to_owned());
    }
    cluster.report.violations.extend(frozen.report.violations);
}

/// Plays a contest, and returns the part of the main pool's allocated resource-time that each backlogged tenant got.
fn measure_shares(cluster: &mut Cluster, resource: usize, ticks: u64) -> BTreeMap<usize, f64> {
    let mut used = BTreeMap::new();
    for work in cluster.model.work.iter().filter(|work| work.pool == Some(MAIN)) {
        used.insert(work.tenant, 0);
    }

    for tick in 0..ticks {
        cluster.settle();
        for task in cluster.moment().running {
            let work = &cluster.model.work[task.work];
            if tick >= CONTEST_TICKS / 4 && work.pool == Some(MAIN) {
                *used.get_mut(&work.tenant).unwrap() += work.request[resource];
            }
        }
        cluster.advance();
    }

    let total = used.values().sum::<u64>().max(1) as f64;
    used.into_iter().map(|(tenant, amount)| (tenant, amount as f64 / total)).collect()
}

/// Backlogged tenants converge to their weights.
pub(crate) fn weights(random: &mut Random) -> Report {
    let (model, resource) = generate::contest(random, CONTEST_TICKS);
    let mut cluster = Cluster::new(&model);
    let shares = measure_shares(&mut cluster, resource, CONTEST_TICKS);

    let backlogged: Vec<usize> = shares.keys().copied().collect();
    for (&tenant, share) in &shares {
        cluster.report.count(if model.tenants[tenant].parent.is_some() {
            "share of a child"
        } else {
            "share"
        });
        let due = model.fair_share(tenant, &backlogged);
        if (share - due).abs() > WEIGHT_TOLERANCE {
            cluster
                .report
                .violate(format!("weights: t{tenant} got {share:.2} instead of {due:.2}: {shares:.2?}"));
        }
    }
    cluster.finish()
}

/// Starts the first work of a model, and then submits the bystanders ahead of the rest.
fn cluster_with_bystanders(model: &Model, bystanders: &[Work]) -> Cluster {
    let (first, rest) = model.work.split_at(1);
    let mut cluster = Cluster::new(&Model { work: first.to_vec(), ..model.clone() });
    cluster.settle();
    bystanders.iter().for_each(|work| cluster.submit(work));
    cluster.settle();
    rest.iter().for_each(|work| cluster.submit(work));
    cluster
}

/// Work that waits for another pool, for its tenant's limit or for a node that does not exist changes nobody's share.
pub(crate) fn independence(random: &mut Random) -> Report {
    let mut model = generate::even_cluster(random, amounts(8, 512, 0));
    for tenant in 0..model.tenants.len() {
        let request = amounts(random.pick(&[1, 1, 2, 8]), 1, 0);
        model.work.push(generate::backlog(random, tenant, request));
    }
    let (bystanders, obstacle) = generate::bystanders(random, &mut model);

    // In one contest, a single task can outweigh the tolerance. So a difference has to persist in a longer one.
    let report = compare_shares(&model, &bystanders, obstacle, CONTEST_TICKS);
    if report.violations.is_empty() {
        return report;
    }
    compare_shares(&model, &bystanders, obstacle, 4 * CONTEST_TICKS)
}

fn compare_shares(model: &Model, bystanders: &[Work], obstacle: &'static str, ticks: u64) -> Report {
    let alone = measure_shares(&mut cluster_with_bystanders(model, &[]), CPU, ticks);
    let mut cluster = cluster_with_bystanders(model, bystanders);
    let shares = measure_shares(&mut cluster, CPU, ticks);

    cluster.report.count(obstacle);
    for (tenant, share) in &shares {
        cluster.report.count("share");
        if (share - alone[tenant]).abs() > INDEPENDENCE_TOLERANCE {
            let count = bystanders.len();
            cluster
                .report
                .violate(format!("independence: {alone:.2?} became {shares:.2?} as {count} {obstacle}"));
        }
    }
    cluster.finish()
}

/// An endless stream of short tasks does not starve a large task or gang, even one of the stream's own tenant.
pub(crate) fn starvation(random: &mut Random) -> Report {
    let cpus = random.pick(&[4, 8]);
    let mut model = generate::even_cluster(random, amounts(cpus, 512, 0));
    for _ in 0..=random.below(3) {
        let tenant = random.position(model.tenants.len());
        let request = amounts(random.pick(&[1, 1, 2]), 1, 0);
        model.work.push(generate::backlog(random, tenant, request));
    }
    let large = generate::large_work(random, &model, cpus);

    // The limit leaves room for the one task of the bystanders.
    if random.one_in(3) {
        let limited = random.pick(&model.path(large.tenant).collect::<Vec<_>>());
        model.tenants[limited].limit[CPU] = large.request[CPU] * u64::from(large.count) + 1;
    }
    let (bystanders, obstacle) = generate::bystanders(random, &mut model);
    generate::move_endless_task_away(&mut model, large.tenant);
    let mut cluster = cluster_with_bystanders(&model, &bystanders);
    cluster.report.count(obstacle);
    for _ in 0..=random.below(6) {
        cluster.settle();
        cluster.advance();
    }
    cluster.settle();

    let position = cluster.model.work.len();
    cluster.submit(&large);
    cluster.judge(|moment, report| moment.count_obstacles(report));
    for waited in 0..PATIENCE_TICKS {
        cluster.settle();
        if cluster.starts_of(position) > 0 {
            cluster.report.count(if waited > 0 { "large task waited" } else { "large task fit at once" });
            return cluster.finish();
        }
        cluster.advance();
    }

    cluster.report.violate(format!("starvation: w{position} does not start while others {obstacle}"));
    cluster.finish()
}

/// The tasks start on exactly the requested instances, none of those stays empty, and a preference adds none.
pub(crate) fn scaling(random: &mut Random) -> Report {
    let mut model = generate::mixed_cluster(random);
    model.nodes.truncate(random.position(2));
    generate::add_pools(random, &mut model, &[2, 6, 20]);
    let mut cluster = Cluster::new(&model);
    if model.pools.iter().any(|pool| pool.node.owner.is_some()) {
        cluster.report.count("bound pool");
    }

    for _ in 0..3 {
        let batch: Vec<Work> =
            (0..=random.below(4)).map(|_| generate::mixed_work(random, &cluster.model)).collect();
        check_preferences_add_nothing(&mut cluster, &batch);

        batch.iter().for_each(|work| cluster.submit(work));
        cluster.settle();
        let has_settled = (0..10).any(|_| !grow_and_check(&mut cluster));
        if !has_settled {
            cluster.report.violate("scaling: the requests do not come to an end".to_owned());
        }

        check_nothing_needs_an_instance(&mut cluster);
        cluster.advance();
        cluster.settle();
    }
    cluster.finish()
}

fn check_preferences_add_nothing(cluster: &mut Cluster, batch: &[Work]) {
    let [with, without] = [true, false].map(|spreads| {
        let mut twin = cluster.fork();
        batch.iter().for_each(|work| twin.submit(&Work { spreads, ..work.clone() }));
        twin.request_instances()
    });

    if without > 0 {
        cluster.report.count("preference");
    }
    if with > without {
        cluster.report.violate(format!("scaling: `spread` requests {with} instances instead of {without}"));
    }
}

/// Starts the instances that one decision requests, and checks what the planner does with them. Returns false if there are
/// none.
fn grow_and_check(cluster: &mut Cluster) -> bool {
    let first = cluster.model.nodes.len();
    if cluster.request_instances() == 0 {
        return false;
    }
    if cluster.fork().request_instances() > 0 {
        cluster
            .report
            .violate("scaling: the requested instances are not enough for the same tasks".to_owned());
    }

    cluster.start_instances();
    cluster.settle();

    let mut grown = BTreeSet::new();
    for node in first..cluster.model.nodes.len() {
        let name = cluster.model.nodes[node].pool;
        let pool = cluster.model.pools.iter().find(|pool| pool.node.pool == name).unwrap();
        grown.insert(name);

        if cluster.started.iter().any(|task| task.node == node) {
            cluster.report.count("used instance");
        } else if cluster.is_reserved(node) && is_used_later(cluster, node) {
            cluster.report.count("reserved instance");
        } else if cluster.pool_size(pool) > pool.min {
            cluster.report.violate(format!("scaling: node {node} stays empty"));
        }
    }
    if grown.len() > 1 {
        cluster.report.count("several pools");
    }
    true
}

/// Returns whether a node gets a task once others have finished. A gang may need the node together with busy ones.
fn is_used_later(cluster: &Cluster, node: usize) -> bool {
    let mut future = cluster.fork();
    (0..PATIENCE_TICKS).any(|_| {
        future.advance();
        future.settle();
        future.started.iter().any(|task| task.node == node)
    })
}

fn check_nothing_needs_an_instance(cluster: &mut Cluster) {
    let (open, full): (Vec<_>, Vec<_>) =
        cluster.model.pools.iter().cloned().partition(|pool| cluster.pool_size(pool) < pool.max);
    if !full.is_empty() {
        cluster.report.count("full pool");
    }

    cluster.judge(|moment, report| {
        for &waiting in &moment.waiting {
            if !moment.is_within_limits(waiting) || moment.competes_for_limit(waiting) {
                continue;
            }

            let work = &moment.model.work[waiting.work];
            if waiting.tasks == 1 && open.iter().any(|pool| moment.model.is_eligible(work, &pool.node)) {
                report.violate(format!("scaling: no instance is requested for w{}", waiting.work));
            }
        }
    });
}

/// Every quota or pool command that `why` suggests starts the task, if need be on an instance that it requests.
pub(crate) fn suggestions(random: &mut Random) -> Report {
    let mut model = generate::mixed_cluster(random);
    if random.one_in(2) {
        generate::add_pools(random, &mut model, &[1, 2]);
    }

    let mut cluster = Cluster::new(&model);
    for _ in 0..BUSY_TICKS / 2 {
        cluster.advance();
        submit_mixed_work(random, &mut cluster);
        settle_with_instances(&mut cluster);

        let waiting: BTreeSet<usize> = cluster.moment().waiting.iter().map(|waiting| waiting.work).collect();
        for work in waiting {
            check_suggestions(&mut cluster, work);
        }
    }
    cluster.finish()
}

fn settle_with_instances(cluster: &mut Cluster) {
    cluster.settle();
    while cluster.request_instances() > 0 {
        cluster.start_instances();
        cluster.settle();
    }
}

fn check_suggestions(cluster: &mut Cluster, work: usize) {
    for suggestion in cluster.suggestions(work) {
        let mut changed = cluster.fork();
        let flags = changed.follow(&suggestion);
        if flags.is_empty() {
            continue;
        }

        // The model does not know the new quotas, so later violations in the copy mean nothing.
        let is_accepted = changed.report.violations.is_empty();
        settle_with_instances(&mut changed);
        if !is_accepted || changed.starts_of(work) == cluster.starts_of(work) {
            cluster.report.log.extend(changed.report.log.iter().map(|line| format!("changed {line}")));
            cluster.report.violate(format!("suggestion: w{work} still waits after: {suggestion}"));
        }
        flags.into_iter().for_each(|flag| cluster.report.count(flag));
    }
}
