//! Takes connections, and hands their requests to the gateway.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_daemon::listen;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_tls::{PublicCertificate, Stream};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::{interval, sleep};

use crate::config::{Config, Error};
use crate::entrance::{Callers, Entrance};
use crate::gateway::Gateway;
use crate::origins::Origins;

/// The most open connections, and the most of one address. Further ones are closed at once.
const CONNECTIONS_MAX: usize = 2_048;
const OF_ADDRESS_MAX: usize = 512;
/// How long a connection may take to send the head of its next request.
const HEAD_WITHIN: Duration = Duration::from_secs(30);
const BUFFER_BYTES_MAX: usize = 64 << 10;
const READ_CERTIFICATE_EVERY: Duration = Duration::from_secs(60);
/// The pause after the system has refused a connection, for example for lack of descriptors.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);

/// An open port. It answers once [`Listener::serve`] is called.
#[derive(Debug)]
pub struct Listener {
    port: Port,
    origins: Origins,
}

impl Listener {
    /// # Errors
    /// The configuration has a mistake, or the address cannot be used.
    pub async fn bind(config: Config) -> Result<Listener, Error> {
        config.validate()?;
        let certificate = config.read_certificate()?;
        let (socket, address) =
            listen::bind("the page", config.listen, config.insecure || certificate.is_some()).await?;
        let origins = Origins::new(config.origin()?, address, certificate.is_some());
        Ok(Listener { port: Port { socket, certificate, config }, origins })
    }

    /// The address of the page in browsers.
    pub fn url(&self) -> String {
        self.origins.first().to_string()
    }

    /// Serves until `tasks` is stopped. Returns the link that signs in, or the address of the page if the entrance has no link.
    pub fn serve(self, entrance: Entrance, tasks: &Tasks) -> String {
        let url = self.url();
        let (callers, code) = Callers::new(entrance);
        let gateway = Arc::new(Gateway { origins: self.origins, callers });
        tasks.spawn("page", OnFailure::StopProcess, self.port.run(gateway, tasks.clone()));
        // Browsers do not send what follows the #, so the code is in no log, and a preview of the link does not use it up.
        code.map(|code| format!("{url}/#code={code}")).unwrap_or(url)
    }
}

#[derive(Debug)]
struct Port {
    socket: TcpListener,
    certificate: Option<PublicCertificate>,
    config: Config,
}

impl Port {
    async fn run(mut self, gateway: Arc<Gateway>, tasks: Tasks) {
        let (mut open, mut renewals) = (Open::default(), interval(READ_CERTIFICATE_EVERY));
        loop {
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                _ = renewals.tick(), if self.certificate.is_some() => {
                    self.renew().await;
                    continue;
                }
                () = tasks.stopping() => return,
            };
            let Ok((stream, from)) = accepted else {
                sleep(PAUSE_AFTER_ERROR).await;
                continue;
            };
            let Some(from) = open.admit(from.ip().to_canonical()) else { continue };
            let (gateway, certificate, stop) =
                (Arc::clone(&gateway), self.certificate.clone(), tasks.token());
            tasks.spawn("page connection", OnFailure::Log, async move {
                let served = Box::pin(converse(stream, certificate, &gateway, *from));
                if let Some(Err(error)) = stop.run_until_cancelled(served).await {
                    tracing::debug!(%from, %error, "a connection to the page has ended");
                }
            });
        }
    }

    async fn renew(&mut self) {
        let config = self.config.clone();
        let Ok(read) = spawn_blocking(move || config.read_certificate()).await else { return };
        match read {
            Ok(certificate) => self.certificate = certificate,
            Err(error) => tracing::warn!(%error, "the page keeps the certificate that it has read before"),
        }
    }
}

async fn converse(
    stream: TcpStream,
    certificate: Option<PublicCertificate>,
    gateway: &Gateway,
    from: IpAddr,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let stream: Stream = match certificate {
        Some(certificate) => certificate.accept(stream).await?,
        None => Box::new(stream),
    };
    let service =
        service_fn(|request| async move { Ok::<_, Infallible>(gateway.answer(request, from).await) });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN).max_buf_size(BUFFER_BYTES_MAX);
    http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

/// Counts open connections: each holds one reference to its address.
#[derive(Default)]
struct Open(HashMap<IpAddr, Weak<IpAddr>>);

impl Open {
    fn admit(&mut self, address: IpAddr) -> Option<Arc<IpAddr>> {
        self.0.retain(|_, held| held.strong_count() > 0);
        let all: usize = self.0.values().map(Weak::strong_count).sum();
        let held = self.0.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(address));
        self.0.insert(address, Arc::downgrade(&held));
        (all < CONNECTIONS_MAX && Arc::strong_count(&held) <= OF_ADDRESS_MAX).then_some(held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_connections() {
        let (mut open, greedy) = (Open::default(), IpAddr::from([10, 0, 0, 1]));
        let mut held: Vec<_> = (0..CONNECTIONS_MAX).filter_map(|_| open.admit(greedy)).collect();
        assert_eq!(held.len(), OF_ADDRESS_MAX);
        assert!(open.admit([10, 0, 0, 2].into()).is_some());
        held.pop();
        assert!(open.admit(greedy).is_some());
    }
}
