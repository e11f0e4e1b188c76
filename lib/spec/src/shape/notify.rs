//! Who is told about a job.

use berth_types::job_spec::{CHANNELS_MAX, Notify};
use serde_json::{Value, json};

use crate::fields::NotifyFields;
use crate::quote::quote;
use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::text::Name;
use crate::tree::{self, Node};

/// One channel or a list of channels.
#[derive(Debug)]
pub(crate) struct NotifyList(pub(crate) Vec<Notify>);

/// The name of a channel, or `{ channel: ops-mail, on: [failed] }`.
#[derive(Debug, Clone)]
struct Channel(Notify);

impl Shape for NotifyList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::List(_) = &node.value else {
            return Some(NotifyList(vec![Channel::read(node, reader)?.0]));
        };
        let channels: Vec<At<Channel>> = reader.items(node, "a list of channels")?;
        if channels.len() > CHANNELS_MAX {
            let message = format!("the job names {} channels; {CHANNELS_MAX} are the most", channels.len());
            return reader
                .refuse(reader.illegal(node.span, message).help("let one channel reach several people"));
        }
        for (place, channel) in channels.iter().enumerate() {
            let name = &channel.value.0.channel;
            if channels[..place].iter().any(|earlier| earlier.value.0.channel == *name) {
                let message = format!("the channel {} is named twice", quote(name));
                let help = "name it once, with all occasions in `on`";
                return reader.refuse(reader.illegal(channel.span, message).help(help));
            }
        }
        Some(NotifyList(channels.into_iter().map(|channel| channel.value.0).collect()))
    }

    fn schema() -> Value {
        let list = json!({ "type": "array", "items": Channel::schema(), "maxItems": CHANNELS_MAX });
        json!({ "oneOf": [Name::schema(), NotifyFields::schema(), list] })
    }
}

impl Shape for Channel {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let tree::Value::Map(_) = &node.value else {
            return Some(Channel(Notify::always(Name::read(node, reader)?.0)));
        };
        let fields = NotifyFields::read(node, reader)?;
        if let Some(on) =
            node.get("on").filter(|on| matches!(&on.value, tree::Value::List(items) if items.is_empty()))
        {
            let help = "leave `on` out for all occasions, or write `notify: []` to tell nobody";
            return reader.refuse(reader.illegal(on.span, "`on` names no occasion").help(help));
        }
        let on = fields.on.value().map_or(&[][..], Vec::as_slice).iter().map(|word| word.value.0).collect();
        Some(Channel(Notify { channel: fields.channel.value()?.0.clone(), on }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Name::schema(), NotifyFields::schema()] })
    }
}
