//! Calls a gRPC method by name with an encoded message, for gateways.

use prost::bytes::{Buf, BufMut, Bytes};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use crate::client::Client;
use crate::client::request_key::RequestKey;
use crate::error::Error;

/// The largest reply. A full page of jobs with their runs is larger than gRPC's default.
const REPLY_BYTES_MAX: usize = 32 << 20;

/// Whether a request is sent again when its server fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// It changes nothing.
    Freely,
    /// It carries this key, so it is applied at most once.
    WithKey(RequestKey),
    /// Not if it may have arrived.
    Never,
}

impl Client {
    /// Calls a method with one reply, such as `berth.v1.Jobs/List`. Finds a server as all other requests do.
    ///
    /// # Errors
    /// Those of the method.
    pub async fn call_encoded(&self, method: &str, request: Bytes, repeat: Repeat) -> Result<Bytes, Error> {
        let send = |connection| {
            let (path, request) = (PathAndQuery::try_from(format!("/{method}")), request.clone());
            async move {
                let path = path.map_err(|_| Status::invalid_argument("this is not the name of a method"))?;
                let mut grpc = Grpc::new(connection).max_decoding_message_size(REPLY_BYTES_MAX);
                grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
                grpc.unary(Request::new(request), path, Unchanged).await
            }
        };
        match repeat {
            Repeat::Freely => self.read(send).await,
            Repeat::WithKey(key) => self.write(key, send).await,
            Repeat::Never => self.once(send).await,
        }
    }
}

/// Passes the bytes of messages on as they are.
struct Unchanged;

impl Codec for Unchanged {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Unchanged;
    type Decoder = Unchanged;

    fn encoder(&mut self) -> Unchanged {
        Unchanged
    }

    fn decoder(&mut self) -> Unchanged {
        Unchanged
    }
}

impl Encoder for Unchanged {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Unchanged {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
