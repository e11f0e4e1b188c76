//! Fails the calls at every site, one trial at a time.
//!
//! Runs without faults first count the calls at each site. The first workload that reaches a site then fails its
//! first call, its last one and a random one, both once and for a while.
//!
//! `BERTH_TEST_SEED` selects other random calls and errors. `BERTH_TEST_SITE=TEXT` tries only the sites that contain
//! the text.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Mutex;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Result, ensure};
use nix::errno::Errno;

use super::injector::{Fault, lock};
use super::trial::{Observation, Phase, Rig, require_tools, with_rig};
use super::verdict::{Difference, Verdict, judge, judge_brief_fault};
use super::workloads::Workload;

/// How long a site fails "for a while". It outlasts immediate retries.
const WHILE: Duration = Duration::from_millis(1_500);
/// Trials spend much of their time waiting.
const CLUSTERS_PER_CPU: usize = 3;
/// A node's calls multiply with the attempts that it retains, so a cluster is replaced after this many trials.
const TRIALS_PER_CLUSTER: usize = 100;
const SAMPLE_SIZE: usize = 60;
/// Parts of the paths that the dynamic loader, the allocator and Rust's runtime read before Berth's code runs.
const FOREIGN_PATHS: [&str; 5] =
    [".so.", "/maps", "/overcommit_memory", "/sys/devices/system/node/", "/transparent_hugepage/"];

type Baselines = HashMap<(Workload, Phase), Observation>;

#[derive(Debug)]
struct Trial {
    workload: Workload,
    phase: Phase,
    fault: Fault,
}

#[test]
fn sample_of_the_sites() {
    sweep(SAMPLE_SIZE);
}

#[test]
fn all_sites() {
    sweep(usize::MAX);
}

fn sweep(trials_max: usize) {
    if !require_tools() {
        return;
    }

    let seed: u64 = env::var("BERTH_TEST_SEED").map_or(0, |seed| seed.parse().expect("the seed is a number"));
    let baselines = record_baselines();
    let mut trials = plan(&baselines, seed);
    let sites = BTreeSet::from_iter(trials.iter().map(|trial| &trial.fault.site)).len();
    println!("seed {seed}: {sites} sites, {} trials", trials.len());
    trials.truncate(trials_max);
    trials.reverse();

    let sweep = Sweep { baselines, remaining: Mutex::new(trials), verdicts: Mutex::default() };
    thread::scope(|scope| {
        for _ in 0..CLUSTERS_PER_CPU * thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while !lock(&sweep.remaining).is_empty() {
                    with_rig(async |rig| Box::pin(sweep.run_trials(rig)).await);
                }
            });
        }
    });

    let verdicts = lock(&sweep.verdicts);
    println!("{verdicts:#?}");
    assert!(verdicts.keys().all(|verdict| verdict.is_acceptable()), "{verdicts:?}");
    let count = |verdict| verdicts.get(&verdict).copied().unwrap_or(0);
    assert!(count(Verdict::NotReached) < count(Verdict::Right), "most faults were not reached");
}

fn record_baselines() -> Baselines {
    let mut baselines = Baselines::new();
    for workload in Workload::ALL {
        with_rig(async |rig| {
            // The first run creates what later ones reuse, such as the tenant's network.
            let first = rig.observe(workload, Phase::Run, None).await?;
            ensure!(
                first.witness.iter().any(|line| line.starts_with("end last")),
                "{workload:?}: {first:#?}"
            );

            for phase in [Phase::Run, Phase::Restart] {
                let seen = rig.observe(workload, phase, None).await?;
                let verdict = judge(&seen, &first, Errno::EIO);
                ensure!(
                    verdict == Verdict::NotReached,
                    "{workload:?}: {verdict:?}: {}",
                    describe(&seen, &first)
                );
                baselines.insert((workload, phase), seen);
            }
            Ok(())
        });
    }
    baselines
}

