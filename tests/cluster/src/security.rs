//! Authentication, authorization, secrets and mTLS.

mod access;
mod certificates;
mod erasure;
mod grants;
mod joining;
mod masking;
mod no_sandbox;
mod noisy_neighbor;
mod ownership;
mod task_api;
