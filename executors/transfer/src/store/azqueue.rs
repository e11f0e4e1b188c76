//! Azure Queue Storage, through its REST API.

use serde::{Deserialize, Serialize};

use super::files::azure::account::{Account, Service};
use super::files::objects::{ObjectClient, Protocol as _, Request, xml};
use crate::error::{Error, Kind};
use crate::spec::Connection;
use crate::spec::options::Options;

/// The most messages that one request can receive.
const MESSAGES_PER_REQUEST: usize = 32;
/// Seconds for which a received message is hidden. It can be deleted until it is received again, so this needs
/// to cover only one poll.
const VISIBILITY_TIMEOUT_S: u32 = 10;

pub(crate) struct AzQueue {
    api: ObjectClient<Account>,
    name: String,
}

pub(crate) struct Message {
    pub(crate) receipt: Receipt,
    pub(crate) text: String,
}

/// What deletes a message. Only the latest receipt of a message is valid.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    #[serde(rename = "id")]
    pub(crate) id: String,
    #[serde(rename = "pop")]
    pop: String,
}

impl AzQueue {
    pub(crate) fn open(
        location: &str,
        connection: &Connection,
        name: &str,
        options: &Options,
    ) -> Result<AzQueue, Error> {
        let api = ObjectClient::new(location, Account::new(connection, Service::Queues)?, options);
        Ok(AzQueue { api, name: name.to_owned() })
    }

    /// Checks connectivity and credentials.
    pub(crate) fn check(name: &str, connection: &Connection, options: &Options) -> Result<(), Error> {
        let AzQueue { api, .. } = AzQueue::open(&format!("azqueue://{name}"), connection, "", options)?;
        let response = api.send(&Request::get("").query("comp", "list").query("maxresults", 1))?;

        // The service checks permissions only after it has accepted the credentials.
        if response.is_success() || Account::error_code(&response) == "AuthorizationPermissionMismatch" {
            return Ok(());
        }
        Err(api.status_error("access", &response))
    }

    /// Receives the next visible messages, and hides them for a few seconds.
    pub(crate) fn receive(&self) -> Result<Vec<Message>, Error> {
        let path = format!("{}/messages", self.name);
        let request = Request::get(&path).query("numofmessages", MESSAGES_PER_REQUEST);
        let body = self.send("receive from", &request.query("visibilitytimeout", VISIBILITY_TIMEOUT_S))?;

        parse_messages(&body).ok_or_else(|| {
            Error::new(
                Kind::Unavailable,
                format!("cannot receive from {}: the response is malformed", self.api.service.name),
            )
        })
    }

    /// Deletes a message, unless it is gone or has been received again.
    pub(crate) fn delete(&self, Receipt { id, pop }: &Receipt) -> Result<(), Error> {
        let path = format!("{}/messages/{id}", self.name);
        let response = self.api.send(&Request::delete(&path).query("popreceipt", pop))?;

        let is_stale = || response.status == 404 || Account::error_code(&response) == "PopReceiptMismatch";
        if response.is_success() || is_stale() {
            return Ok(());
        }
        Err(self.api.status_error("delete a message from", &response))
    }

    /// Moves a message to the queue `NAME-poison`, where it never expires. Creates that queue if necessary.
    pub(crate) fn move_to_poison_queue(&self, message: &Message) -> Result<(), Error> {
        let text = message
            .text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('\r', "&#13;");
        let body = format!("<QueueMessage><MessageText>{text}</MessageText></QueueMessage>");

        let queue = format!("{}-poison", self.name);
        let path = format!("{}-poison/messages", self.name);
        let put = Request::post(&path)
            .query("messagettl", -1)
            .header("content-type", "application/xml")
            .body(body.as_bytes());

        let operation = "write to the poison queue of";
        match self.send(operation, &put) {
            Err(Error { kind: Kind::NotFound, .. }) => {
                self.send("create the poison queue of", &Request::put(&queue))?;
                self.send(operation, &put)?
            }
            result => result?,
        };

        self.delete(&message.receipt)
    }

    fn send(&self, operation: &str, request: &Request<'_>) -> Result<Vec<u8>, Error> {
        let response = self.api.send(request)?;
        if !response.is_success() {
            return Err(self.api.status_error(operation, &response));
        }
        Ok(response.body)
    }
}

fn parse_messages(body: &[u8]) -> Option<Vec<Message>> {
    let document = xml::parse(body)?;
    let message = |node| {
        let id = xml::text(node, "MessageId").filter(|id| id.chars().all(|c| c.is_ascii_graphic()))?;
        let receipt = Receipt { id: id.to_owned(), pop: xml::text(node, "PopReceipt")?.to_owned() };
        Some(Message { receipt, text: xml::text(node, "MessageText").unwrap_or_default().to_owned() })
    };
    xml::children(document.root_element(), "QueueMessage").map(message).collect()
}
