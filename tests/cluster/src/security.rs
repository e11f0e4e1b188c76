//! Authentication, authorization, secrets and mTLS.

mod access;
mod certificates;
mod grants;
mod joining;
mod noisy_neighbor;
