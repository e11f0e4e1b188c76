use std::sync::Arc;

use berth_proto::v1::ErrorCode;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::unknown;

/// Does heavy work for one request at a time, on another thread. Other requests wait until their callers give up.
#[derive(Debug)]
pub(super) struct Lane(Arc<Semaphore>);

impl Lane {
    pub(super) fn new() -> Lane {
        Lane(Arc::new(Semaphore::new(1)))
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = Arc::clone(&self.0).acquire_owned().await;
        let done = spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|error| unknown(ErrorCode::Internal, error.to_string()))
    }
}
