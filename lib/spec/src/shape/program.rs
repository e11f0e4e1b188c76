//! Values that describe a program: command, environment, files, ports and volumes.
//!
//! Each type implements `Shape`: `read` parses a YAML node of a job spec, or returns `None` once an error has
//! been reported, and `schema` describes the accepted forms as JSON Schema.

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Container, ExecutorKind, FILES_MAX, FileContent, PORTS_MAX, Port, TaskFile, VOLUMES_MAX, VolumeMount,
};
use berth_types::name::{RESERVED_ENV_PREFIX, is_env_name, is_reserved_env_name};
use serde_json::{Value, json};

use crate::diagnostic::wording::{command_help, quote};
use crate::fields::{FileFields, VolumeFields};
use crate::reader::{Reader, Spanned};
use crate::shape::collection::OneOrMore;
use crate::shape::template::{self, AnyText, Argument, OutputReference};
use crate::shape::text::FreeText;
use crate::shape::{Shape, secret};
use crate::syntax::tree::{self, Node, ScalarKind};

/// An executable and its arguments. Never empty.
#[derive(Debug)]
pub(crate) struct Command(pub(crate) Vec<Spanned<Argument>>);

impl Shape for Command {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const EXPECTED: &str = "a list of strings";
        if let Some(scalar) = node.scalar().filter(|scalar| scalar.kind() != ScalarKind::Null) {
            let help = command_help(&scalar.text);
            let why = "the command is not run through a shell";
            return reader.reject(reader.type_error(node, EXPECTED).why(why).help(help));
        }

        let arguments = reader.items(node, EXPECTED)?;
        if matches!(&node.value, tree::Value::List(items) if items.is_empty()) {
            let message = "the command is empty; its first item must be the executable";
            return reader.reject(reader.invalid_value(node.span, message));
        }

        Some(Command(arguments))
    }

    fn schema() -> Value {
        json!({
            "type": "array",
            "items": Argument::schema(),
            "minItems": 1,
            "examples": [["sh", "-c", "echo hello"]],
        })
    }
}

/// Environment variables, in source order.
#[derive(Debug)]
pub(crate) struct Env(pub(crate) Vec<(String, Spanned<EnvValue>)>);

/// A string, number or boolean, exactly as written.
#[derive(Debug)]
pub(crate) struct EnvValue(pub(crate) Template);

impl Shape for Env {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "write one `NAME: value` pair per line";
        let env = reader.entries(node, "a map of names to values", help, |entry, reader| {
            check_name(entry, reader);
            let value = EnvValue::read(&entry.value, reader)?;
            secret::check(entry, &value.0, reader);
            Some(value)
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
        let Some(scalar) = node.scalar() else {
            let help = node.get("secret").map(|_| secret::REFERENCE_HELP.to_owned());
            return reader.reject(reader.type_error(node, "a string or a number").maybe_help(help));
        };
        if scalar.kind() == ScalarKind::Null {
            let help = "use \"\" for an empty value";
            return reader.reject(reader.type_error(node, "a string or a number").help(help));
        }

        template::parse(&scalar.text, node, reader).map(EnvValue)
    }

    fn schema() -> Value {
        json!({ "type": ["string", "number", "boolean"] })
    }
}

fn check_name(entry: &tree::Entry, reader: &mut Reader<'_>) {
    let name = entry.key.as_str();
    if !is_env_name(name) {
        let message = format!("invalid environment variable name {}", quote(name));
        let why = "names may contain letters, digits and `_`, and must not start with a digit";
        reader.report(reader.invalid_value(entry.key_span, message).why(why));
    } else if is_reserved_env_name(name) {
        let message =
            format!("cannot set {}: the prefix {RESERVED_ENV_PREFIX} is reserved by Berth", quote(name));
        reader.report(reader.invalid_value(entry.key_span, message).help("choose a different name"));
    }
}

/// A map of file paths to their contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileMap(pub(crate) Vec<TaskFile>);

/// A SHA-256 digest, written as `sha256:` followed by 64 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checksum(pub(crate) String);

const FILES_HELP: &str = "use `conf.ini: |` followed by the contents, or `tool: { url: \"https://...\", checksum: \
     \"sha256:...\" }`";

impl Shape for FileMap {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let files =
            reader.entries(node, "a map of paths to file contents", FILES_HELP, |entry, reader| {
                // The executor is not known yet, so this allows every path that some executor does.
                if let Some(error) = TaskFile::path_error(&entry.key, ExecutorKind::Container) {
                    let message = format!("the path {} {error}", quote(&entry.key));
                    return reader.reject(reader.invalid_value(entry.key_span, message));
                }
                read_file(&entry.key, &entry.value, reader)
            })?;

