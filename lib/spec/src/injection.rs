//! Warns about data that is substituted into code: shell scripts, other inline scripts and SQL queries. The
//! interpreter parses the value, so whoever controls it can run commands.
//!
//! For example, `["sh", "-c", "echo ${params.name}"]` runs whatever a caller puts in `$(...)`. Once a job is
//! built, the parser calls `warnings`, which finds the templates that are code (`scripts`), picks the
//! variables that can hold arbitrary text (`is_unchecked`), and suggests another way to pass each
//! (`safe_form`). Code is recognized heuristically, from the command line syntax of well-known programs.

use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{
    ConditionKind, Count, FileContent, JobSpec, ParamKind, ProgramSpec, TaskFile, TaskSpec, Transfer,
};

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::limits::DIAGNOSTICS_MAX;
use crate::parse::Parsed;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Language {
    Shell,
    /// A shell on another host, which does not receive the task's environment.
    RemoteShell,
    /// Another scripting language.
    Other,
    Sql,
}

/// How many programs such as `ssh` are examined in one command. Each can claim all of the remaining arguments.
const PROGRAMS_MAX: usize = 8;
const SHELLS: [&str; 10] = ["sh", "bash", "dash", "ash", "ksh", "mksh", "zsh", "csh", "tcsh", "fish"];
/// Other interpreters, with the letters of their options that take code, and the extension of their scripts.
const INTERPRETERS: [(&str, &str, &str); 6] = [
    ("python", "c", "py"),
    ("perl", "eE", "pl"),
    ("ruby", "e", "rb"),
    ("node", "ep", "js"),
    ("php", "r", "php"),
    ("Rscript", "e", "R"),
];

/// A template that an interpreter runs.
struct Script<'a> {
    template: &'a Template,
    language: Language,
    /// The path of the field within its task.
    field: String,
}

/// Returns a warning for each variable in a script whose value can be arbitrary text.
pub(crate) fn warnings(parsed: &Parsed) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for task in &parsed.job.tasks {
        for script in scripts(task) {
            let mut reported = Vec::new();
            for variable in script.template.variables().filter(|used| is_unchecked(&parsed.job, task, used)) {
                if warnings.len() < DIAGNOSTICS_MAX && !reported.contains(&variable) {
                    reported.push(variable);
                    warnings.push(warning(parsed, task, &script, variable));
                }
            }
        }
    }
    warnings
}

/// Returns true if the value comes from outside the spec, and no type restricts it.
fn is_unchecked(job: &JobSpec, task: &TaskSpec, variable: &Variable) -> bool {
    let is_free = |name| {
        job.param(name).is_some_and(|param| {
            matches!(param.kind, ParamKind::Text | ParamKind::List | ParamKind::Json)
                && param.options.is_empty()
        })
    };

    if !variable.is_task_value() {
        return variable.param().map_or(variable.is_data(), is_free);
    }

    // `task.value` is as safe as the list that it comes from.
    match &task.count {
        Count::Param(name) => is_free(name),
        count => matches!(count, Count::LengthOf { .. }),
    }
}

fn scripts(task: &TaskSpec) -> Vec<Script<'_>> {
    let mut scripts = Vec::new();
    let mut add = |template, language, field: &str| {
        scripts.push(Script { template, language, field: field.to_owned() })
    };

    // The interpreter may be in a container's entrypoint and its code in the command, so the two are examined
    // as one command line. Only the command can contain variables.
    let mut words = task.container.entrypoint.clone().unwrap_or_default();
    match &task.program {
        ProgramSpec::Exec { command } | ProgramSpec::Container { command, .. } => {
            let first = words.len();
            words.extend(command.iter().map(Template::to_string));
            for (position, language) in inline_scripts(&words) {
                if let Some(index) = position.checked_sub(first)
                    && let Some(executor) = task.executor()
                {
                    add(&command[index], language, &format!("{}.command[{index}]", executor.as_str()));
                }
            }
        }
        ProgramSpec::Transfer(transfer) => {
            for (location, field) in [(&transfer.from, "transfer.from"), (&transfer.to, "transfer.to")] {
                if Transfer::is_command(&location.to_string()) {
                    add(location, Language::Shell, field);
                }
            }
            if let Some(query) = transfer.query() {
                add(query, Language::Sql, "transfer.rows.query");
            }
        }
        ProgramSpec::Wait(wait) => {
            for condition in
                wait.conditions.iter().filter(|condition| condition.kind == ConditionKind::Command)
            {
                add(&condition.subject, Language::Shell, "wait");
            }
        }
        ProgramSpec::Python { .. }
        | ProgramSpec::Remote(_)
        | ProgramSpec::Sql(_)
        | ProgramSpec::Fake(_)
        | ProgramSpec::Control(_) => {}
    }

    for file in &task.files {
        if let FileContent::Text(text) = &file.content
            && let Some(language) = file_language(file, &words)
        {
            add(text, language, &format!("files.{}", file.path));
        }
    }
    scripts
}

