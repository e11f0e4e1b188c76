//! The conversation with a waiting server, on a connection of its own:
//!
//! ```text
//!   caller                              waiting server
//!     <── TLS with the servers' secret ──>     unless there is no secret
//!     ─── PREAMBLE ───>
//!     <── PREAMBLE, Greeting ───
//!     ─── Verdict ───>                         only from a leader
//! ```
//!
//! Each message is a protobuf after its length, in four bytes. Keys travel only inside TLS. Without a secret, a verdict that
//! has them therefore follows one that starts TLS.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, io};

use berth_tls::{Dialer, ServersSecret, Stream};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Distinguishes this protocol from the HTTP/2 that members speak on the same port.
const PREAMBLE: &[u8; 8] = b"berth/1\n";
const MESSAGE_BYTES_MAX: u32 = 1 << 20;
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// What a server without state says about itself.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Greeting {
    /// A random ID of its process, by which it recognizes its own name.
    #[prost(uint64, tag = "1")]
    pub(super) process: u64,
    #[prost(string, repeated, tag = "2")]
    pub(super) peers: Vec<String>,
    #[prost(bool, tag = "3")]
    pub(super) standby: bool,
    /// Whether it understands [`Verdict::starts_tls`].
    #[prost(bool, tag = "4")]
    pub(super) can_start_tls: bool,
}

/// The leader's answer to a greeting.
#[derive(Message)]
pub(super) struct Verdict {
    #[prost(message, optional, tag = "1")]
    pub(super) invitation: Option<Invitation>,
    /// Without an invitation, the member that an operator must remove first.
    #[prost(uint64, tag = "2")]
    pub(super) must_remove: u64,
    /// Whether a TLS handshake follows, and then the actual verdict.
    #[prost(bool, tag = "3")]
    starts_tls: bool,
}

/// Everything that a new member needs to start.
#[derive(Message)]
#[prost(skip_debug)]
pub struct Invitation {
    /// The cluster ID in base 32.
    #[prost(string, tag = "1")]
    pub cluster: String,
    #[prost(uint64, tag = "2")]
    pub id: u64,
    /// The peer addresses of all members by their IDs, including the new one.
    #[prost(btree_map = "uint64, string", tag = "3")]
    pub members: BTreeMap<u64, String>,
    /// The encoded keyring with its private keys. Empty if the cluster has no TLS.
    #[prost(bytes = "vec", tag = "4")]
    pub keyring: Vec<u8>,
    /// Empty if the cluster was never restored.
    #[prost(string, tag = "5")]
    pub signed_epoch: String,
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Why a name has not greeted.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Unreachable(io::Error),
    #[error("it is starting, already has state or has another secret, or this is not its peer port")]
    NotWaiting,
}

/// Dials a name, and returns its greeting with the open connection.
pub(super) async fn call(name: &str, secret: Option<&ServersSecret>) -> Result<(Greeting, Stream), Error> {
    let conversation = async {
        let stream = Dialer::Plain.connect(name).await.map_err(Error::Unreachable)?;
        Box::pin(ask_for_greeting(stream, secret)).await.map_err(|error| {
            tracing::debug!(name, %error, "received no greeting");
            Error::NotWaiting
        })
    };
    let timed_out = |_| Error::Unreachable(io::ErrorKind::TimedOut.into());
    timeout(GREETING_TIMEOUT, conversation).await.map_err(timed_out)?
}

async fn ask_for_greeting(
    mut stream: Stream,
    secret: Option<&ServersSecret>,
) -> io::Result<(Greeting, Stream)> {
    if let Some(secret) = secret {
        stream = secret.connect(stream).await?;
    }

    stream.write_all(PREAMBLE).await?;
    stream.flush().await?;
    expect_preamble(&mut stream).await?;
    Ok((receive(&mut stream).await?, stream))
}

