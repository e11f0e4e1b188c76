//! Workloads: a cluster and its jobs, read from a trace or generated from a model.

mod lublin;
mod openb;
mod swf;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

pub(crate) use lublin::generate;

pub(crate) const RESOURCES: [&str; 3] = ["cpu", "memory", "gpu"];
/// An amount of each of [`RESOURCES`], in thousandths or, for memory, in bytes.
pub(crate) type Amounts = [u64; 3];
pub(crate) const ONE_CPU: Amounts = [1000, 0, 0];

pub(crate) struct Workload {
    pub(crate) nodes: Vec<Amounts>,
    /// The jobs in order of arrival.
    pub(crate) jobs: Vec<Job>,
    /// The index of the resource by which utilization and job sizes are measured.
    pub(crate) measured: usize,
}

/// One task, or a gang of equal tasks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Job {
    pub(crate) tenant: String,
    pub(crate) arrival_s: u64,
    pub(crate) duration_s: u64,
    pub(crate) timeout_s: Option<u64>,
    pub(crate) tasks: u32,
    pub(crate) request: Amounts,
}

/// What a scheduler made of a workload.
pub(crate) struct Schedule {
    /// For each job, the start of the attempt that completed it.
    pub(crate) starts_s: Vec<u64>,
    /// The resource-seconds of the attempts that were preempted.
    pub(crate) lost_work: u64,
}

/// Parses a trace in either format. Jobs that would not fit in the empty cluster are left out.
pub(crate) fn parse(text: &str) -> Result<Workload> {
    let mut workload = if text.starts_with("name,") { openb::parse(text)? } else { swf::parse(text)? };
    workload.jobs.retain(|job| job.fits(&workload.nodes));
    workload.jobs.sort_by_key(|job| job.arrival_s);
    ensure!(!workload.jobs.is_empty(), "the trace has no job that ran and that fits in the cluster");
    Ok(workload)
}

impl Workload {
    pub(crate) fn capacity(&self) -> Amounts {
        std::array::from_fn(|resource| self.nodes.iter().map(|node| node[resource]).sum())
    }

    pub(crate) fn tenants(&self) -> BTreeSet<&str> {
        self.jobs.iter().map(|job| job.tenant.as_str()).collect()
    }

    /// Returns how much of the measured resource a job requests in total.
    pub(crate) fn size_of(&self, job: &Job) -> u64 {
        job.request[self.measured] * u64::from(job.tasks)
    }

    /// Stretches or compresses the arrivals so that the jobs request 80% of the measured resource.
    fn normalize_load(&mut self) {
        let work: u64 = self.jobs.iter().map(|job| self.size_of(job) * job.duration_s).sum();

        // The time that all of the work would take on 4/5 of the cluster.
        let period_s = work / (self.capacity()[self.measured] * 4 / 5);
        let first_s = self.jobs.iter().map(|job| job.arrival_s).min().unwrap_or(0);
        let last_s = self.jobs.iter().map(|job| job.arrival_s).max().unwrap_or(0);
        for job in &mut self.jobs {
            job.arrival_s = (job.arrival_s - first_s) * period_s / (last_s - first_s).max(1);
        }
    }
}

impl Job {
    /// Returns how many of the job's tasks fit in the free resources of one node.
    pub(crate) fn tasks_in(&self, free: &Amounts) -> u64 {
        // The scarcest resource decides. `checked_div` skips the resources that the job does not request.
        let counts = free.iter().zip(self.request).filter_map(|(free, request)| free.checked_div(request));
        counts.fold(self.tasks.into(), u64::min)
    }

    pub(crate) fn fits(&self, free: &[Amounts]) -> bool {
        free.iter().map(|node| self.tasks_in(node)).sum::<u64>() >= self.tasks.into()
    }
}
