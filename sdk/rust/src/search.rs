//! Searches what tasks wrote, what happened, and who did what.

use berth_proto::v1::search_client::SearchClient;
use berth_proto::v1::{FindReply, FindRequest};

use crate::client::{Client, call};
use crate::error::Error;

impl Client {
    /// One page of the lines that match, the newest first, with a histogram and the groups of errors.
    ///
    /// # Errors
    /// Those of every read; also [`Error::Invalid`] for a mistake in the query.
    pub async fn search(&self, request: FindRequest) -> Result<FindReply, Error> {
        self.read(call!(SearchClient::find, request)).await
    }
}
