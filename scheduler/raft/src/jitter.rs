//! Election time-outs that look random but depend only on their inputs, so that a run can be replayed.

/// The ticks that a member waits in this term and role before it campaigns: from `base` to `2 * base - 1`.
pub(crate) fn election_ticks(seed: u64, member: u64, term: u64, role: u64, base: u64) -> usize {
    // A fraction of `base`, so that the result grows steadily with it.
    let fraction = mix(mix(mix(mix(seed) ^ member) ^ term) ^ role) >> 48;
    usize::try_from(base + ((base * fraction) >> 16)).expect("a tick count fits")
}

/// The output function of SplitMix64 (Steele, Lea, Flood 2014).
pub(crate) fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
