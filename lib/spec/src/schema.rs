//! Generates the JSON Schema and the Markdown reference from the field definitions.

pub(crate) mod explain;

use std::fmt::Write;

use berth_types::code::{Code, catalog};
use serde_json::{Value, json};

use crate::fields::{JobFields, layouts, service};
use crate::reader::object::{Object, Presence};
use crate::shape::job::API_VERSION;

pub fn json_schema() -> Value {
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": format!("{API_VERSION} spec"),
        "oneOf": documents(),
    })
}

/// Returns the schemas of a job and of a service.
fn documents() -> [Value; 2] {
    [("Job", JobFields::LAYOUT), ("Service", service::document_layout())].map(|(kind, layout)| {
        let mut schema = layout.schema();
        schema["properties"]["kind"]["enum"] = json!([kind]);
        schema
    })
}

/// Returns the Markdown reference of fields and error codes, which is checked in as `docs/reference/spec.md`.
pub fn reference() -> String {
    let mut text = format!(
        "# Job spec reference\n\nThis page lists all spec fields and error codes. It is generated \
         from the parser's field definitions. `berth explain` shows the same information in the \
         terminal: `berth explain tasks.retry`, `berth explain {}`. `berth schema` prints a JSON \
         Schema for completion and validation in editors.\n\n{}## Errors\n\n| Code | Description | \
         Remedy |\n|---|---|---|\n",
        Code::NeverFits,
        fields_markdown()
    );
    for (code, title) in catalog() {
        let _ = writeln!(text, "| {code} | {title} | {} |", code.remedy());
    }
    text
}

/// Returns one Markdown table of fields per layout.
fn fields_markdown() -> String {
    let mut text = String::new();
    for layout in layouts() {
        let _ = write!(
            text,
            "## {}\n\n{}\n\n| Field | Default | Description |\n|---|---|---|\n",
            layout.title,
            layout.summary()
        );
        for field in layout.fields {
            let default = match (field.presence, field.default) {
                (Presence::Required, _) => "required".to_owned(),
                (Presence::Executor, _) => "one executor required".to_owned(),
                (Presence::Optional, Some("{}")) => "see nested fields".to_owned(),
                (Presence::Optional, Some(default)) => format!("`{default}`"),
                (Presence::Optional, None) => String::new(),
            };
            let _ = writeln!(text, "| `{}` | {default} | {} |", field.name, field.summary());
        }
        text.push('\n');
    }
    text
}
