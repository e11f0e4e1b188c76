//! Generates the JSON Schema and the Markdown reference from the field definitions.

pub(crate) mod explain;
#[cfg(test)]
mod python;

use std::collections::BTreeMap;
use std::fmt::Write;

use berth_types::code::{Code, catalog};
use serde_json::{Value, json};

use crate::fields::{JobFields, layouts, service};
use crate::reader::object::{EXPANDS, Field, Object, Presence};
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
         Schema for completion and validation in editors.\n\n{}{}## Errors\n\n| Code | Description | \
         Remedy |\n|---|---|---|\n",
        Code::NeverFits,
        fields_markdown(),
        variables_markdown()
    );

    for (code, title) in catalog() {
        let _ = writeln!(text, "| {code} | {title} | {} |", code.remedy());
    }
    text
}

/// The template variables, and what each stands for.
const VARIABLES: [(&str, &str); 31] = [
    ("tenant", "The tenant's name."),
    ("job.name", "The job's name."),
    ("run.id", "The run's ID."),
    ("run.dir", "A directory that the run's tasks share."),
    ("run.logical_date", "The run's logical date, as RFC 3339 in UTC."),
    ("run.date", "The day of the logical date in the run's time zone, such as `2027-01-31`."),
    ("run.date-1d:%Y%m%d", "Either date with [offsets, truncation or a format](../guides/dates.md)."),
    (
        "run.failed_tasks",
        "In `on_failure` and `finally`, the names of the failed tasks, separated by spaces.",
    ),
    ("window.start", "The inclusive start of the run's time window, as RFC 3339 in UTC."),
    ("window.end", "The exclusive end of the run's time window."),
    ("window:%Y/%m/%d", "The start of the time window in this format."),
    ("task.name", "The task's full name, including its groups."),
    ("task.index", "The task's position in its array, from 0."),
    ("task.count", "The size of the task's array."),
    ("task.value", "The task's value of `for_each`."),
    ("task.value.FIELD", "A field of that value, which must be a JSON object."),
    ("instance.index", "The index of a service's instance."),
    ("attempt", "The number of the attempt, from 1."),
    ("node.name", "The node that runs the attempt."),
    ("params.NAME", "A parameter."),
    ("params.NAME[*]", "The items of a list parameter, as separate arguments or lines."),
    ("vars.NAME", "A [variable of the tenant](../guides/deploy.md), as it was when the run was created."),
    (
        "previous.date:-DEFAULT",
        "The date of the job's [previous success](../guides/incremental.md), or the default. Likewise `previous.logical_date`.",
    ),
    ("previous.tasks.NAME.outputs.KEY:-DEFAULT", "An output of that run, or the default."),
    ("tasks.NAME.outputs.KEY", "The values of an upstream task's output, separated by spaces."),
    ("tasks.NAME.outputs.KEY[2]", "One of those values. `[index]` is the one for this task's own index."),
    ("tasks.NAME.outputs.KEY[*]", "All of those values, as separate arguments or lines."),
    (
        "secrets.NAME",
        "One of the tenant's secrets. It cannot be part of a command, or of an address other than an HTTP source.",
    ),
    (
        "connections.NAME.host",
        "A [setting of a connection](../guides/connections.md), which is treated as a secret.",
    ),
    (
        "raw:params.NAME",
        "With `raw:`, any of the above is substituted [as code](../concepts/jobs.md#passing-data-to-scripts), without escaping.",
    ),
    (
        "spec.dir",
        "The directory that was uploaded with the spec, or else the spec's own. It is replaced in every field when the spec is read.",
    ),
];

fn variables_markdown() -> String {
    let mut text = format!(
        "## Variables\n\nWrite a variable as `${{NAME}}`, and a literal `${{` as `$${{`. A field whose description ends with \
         \"{EXPANDS}\" takes them in its strings, but not in the keys of a map. A few, such as `for_each` and `inputs`, \
         take only certain variables, and a `description` keeps them as text. All other fields reject them. In patterns \
         and in plain text such as `entrypoint`, a name that is not Berth's, like `${{JAVA_HOME}}`, stays as it is.\n\n\
         | Variable | Value |\n|---|---|\n"
    );
    for (name, value) in VARIABLES {
        let _ = writeln!(text, "| `${{{name}}}` | {value} |");
    }
    text + "\n"
}

/// Returns one Markdown table of fields per layout. A field that an earlier table has described links to it.
fn fields_markdown() -> String {
    let mut text = String::new();
    let mut first_titles: BTreeMap<String, &str> = BTreeMap::new();

    for layout in layouts() {
        let mut repeated: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let _ = write!(
            text,
            "## {}\n\n{}\n\n| Field | Default | Description |\n|---|---|---|\n",
            layout.title,
            layout.summary()
        );

        for field in layout.public_fields() {
            let default = describe_default(field);
            let row = format!("| `{}` | {default} | {} |\n", field.name, field.description());
            if let Some(&title) = first_titles.get(&row) {
                repeated.entry(title).or_default().push(field.name);
            } else {
                text.push_str(&row);
                first_titles.insert(row, layout.title);
            }
        }

        for (title, names) in repeated {
            let anchor = title.replace(' ', "-").replace('.', "");
            let _ = writeln!(text, "| `{}` |  | As in [{title}](#{anchor}). |", names.join("`, `"));
        }
        text.push('\n');
    }
    text
}

/// Returns the entry of a field in the "Default" column.
fn describe_default(field: &Field) -> String {
    match (field.presence, field.default) {
        (Presence::Required, _) => "required".to_owned(),
        (Presence::Executor | Presence::Hidden, _) => "one executor required".to_owned(),
        (Presence::Optional, Some("{}")) => "see nested fields".to_owned(),
        (Presence::Optional, Some(default)) => format!("`{default}`"),
        (Presence::Optional, None) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::template::{PLAIN_VARIABLES, Template};

    use super::VARIABLES;

    #[test]
    fn reference_lists_the_variables_that_templates_have() {
        for (name, _) in PLAIN_VARIABLES {
            assert!(VARIABLES.iter().any(|(listed, _)| *listed == name), "{name}");
        }
        for (name, _) in VARIABLES.iter().filter(|(name, _)| *name != "spec.dir") {
            assert!(Template::parse(&format!("${{{}}}", name.replace("NAME", "a"))).is_ok(), "{name}");
        }
    }
}
