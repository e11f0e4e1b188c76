//! Acceptance tests of services, on three servers and three agents that have separate network namespaces and use mTLS.
//!
//! Results come from the event log of the application (`app.c`), from `wrk` and from `tcpdump`. With
//! `BERTH_TEST_SIZE=long`, the tests repeat their steps more often and observe for longer.

mod app;
mod databases;
mod discovery;
mod examples;
mod faults;
mod fencing;
mod fixture;
mod health;
mod leader;
mod lease;
mod linearizability;
mod load;
mod maintenance;
mod node_setup;
mod prometheus;
mod recovery;
mod scaling;
mod site;
mod traffic;
mod updates;
