//! Warns about the template variables of Airflow and Argo Workflows, such as `{{ ds }}`, which Berth passes on as
//! text. Other uses of `{{`, such as Go templates and dbt macros, are meant for the task's program.

use crate::code::{Code, Severity};
use crate::diagnostic::Diagnostic;
use crate::limits::DIAGNOSTICS_MAX;
use crate::syntax::source::Source;
use crate::syntax::tree::{Node, Value};

/// Foreign variables and their counterparts. A variable also matches its attributes.
const VARIABLES: [(&[&str], &str); 19] = [
    (&["ds"], "run.date"),
    (&["ds_nodash"], "run.date:%Y%m%d"),
    (&["yesterday_ds"], "run.date-1d"),
    (&["tomorrow_ds"], "run.date+1d"),
    (&["prev_ds"], "run.date-PERIOD"),
    (&["next_ds"], "run.date+PERIOD"),
    (&["macros.ds_add"], "run.date+OFFSET"),
    (&["macros.ds_format"], "run.date:FORMAT"),
    (&["ts", "logical_date", "execution_date", "workflow.scheduledTime"], "run.logical_date"),
    (&["ts_nodash"], "run.logical_date:%Y%m%dT%H%M%S"),
    (&["data_interval_start"], "window.start"),
    (&["data_interval_end"], "window.end"),
    (&["params", "dag_run.conf", "workflow.parameters", "inputs.parameters"], "params.NAME"),
    (&["run_id", "workflow.uid", "workflow.name"], "run.id"),
    (&["dag.dag_id"], "job.name"),
    (&["task.task_id"], "task.name"),
    (&["ti.xcom_pull", "task_instance.xcom_pull", "steps", "tasks"], "tasks.NAME.outputs.KEY"),
    (&["var.value"], "vars.NAME"),
    (&["item"], "task.value"),
];

/// Returns a warning for the first foreign variable in each string of the document.
pub(crate) fn warnings(root: &Node, source: &Source) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    visit(root, &mut Vec::new(), source, &mut warnings);
    warnings
}

fn visit(node: &Node, path: &mut Vec<String>, source: &Source, warnings: &mut Vec<Diagnostic>) {
    if warnings.len() >= DIAGNOSTICS_MAX {
        return;
    }

    let children: Vec<(String, &Node)> = match &node.value {
        Value::Scalar(scalar) => {
            let found = scalar.text.split("{{").skip(1).find_map(|rest| warning(rest, node, source));
            if let Some(found) = found {
                warnings.push(found.at_path(path.concat().trim_start_matches('.')));
            }
            return;
        }
        Value::List(items) => {
            items.iter().enumerate().map(|(index, item)| (format!("[{index}]"), &**item)).collect()
        }
        Value::Map(entries) => {
            let rendered = entries.iter().filter(|entry| entry.key != "description");
            rendered.map(|entry| (format!(".{}", entry.key), &*entry.value)).collect()
        }
    };

    for (segment, child) in children {
        path.push(segment);
        visit(child, path, source, warnings);
        path.pop();
    }
}

/// Checks the text that follows a `{{`.
fn warning(rest: &str, node: &Node, source: &Source) -> Option<Diagnostic> {
    let (expression, _) = rest.split_once("}}")?;

    // A name must be a whole word, so that `ds` does not match `ds_nodash`.
    let is_used = |name: &&&str| {
        let suffix = expression.trim_start().strip_prefix(**name);
        suffix.is_some_and(|suffix| !suffix.starts_with(|c: char| c.is_alphanumeric() || c == '_'))
    };
    let (name, own) = VARIABLES.iter().find_map(|(names, own)| Some((names.iter().find(is_used)?, own)))?;

    let span = source.find_from(node.span, &["{{", expression, "}}"].concat()).unwrap_or(node.span);
    let diagnostic =
        Diagnostic::new(Code::Variable, span, format!("`{{{{ {name} }}}}` is passed on as text"))
            .why("Berth does not expand Jinja or Argo templates")
            .help(format!("use a variable such as `${{{own}}}`"));
    Some(Diagnostic { severity: Severity::Warning, ..diagnostic })
}