/// If `program` is an interpreter, returns its language and the letters of its options that take code.
fn interpreter(program: &str) -> Option<(Language, &'static str)> {
    let name = program.rsplit('/').next()?.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    if SHELLS.contains(&name) {
        return Some((Language::Shell, "c"));
    }
    INTERPRETERS.iter().find(|(known, ..)| *known == name).map(|(_, options, _)| (Language::Other, *options))
}

/// Returns the positions of the arguments that are code, in order.
pub(crate) fn inline_scripts(words: &[String]) -> Vec<(usize, Language)> {
    let mut scripts = interpreter_scripts(words);

    // In `rsync -e ssh`, the remaining arguments are not those of `ssh`.
    let programs = (0..words.len())
        .filter(|&position| position == 0 || !matches!(words[position - 1].as_str(), "-e" | "--rsh"))
        .filter_map(|position| Some((position, code_arguments(&words[position], &words[position + 1..])?)));
    for (position, (indexes, language)) in programs.take(PROGRAMS_MAX) {
        scripts.extend(indexes.into_iter().map(|index| (position + 1 + index, language)));
    }

    // If an argument was found twice, keep the remote shell, which needs different advice.
    scripts.sort_by_key(|(position, language)| (*position, *language != Language::RemoteShell));
    scripts.dedup_by_key(|(position, _)| *position);
    scripts
}

/// Returns the positions of the arguments that are code, as in `sh -ec CODE`. The interpreter need not come
/// first, because wrappers such as `env` and `timeout` can start it.
fn interpreter_scripts(words: &[String]) -> Vec<(usize, Language)> {
    let mut scripts = Vec::new();
    // The interpreter whose options are being read, and whether one of them announced code.
    let mut current = None;
    let mut expects_code = false;
    for (position, word) in words.iter().enumerate() {
        let Some((language, letters)) = current else {
            current = interpreter(word);
            continue;
        };

        // These options take a value, as in `bash -o pipefail` and `python -W error`.
        let before = words[position - 1].as_str();
        let is_option_value = before.starts_with(['-', '+']) && before.ends_with(['o', 'O', 'W', 'X']);
        if let Some(options) = word.strip_prefix(['-', '+']) {
            expects_code |= !options.starts_with('-') && options.contains(|letter| letters.contains(letter));
        } else if expects_code && !is_option_value {
            scripts.push((position, language));
            current = None;
            expects_code = false;
        } else if !is_option_value {
            // This is a script file, so the remaining options are its own.
            current = interpreter(word);
        }
    }

    scripts
}