/// Authenticates a caller, and waits until it asks for the greeting.
pub(super) async fn accept(stream: TcpStream, secret: Option<&ServersSecret>) -> io::Result<Stream> {
    let mut stream: Stream = Box::new(stream);
    if let Some(secret) = secret {
        stream = secret.accept(stream).await?;
    }

    expect_preamble(&mut stream).await?;
    Ok(stream)
}

/// Greets a caller from [`accept`], and returns its verdict. Fails if it hangs up instead.
pub(super) async fn greet(mut stream: Stream, greeting: &Greeting) -> io::Result<Verdict> {
    stream.write_all(PREAMBLE).await?;
    send(&mut stream, greeting).await?;

    let verdict: Verdict = receive(&mut stream).await?;
    if !verdict.starts_tls {
        return Ok(verdict);
    }
    receive(&mut Box::pin(ServersSecret::accept_without_secret(stream)).await?).await
}

/// Tells a server which member must be removed before it can join.
pub(super) async fn refuse(mut stream: Stream, must_remove: u64) -> io::Result<()> {
    send(&mut stream, &Verdict { must_remove, ..Verdict::default() }).await
}

/// Sends an invitation on a connection from [`call`] with the same `secret`.
pub(super) async fn invite(
    mut stream: Stream,
    secret: Option<&ServersSecret>,
    invitation: Invitation,
) -> io::Result<()> {
    if secret.is_none() && !invitation.keyring.is_empty() {
        send(&mut stream, &Verdict { starts_tls: true, ..Verdict::default() }).await?;
        stream = timeout(GREETING_TIMEOUT, Box::pin(ServersSecret::connect_without_secret(stream))).await??;
    }

    send(&mut stream, &Verdict { invitation: Some(invitation), ..Verdict::default() }).await?;

    // Closing with unread data, such as a TLS session ticket, would reset the connection before the server has read all.
    let _ = timeout(GREETING_TIMEOUT, stream.read_u8()).await;
    Ok(())
}

async fn send(stream: &mut Stream, message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    stream.write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?).await?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

async fn receive<M: Message + Default>(stream: &mut Stream) -> io::Result<M> {
    let length = stream.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    M::decode(&bytes[..]).map_err(io::Error::other)
}

async fn expect_preamble(stream: &mut Stream) -> io::Result<()> {
    let mut received = [0; PREAMBLE.len()];
    stream.read_exact(&mut received).await?;
    if received == *PREAMBLE { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncRead, AsyncWrite, duplex, split};

    use super::*;

    /// Copies a stream, and returns what has passed.
    async fn overhear(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
        let mut heard = Vec::new();
        while let Ok(byte) = from.read_u8().await {
            heard.push(byte);
            let _ = to.write_u8(byte).await;
        }
        let _ = to.shutdown().await;
        heard
    }

    #[tokio::test]
    async fn keys_cannot_be_overheard_without_a_secret() {
        const KEYS: &[u8] = b"the cluster's private keys";
        let (leader, leader_tap) = duplex(1 << 16);
        let (server, server_tap) = duplex(1 << 16);
        let ((from_leader, to_leader), (from_server, to_server)) = (split(leader_tap), split(server_tap));

        let inviting = async {
            let (_, stream) = ask_for_greeting(Box::new(leader), None).await?;
            invite(stream, None, Invitation { keyring: KEYS.to_vec(), ..Invitation::default() }).await
        };
        let waiting = async {
            let mut stream: Stream = Box::new(server);
            expect_preamble(&mut stream).await?;
            greet(stream, &Greeting::default()).await
        };
        let (invited, verdict, heard, _) = tokio::join!(
            inviting,
            waiting,
            overhear(from_leader, to_server),
            overhear(from_server, to_leader)
        );

        invited.unwrap();
        assert_eq!(verdict.unwrap().invitation.unwrap().keyring, KEYS);
        assert!(heard.starts_with(PREAMBLE) && !heard.windows(KEYS.len()).any(|bytes| bytes == KEYS));
    }
}
