//! Counts a request against a share without moving it to other threads or buffering its messages. This is for methods
//! that are cheap or must not wait for tenants, and whose requests can be streams.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use berth_proto::codec;
use futures_util::stream::StreamExt as _;
use http::{Request, Response};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame;
use prost::bytes::Bytes;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::account::{Account, Permit, Slot};
use super::{Exchange, MESSAGE_BYTES_MAX, PREFIX_BYTES, SMALL_FRAME_BYTES, trailers};

impl Exchange {
    /// Serves a request. Its slots are returned once both directions have ended, because either can outlast the other.
    pub(super) async fn serve_inline<S>(
        self,
        mut inner: S,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Send + 'static,
        S::Future: Send,
    {
        let slot = self.take_slot()?;
        let meter = Arc::new(Mutex::new(Meter::new(self.account.clone())));
        let request = request.map(|body| metered(body, Arc::clone(&meter), Arc::clone(&slot)));
        let Ok(response) = codec::charged(self.account.decoding_charge(), inner.call(request)).await;

        let charge = move |frame: Frame<Bytes>| {
            // Capturing the meter keeps its permits until the response is dropped.
            let _held = &meter;
            self.charge(frame, &slot).unwrap_or_else(|error| trailers(&error))
        };
        Ok(response.map(|body| Body::new(body.map_frame(charge))))
    }
}

/// Passes a request's body through `meter`, and holds `slot` until the body is dropped.
fn metered(body: Body, meter: Arc<Mutex<Meter>>, slot: Arc<Permit>) -> Body {
    let count = move |frame: Result<Frame<Bytes>, Status>| -> Result<Frame<Bytes>, Status> {
        let _held = &slot;
        let frame = frame?;
        if let Some(data) = frame.data_ref() {
            meter.lock().unwrap_or_else(PoisonError::into_inner).count(data)?;
        }
        Ok(frame)
    };
    Body::new(StreamBody::new(BodyStream::new(body).map(count)))
}

/// Charges a request for the largest message that it has announced, because the decoder keeps a buffer of that size.
struct Meter {
    account: Account,
    /// The part of the next message's prefix that has arrived.
    prefix: Vec<u8>,
    /// The number of bytes of the current message that have not arrived.
    missing: usize,
    /// The size that `permits` and the request's slot cover.
    covered_kib: usize,
    permits: Vec<Permit>,
}

impl Meter {
    fn new(account: Account) -> Meter {
        let covered_kib = SMALL_FRAME_BYTES >> 10;
        Meter { account, prefix: Vec::new(), missing: 0, covered_kib, permits: Vec::new() }
    }

    /// Follows the next bytes of the request.
    fn count(&mut self, mut data: &[u8]) -> Result<(), Status> {
        loop {
            // Skip the rest of the current message.
            let skipped = self.missing.min(data.len());
            self.missing -= skipped;

            // Collect the next gRPC prefix, a compression flag and a length, which may span frames.
            let Some((byte, rest)) = data[skipped..].split_first() else { return Ok(()) };
            data = rest;
            self.prefix.push(*byte);
            let Some(&[_, length @ ..]) = self.prefix.first_chunk::<PREFIX_BYTES>() else { continue };
            self.prefix.clear();
            self.missing = u32::from_be_bytes(length) as usize;

            // The decoder rejects a larger message.
            let kib = self.missing.min(MESSAGE_BYTES_MAX) >> 10;
            if kib > self.covered_kib {
                self.permits.push(self.account.take(Slot::RequestKib, kib - self.covered_kib)?);
                self.covered_kib = kib;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::account::tests::accounts;
    use super::*;

    #[test]
    fn streams_pay_for_the_messages_that_they_announce() {
        let [evil, ..] = accounts();
        // A message of two bytes, an empty one, and the prefix of one of 4 MiB.
        let bytes: [u8; 17] = [0, 0, 0, 0, 2, 9, 9, 0, 0, 0, 0, 0, 0, 0, 0x40, 0, 0];
        for size in 1..=bytes.len() {
            let announce = || {
                let mut meter = Meter::new(evil.clone());
                bytes.chunks(size).try_for_each(|chunk| meter.count(chunk)).ok()?;
                Some(meter)
            };
            let open: Vec<Meter> = std::iter::from_fn(announce).take(10).collect();
            assert_eq!(open.len(), 2, "{size}");
        }
    }
}
