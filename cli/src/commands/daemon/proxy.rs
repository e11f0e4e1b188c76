//! `berth proxy`: the service proxy, which an agent starts as a separate process (`docs/design/services.md#tunnels`).

use berth_agent::locks::LockApi;
use berth_daemon::{open_files, telemetry};
use berth_proxy::{Config, Server};
use berth_types::encoding::stored;
use berth_types::model::CertificateClaims;

use crate::failure::Failure;
use crate::failure::exit::Exit;

pub(crate) async fn run(settings: &str) -> Result<Exit, Failure> {
    let config: Config = serde_json::from_str(settings).map_err(|error| {
        Failure::usage(format!(
            "cannot parse the proxy's settings: {error}; let `berth agent` start the proxy"
        ))
    })?;

    // The agent passes its own log settings in the environment.
    let mut log = telemetry::Config::default();
    if let Ok(filter) = std::env::var("BERTH_LOG_FILTER") {
        log.filter = filter;
    }
    if std::env::var("BERTH_LOG_FORMAT").is_ok_and(|format| format == "json") {
        log.format = telemetry::Format::Json;
    }
    telemetry::init(&log).map_err(|error| Failure::other(error.to_string()))?;

    open_files::raise()?;
    let locks = LockApi::new(config.dir.clone(), config.keys.clone());
    let server = Server::start(config, read_serial, Some(locks.clone()))
        .map_err(|error| Failure::other(error.to_string()))?;
    tokio::select! {
        () = server.run() => {}
        () = locks.run() => {}
    }
    Ok(Exit::Ok)
}

/// Returns the part of a certificate's serial that was assigned when the node joined.
/// It ignores renewals, which must not close a node's connections.
fn read_serial(claims: &[u8]) -> Option<u64> {
    let claims: CertificateClaims = stored::read(claims).ok()?;
    Some(claims.serial.join)
}
