//! Checks that referenced parameters are defined and that defaults match their parameter's type.

use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{EVENTS_PARAM, ParamKind};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::fields::JobFields;
use crate::reader::{Reader, Slot};
use crate::shape::template::variable_span;

pub(super) fn check(job: &JobFields, reader: &mut Reader<'_>) {
    check_defaults(job, reader);
    check_references(job, reader);
}

fn check_defaults(job: &JobFields, reader: &mut Reader<'_>) {
    let params = job.params.value().map_or(&[][..], |params| &params.0);
    for (name, param) in params {
        let fields = &param.value;
        let Some(default) = fields.default.valid() else {
            let trigger =
                job.schedule.valid().map(|at| at.key).or_else(|| job.after.valid().map(|at| at.key));
            // A job with `for_each_tenant` is a template, for which each tenant can supply the value.
            let is_template = !matches!(job.for_each_tenant, Slot::Absent);

            // If the map has an unknown key (`incomplete`), `default` may only be misspelled.
            let is_required = matches!(fields.default, Slot::Absent) && !fields.incomplete;

            if let Some(trigger) = trigger
                && is_required
                && !is_template
            {
                let message =
                    format!("parameter {} needs a default because the job starts automatically", quote(name));
                let diagnostic = Diagnostic::new(Code::Missing, param.key, message)
                    .related(trigger, "runs started by this trigger cannot supply a value")
                    .help("add a `default`");
                reader.report(diagnostic.at_path(&param.path));
            }
            continue;
        };

        let template = &default.value.template;
        let unavailable =
            template.variables().find(|v| v.param().is_some() || matches!(v, Variable::Output { .. }));
        if let Some(variable) = unavailable {
            let message = format!("a parameter's default value cannot use {}", quote(&variable.to_string()));
            let diagnostic = Diagnostic::new(Code::Variable, default.span, message);
            reader.report(
                diagnostic.why("its value is not available when the run starts").at_path(&default.path),
            );
        }

        let Some(kind) = fields.kind.value() else { continue };
        if default.value.is_list && !matches!(kind.0, ParamKind::List | ParamKind::Json) {
            let message = format!("a list is not a valid value of type `{}`", kind.0.as_str());
            reader.report(default.diagnostic(Code::IllegalValue, message).help("set `type: list`"));
        } else if template.to_literal().is_some_and(|text| !text.is_empty() && !kind.0.accepts(&text)) {
            let message = format!(
                "{} is not a valid value of type `{}`",
                quote(&template.to_string()),
                kind.0.as_str()
            );
            reader.report(default.diagnostic(Code::IllegalValue, message));
        }
    }
}

fn check_references(job: &JobFields, reader: &mut Reader<'_>) {
    let params = job.params.value().map_or(&[][..], |params| &params.0);

    // A job that is triggered by `events` has an implicit parameter for them.
    let events_param = (!matches!(job.events, Slot::Absent)).then_some(EVENTS_PARAM);
    let names: Vec<&str> = params.iter().map(|(name, _)| name.as_str()).chain(events_param).collect();

    let Some(tasks) = job.tasks.value() else { return };
    for task in &tasks.tasks {
        for (template, span, path) in task.value.templates() {
            for variable in Template::variables(template) {
                let Some(name) = variable.param() else { continue };
                if names.contains(&name) {
                    continue;
                }

                let text = variable.to_string();
                let message = format!("undefined variable {}", quote(&text));
                let diagnostic = Diagnostic::new(Code::Variable, variable_span(reader, span, &text), message);
                let diagnostic = match names[..] {
                    [] => diagnostic.help(format!("define it: `params: {{ {name}: {{ type: text }} }}`")),
                    _ => diagnostic
                        .why(format!("available parameters: {}", list(names.iter().copied())))
                        .maybe_help(nearest(name, names.iter().copied()).map(did_you_mean)),
                };
                reader.report(diagnostic.at_path(path));
            }
        }
    }
}
