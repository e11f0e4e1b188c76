//! Starts jobs by events from outside.

use berth_proto::v1::events_client::EventsClient;
use berth_proto::v1::{EmitReply, EmitRequest, EmitSignedRequest, ListEventsReply, ListEventsRequest};

use crate::client::{Client, call};
use crate::error::Error;
use crate::key::RequestKey;

impl Client {
    /// Gives an event to the jobs of a tenant that wait for its name. Each takes one event with this `id`; an empty one is
    /// always new. `data` is the line that a run gets.
    ///
    /// # Errors
    /// Those of every write; also [`Error::Invalid`] if no job waits for the name.
    pub async fn emit_event(
        &self,
        tenant: &str,
        name: &str,
        id: &str,
        data: &str,
    ) -> Result<EmitReply, Error> {
        let (key, [tenant, name, id, data]) =
            (RequestKey::random(), [tenant, name, id, data].map(str::to_owned));
        let request = EmitRequest { tenant, name, id, data, key: key.wire() };
        self.write(key, call!(EventsClient::emit, request)).await
    }

    /// Passes a webhook on. Only its signature counts, whatever rights this client has. The sender repeats it after an error.
    ///
    /// # Errors
    /// As [`Client::emit_event`], and a refusal of the signature.
    pub async fn emit_signed(&self, request: EmitSignedRequest) -> Result<EmitReply, Error> {
        self.once(call!(EventsClient::emit_signed, request)).await
    }

    /// The newest events of a job, with the runs that have taken them.
    ///
    /// # Errors
    /// Those of every read; also [`Error::NotFound`].
    pub async fn events(&self, tenant: &str, job: &str) -> Result<ListEventsReply, Error> {
        let request =
            ListEventsRequest { tenant: tenant.to_owned(), job: job.to_owned(), stale_ok: self.stale_ok() };
        self.read(call!(EventsClient::list, request)).await
    }
}
