use std::cmp::Ordering;

use berth_state::{Balance, Party, State};
use berth_types::id::ResourceHandle;
use berth_types::resources::Resources;

/// An exact fraction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Share {
    parts: u128,
    of: u128,
}

/// The weight of a party, in thousandths. A parent's own jobs have the weight 1.
pub(super) fn weight_of(state: &State, party: Party) -> u64 {
    match party {
        Party::Tree(tenant) => state.tenant(tenant).weight_milli(),
        Party::Own(_) => 1000,
    }
}

impl Share {
    pub(super) fn new(parts: u64, of: u64) -> Share {
        Share { parts: parts.into(), of: of.into() }
    }

    /// The weighted dominant share (Ghodsi et al., Dominant Resource Fairness, NSDI 2011): the largest part that the
    /// amounts are of any total, divided by the weight.
    pub(super) fn dominant(
        amounts: impl Iterator<Item = (ResourceHandle, u64)>,
        total: &Resources,
        weight: u64,
    ) -> Share {
        let parts = amounts.map(|(resource, amount)| Share::new(amount, total.get(resource)));
        let largest = parts.filter(|part| part.of > 0).max().unwrap_or(Share::new(0, 1));
        Share { of: largest.of * u128::from(weight), ..largest }
    }

    /// The dominant share of what is used above the guarantee.
    pub(super) fn borrowed(balance: &Balance, total: &Resources, weight: u64) -> Share {
        Share::dominant(
            balance.used.iter().map(|(resource, _)| (resource, balance.borrowed(resource))),
            total,
            weight,
        )
    }
}

impl Ord for Share {
    fn cmp(&self, other: &Share) -> Ordering {
        // The products of such numbers cannot overflow, and each takes one instruction.
        if (self.parts | self.of | other.parts | other.of) >> u64::BITS == 0 {
            let low = |number: u128| number & u128::from(u64::MAX);
            let product = |left, right| low(left).wrapping_mul(low(right));
            return product(self.parts, other.of).cmp(&product(other.parts, self.of));
        }
        match (self.parts.checked_mul(other.of), other.parts.checked_mul(self.of)) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => compare_large((self.parts, self.of), (other.parts, other.of)),
        }
    }
}

impl PartialOrd for Share {
    fn partial_cmp(&self, other: &Share) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Share {
    fn eq(&self, other: &Share) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Share {}

/// Compares fractions whose cross products overflow. As in Euclid's algorithm, it compares the whole parts
/// first, and then the inverted rests.
fn compare_large(mut left: (u128, u128), mut right: (u128, u128)) -> Ordering {
    loop {
        match (left.0 / left.1).cmp(&(right.0 / right.1)) {
            Ordering::Equal => {}
            unequal @ (Ordering::Less | Ordering::Greater) => return unequal,
        }
        match (left.0 % left.1, right.0 % right.1) {
            (0, 0) => return Ordering::Equal,
            (0, _) => return Ordering::Less,
            (_, 0) => return Ordering::Greater,
            // a/b < c/d exactly when d/c < b/a.
            (left_rest, right_rest) => (left, right) = ((right.1, right_rest), (left.1, left_rest)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn large_fractions_compare_as_small_ones_do(
            a in 0u64.., b in 1u64.., c in 0u64.., d in 1u64..,
        ) {
            let (a, b, c, d) = (u128::from(a), u128::from(b), u128::from(c), u128::from(d));
            prop_assert_eq!(compare_large((a, b), (c, d)), (a * d).cmp(&(c * b)));
        }
    }

    #[test]
    fn d1_the_borrowed_share_is_that_of_the_dominant_resource() {
        let amounts = |cpu, gpu| Resources::from_iter([(ResourceHandle(0), cpu), (ResourceHandle(1), gpu)]);
        for (used, per_mille) in [(amounts(3, 7), 200), (amounts(3, 3), 100), (amounts(1, 2), 0)] {
            let balance = Balance { guarantee: amounts(2, 5), used, running: 1 };
            assert_eq!(Share::borrowed(&balance, &amounts(10, 10), 1), Share::new(per_mille, 1000));
        }
    }
}
