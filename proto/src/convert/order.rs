//! Conversions of orders. Servers send them, and agents keep them on disk in the same form.

use std::borrow::Cow;

use berth_types::assignment::{Intent, Launch, Order};
use berth_types::encoding::{level, stored};
use berth_types::id::{AttemptHandle, RequestId};
use berth_types::model::{RunCause, RunOrigin};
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
        Intent::Start(launch) => {
            agent::order::Intent::Start(stored::write(&*understood(launch, level), level).into())
        }
        Intent::Stop { grace, reason } => agent::order::Intent::Stop(agent::Stop {
            grace_ms: grace.0,
            reason: Some(reason::to_proto(reason)),
        }),
    };
    agent::Order { attempt: order.attempt.0, incarnation: 0, name: order.name.clone(), intent: Some(intent) }
}

/// A node only keeps the cause of a run, for a restore. One that does not know the cause keeps the run as a manual one.
fn understood(launch: &Launch, level: u32) -> Cow<'_, Launch> {
    let is_unknown =
        |origin: &&RunOrigin| level::needed_for(&origin.cause).is_some_and(|needed| needed > level);
    let Some(origin) = launch.origin.as_ref().filter(is_unknown) else { return Cow::Borrowed(launch) };
    let cause = RunCause::Manual(RequestId(launch.labels.run.0));
    Cow::Owned(Launch { origin: Some(RunOrigin { cause, ..origin.clone() }), ..launch.clone() })
}

#[cfg(test)]
mod tests {
    use berth_types::assignment::Program;
    use berth_types::fixtures::a_launch;
    use berth_types::time::Timestamp;

    use super::*;

    #[test]
    fn an_old_agent_gets_no_cause_that_it_does_not_know() {
        let (cause, nominal, params) = (RunCause::Inputs { at: Timestamp(1) }, Timestamp(2), [].into());
        let origin = RunOrigin {
            cause,
            nominal,
            version: 1,
            params,
            alone: false,
            follows: None,
            step_size: 1,
            retries: 0,
        };
        let launch = Launch { origin: Some(origin), ..a_launch(Program::Transfer) };
        assert_eq!(level::needed_for(&*understood(&launch, 2)), None);
        assert_eq!(*understood(&launch, 3), launch);
    }
}
