//! The tables of fields in other forms: as JSON schema for editors, and as Markdown for people.

pub(crate) mod explain;

use std::fmt::Write;

use berth_types::code::{Code, catalogue};
use serde_json::Value;

use crate::fields::{JobFields, layouts};
use crate::reader::object::{Object, Presence};
use crate::shape::job::API_VERSION;

pub fn json_schema() -> Value {
    let mut schema = JobFields::LAYOUT.schema();
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["title"] = format!("{API_VERSION} Job").into();
    schema
}

/// Returns the reference of fields and codes in Markdown, which is kept as `docs/reference.md`.
pub fn reference() -> String {
    let mut text = format!(
        "# Reference\n\nAll fields of a spec and all codes of errors, made from the tables of the parser. `berth explain` shows the same: \
         `berth explain tasks.retry`, `berth explain {}`. `berth schema` prints the JSON schema, with which editors complete and \
         check specs.\n\n{}## Errors\n\n| code | what it is | what to do |\n|---|---|---|\n",
        Code::NeverFits,
        fields_markdown()
    );
    for (code, title) in catalogue() {
        let _ = writeln!(text, "| {code} | {title} | {} |", code.remedy());
    }
    text
}

/// Returns tables of all fields in Markdown.
fn fields_markdown() -> String {
    let mut text = String::new();
    for layout in layouts() {
        let _ = write!(
            text,
            "## {}\n\n{}\n\n| field | default | meaning |\n|---|---|---|\n",
            layout.title,
            layout.summary()
        );
        for field in layout.fields {
            let default = match (field.presence, field.default) {
                (Presence::Required, _) => "required".to_owned(),
                (Presence::Executor, _) => "one of these".to_owned(),
                (Presence::Optional, Some("{}")) => "see its fields".to_owned(),
                (Presence::Optional, Some(default)) => format!("`{default}`"),
                (Presence::Optional, None) => String::new(),
            };
            let _ = writeln!(text, "| `{}` | {default} | {} |", field.name, field.summary());
        }
        text.push('\n');
    }
    text
}