/// Returns the indexes of the `arguments` that are code, for programs that take operands before their code.
/// Returns `None` for any other program.
fn code_arguments(program: &str, arguments: &[String]) -> Option<(Vec<usize>, Language)> {
    Some(match program.rsplit('/').next().unwrap_or_default() {
        name @ ("su" | "runuser") => {
            // `runuser -u USER -- PROGRAM` starts the program without a shell.
            let end = arguments.iter().position(|word| name == "runuser" && word == "--");
            let own = &arguments[..end.unwrap_or(arguments.len())];
            (option_values(own, "flmpP", 'c', &["--command", "--session-command"]), Language::Shell)
        }
        "flock" => {
            // The form is `flock [OPTIONS] FILE -c CODE`.
            let file = skip_options(arguments, 0, "wE", &["--timeout", "--wait", "--conflict-exit-code"]);
            let has_option = arguments.get(file + 1).is_some_and(|word| word == "-c" || word == "--command");
            let code = file + 2;
            let indexes = if has_option && code < arguments.len() { vec![code] } else { Vec::new() };
            (indexes, Language::Shell)
        }
        "ssh" => {
            // Options can also follow the host. The remaining arguments are joined into one script.
            let skip = |start: usize| skip_options(arguments, start, "BbcDEeFIiJLlmOoPpQRSWw", &[]);
            let host = skip(0);
            let script_start = skip(host + 1);
            ((script_start..arguments.len()).collect(), Language::RemoteShell)
        }
        "psql" => (option_values(arguments, "aAbeEHnqtwxXz01", 'c', &["--command"]), Language::Sql),
        "mysql" | "mariadb" => (option_values(arguments, "BEfHnNrstvX", 'e', &["--execute"]), Language::Sql),
        _ => return None,
    })
}

/// Returns the indexes of the arguments that contain a value of the option `short`, also named `long`. The
/// short form may follow the letters in `flags`, as in `-lc`.
fn option_values(arguments: &[String], flags: &str, short: char, long: &[&str]) -> Vec<usize> {
    let values = arguments.iter().enumerate().filter_map(|(index, word)| {
        let attached = match long.iter().find_map(|name| word.strip_prefix(*name)) {
            Some(rest) => rest,
            None => {
                word.strip_prefix('-')?.trim_start_matches(|c: char| flags.contains(c)).strip_prefix(short)?
            }
        };
        // A value that is not attached to its option is the next argument.
        Some(if attached.is_empty() { index + 1 } else { index })
    });
    values.filter(|index| *index < arguments.len()).collect()
}

/// Returns the index of the first operand from `index` on. The options in `short` and `long` take a value.
fn skip_options(arguments: &[String], mut index: usize, short: &str, long: &[&str]) -> usize {
    while let Some(word) = arguments.get(index).filter(|word| word.starts_with('-')) {
        let value_follows = if word.starts_with("--") {
            long.contains(&word.as_str())
        } else {
            // In `-vp 22` the value is the next argument, but in `-vp22` it is the rest of this one.
            word.find(|c: char| short.contains(c)) == Some(word.len() - 1)
        };
        index += 1 + usize::from(value_follows);
    }
    index
}

/// Returns the language of a file that is a script, judging by its first line, its name, its mode, and how the
/// command `words` uses it.
fn file_language(file: &TaskFile, words: &[String]) -> Option<Language> {
    let text = file.template().to_string();
    if text.starts_with("#!") {
        return script_language(&file.path, &text);
    }

    // Look for `PROGRAM FILE`, also within inline scripts. Options are dropped, so `bash -e ./run` matches.
    let words = words.iter().flat_map(|word| word.split([' ', '\n', ';', '&', '|', '<', '"', '\'']));
    let words: Vec<&str> = words.filter(|word| !word.is_empty() && !word.starts_with('-')).collect();
    let mut uses = words.windows(2).filter(|pair| pair[1].trim_start_matches("./") == file.path);
    let by_use = uses.find_map(|pair| match pair[0] {
        "." | "source" => Some(Language::Shell),
        program => Some(interpreter(program)?.0),
    });

    by_use.or_else(|| script_language(&file.path, &text)).or(file.executable.then_some(Language::Shell))
}

/// Returns the language that a file's first line or its name declares.
pub(crate) fn script_language(name: &str, text: &str) -> Option<Language> {
    if let Some(shebang) = text.lines().next().and_then(|line| line.strip_prefix("#!")) {
        let known = shebang.split_whitespace().find_map(interpreter);
        return Some(known.map_or(Language::Other, |(language, _)| language));
    }

    match name.rsplit_once('.')?.1 {
        "sh" | "bash" => Some(Language::Shell),
        "sql" => Some(Language::Sql),
        extension => INTERPRETERS.iter().any(|(.., known)| *known == extension).then_some(Language::Other),
    }
}

