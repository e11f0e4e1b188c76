//! Example programs for the Rust SDK, one per file in `bin/`. The example job specs are in the parent
//! directory. The test suite runs all of them.
//!
//! ```text
//!   submit_and_wait   submits a job, waits for the run to finish, and prints its output
//!   watch_and_logs    watches the runs of a job, and follows the logs of each task as it starts
//! ```
//!
//! Both connect to the servers in `BERTH_SERVER` (comma-separated host:port) with the token in `BERTH_TOKEN`,
//! and fail over to another server if one goes down.
//!
//! Other crates must not depend on this one.

use berth_client::{Client, Config, Error};

const DEFAULT_SERVER: &str = "127.0.0.1:7070";

/// Creates a client for the servers in `BERTH_SERVER`, or for the local server by default.
///
/// # Errors
/// Returns [`Error::Endpoint`] if the variable contains no valid address.
pub fn client_from_environment() -> Result<Client, Error> {
    let servers = std::env::var("BERTH_SERVER").unwrap_or_else(|_| DEFAULT_SERVER.to_owned());
    let token = std::env::var("BERTH_TOKEN").ok();
    let ca_file = std::env::var_os("BERTH_CA_FILE").map(Into::into);
    Client::connect(Config { token, ca_file, ..Config::new(servers.split(',')) })
}
