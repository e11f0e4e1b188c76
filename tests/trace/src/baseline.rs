//! The standard algorithms, in their plain forms and with best-fit node selection. They share no code with Berth.
//!
//! They are the baselines with which Berth's schedule for a workload is compared. `run` jumps from one
//! arrival or completion to the next, and lets the algorithm start queued jobs at each.

use std::collections::BTreeMap;

use crate::workload::{Amounts, Job, Schedule, Workload};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    /// First come, first served: no job overtakes another.
    Fcfs,
    /// EASY backfilling (Lifka, JSSPP 1995): a job may overtake if it does not delay the first one. A job without a
    /// timeout is assumed to last as long as the longest job, as with the default time limit of a queue.
    Easy,
    /// EASY backfilling with perfect estimates.
    EasyExact,
    /// Dominant Resource Fairness (Ghodsi et al., NSDI 2011), skipping the jobs that do not fit.
    Drf,
}

struct Running<'a> {
    job: &'a Job,
    start_s: u64,
    nodes: Vec<usize>,
}

struct Cluster<'a> {
    workload: &'a Workload,
    now_s: u64,
    free: Vec<Amounts>,
    queue: BTreeMap<usize, &'a Job>,
    running: Vec<Running<'a>>,
    starts_s: Vec<u64>,
}

pub(crate) fn run(workload: &Workload, algorithm: Algorithm) -> Schedule {
    let longest_s = workload.jobs.iter().map(|job| job.duration_s).max().unwrap_or(0);
    let mut arrivals = workload.jobs.iter().enumerate().peekable();
    let mut cluster = Cluster {
        workload,
        now_s: 0,
        free: workload.nodes.clone(),
        queue: BTreeMap::new(),
        running: Vec::new(),
        starts_s: vec![0; workload.jobs.len()],
    };

    loop {
        let ends = cluster.running.iter().map(Running::end_s);
        let Some(now_s) = ends.chain(arrivals.peek().map(|(_, job)| job.arrival_s)).min() else {
            return Schedule { starts_s: cluster.starts_s, lost_work: 0 };
        };

        cluster.now_s = now_s;
        for ended in cluster.running.extract_if(.., |running| running.end_s() <= now_s) {
            release(&mut cluster.free, ended.job, &ended.nodes);
        }
        cluster.queue.extend(std::iter::from_fn(|| arrivals.next_if(|(_, job)| job.arrival_s <= now_s)));

        match algorithm {
            Algorithm::Fcfs => cluster.start_in_order(),
            Algorithm::Easy => cluster.backfill(|job| job.timeout_s.unwrap_or(longest_s)),
            Algorithm::EasyExact => cluster.backfill(|job| job.duration_s),
            Algorithm::Drf => cluster.start_by_share(),
        }
    }
}

impl Running<'_> {
    fn end_s(&self) -> u64 {
        self.start_s + self.job.duration_s
    }
}

impl Cluster<'_> {
    fn start_in_order(&mut self) {
        while let Some((&index, job)) = self.queue.first_key_value()
            && let Some(nodes) = best_fit(&self.free, job)
        {
            self.start(index, nodes);
        }
    }

    fn backfill(&mut self, estimate_s: impl Fn(&Job) -> u64) {
        self.start_in_order();
        let Some((_, &first)) = self.queue.first_key_value() else { return };

        // The shadow time is when the first queued job will fit. Find it by releasing the running jobs in the
        // order of their estimated ends, including all that end at that same time.
        self.running.sort_by_key(|running| running.start_s + estimate_s(running.job));
        let mut shadow_s = self.now_s;
        let mut free_then = self.free.clone();
        for running in &self.running {
            let end_s = running.start_s + estimate_s(running.job);
            if end_s > shadow_s && first.fits(&free_then) {
                break;
            }
            shadow_s = end_s;
            release(&mut free_then, running.job, &running.nodes);
        }

        // A later job may start if it ends by the shadow time, or uses only what the first job will not need.
        for (index, job) in self.queue.clone().into_iter().skip(1) {
            let Some(nodes) = best_fit(&self.free, job) else { continue };
            if self.now_s + estimate_s(job) <= shadow_s {
                self.start(index, nodes);
            } else if let Some(nodes) = self.extra_nodes(job, first, &mut free_then) {
                self.start(index, nodes);
            }
        }
    }

    /// Finds nodes for `job` that `first` can do without at the shadow time, and allocates them in `free_then`.
    fn extra_nodes(&self, job: &Job, first: &Job, free_then: &mut [Amounts]) -> Option<Vec<usize>> {
        let mut usable = self.free.clone();
        loop {
            let nodes = best_fit(&usable, job)?;
            allocate(free_then, job, &nodes);
            if first.fits(free_then) {
                return Some(nodes);
            }

            // These nodes would delay `first`, so try again without them.
            release(free_then, job, &nodes);
            for node in nodes {
                usable[node] = Amounts::default();
            }
        }
    }

    /// Keeps starting the oldest job that fits among those whose tenants have the lowest dominant share.
    fn start_by_share(&mut self) {
        let capacity = self.workload.capacity();
        while let Some((&index, job)) = self
            .queue
            .iter()
            .filter(|(_, job)| job.fits(&self.free))
            .min_by_key(|(_, job)| self.dominant_share_ppm(&job.tenant, capacity))
            && let Some(nodes) = best_fit(&self.free, job)
        {
            self.start(index, nodes);
        }
    }

    /// Returns the largest fraction of any one resource that the tenant uses, in parts per million.
    fn dominant_share_ppm(&self, tenant: &str, capacity: Amounts) -> u128 {
        let shares = capacity.into_iter().enumerate().filter_map(|(resource, total)| {
            let own = self.running.iter().map(|running| running.job).filter(|job| job.tenant == tenant);
            let used: u64 = own.map(|job| job.request[resource] * u64::from(job.tasks)).sum();
            (u128::from(used) * 1_000_000).checked_div(total.into())
        });
        shares.max().unwrap_or(0)
    }

    fn start(&mut self, index: usize, nodes: Vec<usize>) {
        let job = self.queue.remove(&index).expect("only queued jobs start");
        allocate(&mut self.free, job, &nodes);
        self.starts_s[index] = self.now_s;
        self.running.push(Running { job, start_s: self.now_s, nodes });
    }
}

/// Returns a node for each task, preferring those with the fewest free GPUs, then CPUs, then memory.
fn best_fit(free: &[Amounts], job: &Job) -> Option<Vec<usize>> {
    if !job.fits(free) {
        return None;
    }

    let mut nodes: Vec<_> = free.iter().enumerate().collect();
    nodes.sort_by_key(|(_, [cpu, memory, gpu])| (*gpu, *cpu, *memory));
    let slots = nodes.into_iter().flat_map(|(node, free)| (0..job.tasks_in(free)).map(move |_| node));
    Some(slots.take(job.tasks as usize).collect())
}

fn allocate(free: &mut [Amounts], job: &Job, nodes: &[usize]) {
    for &node in nodes {
        free[node] = std::array::from_fn(|resource| free[node][resource] - job.request[resource]);
    }
}

fn release(free: &mut [Amounts], job: &Job, nodes: &[usize]) {
    for &node in nodes {
        free[node] = std::array::from_fn(|resource| free[node][resource] + job.request[resource]);
    }
}
