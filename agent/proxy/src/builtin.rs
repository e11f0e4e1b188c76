//! A service that runs inside the proxy process, so that it outlives the agent and knows who is calling.

use std::fmt;
use std::net::SocketAddrV4;
use std::pin::Pin;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::table::Task;

pub trait Builtin: fmt::Debug + Send + Sync {
    /// Returns its virtual IP address and port, which are the same for all tenants.
    fn address(&self) -> SocketAddrV4;

    /// Serves a connection from `caller`. Once `retired` is cancelled, it must close after the current request.
    fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        caller: Arc<Task>,
        retired: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>>;
}
