//! One type for all kinds of connections.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

/// The longest time until both ends know each other.
pub(crate) const GREETING_MAX: Duration = Duration::from_secs(5);

pub trait Duplex: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> Duplex for T {}

/// A connection over TCP, encrypted or not, or over a socket of this machine.
pub type Stream = Box<dyn Duplex>;