/// Returns all trials in rounds that try each site once, so that any prefix is a fair sample.
fn plan(baselines: &Baselines, seed: u64) -> Vec<Trial> {
    let filter = env::var("BERTH_TEST_SITE").unwrap_or_default();
    let mut trials = Vec::new();
    let mut swept = HashSet::new();

    for (workload, phase) in Workload::ALL.into_iter().flat_map(|of| [(of, Phase::Run), (of, Phase::Restart)])
    {
        for (site, &calls) in &baselines[&(workload, phase)].calls {
            if FOREIGN_PATHS.iter().any(|path| site.contains(path)) || !site.contains(&filter) {
                continue;
            }

            // Only a task that has run out of memory shows whether these files were read correctly.
            let decides_result = workload == Workload::OutOfMemory && site.contains("/memory.");
            if !swept.insert((phase, site)) && !decides_result {
                continue;
            }

            let faults = faults_at(site, calls, seed).into_iter().enumerate();
            trials.extend(faults.map(|(round, fault)| (round, Trial { workload, phase, fault })));
        }
    }

    trials.sort_by_cached_key(|(round, trial)| (*round, hash((seed, &trial.fault.site))));
    trials.into_iter().map(|(_, trial)| trial).collect()
}

/// Returns the faults for a site that has this many calls, in a random order.
fn faults_at(site: &str, calls: u32, seed: u64) -> Vec<Fault> {
    let errors = possible_errors(site);
    let random = 1 + hash((seed, site)) % calls;

    let mut faults = Vec::new();
    for nth in BTreeSet::from([1, random, calls]) {
        for duration in [Duration::ZERO, WHILE] {
            let error = errors[hash((seed, site, nth, duration)) as usize % errors.len()];
            faults.push(Fault { site: site.to_owned(), nth, error, duration });
        }
    }
    faults.sort_by_cached_key(|fault| hash((seed, fault.to_string())));
    faults
}

/// Returns the errors that the kernel can return at a site when the host is short of something, or a disk fails.
fn possible_errors(site: &str) -> Vec<Errno> {
    let words: Vec<&str> = site.splitn(3, ' ').collect();
    let (call, path) = (words[1], words[2]);
    let is_in_memory = call == "mount" || ["/dev", "/proc", "/sys"].iter().any(|dir| path.starts_with(dir));

    let mut errors = vec![if is_in_memory { Errno::ENOMEM } else { Errno::EIO }];
    if ["open", "create"].contains(&call) {
        errors.push(Errno::EMFILE);
    }
    if !is_in_memory && ["create", "link", "mkdir", "rename", "resize", "sync", "write"].contains(&call) {
        errors.push(Errno::ENOSPC);
    }
    errors
}

fn hash(value: impl Hash) -> u32 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    (hasher.finish() >> 32) as u32
}

struct Sweep {
    baselines: Baselines,
    remaining: Mutex<Vec<Trial>>,
    verdicts: Mutex<BTreeMap<Verdict, u32>>,
}

impl Sweep {
    /// Runs trials until the cluster is due to be replaced, or a trial may have damaged it.
    async fn run_trials(&self, rig: &mut Rig<'_>) -> Result<()> {
        let mut warm = HashSet::new();
        for _ in 0..TRIALS_PER_CLUSTER {
            let Some(Trial { workload, phase, fault }) = lock(&self.remaining).pop() else { break };
            if warm.insert(workload) {
                rig.observe(workload, Phase::Run, None).await?;
            }

            let expected = &self.baselines[&(workload, phase)];
            let seen = rig.observe(workload, phase, Some(fault.clone())).await?;
            let verdict = judge_brief_fault(&seen, expected, &fault);
            *lock(&self.verdicts).entry(verdict).or_default() += 1;

            println!("{verdict:?}: {workload:?}, {phase:?}, {fault}");
            if !verdict.is_acceptable() {
                println!("{}", describe(&seen, expected));
                break;
            }
        }
        Ok(())
    }
}

fn describe(seen: &Observation, expected: &Observation) -> String {
    const WARNINGS_SHOWN: usize = 6;

    let mut lines = vec![format!("witness: {}", Difference::between(seen, expected))];
    for (task, ends) in &seen.attempts {
        lines.push(format!("{task}: {:?}", Vec::from_iter(ends.iter().map(|end| &end.text))));
    }
    lines.extend(seen.hang.clone());
    lines.extend(seen.warnings.iter().take(WARNINGS_SHOWN).cloned());
    lines.push(format!("log: {:?}", seen.log));
    format!("    {}", lines.join("\n    "))
}