fn warning(parsed: &Parsed, task: &TaskSpec, script: &Script<'_>, variable: &Variable) -> Diagnostic {
    let text = format!("${{{variable}}}");
    let own_path = parsed.task_path(&task.name, &script.field);
    let is_generated = own_path.is_none();
    // The tasks for preconditions and postconditions are not in the source, so use the task that has them.
    let path = own_path.or_else(|| {
        let (parent, purpose) = task.name.rsplit_once('-')?;
        let field = if purpose.starts_with("ready") { "preconditions" } else { "postconditions" };
        parsed.task_path(parent, field)
    });

    let (what, effect) = match script.language {
        Language::Shell | Language::RemoteShell => {
            ("a shell script", "a value such as `$(command)` would run as a command")
        }
        Language::Other => ("a script", "a value that contains a quote could run as code"),
        Language::Sql => ("a SQL query", "a value that contains a quote could change the query"),
    };

    let message = format!("`{text}` is substituted into {what}");
    let mut diagnostic = parsed.diagnostic_at(Code::Injection, &path.unwrap_or_default(), message);
    diagnostic.span = parsed.source.find_from(diagnostic.span, &text).unwrap_or(diagnostic.span);
    diagnostic.why(effect).help(safe_form(&parsed.job, script.language, variable, is_generated))
}