        if files.len() > FILES_MAX {
            let message = format!("a task can have at most {FILES_MAX} files");
            let help = "use an archive, or upload a directory with `--upload`";
            reader.report(reader.invalid_value(node.span, message).help(help));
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

/// Reads one entry of `files`: either the file's text, or a map with exactly one source of its content.
fn read_file(path: &str, node: &Node, reader: &mut Reader<'_>) -> Option<TaskFile> {
    let path = path.to_owned();
    if !matches!(node.value, tree::Value::Map(_)) {
        let content = FileContent::Text(AnyText::read(node, reader)?.0);
        return Some(TaskFile { path, executable: false, content });
    }

    let fields = FileFields::read(node, reader)?;
    let executable = fields.executable.value()?.0;
    let unpack = fields.unpack.value()?.0;

    let output = |reference: &OutputReference, directory| FileContent::Output {
        reference: reference.0.clone(),
        directory,
        unpack,
    };
    let sources = [
        fields.text.value().map(|text| FileContent::Text(text.0.clone())),
        fields.output.value().map(|reference| output(reference, false)),
        fields.outputs.value().map(|reference| output(reference, true)),
    ];
    let sources: Vec<FileContent> = sources.into_iter().flatten().collect();

    let content = match (sources.as_slice(), fields.url.value(), fields.checksum.value()) {
        ([only @ FileContent::Output { directory: false, .. }], None, None) => only.clone(),
        ([only], None, None) if !unpack => only.clone(),
        ([_], None, None) => {
            let message = "`unpack` needs an archive from `output` or `url`";
            return reader.reject(reader.invalid_value(node.span, message));
        }
        ([], Some(url), Some(checksum)) => {
            FileContent::Download { url: url.0.clone(), sha256: checksum.0.clone(), unpack }
        }
        // An unknown key or a syntax error has been reported, and probably explains the missing source.
        ([], None, None) if fields.incomplete => return None,
        ([], Some(_), None) => {
            let diagnostic = reader.invalid_value(node.span, "a downloaded file requires a `checksum`");
            return reader.reject(diagnostic.help("run `sha256sum FILE` and set `checksum: \"sha256:...\"`"));
        }
        _ => {
            let message =
                "a file must have exactly one source: `text`, `output`, `outputs`, or `url` with `checksum`";
            return reader.reject(reader.invalid_value(node.span, message).help(FILES_HELP));
        }
    };

    Some(TaskFile { path, executable, content })
}

impl Shape for Checksum {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a checksum such as `sha256:...`")?;
        let digits = text.strip_prefix("sha256:").unwrap_or_default().to_lowercase();
        if TaskFile::is_sha256(&digits) {
            return Some(Checksum(digits));
        }

        let message =
            format!("invalid checksum {}: expected `sha256:` followed by 64 hexadecimal digits", quote(text));
        reader.reject(reader.invalid_value(node.span, message).help("run `sha256sum FILE` to compute it"))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^sha256:[0-9a-fA-F]{64}$" })
    }
}

/// Named container ports: `http: 80`, or `http: "8080:80"` to choose the host port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(pub(crate) Vec<Port>);

const PORTS_HELP: &str =
    "use `http: 80` for any free host port, `http: \"8080:80\"` for host port 8080, or `dns: 53/udp`";

impl Shape for Ports {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let ports = reader.entries(node, "a map of names to ports", PORTS_HELP, |entry, reader| {
            super::text::check_key(entry, reader);
            let parsed = entry.value.scalar().and_then(|scalar| parse_port(&entry.key, &scalar.text));
            parsed.or_else(|| {
                reader.reject(reader.invalid_value(entry.value.span, "invalid port").help(PORTS_HELP))
            })
        })?;

