//! Authentication, authorization, secrets and mTLS.

mod access;
mod joining;
