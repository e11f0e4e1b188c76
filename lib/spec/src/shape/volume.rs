//! Volumes of a task.

use berth_types::job_spec::VolumeUse;
use serde_json::{Value, json};

use crate::fields::VolumeFields;
use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::tree::{self, Node};

/// `data:/var/lib/data`, `data:/var/lib/data:ro`, or `{ name: data, path: /var/lib/data, read_only: true }`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeShape(pub(crate) VolumeUse);

/// The path at which a task sees a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumePath(pub(crate) String);

const HOW: &str = "write the name of the volume and where the task sees it: `data:/var/lib/data`";

impl Shape for VolumeShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Map(_)) {
            let fields = VolumeFields::read(node, reader)?;
            return Some(VolumeShape(VolumeUse {
                name: fields.name.value()?.0.clone(),
                path: fields.path.value()?.0.clone(),
                read_only: fields.read_only.value()?.0,
            }));
        }
        let text = reader.text(node, "a text such as `data:/var/lib/data`")?.to_owned();
        let (rest, read_only) = text.strip_suffix(":ro").map_or((text.as_str(), false), |rest| (rest, true));
        let Some((name, path)) = rest.split_once(':') else {
            let message = format!("{} says not where the task sees the volume", quote(&text));
            return reader.refuse(reader.illegal(node.span, message).help(HOW));
        };
        if !berth_types::name::Named::Ours.fits(name) {
            let message = format!("{} is not the name of a volume", quote(name));
            let help = if name.contains('/') {
                "a task sees directories of its node only where the node's policy names them; a volume is kept by name"
            } else {
                HOW
            };
            return reader.refuse(reader.illegal(node.span, message).help(help));
        }
        let path = checked(path, node, reader)?;
        Some(VolumeShape(VolumeUse { name: name.to_owned(), path, read_only }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "type": "string", "pattern": "^[a-z0-9][a-z0-9_-]*:/.*$" }, VolumeFields::schema()] })
    }
}

impl Shape for VolumePath {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a path")?.to_owned();
        checked(&text, node, reader).map(VolumePath)
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^/." })
    }
}

fn checked(path: &str, node: &Node, reader: &mut Reader<'_>) -> Option<String> {
    let Some(mistake) = VolumeUse::path_mistake(path) else { return Some(path.to_owned()) };
    let message = format!("the path {} {mistake}", quote(path));
    reader.refuse(reader.illegal(node.span, message).help(HOW))
}

/// The volumes of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeList(pub(crate) Vec<VolumeUse>);

impl Shape for VolumeList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let items = reader.items::<VolumeShape>(node, "a list of volumes")?;
        let volumes: Vec<VolumeUse> = items.into_iter().map(|item| item.value.0).collect();
        if let Some(mistake) = VolumeUse::list_mistake(&volumes) {
            return reader.refuse(
                reader.illegal(node.span, mistake).help("leave one of them out, or choose another path"),
            );
        }
        Some(VolumeList(volumes))
    }

    fn schema() -> Value {
        json!({ "type": "array", "items": VolumeShape::schema(), "maxItems": berth_types::job_spec::VOLUMES_MAX })
    }
}
