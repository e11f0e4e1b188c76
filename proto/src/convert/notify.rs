//! Conversions of who is told about jobs.

use berth_types::job_spec::{CHANNELS_MAX, Notify, Occasion};
use berth_types::name::Named;

use super::field::{each, name, within};
use super::{Choice, Error, Fault};
use crate::v1;

/// Converts a list of channels, and checks it. `field` is the name of the list in errors.
///
/// # Errors
/// When a channel or an occasion is not legal, or is there twice.
pub fn from_proto(list: Vec<v1::Notify>, field: &str) -> Result<Vec<Notify>, Error> {
    within(list.len() as u64, 0, CHANNELS_MAX as u64, field)?;
    let list = each(list, field, one)?;
    for (place, notify) in list.iter().enumerate() {
        if list[..place].iter().any(|earlier| earlier.channel == notify.channel) {
            let twice = Error::at("channel", Fault::Twice(notify.channel.clone()));
            return Err(twice.element(place).inside(field));
        }
    }
    Ok(list)
}

pub fn to_proto(list: &[Notify]) -> Vec<v1::Notify> {
    let one = |notify: &Notify| v1::Notify {
        channel: notify.channel.clone(),
        on: notify.on.iter().map(|occasion| occasion.to_proto()).collect(),
    };
    list.iter().map(one).collect()
}

/// Checks the name of a channel. `field` is the name of its field in errors.
///
/// # Errors
/// When the name is not legal.
pub fn check_channel(channel: &str, field: &str) -> Result<(), Error> {
    name(channel, Named::Ours, field)
}

fn one(notify: v1::Notify) -> Result<Notify, Error> {
    check_channel(&notify.channel, "channel")?;
    within(notify.on.len() as u64, 0, Occasion::ALL.len() as u64, "on")?;
    let on = each(notify.on, "on", |occasion| Occasion::from_proto(occasion, ""))?;
    Ok(Notify { channel: notify.channel, on })
}
