//! The job sizes, durations and interarrival times of Lublin and Feitelson, "The Workload on Parallel
//! Supercomputers: Modeling the Characteristics of Rigid Jobs" (JPDC 2003), without its daily cycle.
//!
//! The model has neither users nor estimates. Tenants are drawn log-uniformly, and a timeout is one to four times the
//! duration, as in the f-model of Mu'alem and Feitelson (IEEE TPDS 2001).
//!
//! The numbers in the distributions are the model's fitted parameters.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "samples are small and positive"
)]

use std::f64::consts::TAU;

use berth_types::encoding::hash;

use super::{Job, ONE_CPU, Workload};

const JOBS: usize = 3000;
const NODES: usize = 128;
const TENANTS: f64 = 16.0;

pub(crate) fn generate() -> Workload {
    let mut random = Random { draws: 0 };
    let mut arrival_s = 0;
    let mut jobs = Vec::new();
    for _ in 0..JOBS {
        // The logarithm of the gap between arrivals is gamma distributed. A gap is at most e^13 s, or five
        // days.
        arrival_s += random.gamma(10.23, 0.4871).min(13.0).exp() as u64;
        let tasks = random.size();
        let duration_s = random.duration_s(tasks);
        jobs.push(Job {
            tenant: format!("user{}", (TENANTS + 1.0).powf(random.unit()) as u32),
            arrival_s,
            duration_s: duration_s as u64,
            timeout_s: Some((duration_s * random.between(1.0, 4.0)) as u64),
            tasks,
            request: ONE_CPU,
        });
    }

    let mut workload = Workload { nodes: vec![ONE_CPU; NODES], jobs, measured: 0 };
    workload.normalize_load();
    workload
}

/// A counter-based generator, so that every run has the same workload.
struct Random {
    draws: u64,
}

impl Random {
    /// Samples a two-stage log-uniform distribution that favors serial jobs and powers of two.
    fn size(&mut self) -> u32 {
        const SERIAL: f64 = 0.244;
        const POWER_OF_TWO: f64 = 0.576;

        let kind = self.unit();
        if kind < SERIAL {
            return 1;
        }

        // The size is 2^exponent. With 128 nodes, 86% of the exponents are from 0.8 to 4.5, and the rest up
        // to 7.
        let high = (NODES as f64).log2();
        let medium = high - 2.5;
        let exponent =
            if self.unit() < 0.86 { self.between(0.8, medium) } else { self.between(medium, high) };
        let exponent = if kind < SERIAL + POWER_OF_TWO { exponent.round() } else { exponent };
        exponent.exp2().round() as u32
    }

    /// Samples a duration whose logarithm is hyper-gamma distributed. Larger jobs tend to run longer.
    fn duration_s(&mut self, tasks: u32) -> f64 {
        // Short jobs take around e^3.9 s (a minute), and long ones e^9.4 s (three hours). The cap is 45
        // hours.
        let is_short = self.unit() < 0.78 - 0.0054 * f64::from(tasks);
        let logarithm = if is_short { self.gamma(4.2, 0.94) } else { self.gamma(312.0, 0.03) };
        logarithm.min(12.0).exp()
    }

    /// Uses the Wilson-Hilferty approximation, which is close for the shapes of this model.
    fn gamma(&mut self, shape: f64, scale: f64) -> f64 {
        // The Box-Muller transform turns two uniform samples into a standard normal one.
        let normal = (-2.0 * self.unit().ln()).sqrt() * (TAU * self.unit()).cos();
        let variance = 1.0 / (9.0 * shape);
        shape * scale * (1.0 - variance + normal * variance.sqrt()).max(0.0).powi(3)
    }

    fn between(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.unit()
    }

    /// Returns a number strictly between 0 and 1.
    fn unit(&mut self) -> f64 {
        self.draws += 1;
        (f64::from(hash::fingerprint(&self.draws) as u32) + 0.5) / 32f64.exp2()
    }
}
