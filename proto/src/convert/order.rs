//! Conversions of orders. Servers send them, and agents keep them on disk in the same form.

use berth_types::assignment::{Intent, Order};
use berth_types::encoding::stored;
use berth_types::id::AttemptHandle;
use berth_types::time::Millis;

use super::field::required;
use super::{Error, Fault, reason};
use crate::agent;

/// The longest name of an order, in bytes: a run's id, a task's name, an index and an attempt's number, with
/// dots between them.
pub const ORDER_NAME_MAX: usize = 128;

/// Converts a message to an order, and checks it.
///
/// # Errors
/// When the name is not a safe file name, or when this release does not understand the rest.
pub fn from_proto(order: agent::Order) -> Result<Order, Error> {
    // The name becomes the name of a directory, so it must not lead to another place.
    let fit = !order.name.is_empty()
        && order.name.len() <= ORDER_NAME_MAX
        && !order.name.starts_with('.')
        && order.name.chars().all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '_' || c == '-');
    if !fit {
        return Err(Error::at("name", Fault::Wrong("is not fit for a file name")));
    }
    let intent = match required(order.intent, "intent")? {
        agent::order::Intent::Start(launch) => {
            let launch = stored::read(&launch);
            Intent::Start(Box::new(
                launch.map_err(|_| Error::at("start", Fault::Wrong("is not of this release")))?,
            ))
        }
        agent::order::Intent::Stop(stop) => Intent::Stop {
            grace: Millis(stop.grace_ms),
            reason: reason::from_proto(required(stop.reason, "stop.reason")?)
                .map_err(|error| error.inside("stop.reason"))?,
        },
    };
    Ok(Order { attempt: AttemptHandle(order.attempt), name: order.name, intent })
}

/// Makes the message for an agent that knows this feature level.
pub fn to_proto(order: &Order, level: u32) -> agent::Order {
    let intent = match &order.intent {
        Intent::Start(launch) => agent::order::Intent::Start(stored::write(&**launch, level).into()),
        Intent::Stop { grace, reason } => agent::order::Intent::Stop(agent::Stop {
            grace_ms: grace.0,
            reason: Some(reason::to_proto(reason)),
        }),
    };
    agent::Order { attempt: order.attempt.0, incarnation: 0, name: order.name.clone(), intent: Some(intent) }
}
