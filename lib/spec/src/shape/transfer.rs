//! Where copies come from and go to, and how they treat what is there.

use berth_types::job_spec::Transfer;
use berth_types::job_spec::template::Template;
use serde_json::Value;

use crate::fields::TransferFields;
use crate::object::Object;
use crate::quote::quote;
use crate::reader::{Reader, Slot};
use crate::shape::Shape;
use crate::shape::data::with_window;
use crate::shape::template::TemplateText;
use crate::shape::text::FreeText;
use crate::tree::Node;

/// A path of the node, or `az://CONNECTION/CONTAINER/PATH`.
#[derive(Debug, Clone)]
pub(crate) struct Place(pub(crate) Template);

impl Shape for Place {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let place = with_window(node, reader)?;
        let mistake = match reader.field() {
            "to" => Transfer::destination_mistake(&place),
            _ => Transfer::place_mistake(&place),
        };
        let Some(mistake) = mistake else { return Some(Place(place)) };
        let message = format!("{} {mistake}", quote(&place.to_string()));
        reader.refuse(reader.illegal(node.span, message))
    }

    fn schema() -> Value {
        TemplateText::schema()
    }
}

/// The copy that these fields describe. Settings with their default are left out.
pub(crate) fn transfer(fields: &TransferFields) -> Option<Transfer> {
    let mut options = Vec::new();
    let mut add = |name: &str, value: Template| options.push((name.to_owned(), value));
    for (name, texts) in [
        ("include", &fields.include),
        ("exclude", &fields.exclude),
        ("mask", &fields.mask),
        ("drop", &fields.drop),
    ] {
        let texts = texts.value().map_or(&[][..], |texts| &texts.0);
        texts.iter().for_each(|text| add(name, Template::literal(text.value.0.as_str())));
    }
    for (name, number) in [
        ("min_size", fields.min_size.value().map(|size| size.0)),
        ("max_size", fields.max_size.value().map(|size| size.0)),
        ("newer_than", fields.newer_than.value().map(|span| span.0.0)),
        ("older_than", fields.older_than.value().map(|span| span.0.0)),
    ] {
        number.iter().for_each(|number| add(name, Template::literal(number.to_string())));
    }
    for (name, word) in [
        ("overwrite", fields.overwrite.value()?.0),
        ("rows", fields.rows.value()?.0),
        ("verify", fields.verify.value()?.0),
    ] {
        if Some(word) != TransferFields::LAYOUT.field(name)?.default {
            add(name, Template::literal(word));
        }
    }
    let literal = |slot: &Slot<FreeText>| slot.value().map(|text| Template::literal(text.0.as_str()));
    let template = |slot: &Slot<TemplateText>| slot.value().map(|text| text.0.clone());
    for (name, value) in [
        ("archive", fields.archive.value().map(|archive| Template::literal(archive.0))),
        ("id", literal(&fields.id)),
        ("query", template(&fields.query)),
        ("newer_by", literal(&fields.newer_by)),
        ("restore", template(&fields.restore)),
    ] {
        value.into_iter().for_each(|value| add(name, value));
    }
    for (name, pairs) in [("rename", &fields.rename), ("add", &fields.add)] {
        for (key, value) in pairs.value().map_or(&[][..], |pairs| &pairs.0) {
            add(name, Template::parse(&format!("{}={value}", Template::literal(key.as_str()))).ok()?);
        }
    }
    for (name, number) in [
        ("mirror", fields.mirror.value().map(|percent| percent.0)),
        ("bad_rows", fields.bad_rows.value().map(|count| count.0)),
        ("generations", fields.generations.value().map(|count| count.0)),
        ("max_rate", fields.max_rate.value().map(|rate| rate.0)),
    ] {
        number.iter().for_each(|number| add(name, Template::literal(number.to_string())));
    }
    for lookup in fields.lookup.value().map_or(&[][..], |lookups| &lookups.0) {
        let lookup = &lookup.value;
        add("lookup", lookup.from.value()?.0.clone());
        add("by", literal(&lookup.by)?);
        let taken = &lookup.take.value()?.0;
        taken.iter().for_each(|name| add("take", Template::literal(name.value.0.as_str())));
    }
    Some(Transfer { from: fields.from.value()?.0.clone(), to: fields.to.value()?.0.clone(), options })
}