        if ports.len() > PORTS_MAX {
            let message = format!("a container can have at most {PORTS_MAX} ports");
            reader.report(reader.invalid_value(node.span, message));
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

fn parse_port(name: &str, text: &str) -> Option<Port> {
    let (numbers, kind) = text.split_once('/').unwrap_or((text, "tcp"));
    let (node, container) = match numbers.split_once(':') {
        Some((node, container)) => (Some(parse_port_number(node)?), container),
        None => (None, numbers),
    };
    let udp = match kind {
        "tcp" => false,
        "udp" => true,
        _ => return None,
    };

    Some(Port { name: name.to_owned(), container: parse_port_number(container)?, node, udp })
}

fn parse_port_number(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// A volume mount: `data:/var/lib/data`, `data:/var/lib/data:ro`, or `{ name: data, path: /var/lib/data,
/// read_only: true }`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeShape(pub(crate) VolumeMount);

/// An absolute mount path inside the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumePath(pub(crate) String);

const VOLUME_HELP: &str = "specify the volume name and the mount path: `data:/var/lib/data`";

impl Shape for VolumeShape {
    const CAN_OMIT_LIST: bool = true;

    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Map(_)) {
            let fields = VolumeFields::read(node, reader)?;
            return Some(VolumeShape(VolumeMount {
                name: fields.name.value()?.0.clone(),
                path: fields.path.value()?.0.clone(),
                read_only: fields.read_only.value()?.0,
                shared: fields.shared.value()?.0,
            }));
        }

        let text = reader.string(node, "a string such as `data:/var/lib/data`")?.to_owned();
        let read_only = text.ends_with(":ro");
        let rest = text.strip_suffix(":ro").unwrap_or(&text);
        let Some((name, path)) = rest.split_once(':') else {
            let message = format!("volume {} has no mount path", quote(&text));
            return reader.reject(reader.invalid_value(node.span, message).help(VOLUME_HELP));
        };

        if let Some((_, option)) = path.split_once(':') {
            let message = format!("unknown volume option {}", quote(option));
            let help = "a volume is writable unless it ends in `:ro`; for anything else, write `{ name, path, shared }`";
            return reader.reject(reader.invalid_value(node.span, message).help(help));
        }

        if !VolumeMount::is_valid_name(name) {
            let message = format!("invalid volume name {}", quote(name));
            let help = if name.contains('/') {
                "volumes are referenced by name; host directories can only be mounted through the \
                 node's policy"
            } else if name.contains("${") {
                "the only variable in a volume's name is `${instance.index}`, in a `kind: Service`"
            } else {
                VOLUME_HELP
            };
            return reader.reject(reader.invalid_value(node.span, message).help(help));
        }

        let path = validate_mount_path(path, node, reader)?;
        Some(VolumeShape(VolumeMount { name: name.to_owned(), path, read_only, shared: false }))
    }

    fn schema() -> Value {
        json!({ "oneOf": [{ "type": "string", "pattern": r"^([a-z0-9_-]|\$\{instance\.index\})+:/.*$" }, VolumeFields::schema()] })
    }
}

impl Shape for VolumePath {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a path")?.to_owned();
        validate_mount_path(&text, node, reader).map(VolumePath)
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^/." })
    }
}

fn validate_mount_path(path: &str, node: &Node, reader: &mut Reader<'_>) -> Option<String> {
    let Some(error) = VolumeMount::path_error(path) else { return Some(path.to_owned()) };
    let message = format!("the path {} {error}", quote(path));
    reader.reject(reader.invalid_value(node.span, message).help(VOLUME_HELP))
}

/// The working directory of a container.
#[derive(Debug)]
pub(crate) struct WorkDir(pub(crate) String);

impl Shape for WorkDir {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let path = reader.string(node, "a path")?.to_owned();
        let Some(error) = Container::work_dir_error(&path) else { return Some(WorkDir(path)) };
        reader.reject(reader.invalid_value(node.span, format!("the path {} {error}", quote(&path))))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^/" })
    }
}

/// A replacement for an image's entrypoint. It can be empty.
#[derive(Debug)]
pub(crate) struct Entrypoint(pub(crate) Vec<String>);

impl Shape for Entrypoint {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(&node.value, tree::Value::List(items) if items.is_empty()) {
            return Some(Entrypoint(Vec::new()));
        }

        let words = OneOrMore::<Word>::read(node, reader)?.0.into_iter().map(|word| word.value.0);
        Some(Entrypoint(Container::normalize_entrypoint(words.collect())))
    }

    fn schema() -> Value {
        json!({ "anyOf": [Word::schema(), { "type": "array", "items": Word::schema() }] })
    }
}

/// A word of an entrypoint. Numbers and booleans are taken exactly as written.
struct Word(String);

impl Shape for Word {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        match node.scalar() {
            Some(scalar) if scalar.kind() != ScalarKind::Null => Some(Word(scalar.text.clone())),
            _ => FreeText::read(node, reader).map(|text| Word(text.0)),
        }
    }

    fn schema() -> Value {
        Argument::schema()
    }
}

/// The volumes of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeList(pub(crate) Vec<VolumeMount>);

impl Shape for VolumeList {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let items = reader.items::<VolumeShape>(node, "a list of volumes")?;
        let volumes: Vec<VolumeMount> = items.into_iter().map(|item| item.value.0).collect();
        if let Some(error) = VolumeMount::list_error(&volumes) {
            let help = "remove one of the volumes, or choose a different path";
            return reader.reject(reader.invalid_value(node.span, error).help(help));
        }

        Some(VolumeList(volumes))
    }

    fn schema() -> Value {
        let list = json!({ "type": "array", "items": VolumeShape::schema(), "maxItems": VOLUMES_MAX });
        json!({ "anyOf": [{ "type": "string" }, list] })
    }
}
