//! Generated histories: a transfer must be right the second time too.
//!
//! Between runs, a history changes the source, the options or the destination, or kills the transfer. After each
//! run that succeeds, the destination must equal that of a small model.
//! `BERTH_TEST_SIZE=full` or `long` runs more seeds, and `BERTH_TEST_SEED` replays one.

mod backups;
mod clusters;
mod files;
mod rows;
mod search;
mod splits;

use std::collections::BTreeMap;
use std::env;

use anyhow::{Context as _, Result, ensure};

/// Runs `history` for `short_seeds` seeds, or more for a larger `BERTH_TEST_SIZE`, and prints the outcomes.
///
/// # Errors
/// Returns an error if a history fails, or if no history reaches one of the `required` outcomes.
#[expect(clippy::print_stderr, reason = "the counts show what the histories have reached")]
fn check_histories(
    short_seeds: u64,
    required: &[&str],
    mut history: impl FnMut(&mut History) -> Result<()>,
) -> Result<()> {
    let only: Option<u64> = env::var("BERTH_TEST_SEED").ok().map(|seed| seed.parse()).transpose()?;
    let seeds = match (only, env::var("BERTH_TEST_SIZE").as_deref()) {
        (Some(seed), _) => seed..seed + 1,
        (None, Ok("long")) => 0..short_seeds * 50,
        (None, Ok("full")) => 0..short_seeds * 5,
        (None, _) => 0..short_seeds,
    };

    let mut outcomes = BTreeMap::new();
    for seed in seeds.clone() {
        let mut current = History { seed, random: Random::new(seed), steps: Vec::new(), outcomes };
        history(&mut current).with_context(|| {
            format!("replay with BERTH_TEST_SEED={seed}; the steps were:\n  {}", current.steps.join("\n  "))
        })?;
        outcomes = current.outcomes;
    }

    eprintln!("seeds {seeds:?}: {outcomes:#?}");
    for outcome in required {
        ensure!(only.is_some() || outcomes.contains_key(outcome), "no history reached `{outcome}`");
    }
    Ok(())
}

/// One history in progress.
struct History {
    seed: u64,
    random: Random,
    steps: Vec<String>,
    outcomes: BTreeMap<&'static str, u64>,
}

impl History {
    /// Records a step, which is shown if the history fails.
    fn step(&mut self, description: impl Into<String>) {
        self.steps.push(description.into());
    }

    fn count(&mut self, outcome: &'static str) {
        *self.outcomes.entry(outcome).or_default() += 1;
    }
}

/// Random choices that depend only on a seed.
struct Random(blake3::OutputReader);

impl Random {
    fn new(seed: u64) -> Random {
        Random(blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof())
    }

    /// Returns a number in `0..limit`.
    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; size_of::<usize>()];
        self.0.fill(&mut bytes);
        usize::from_le_bytes(bytes) % limit
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.fill(&mut bytes);
        bytes
    }
}