/// Describes how to pass the value as data. A generated task has no `env` of its own.
fn safe_form(job: &JobSpec, language: Language, variable: &Variable, is_generated: bool) -> String {
    let read = |name: &str| match language {
        Language::Shell => format!("write `\"${name}\"` in the script"),
        Language::RemoteShell => format!("send `\"${name}\"` to the remote command's standard input"),
        Language::Other | Language::Sql => format!("read the environment variable `{name}` in the script"),
    };

    let param =
        job.params.iter().find(|param| matches!(variable, Variable::Param(name) if *name == param.name));
    match (language, param) {
        (Language::Sql, Some(_)) => "set the parameter's `type` to `integer`, `date` or `bool`".to_owned(),
        (Language::Sql, None) => "pass the value to a program that binds it as a query parameter".to_owned(),
        (_, Some(param)) => read(&param.env_name()),
        (_, None) => {
            let name = match variable {
                Variable::Output { key, .. } => format!("OUTPUT_{}", key.to_uppercase().replace('-', "_")),
                _ => "VALUE".to_owned(),
            };
            let add = if is_generated { "use a separate `wait` task with" } else { "add" };
            format!("{add} `env: {{ {name}: \"${{{variable}}}\" }}`, and {}", read(&name))
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::parse;

    /// Returns the suggestions for a task with these fields. `DATA` stands for `variable`.
    fn suggestions(fields: &str, variable: &str) -> Vec<String> {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: j\nevents: {{ names: [order] }}\n\
             params: {{ who: {{ default: x }}, n: {{ type: integer, default: 1 }} }}\ntasks:\n  \
             - {{ name: up, exec: {{ command: [x] }} }}\n  - {{ name: t, after: [up], {} }}\n",
            fields.replace("DATA", &format!("${{{variable}}}"))
        );
        let parsed =
            parse(text.as_bytes(), "job.yaml").unwrap_or_else(|report| panic!("{}", report.render(false)));
        assert!(parsed.warnings.iter().all(|warning| warning.span.line == 8), "{:?}", parsed.warnings);
        parsed.warnings.into_iter().filter_map(|warning| warning.help).collect()
    }

    #[test]
    fn warns_wherever_data_becomes_code() {
        for fields in [
            "exec: { command: [sh, -c, 'echo DATA DATA'] }",
            "exec: { command: [/bin/bash, -euo, pipefail, -c, 'echo DATA'] }",
            "exec: { command: [timeout, '5', env, bash, -lc, --, 'echo DATA'] }",
            "exec: { command: [su, app, -c, 'echo DATA'] }",
            "exec: { command: [su, '-', app, -c, 'echo DATA'] }",
            "exec: { command: [su, -l, app, -c, 'echo DATA'] }",
            "exec: { command: [su, -s, /bin/sh, app, -c, 'echo DATA'] }",
            "exec: { command: [su, app, -s, /bin/sh, -c, 'echo DATA'] }",
            "exec: { command: [runuser, -l, app, '--command=echo DATA'] }",
            "exec: { command: [runuser, -u, app, --, sh, -c, 'echo DATA'] }",
            "exec: { command: [flock, -w, '5', /lock, -c, 'echo DATA'] }",
            "exec: { command: [ssh, -p, '22', host, 'echo DATA'] }",
            "exec: { command: [ssh, host, sh, -c, 'echo DATA'] }",
            "exec: { command: [psql, db, -Atc, 'select DATA'] }",
            "exec: { command: [mysql, -u, app, db, -e, 'select DATA'] }",
            "exec: { command: [python3.12, -u, -c, 'print(\"DATA\")'] }",
            "container: { image: a, entrypoint: [sh, -c], command: ['echo DATA'] }",
            "exec: { command: [./run] }, files: { run: \"#!/bin/sh\\necho DATA\" }",
            "exec: { command: [sh, -c, 'cd . && sh ./run'] }, files: { run: 'echo DATA' }",
            "exec: { command: [make] }, files: { run.sh: 'echo DATA' }",
            "transfer: { from: 'pipe:cat DATA', to: /out }",
            "transfer: { from: 'pg://db/t', to: /out.csv, rows: { query: 'select DATA' } }",
            "wait: { command: 'test -e DATA' }",
            "exec: { command: [x] }, preconditions: { command: 'test -e DATA' }",
        ] {
            for variable in ["params.who", "params.events", "tasks.up.outputs.file[0]"] {
                assert_eq!(suggestions(fields, variable).len(), 1, "{fields}");
            }
            assert!(suggestions(fields, "params.n").is_empty(), "{fields}");
        }
    }

    #[test]
    fn accepts_data_outside_code() {
        for fields in [
            "exec: { command: [sh, -c, 'echo \"$1\"', sh, 'DATA'] }",
            "exec: { command: [sh, run.sh, -c, 'DATA'] }",
            "exec: { command: [grep, -c, 'DATA'] }",
            "exec: { command: [flock, /lock, grep, -c, 'DATA'] }",
            "exec: { command: [runuser, -u, app, --, grep, -c, 'DATA'] }",
            "exec: { command: [ssh, -i, 'DATA', host, uptime] }",
            "exec: { command: [rsync, -e, ssh, /in, 'DATA'] }",
            "exec: { command: [psql, -d, 'DATA', -c, 'select 1'] }",
            "exec: { command: [sh, -c, 'echo \"$A\"'] }, env: { A: 'DATA' }",
            "exec: { command: [python3, run.py, input] }, files: { input: 'DATA' }",
            "transfer: { from: '/in/DATA', to: /out/ }",
        ] {
            assert!(suggestions(fields, "params.who").is_empty(), "{fields}");
        }
    }

    #[test]
    fn shows_safe_form() {
        let script = "exec: { command: [sh, -c, 'echo DATA'] }";
        assert_eq!(suggestions(script, "params.events"), ["write `\"$BERTH_PARAM_EVENTS\"` in the script"]);
        assert_eq!(
            suggestions(&format!("for_each: '${{tasks.up.outputs.file}}', {script}"), "task.value"),
            ["add `env: { VALUE: \"${task.value}\" }`, and write `\"$VALUE\"` in the script"]
        );
        assert!(suggestions(&format!("for_each: [a, b], {script}"), "task.value").is_empty());
    }

    #[test]
    fn work_is_linear_in_the_length_of_a_command() {
        let words = vec!["ssh".to_owned(); 20_000];
        let program_and_host = 2;
        assert_eq!(super::inline_scripts(&words).len(), words.len() - program_and_host);
    }
}
