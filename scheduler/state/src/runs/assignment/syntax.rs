//! Says what reads each template of a task, which decides how its values are escaped (`docs/design/jobs.md#substitution`).

use berth_substitution::command::{self, Scripts};
use berth_substitution::{self as substitution, Origin, Segment, Shape, Syntax, Value};
use berth_types::job_spec::template::{Piece, Template, Variable};
use berth_types::job_spec::{
    ConditionKind, FileContent, JobSpec, OptionValue, Param, ParamKind, ProgramSpec, Remote, TaskFile,
    TaskSpec, Transfer,
};

/// A value that no syntax takes for one piece of text, unless it is quoted.
const AWKWARD_VALUE: &str = "[a: b], \"c\" *?";

/// Returns the syntax of each of the task's files, or nothing if none of them has a variable in its text.
pub(super) fn of_files(task: &TaskSpec) -> Vec<Syntax> {
    if task.files.iter().filter_map(text_of).all(|text| text.variables().next().is_none()) {
        return Vec::new();
    }

    let texts = Vec::from_iter(task.files.iter().map(|file| text_of(file).map(Template::to_string)));
    // The scope 0 is that of a script in the command, which can source a file.
    let syntax_at = |position: usize, scripts: &Scripts| {
        let (file, text) = (&task.files[position], texts[position].as_deref().unwrap_or_default());
        Syntax::of_file(&file.path, text, file.executable, scripts, position + 1)
    };

    // A file that is a shell script can run or source the others.
    let mut scripts = Scripts::default();
    scripts.add_commands(&command_line(task));
    for (position, text) in texts.iter().enumerate() {
        if let (Some(text), Syntax::Shell { .. }) = (text, syntax_at(position, &scripts)) {
            scripts.add_commands(text);
        }
    }
    (0..texts.len()).map(|position| syntax_at(position, &scripts)).collect()
}

fn text_of(file: &TaskFile) -> Option<&Template> {
    if let FileContent::Text(text) = &file.content { Some(text) } else { None }
}

/// Returns all that a task runs, as one line for a shell.
fn command_line(task: &TaskSpec) -> String {
    let mut command = task.container.entrypoint.clone().unwrap_or_default();
    match &task.program {
        ProgramSpec::Exec { command: words } | ProgramSpec::Container { command: words, .. } => {
            command.extend(words.iter().map(Template::to_string));
        }
        ProgramSpec::Transfer(transfer) => {
            command.extend(transfer.commands().map(|location| location.replacen(':', ";", 1) + ";"));
        }
        ProgramSpec::Wait(wait) => {
            let scripts = wait.conditions.iter().filter(|condition| condition.kind == ConditionKind::Command);
            command.extend(scripts.map(|script| format!("{};", script.subject)));
        }
        ProgramSpec::Python { .. }
        | ProgramSpec::Remote(_)
        | ProgramSpec::Sql(_)
        | ProgramSpec::Fake(_)
        | ProgramSpec::Control(_) => {}
    }
    command.join(" ")
}

/// Returns the syntax of the value for a parameter of another job.
pub(super) fn of_param(param: Option<&Param>, value: &Template) -> Syntax {
    let takes_json = param.is_some_and(|param| matches!(param.kind, ParamKind::Json | ParamKind::List));
    let is_document = value.to_string().trim_start().starts_with(['{', '[', '"']);
    if takes_json && is_document { Syntax::Json } else { Syntax::Verbatim }
}

pub(super) fn of_condition(kind: ConditionKind) -> Syntax {
    match kind {
        ConditionKind::Exists | ConditionKind::Absent | ConditionKind::New => Syntax::GlobLocation,
        ConditionKind::Messages => Syntax::Location,
        ConditionKind::Http => Syntax::Url,
        ConditionKind::Command => Syntax::Shell { scope: 0 },
        // These are parsed as one address or name, and nothing else.
        ConditionKind::Tcp | ConditionKind::Connection => Syntax::Verbatim,
    }
}

pub(super) fn of_remote_setting(remote: &Remote, name: &str, text: &Template) -> Syntax {
    match name {
        "url" | "submit" | "status" | "find" | "cancel" => Syntax::Url,
        "body" | "find_body" | "cancel_body" => {
            Syntax::of_body(content_type(remote).as_deref(), &text.to_string())
        }
        "ca" => Syntax::Verbatim,
        _ => Syntax::Line,
    }
}

