//! A program with its arguments.

use serde_json::{Value, json};

use crate::reader::{At, Reader};
use crate::shape::Shape;
use crate::shape::template::AnyText;
use crate::tree::{Meaning, Node};

/// The program and its arguments. There is at least one text.
#[derive(Debug)]
pub(crate) struct Command(pub(crate) Vec<At<AnyText>>);

impl Shape for Command {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        const WANTED: &str = "a list of texts";
        if let Some(scalar) = node.scalar().filter(|scalar| scalar.meaning() != Meaning::Nothing) {
            let words: Vec<String> = scalar.text.split_whitespace().map(crate::quote::quoted).collect();
            let has_shell = scalar.text.contains(['|', '>', '<', '&', ';', '$', '*', '"', '\'', '`', '\n']);
            let help = if has_shell {
                format!("for a shell: [\"/bin/sh\", \"-c\", {}]", crate::quote::quoted(&scalar.text))
            } else {
                format!("write a list: [{}]", words.join(", "))
            };
            return reader
                .refuse(reader.type_mistake(node, WANTED).why("no shell looks at the command").help(help));
        }
        let arguments = reader.items(node, WANTED)?;
        if matches!(&node.value, crate::tree::Value::List(items) if items.is_empty()) {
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
