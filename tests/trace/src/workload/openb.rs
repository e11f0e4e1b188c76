//! The pod lists of Alibaba's GPU cluster (Weng et al., "Beware of Fragmentation", USENIX ATC 2023), replayed on
//! seven of its nodes. Each QoS class becomes a tenant, and no task has a timeout.

use anyhow::{Context, Result, bail};

use super::{Job, Workload};

/// The CPUs, GiB of memory and GPUs of each node.
const NODES: [[u64; 3]; 7] =
    [[96, 384, 8], [96, 384, 8], [96, 384, 8], [128, 768, 8], [104, 512, 2], [104, 512, 2], [32, 256, 0]];
/// Some pods are services that run for months.
const DURATION_MAX_S: u64 = 6 * 3600;

pub(super) fn parse(text: &str) -> Result<Workload> {
    let mut jobs = Vec::new();
    for (number, line) in (1..).zip(text.trim_end().lines()).skip(1) {
        jobs.extend(parse_job(line).with_context(|| format!("line {number}"))?);
    }

    let nodes = NODES.map(|[cpus, gibibytes, gpus]| [cpus * 1000, gibibytes << 30, gpus * 1000]);
    let mut workload = Workload { nodes: nodes.into(), jobs, measured: 2 };
    workload.normalize_load();
    Ok(workload)
}

/// Returns `None` for a pod that was never scheduled.
fn parse_job(line: &str) -> Result<Option<Job>> {
    let fields: Vec<&str> = line.split(',').collect();
    let [_, cpu_milli, memory_mib, gpus, gpu_milli, _, qos, _, created, deleted, scheduled] = fields[..]
    else {
        bail!("expected 11 columns, but found {}", fields.len());
    };
    if scheduled.is_empty() {
        return Ok(None);
    }

    let number =
        |text: &str| text.parse::<u32>().map(u64::from).with_context(|| format!("`{text}` is not a number"));
    Ok(Some(Job {
        tenant: qos.to_lowercase(),
        arrival_s: number(created)?,
        duration_s: number(deleted)?.saturating_sub(number(scheduled)?).clamp(1, DURATION_MAX_S),
        timeout_s: None,
        tasks: 1,
        request: [number(cpu_milli)?, number(memory_mib)? << 20, number(gpus)? * number(gpu_milli)?],
    }))
}