fn content_type(remote: &Remote) -> Option<String> {
    let headers = remote.settings.get("headers")?;
    let headers = headers.as_list().unwrap_or(std::slice::from_ref(headers));
    headers.iter().filter_map(OptionValue::as_text).find_map(|header| {
        let header = header.to_string();
        let (name, value) = header.split_once(':')?;
        name.trim().eq_ignore_ascii_case("content-type").then(|| value.to_owned())
    })
}

pub(super) fn of_query(transfer: &Transfer, query: &Template) -> Syntax {
    Syntax::of_query(&transfer.from.to_string(), &query.to_string())
}

/// Returns true if the job has an unquoted variable whose value feature level 1 substitutes as code, and this release as
/// text. The servers then record which of the two the author means, in [`JobSpec::values_are_text`].
pub fn has_unquoted_values(job: &JobSpec) -> bool {
    let has_variables =
        |task: &&TaskSpec| task.templates().any(|template| template.variables().next().is_some());
    job.tasks
        .iter()
        .filter(has_variables)
        .flat_map(escaped_templates)
        .any(|(template, syntax)| substitution::refuses_former_code(syntax, &with_awkward_values(template)))
}

/// Returns the templates of a task in which quotes make a difference.
fn escaped_templates(task: &TaskSpec) -> Vec<(&Template, Syntax)> {
    let files = task.files.iter().zip(of_files(task));
    let mut templates = Vec::from_iter(files.filter_map(|(file, syntax)| Some((text_of(file)?, syntax))));
    for file in &task.files {
        if let FileContent::Download { url, .. } = &file.content {
            templates.push((url, Syntax::Url));
        }
    }

    match &task.program {
        ProgramSpec::Exec { command } | ProgramSpec::Container { command, .. } => {
            let arguments = Vec::from_iter(command.iter().map(with_awkward_values));
            let mut entrypoints = vec![task.container.entrypoint.clone().unwrap_or_default()];
            if matches!(task.program, ProgramSpec::Container { .. }) && task.container.entrypoint.is_none() {
                // Only the node knows whether this is the image's.
                entrypoints.push(vec!["sh".to_owned(), "-c".to_owned()]);
            }
            for entrypoint in entrypoints {
                templates.extend(command.iter().zip(command::syntaxes(&entrypoint, &arguments)));
            }
        }
        ProgramSpec::Transfer(transfer) => {
            templates.extend([(&transfer.from, Syntax::Location), (&transfer.to, Syntax::Location)]);
            let lookups = transfer.options.get("rows").and_then(|rows| rows.get("lookup")?.as_list());
            let sources =
                lookups.unwrap_or_default().iter().filter_map(|lookup| lookup.get("from")?.as_text());
            templates.extend(sources.map(|source| (source, Syntax::Location)));
            templates.extend(transfer.query().map(|query| (query, of_query(transfer, query))));
        }
        ProgramSpec::Wait(wait) => {
            templates.extend(wait.conditions.iter().map(|it| (&it.subject, of_condition(it.kind))));
        }
        ProgramSpec::Remote(remote) => {
            let texts = remote.settings.iter().filter_map(|(name, value)| Some((name, value.as_text()?)));
            templates.extend(texts.map(|(name, text)| (text, of_remote_setting(remote, name, text))));
        }
        ProgramSpec::Python { .. } | ProgramSpec::Sql(_) | ProgramSpec::Fake(_) | ProgramSpec::Control(_) => {
        }
    }
    templates
}

fn with_awkward_values(template: &Template) -> Vec<Segment> {
    let segment = |piece: &Piece| {
        let (origin, text) = match piece {
            Piece::Text(text) => return Segment::Text(text.clone()),
            Piece::Raw(_) => return Segment::Text("x".to_owned()),
            Piece::Variable(variable) if variable.is_data() => (Origin::Free, AWKWARD_VALUE.to_owned()),
            // A date is as awkward as its format, in which `%e` pads with a space.
            Piece::Variable(variable @ (Variable::Date(_) | Variable::Window(_))) => {
                (Origin::Berth, variable.to_string().replace("%e", " "))
            }
            Piece::Variable(_) => (Origin::Berth, "x".to_owned()),
        };
        let items = vec![text];
        Segment::Value(Value { variable: String::new(), items, shape: Shape::Single, origin, was_code: true })
    };
    template.pieces().iter().map(segment).collect()
}
