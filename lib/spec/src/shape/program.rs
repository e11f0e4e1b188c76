//! Values that describe a program: command, environment, files, ports and volumes.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{FILES_MAX, FileContent, PORTS_MAX, Port, TaskFile, VolumeUse};
use serde_json::{Value, json};

use crate::diagnostic::wording::quote;
use crate::fields::{FileFields, SecretFields, VolumeFields};
use crate::reader::{At, Reader};
use crate::shape::template::{self, AnyText};
use crate::shape::{Shape, secret};
use crate::syntax::tree::{self, Meaning, Node};

/// The program and its arguments. There is at least one text.
#[derive(Debug)]
pub(crate) struct Command(pub(crate) Vec<At<AnyText>>);

impl Shape for Command {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const WANTED: &str = "a list of texts";
        if let Some(scalar) = node.scalar().filter(|scalar| scalar.meaning() != Meaning::Nothing) {
            let words: Vec<String> =
                scalar.text.split_whitespace().map(crate::diagnostic::wording::quoted).collect();
            let has_shell = scalar.text.contains(['|', '>', '<', '&', ';', '$', '*', '"', '\'', '`', '\n']);
            let help = if has_shell {
                format!(
                    "for a shell: [\"/bin/sh\", \"-c\", {}]",
                    crate::diagnostic::wording::quoted(&scalar.text)
                )
            } else {
                format!("write a list: [{}]", words.join(", "))
            };
            return reader
                .refuse(reader.type_mistake(node, WANTED).why("no shell looks at the command").help(help));
        }
        let arguments = reader.items(node, WANTED)?;
        if matches!(&node.value, tree::Value::List(items) if items.is_empty()) {
            return reader
                .refuse(reader.illegal(node.span, "the command is empty: its first item is the program"));
        }
        Some(Command(arguments))
    }

    fn schema() -> Value {
        json!({
            "type": "array",
            "items": AnyText::schema(),
            "minItems": 1,
            "examples": [["sh", "-c", "echo hello"]],
        })
    }
}

/// Names with their values, in the order of the text.
#[derive(Debug)]
pub(crate) struct Env(pub(crate) Vec<(String, At<EnvValue>)>);

/// A value: a text, a number or a truth value, as it was written.
#[derive(Debug)]
pub(crate) struct EnvValue(pub(crate) Template);

/// The first characters of all names that Berth sets itself.
const RESERVED: &str = "BERTH_";

impl Shape for Env {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let wanted = ("a map of names and values", "write NAME: value, one a line");
        let env = reader.entries(node, wanted, |entry, reader| {
            check_name(entry, reader);
            EnvValue::read(&entry.value, reader).inspect(|value| secret::check(entry, &value.0, reader))
        });
        env.map(Env)
    }

    fn schema() -> Value {
        json!({
            "type": "object",
            "propertyNames": { "pattern": "^[A-Za-z_][A-Za-z0-9_]*$" },
            "additionalProperties": EnvValue::schema(),
        })
    }
}

impl Shape for EnvValue {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Map(_)) {
            return secret::reference(node, reader).map(EnvValue);
        }
        let Some(scalar) = node.scalar() else {
            return reader.refuse(reader.type_mistake(node, "a text or a number"));
        };
        if scalar.meaning() == Meaning::Nothing {
            return reader.refuse(
                reader.type_mistake(node, "a text or a number").help("for an empty value write \"\""),
            );
        }
        template::parse(&scalar.text, node, reader).map(EnvValue)
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "type": ["string", "number", "boolean"] }, SecretFields::schema()] })
    }
}

fn check_name(entry: &tree::Entry, reader: &mut Reader<'_>) {
    let name = entry.key.as_str();
    let legal = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !legal {
        let message = format!("{} is not a legal name of an environment variable", quote(name));
        let why = "such a name has letters, digits and `_`, and does not begin with a digit";
        reader.note(reader.illegal(entry.key_span, message).why(why));
    } else if name.starts_with(RESERVED) {
        let message =
            format!("{} cannot be set: names that begin with {RESERVED} are set by Berth", quote(name));
        reader.note(reader.illegal(entry.key_span, message).help("choose another name"));
    }
}

/// Paths with what is in the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileMap(pub(crate) Vec<TaskFile>);

/// The SHA-256 of something: `sha256:` and 64 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checksum(pub(crate) String);

const FILES_HELP: &str =
    "write `conf.ini: |` and then the text, or `tool: { url: \"https://...\", checksum: \"sha256:...\" }`";

impl Shape for FileMap {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let files = reader.entries(
            node,
            ("a map of paths and what is in the files", FILES_HELP),
            |entry, reader| {
                if let Some(mistake) = TaskFile::path_mistake(&entry.key) {
                    let message = format!("the path {} {mistake}", quote(&entry.key));
                    reader.note(reader.illegal(entry.key_span, message));
                }
                file(&entry.key, &entry.value, reader)
            },
        )?;
        if files.len() > FILES_MAX {
            let message = format!("a task can have {FILES_MAX} files at most");
            let help = "an archive has many files, and `--upload` brings a folder along";
            reader.note(reader.illegal(node.span, message).help(help));
        }
        Some(FileMap(files.into_iter().map(|(_, file)| file.value).collect()))
    }

    fn schema() -> Value {
        json!({
            "type": "object",
            "additionalProperties": { "oneOf": [{ "type": "string" }, FileFields::schema()] },
            "maxProperties": FILES_MAX,
        })
    }
}

