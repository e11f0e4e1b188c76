//! Events from an Azure queue. The checkpoint holds the receipts of the reported messages, and the next run deletes
//! them. A message that it misses is received and reported again, and the servers recognize its ID.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::event;

use super::{Batch, Messages};
use crate::error::{Error, Rejections};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::azqueue::{AzQueue, Receipt};
use crate::wait::RETRY_TIMEOUT;

/// The servers' limit on the data of an event.
const DATA_BYTES_MAX: usize = 4096;
/// A task's output is limited to 64 KiB. Messages that do not fit become visible again.
const REPORT_BYTES_MAX: usize = 60_000;
/// The most that a message adds to the report, apart from its data: its ID twice, and its receipt.
const OVERHEAD_BYTES: usize = 200;
/// The maximum number of requests for messages in one poll.
const REQUESTS_MAX: usize = 8;

/// Deletes the messages that the servers have accepted, and receives new ones.
///
/// # Errors
/// Fails after it has moved messages to the poison queue, so that the job's owner is notified.
pub(super) fn poll(poller: &mut Messages, dir: &Path) -> Result<Batch<Vec<Receipt>>, Error> {
    let location = &poller.location;
    let (connection, name) = Connection::of_location(dir, location)?;
    let options = Options { concurrency: 1, retry_timeout: RETRY_TIMEOUT, ..Options::default() };
    let queue = AzQueue::open(location, &connection, name, &options)?;

    let reported: Vec<Receipt> = poller.state()?.unwrap_or_default();
    for receipt in &reported {
        if !poller.rejected.contains(&receipt.id) {
            queue.delete(receipt)?;
        }
    }
    poller.checkpoint = None;

    let mut batch = Batch { events: Vec::new(), state: Vec::new() };
    let mut bytes = poller.former_bytes();
    let mut poisoned = Rejections::default();
    for _ in 0..REQUESTS_MAX {
        let messages = queue.receive()?;
        let is_drained = messages.is_empty();
        for message in messages {
            let data = if poller.rejected.contains(&message.receipt.id) {
                Err("contains a setting or the secret of an earlier version of the connection".to_owned())
            } else {
                data_of(&message.text, poller.is_base64, &connection)
            };

            match data {
                Ok(data) => {
                    bytes += data.len() + OVERHEAD_BYTES;
                    if bytes <= REPORT_BYTES_MAX {
                        batch.events.push((message.receipt.id.clone(), data));
                        batch.state.push(message.receipt);
                    }
                }
                Err(problem) => {
                    queue.move_to_poison_queue(&message)?;
                    poisoned.add(format!("message {} {problem}", message.receipt.id));
                }
            }
        }

        // Report at once, before another request can fail.
        if !poisoned.is_empty() {
            let count = poisoned.count();
            let examples = poisoned.examples();
            return Err(Error::invalid(format!(
                "moved {count} messages to {location}-poison:\n  {examples}"
            )));
        }

        if is_drained || bytes > REPORT_BYTES_MAX {
            break;
        }
    }
    Ok(batch)
}

/// Converts a message to the data of an event, or returns the reason why it cannot be one.
fn data_of(text: &str, is_base64: bool, connection: &Connection) -> Result<String, String> {
    let text = if is_base64 {
        let bytes = BASE64.decode(text.trim()).map_err(|_| "is not Base64; check `events.encoding`")?;
        String::from_utf8(bytes).map_err(|_| "is not UTF-8 text")?
    } else {
        text.to_owned()
    };
    let data = event::to_line(&text).map_err(|error| error.to_string())?;

    if data.is_empty() || data.len() > DATA_BYTES_MAX {
        return Err(format!("has {} bytes, but an event has 1 to {DATA_BYTES_MAX}", data.len()));
    }
    if connection.appears_in(&data) {
        return Err("contains a setting or the secret of the connection".to_owned());
    }
    Ok(data)
}
