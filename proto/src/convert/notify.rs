//! Conversions of notification settings.

use super::job_spec::program::parse_templates;
use berth_types::job_spec::{NotificationTrigger, Notify, rules};
use berth_types::name::NameKind;

use super::field::{check_name, convert_each};
use super::{Error, ProtoEnum};
use crate::v1;

/// Validates and converts the `notify` field of a job or a tenant.
///
/// # Errors
/// If a channel or trigger is invalid or duplicated.
pub fn from_proto(list: Vec<v1::Notify>) -> Result<Vec<Notify>, Error> {
    let list = convert_each(list, "notify", item_from_proto)?;
    rules::check_channels(&list)?;
    Ok(list)
}

pub fn to_proto(list: &[Notify]) -> Vec<v1::Notify> {
    let convert = |notify: &Notify| v1::Notify {
        channel: notify.channel.clone(),
        on: notify.on.iter().map(|trigger| trigger.to_proto()).collect(),
        to: notify.to.iter().map(ToString::to_string).collect(),
    };
    list.iter().map(convert).collect()
}

/// Validates a channel name. `field` is the error path.
///
/// # Errors
/// If the name is invalid.
pub fn check_channel(channel: &str, field: &str) -> Result<(), Error> {
    check_name(channel, NameKind::Object, field)
}

fn item_from_proto(notify: v1::Notify) -> Result<Notify, Error> {
    let on = convert_each(notify.on, "on", |trigger| NotificationTrigger::from_proto(trigger, ""))?;
    Ok(Notify { channel: notify.channel, on, to: parse_templates(notify.to, "to")? })
}
