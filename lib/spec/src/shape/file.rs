//! Files that a task finds in its working directory.

use berth_types::job_spec::{FILES_MAX, FileContent, TaskFile};
use serde_json::{Value, json};

use crate::fields::FileFields;
use crate::quote::quote;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::secret;
use crate::shape::template::AnyText;
use crate::tree::{self, Node};

/// Paths with what is in the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileMap(pub(crate) Vec<TaskFile>);

/// The SHA-256 of something: `sha256:` and 64 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Checksum(pub(crate) String);

const HOW: &str =
    "write `conf.ini: |` and then the text, or `tool: { url: \"https://...\", checksum: \"sha256:...\" }`";

impl Shape for FileMap {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let files =
            reader.entries(node, ("a map of paths and what is in the files", HOW), |entry, reader| {
                if let Some(mistake) = TaskFile::path_mistake(&entry.key) {
                    let message = format!("the path {} {mistake}", quote(&entry.key));
                    reader.note(reader.illegal(entry.key_span, message));
                }
                file(&entry.key, &entry.value, reader)
            })?;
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
                    .help(HOW),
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
