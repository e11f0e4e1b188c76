//! What the agent and the proxy both need to reach the servers: their saved addresses, gRPC endpoints, and the signed
//! cluster epoch that each request carries.

use std::path::Path;
use std::{fs, io};

use berth_proto::bearer::{Bearer, KnownEpoch};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

pub(crate) use list::{ServerFile, servers_in};
pub use list::{save_servers, saved_servers};

mod list;

/// File in the data directory that stores the signed cluster epoch.
pub(crate) const EPOCH_FILE: &str = "epoch";

/// A channel that attaches the signed cluster epoch to every RPC.
pub(crate) type ServerChannel = InterceptedService<Channel, Bearer>;

/// Returns an endpoint without timeouts, which are up to the caller.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let uri = if is_local(address) { address.to_owned() } else { format!("http://{address}") };
    Endpoint::from_shared(uri)
}

pub(crate) fn is_local(address: &str) -> bool {
    address.starts_with("unix:")
}

/// Loads the signed cluster epoch that an earlier agent process saved.
pub(crate) fn load_signed_epoch(data_dir: &Path) -> io::Result<KnownEpoch> {
    let bytes = berth_durable::if_exists(fs::read(data_dir.join(EPOCH_FILE)))?;
    Ok(KnownEpoch::new(bytes.as_deref().map(String::from_utf8_lossy).as_deref()))
}
