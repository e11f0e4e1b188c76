//! Tasks use only parameters that there are, and defaults are values of their parameter.

use berth_types::job_spec::EVENTS_PARAM;
use berth_types::job_spec::template::{Template, Variable};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::fields::JobFields;
use crate::reader::{Reader, Slot};
use crate::shape::template::place_within;

/// Notes every mistake about parameters.
pub(super) fn check(job: &JobFields, reader: &mut Reader<'_>) {
    let params = job.params.value().map_or(&[][..], |params| &params.0);
    for (name, param) in params {
        let fields = &param.value;
        let Some(default) = fields.default.good() else {
            let starts = job.schedule.good().map(|at| at.key).or_else(|| job.after.good().map(|at| at.key));
            if let Some(starts) =
                starts.filter(|_| matches!(fields.default, Slot::Absent) && !fields.doubtful)
            {
                let message =
                    format!("parameter {} has no default, and the job starts by itself", quote(name));
                let found = Diagnostic::new(Code::Missing, param.key, message)
                    .related(starts, "such runs are given no values")
                    .help("add a `default`");
                reader.note(found.at_path(&param.path));
            }
            continue;
        };
        let template = &default.value.0;
        let foreign =
            template.variables().find(|v| matches!(v, Variable::Param(_) | Variable::Output { .. }));
        if let Some(variable) = foreign {
            let message = format!("a default cannot use {}", quote(&variable.to_string()));
            let found = Diagnostic::new(Code::Variable, default.span, message);
            reader.note(found.why("it is not known when the run starts").at_path(&default.path));
        }
        let Some(kind) = fields.kind.value() else { continue };
        if template.variables().next().is_none() && !kind.0.fits(&template.to_string()) {
            let message = format!("{} is no value of type `{}`", quote(&template.to_string()), kind.0.word());
            reader.note(default.mistake(Code::IllegalValue, message));
        }
    }
    let of_events = (!matches!(job.events, Slot::Absent)).then_some(EVENTS_PARAM);
    let names: Vec<&str> = params.iter().map(|(name, _)| name.as_str()).chain(of_events).collect();
    let Some(tasks) = job.tasks.value() else { return };
    for task in &tasks.tasks {
        for (template, span, path) in task.value.templates() {
            for variable in Template::variables(template) {
                let Variable::Param(name) = variable else { continue };
                if names.contains(&name.as_str()) {
                    continue;
                }
                let text = variable.to_string();
                let message = format!("undefined variable {}", quote(&text));
                let found = Diagnostic::new(Code::Variable, place_within(reader, span, &text), message);
                let found = match names[..] {
                    [] => found.help(format!("define it: `params: {{ {name}: {{ type: text }} }}`")),
                    _ => found
                        .why(format!("the job has the parameters {}", list(names.iter().copied())))
                        .maybe_help(nearest(name, names.iter().copied()).map(did_you_mean)),
                };
                reader.note(found.at_path(path));
            }
        }
    }
}
