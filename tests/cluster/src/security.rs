//! Authentication, authorization, secrets and mTLS.

mod access;
mod certificates;
mod joining;
mod noisy_neighbor;
