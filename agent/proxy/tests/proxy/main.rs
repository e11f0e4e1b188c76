//! Real proxies with mTLS, real HTTP servers and raw clients, each on its own loopback address.

#![expect(clippy::unwrap_used, reason = "the harness fails the test by panicking")]

mod api_relay;
mod availability;
mod conformance;
mod forwarding;
mod harness;
mod isolation;
mod leader;
