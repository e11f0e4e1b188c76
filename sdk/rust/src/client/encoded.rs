//! Calls a gRPC method by name with an encoded message, for gateways.

use prost::bytes::{Buf, BufMut, Bytes};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use crate::client::Client;
use crate::client::idempotency_key::{IdempotencyKey, WriteKey};
use crate::error::Error;

/// Maximum response size. A full page of jobs with their runs exceeds gRPC's default limit.
const REPLY_BYTES_MAX: usize = 32 << 20;

/// Determines whether a request is retried after a server failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryMode {
    /// The request is read-only and can always be retried.
    Always,
    /// The request carries this idempotency key, so it is applied at most once. It may have been sent before.
    WithKey(IdempotencyKey),
    /// Like [`RetryMode::WithKey`], for a key that was generated for this call.
    WithNewKey(IdempotencyKey),
    /// The request is not retried once it may have reached a server.
    Never,
}

impl Client {
    /// Calls a unary method such as `berth.v1.Jobs/List`, with the usual failover.
    ///
    /// # Errors
    /// Returns any error from the called method.
    pub async fn call_encoded(&self, method: &str, request: Bytes, mode: RetryMode) -> Result<Bytes, Error> {
        let send = |connection| {
            let path = PathAndQuery::try_from(format!("/{method}"));
            let request = request.clone();
            async move {
                let path = path.map_err(|_| Status::invalid_argument("invalid method name"))?;
                let mut grpc = Grpc::new(connection).max_decoding_message_size(REPLY_BYTES_MAX);
                grpc.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
                grpc.unary(Request::new(request), path, RawCodec).await
            }
        };

        match mode {
            RetryMode::Always => self.read(send).await,
            RetryMode::WithKey(key) => self.write(WriteKey::or_random(key), send).await,
            RetryMode::WithNewKey(key) => self.write(key, send).await,
            RetryMode::Never => self.send_once(send).await,
        }
    }
}

/// A codec that passes message bytes through unchanged.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
