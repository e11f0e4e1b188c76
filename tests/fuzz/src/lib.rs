//! Mutation-based fuzzing in ordinary tests, on stable Rust (`docs/design/jobs.md#bounded-input`).
//!
//! A target takes a [`Fuzzer`] for each case from [`cases`], changes a valid input with it, and checks that the code
//! under test neither panics nor breaks an invariant. A failing case prints its seed, which `BERTH_TEST_SEED` replays.
//! Seeds change with the generators, so keep a crash as a regression test with the input spelled out.

pub mod archive;
pub mod message;
mod parser;

use std::env;

pub use parser::{check_parser, on_small_stack};

/// Job specs that together use every field.
pub const SPECS: [&str; 7] = [
    include_str!("../corpus/graph.yaml"),
    include_str!("../corpus/programs.yaml"),
    include_str!("../corpus/producer.yaml"),
    include_str!("../corpus/consumer.yaml"),
    include_str!("../corpus/control.yaml"),
    include_str!("../corpus/scratch.yaml"),
    include_str!("../corpus/service.yaml"),
];

/// `BERTH_TEST_SIZE=long` runs this many times as many cases.
const LONG_FACTOR: u64 = 200;

/// Values at or near a limit of Berth's or of an integer type.
const BOUNDARIES: [u64; 20] = [
    0,
    100,
    255,
    1_000,
    5_000,
    10_000,
    65_535,
    100_000,
    1_000_000,
    // In milliseconds: an hour, a day, a week, 366 days, and the latest time that a spec can name.
    3_600_000,
    86_400_000,
    604_800_000,
    31_622_400_000,
    253_402_207_200_000,
    1 << 31,
    u32::MAX as u64,
    1 << 48,
    1 << 50,
    1 << 63,
    u64::MAX,
];

/// Strings that are special to one of Berth's parsers.
const TEXTS: [&str; 22] = [
    "",
    " ",
    "0",
    "-1",
    "18446744073709551615",
    "\0",
    "\n",
    "\u{1f6a2}",
    "/",
    "..",
    "/proc",
    "a/b",
    "BERTH_TASK",
    "${",
    "${task.value}",
    "${params.unknown}",
    "${secrets.a}",
    "${window:%Y}",
    "${tasks.split.outputs.k[4294967295]}",
    "1970-01",
    "9999-12-31T23:59",
    "1970-01..9999-12",
];

/// Returns a fuzzer for each case of a target. `count` is the number of cases in a normal test run.
///
/// # Panics
/// Panics if `BERTH_TEST_SEED` is not a number.
pub fn cases(count: u64) -> impl Iterator<Item = Fuzzer> {
    let seeds = match (env::var("BERTH_TEST_SEED"), env::var("BERTH_TEST_SIZE").as_deref()) {
        (Ok(seed), _) => seed.parse().map(|seed| seed..=seed).expect("BERTH_TEST_SEED is a number"),
        (Err(_), Ok("long")) => 1..=count * LONG_FACTOR,
        (Err(_), _) => 1..=count,
    };
    seeds.map(|seed| Fuzzer { seed, state: seed })
}

/// Counts how many inputs the code under test accepts. A target whose inputs are all rejected tests very little.
#[derive(Debug, Default)]
pub struct Acceptance {
    inputs: u64,
    accepted: u64,
}

impl Acceptance {
    pub fn record(&mut self, accepted: bool) {
        self.inputs += 1;
        self.accepted += u64::from(accepted);
    }

    /// # Panics
    /// Panics if fewer than one in fifty inputs were accepted. A replay of a single seed always passes.
    pub fn check(&self) {
        assert!(self.accepted >= self.inputs / 50, "too few inputs were accepted: {self:?}");
    }
}

/// The source of one case's choices.
#[derive(Debug)]
pub struct Fuzzer {
    seed: u64,
    state: u64,
}

impl Fuzzer {
    /// Returns 64 random bits (SplitMix64).
    pub fn bits(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`, or 0 if that range is empty.
    pub fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.bits() % end.max(1) as u64).unwrap_or(0)
    }

    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// Returns one of the items, or `None` if there are none.
    pub fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items = Vec::from_iter(items);
        let index = self.below(items.len());
        items.into_iter().nth(index)
    }

    /// Returns a small number, or one at or next to a boundary.
    pub fn number(&mut self) -> u64 {
        let boundary = BOUNDARIES[self.below(BOUNDARIES.len())];
        match self.below(6) {
            0 => self.bits() % 5,
            1 => u64::MAX,
            2 => boundary.saturating_sub(1),
            3 => boundary.saturating_add(1),
            _ => boundary,
        }
    }

    /// Like [`Fuzzer::number`], saturating at `u32::MAX`.
    pub fn number32(&mut self) -> u32 {
        u32::try_from(self.number()).unwrap_or(u32::MAX)
    }

    /// Returns a string that is special to some parser, or a long one.
    pub fn text(&mut self) -> String {
        let text = TEXTS[self.below(TEXTS.len())];
        match self.below(20) {
            0 => text.repeat(3_000),
            1 => "x".repeat(1 << self.below(18)),
            _ => text.to_owned(),
        }
    }

    /// Makes one to four small changes.
    pub fn mutate_bytes(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(4) {
            let start = self.below(bytes.len());
            let end = bytes.len().min(start + 1 + self.below(8));
            let replacement = match self.below(5) {
                0 => Vec::new(),
                1 => bytes[start..end].repeat(2),
                2 => vec![0xff; end - start],
                // The largest variable-length integer.
                3 => [vec![0xff; 9], vec![1]].concat(),
                _ => self.bits().to_le_bytes()[..end - start].to_vec(),
            };
            bytes.splice(start..end, replacement);
        }
    }

    /// Replaces one word or number of a document.
    pub fn mutate_text(&mut self, text: &mut String) {
        let is_number = self.one_in(2);
        let belongs = |c: char| if is_number { c.is_ascii_digit() } else { c.is_ascii_alphanumeric() };
        let Some((at, _)) = self.pick(text.match_indices(belongs)) else { return };

        // Extend the chosen character to the whole word or number.
        let start = text[..at].trim_end_matches(belongs).len();
        let end = text.len() - text[at..].trim_start_matches(belongs).len();
        let replacement = if is_number { self.number().to_string() } else { self.text() };
        text.replace_range(start..end, &replacement);
    }
}

impl Drop for Fuzzer {
    #[allow(clippy::print_stderr, reason = "the test harness shows this with the panic")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("replay this case with BERTH_TEST_SEED={}", self.seed);
        }
    }
}