fn file(path: &str, node: &Node, reader: &mut Reader<'_>) -> Option<TaskFile> {
    let path = path.to_owned();
    if !matches!(node.value, tree::Value::Map(_)) {
        return Some(TaskFile {
            path,
            executable: false,
            content: FileContent::Text(AnyText::read(node, reader)?.0),
        });
    }
    let fields = FileFields::read(node, reader)?;
    let (executable, unpack) = (fields.executable.value()?.0, fields.unpack.value()?.0);
    let secret = match fields.secret.value() {
        Some(name) => Some(secret::named(&name.0, node, reader)?),
        None => None,
    };
    let content = match (fields.text.value(), fields.url.value(), fields.checksum.value()) {
        (None, None, None) if !unpack && secret.is_some() => FileContent::Text(secret?),
        (Some(text), None, None) if !unpack && secret.is_none() => FileContent::Text(text.0.clone()),
        (None, Some(url), Some(checksum)) if secret.is_none() => {
            FileContent::Download { url: url.0.clone(), sha256: checksum.0.clone(), unpack }
        }
        (None, Some(_), None) => {
            let found = reader.illegal(node.span, "a file from elsewhere needs its `checksum`");
            return reader.refuse(found.help("`sha256sum FILE` prints it: write `checksum: \"sha256:...\"`"));
        }
        _ => {
            return reader.refuse(
                reader
                    .illegal(node.span, "a file has one of these: `text`, `secret`, or `url` and `checksum`")
                    .help(FILES_HELP),
            );
        }
    };
    Some(TaskFile { path, executable, content })
}

impl Shape for Checksum {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a checksum such as `sha256:...`")?;
        let digits = text.strip_prefix("sha256:").unwrap_or_default().to_lowercase();
        if TaskFile::is_sha256(&digits) {
            return Some(Checksum(digits));
        }
        let message = format!("{} is not `sha256:` and 64 hexadecimal digits", quote(text));
        reader.refuse(reader.illegal(node.span, message).help("`sha256sum FILE` prints them"))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^sha256:[0-9a-fA-F]{64}$" })
    }
}

/// Names with the ports of the container: `http: 80`, or `http: "8080:80"` with the port of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(pub(crate) Vec<Port>);

const PORTS_HELP: &str =
    "write `http: 80` for a free port of the node, `http: \"8080:80\"` for its port 8080, or `dns: 53/udp`";

impl Shape for Ports {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let ports = reader.entries(node, ("a map of names and ports", PORTS_HELP), |entry, reader| {
            super::text::check_key(entry, reader);
            let found = entry.value.scalar().and_then(|scalar| port(&entry.key, &scalar.text));
            found.or_else(|| {
                reader.refuse(reader.illegal(entry.value.span, "this is not a port").help(PORTS_HELP))
            })
        })?;
        if ports.len() > PORTS_MAX {
            let message = format!("a container can have {PORTS_MAX} ports at most");
            reader.note(reader.illegal(node.span, message));
        }
        Some(Ports(ports.into_iter().map(|(_, port)| port.value).collect()))
    }

    fn schema() -> Value {
        let port = json!({ "type": "string", "pattern": "^([0-9]+:)?[0-9]+(/(tcp|udp))?$" });
        let number = json!({ "type": "integer", "minimum": 1, "maximum": 65535 });
        json!({
            "type": "object",
            "additionalProperties": { "oneOf": [number, port] },
            "maxProperties": PORTS_MAX,
        })
    }
}

fn port(name: &str, text: &str) -> Option<Port> {
    let (numbers, kind) = text.split_once('/').unwrap_or((text, "tcp"));
    let (node, container) = match numbers.split_once(':') {
        Some((node, container)) => (Some(number(node)?), container),
        None => (None, numbers),
    };
    let udp = match kind {
        "tcp" => false,
        "udp" => true,
        _ => return None,
    };
    Some(Port { name: name.to_owned(), container: number(container)?, node, udp })
}

fn number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// `data:/var/lib/data`, `data:/var/lib/data:ro`, or `{ name: data, path: /var/lib/data, read_only: true }`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeShape(pub(crate) VolumeUse);

/// The path at which a task sees a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumePath(pub(crate) String);

const VOLUME_HELP: &str = "write the name of the volume and where the task sees it: `data:/var/lib/data`";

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
            return reader.refuse(reader.illegal(node.span, message).help(VOLUME_HELP));
        };
        if !berth_types::name::Named::Ours.fits(name) {
            let message = format!("{} is not the name of a volume", quote(name));
            let help = if name.contains('/') {
                "a task sees directories of its node only where the node's policy names them; a volume is kept by name"
            } else {
                VOLUME_HELP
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
    reader.refuse(reader.illegal(node.span, message).help(VOLUME_HELP))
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
