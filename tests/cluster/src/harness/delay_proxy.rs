//! A TCP proxy that adds latency without limiting throughput.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The number of chunks in flight in one direction. Beyond it, the proxy stops reading.
const CHUNKS_MAX: usize = 1024;
const CHUNK_BYTES: usize = 64 << 10;

/// Runs on a thread of its own, in the network namespace of its creator, until it is dropped.
pub(crate) struct DelayProxy(Option<Runtime>);

pub(crate) struct Route {
    pub(crate) listen: SocketAddr,
    pub(crate) target: SocketAddr,
}

impl DelayProxy {
    /// `delay` applies to each direction.
    pub(crate) fn start(routes: impl Iterator<Item = Route>, delay: Duration) -> io::Result<DelayProxy> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        for Route { listen, target } in routes {
            let listener = runtime.block_on(TcpListener::bind(listen))?;
            runtime.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((client, _)) = listener.accept().await {
                    connections.spawn(forward(client, target, delay));
                }
            });
        }
        Ok(DelayProxy(Some(runtime)))
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(copy(from_client, to_server, delay), copy(from_server, to_client, delay)).map(drop)
}

/// Forwards one direction. Each chunk is queued with its due time while reading continues, so the delays of
/// successive chunks overlap instead of adding up.
async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: Duration) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sender
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .await
                .map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    let write = async move {
        while let Some((due, chunk)) = receiver.recv().await {
            sleep_until(due).await;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
