//! Replaces `${spec.dir}` in the strings of a parsed document (`docs/design/jobs.md#the-specs-directory`).
//!
//! The path is data, so it may contain any punctuation. The exception is a string that an interpreter runs, such as
//! the script of `sh -c`. A path is rejected there unless the interpreter would read all of it as literal text.

use std::path::Path;
use std::sync::Arc;

use berth_substitution::{Segment, Syntax, command};
use berth_types::job_spec::Transfer;

use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::quote;
use crate::limits::EXPANDED_BYTES_MAX;
use crate::reader::Reader;
use crate::shape::template::variable_span;
use crate::syntax::tree::{Entry, Node, Scalar, Value};

/// The variable that stands for the directory of the spec file.
pub const SPEC_DIR: &str = "${spec.dir}";

/// What reads a string of the document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Usage {
    Data,
    /// A location in which `*` is a wildcard.
    Location,
    Code(Language),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Language {
    Shell,
    /// A shell that another program starts, perhaps on another host.
    NestedShell,
    Other,
}

impl Language {
    /// Returns `None` for text that nothing parses.
    fn of(syntax: Syntax) -> Option<Language> {
        match syntax {
            Syntax::Verbatim => None,
            Syntax::Shell { .. } => Some(Language::Shell),
            Syntax::Words { .. } | Syntax::Code { language: berth_substitution::Language::Shell, .. } => {
                Some(Language::NestedShell)
            }
            _ => Some(Language::Other),
        }
    }
}

/// Returns the document with `dir` in place of the variable, or `None` after reporting an error.
pub(crate) fn expand(root: &Arc<Node>, dir: &Path, reader: &mut Reader<'_>) -> Option<Arc<Node>> {
    Expander { dir, bytes: root.bytes, reader }.expand(root, "", Usage::Data)
}

struct Expander<'a, 'source> {
    dir: &'a Path,
    /// The total size of the document's strings so far.
    bytes: u64,
    reader: &'a mut Reader<'source>,
}

impl Expander<'_, '_> {
    /// Expands a value of the field `key`.
    fn expand(&mut self, node: &Arc<Node>, key: &str, usage: Usage) -> Option<Arc<Node>> {
        let value = match &node.value {
            Value::Scalar(scalar) if !scalar.text.contains(SPEC_DIR) => return Some(Arc::clone(node)),
            Value::Scalar(scalar) => {
                Value::Scalar(Scalar { text: self.expand_text(node, &scalar.text, usage)?, plain: false })
            }
            Value::List(items) => {
                let items = items.iter().map(|item| self.expand(item, key, usage));
                Value::List(items.collect::<Option<_>>()?)
            }
            Value::Map(entries) => {
                let entries = entries.iter().map(|entry| {
                    Some(Entry { value: self.expand_field(node, key, entry, usage)?, ..entry.clone() })
                });
                Value::Map(entries.collect::<Option<_>>()?)
            }
        };
        Some(node.with_value(value))
    }

    /// Expands one entry of the map `parent`, which is the value of `parent_key`.
    fn expand_field(
        &mut self,
        parent: &Node,
        parent_key: &str,
        entry: &Entry,
        parent_usage: Usage,
    ) -> Option<Arc<Node>> {
        let Entry { key, value, .. } = entry;
        let usage = match (parent_key, key.as_str(), &value.value) {
            _ if matches!(parent_usage, Usage::Code(_)) => parent_usage,

            // Users choose the keys of these maps.
            ("env" | "params" | "labels", ..) => Usage::Data,
            ("files", name, _) => Usage::Code(file_language(name, value)),

            (_, "command" | "entrypoint", Value::List(words)) => {
                let entrypoint = if key == "command" { parent.get("entrypoint") } else { None };
                return Some(value.with_value(self.expand_command(entrypoint, words)?));
            }
            (_, "command", _) => Usage::Code(Language::Shell),
            ("python", "code", _) | ("remote", ..) | ("sql", "run", _) | (_, "query", _) => {
                Usage::Code(Language::Other)
            }
            (_, "from" | "to", Value::Scalar(location)) if Transfer::is_command(&location.text) => {
                Usage::Code(Language::Shell)
            }
            (_, "wait" | "preconditions" | "postconditions" | "events" | "inputs" | "outputs", _) => {
                Usage::Location
            }
            _ => parent_usage,
        };
        self.expand(value, key, usage)
    }

    /// Expands a command line. Its interpreter may be in a container's `entrypoint`.
    fn expand_command(&mut self, entrypoint: Option<&Arc<Node>>, words: &[Arc<Node>]) -> Option<Value> {
        let before = match entrypoint.map(|node| &node.value) {
            Some(Value::List(before)) => before.as_slice(),
            Some(Value::Scalar(_)) => entrypoint.map(std::slice::from_ref).unwrap_or_default(),
            Some(Value::Map(_)) | None => &[],
        };
        let line = Vec::from_iter(before.iter().chain(words).map(|word| text_of(word).to_owned()));

        // An unknown program may interpret a word that is more than a path or an option, as `watch` and `awk` do.
        let mut usages = vec![Usage::Code(Language::Other); line.len()];
        for (position, word) in line.iter().enumerate() {
            let follows_code_option = position > 0 && line[position - 1] == "-c";
            if !follows_code_option && is_plain(&word.replace(SPEC_DIR, ""), ":%${}[]") {
                usages[position] = Usage::Data;
            }
        }
        let arguments = Vec::from_iter(line.into_iter().map(|word| vec![Segment::Text(word)]));
        for (usage, syntax) in usages.iter_mut().zip(command::syntaxes(&[], &arguments)) {
            *usage = Language::of(syntax).map_or(*usage, Usage::Code);
        }

        let words =
            words.iter().zip(&usages[before.len()..]).map(|(word, usage)| self.expand(word, "", *usage));
        Some(Value::List(words.collect::<Option<_>>()?))
    }

    fn expand_text(&mut self, node: &Node, text: &str, usage: Usage) -> Option<String> {
        let pieces = split(text);
        if pieces.len() == 1 {
            return Some(text.to_owned());
        }

        let span = variable_span(self.reader, node.span, "spec.dir");
        self.bytes += (pieces.len() as u64 - 1) * self.dir.as_os_str().len() as u64;
        if self.bytes > EXPANDED_BYTES_MAX {
            let message = format!("the spec is too large once `{SPEC_DIR}` is replaced");
            return self.reader.reject(Diagnostic::new(Code::TooLarge, span, message));
        }

        match check(self.dir, &pieces, usage) {
            Ok(dir) => Some(pieces.join(dir)),
            Err(Obstacle { why, help }) => {
                let message =
                    format!("cannot replace `{SPEC_DIR}` with {}", quote(&self.dir.to_string_lossy()));
                self.reader.reject(Diagnostic::new(Code::IllegalValue, span, message).why(why).help(help))
            }
        }
    }
}

fn text_of(node: &Node) -> &str {
    node.scalar().map_or("", |scalar| &scalar.text)
}

/// Returns the language of an inline file. Even a file that is no script has a syntax that a path could break.
fn file_language(name: &str, file: &Node) -> Language {
    let content = file.get("text").map_or(file, Arc::as_ref);
    let by_default = if name.contains('.') { Language::Other } else { Language::Shell };
    Language::of(Syntax::of_file(name, text_of(content), false, &command::Scripts::default(), 0))
        .unwrap_or(by_default)
}

/// Returns the text around each occurrence of the variable. `$${spec.dir}` is not one.
fn split(text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(SPEC_DIR).filter(|(at, _)| !text[..*at].ends_with('$')) {
        pieces.push(&text[start..at]);
        start = at + SPEC_DIR.len();
    }
    pieces.push(&text[start..]);
    pieces
}

/// The reason why a path cannot be inserted into a string.
struct Obstacle {
    why: &'static str,
    help: &'static str,
}

/// Returns the path as text, if it keeps its meaning between these pieces of a string.
fn check<'a>(dir: &'a Path, pieces: &[&str], usage: Usage) -> Result<&'a str, Obstacle> {
    let unusable = |why| Obstacle { why, help: "rename the directory, or upload it with `--upload`" };
    let Some(path) = dir.to_str().filter(|path| dir.is_absolute() && !path.contains(char::is_control)) else {
        return Err(unusable("the path must be absolute, and be printable UTF-8"));
    };
    if path.contains("${") || path.ends_with('$') {
        return Err(unusable("a part of the path would be read as a variable"));
    }

    let is_literal = match usage {
        Usage::Location if path.contains('*') => {
            return Err(unusable("the `*` in the path would be read as a wildcard"));
        }
        Usage::Data | Usage::Location => true,
        Usage::Code(Language::Shell) => is_plain(path, "") || is_quoted_in_shell(path, pieces),
        // The local command line and the remote one would each have to quote the path.
        Usage::Code(Language::NestedShell) => is_plain(path, ""),
        Usage::Code(Language::Other) => is_plain(path, " "),
    };
    if !is_literal {
        return Err(Obstacle {
            why: "this text is interpreted, and the path's spaces or punctuation would become part of its syntax",
            help: "add `env: { DIR: \"${spec.dir}\" }` and read that variable, as in `\"$DIR\"`; or rename the directory",
        });
    }
    Ok(path)
}

/// Returns true if the path has only characters that mean nothing to an interpreter, and those in `extra`.
fn is_plain(path: &str, extra: &str) -> bool {
    path.chars().all(|c| c.is_alphanumeric() || "/._-+=@~,".contains(c) || extra.contains(c))
}

/// Returns true if each gap between the pieces of a shell script starts a quoted word that protects the whole path.
///
/// A script can pass a quoted word on to another shell, so even there, the path cannot have a shell's operators.
fn is_quoted_in_shell(path: &str, pieces: &[&str]) -> bool {
    let mut open_quote = "";
    for piece in &pieces[..pieces.len() - 1] {
        // The quote that is open here is the one that completes the script.
        let completes = |quote: &&str| shlex::split(&format!("{open_quote}{piece}{quote}")).is_some();
        open_quote = ["", "\"", "'"].into_iter().find(completes).unwrap_or_default();

        let protected = match open_quote {
            "\"" => " '",
            "'" => " ",
            _ => return false,
        };
        let starts_word = piece.strip_suffix(open_quote).is_some_and(|before| !before.ends_with('\\'));
        if !starts_word || !is_plain(path, protected) {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use berth_types::job_spec::ProgramSpec;

    use super::*;
    use crate::{Parsed, parse_in};

    const PUNCTUATED: [&str; 12] = [
        "/a b",
        "/Ann O'Neil",
        "/x (copy) & [old]",
        "/a: b #c",
        "/{a,b}",
        "/a\"; echo ran; \"",
        "/a'; echo ran; '",
        "/a; echo ran",
        "/$(echo ran)",
        "/`echo ran`",
        "/a\\b",
        "/$HOME",
    ];

    fn parse_task(fields: &str, dir: &str) -> Result<Parsed, String> {
        let text = format!("apiVersion: berth/v1\nkind: Job\nname: j\ntasks:\n  - {{ name: t, {fields} }}\n");
        parse_in(text.as_bytes(), "job.yaml", Path::new(dir)).map_err(|report| report.render(false))
    }

    /// Runs a command as a task would, and returns its output.
    fn run(command: &[&str], dir: &str) -> Result<String, String> {
        let parsed = parse_task(&format!("exec: {{ command: {} }}", serde_json::json!(command)), dir)?;
        let ProgramSpec::Exec { command } = &parsed.job.tasks[0].program else { panic!() };
        let words = Vec::from_iter(command.iter().map(|word| word.to_literal().unwrap()));
        Ok(String::from_utf8(Command::new(&words[0]).args(&words[1..]).output().unwrap().stdout).unwrap())
    }

    #[test]
    fn an_argument_can_be_any_path() {
        for dir in PUNCTUATED {
            assert_eq!(
                run(&["printf", "%s|", "${spec.dir}/x", "$${spec.dir}"], dir),
                Ok(format!("{dir}/x|${{spec.dir}}|"))
            );
            assert_eq!(run(&["sh", "-c", r#"printf %s "$0""#, "${spec.dir}"], dir).as_deref(), Ok(dir));
            parse_task("env: { code: '${spec.dir}', command: '${spec.dir}' }, fake: {}", dir).unwrap();
        }
    }

    #[test]
    fn a_shell_reads_the_exact_path_or_the_spec_is_rejected() {
        for (script, accepted) in [
            ("printf %s ${spec.dir}", 0),
            (r#"printf %s "${spec.dir}""#, 2),
            ("printf %s '${spec.dir}'", 1),
            (r#"printf %s ""${spec.dir}"""#, 0),
            ("# Ann's\n: \"${spec.dir}\" \\\"; printf %s \"${spec.dir}\"", 2),
            (r#"a=$(true); printf %s "${spec.dir}""#, 2),
            (r#"printf %s "$(printf %s ${spec.dir})""#, 0),
            ("trap 'printf %s ${spec.dir}' EXIT", 0),
            (r#"sh -c "printf %s ${spec.dir}""#, 0),
            ("cat <<END\n${spec.dir}\nEND", 0),
        ] {
            assert_eq!(run(&["sh", "-c", script], "/plain").unwrap().trim_end(), "/plain");

            let outputs = PUNCTUATED.map(|dir| (dir, run(&["sh", "-c", script], dir)));
            for (dir, output) in &outputs {
                match output {
                    Ok(printed) => assert_eq!(printed, dir, "{script}"),
                    Err(report) => assert!(report.contains("add `env:"), "{report}"),
                }
            }
            assert_eq!(outputs.iter().filter(|(_, output)| output.is_ok()).count(), accepted, "{script}");
        }
    }

    #[test]
    fn every_kind_of_code_is_protected() {
        for fields in [
            "exec: { command: [env, python3, -c, 'open(\"${spec.dir}\")'] }",
            "exec: { command: [ssh, host, ls, '${spec.dir}'] }",
            "exec: { command: [watch, 'ls ${spec.dir}'] }",
            "container: { image: a, command: [-c, '${spec.dir}/run'] }",
            "container: { image: a, entrypoint: [sh, -c], command: ['ls ${spec.dir}'] }",
            "container: { image: a, entrypoint: [sh, -c, 'ls ${spec.dir}'] }",
            "files: { run: 'ls ${spec.dir}' }, fake: {}",
            "python: { code: 'open(\"${spec.dir}\")' }",
            "sql: { connection: db, run: ['COPY t FROM ''${spec.dir}'''] }",
            "transfer: { from: 'pipe:cat ${spec.dir}', to: /out }",
            "wait: { command: 'test -e ${spec.dir}' }",
            "postconditions: [{ command: 'test -e ${spec.dir}' }], fake: {}",
        ] {
            parse_task(fields, "/plain").unwrap();
            let report = parse_task(fields, "/a'\"; echo ran").unwrap_err();
            assert!(report.contains("this text is interpreted"), "{fields}: {report}");
        }
    }

    #[test]
    fn a_path_never_becomes_a_variable_or_a_pattern() {
        for dir in ["/a${run.id}", "/a$", "/a\nb", "relative", "/a*"] {
            assert!(parse_task("wait: '${spec.dir}/x'", dir).unwrap_err().contains("rename the directory"));
            parse_task("wait: /x", dir).unwrap();
        }
    }

    #[test]
    fn expansion_is_bounded() {
        let fields = format!("env: {{ A: '{}' }}, fake: {{}}", SPEC_DIR.repeat(5_000));
        assert!(parse_task(&fields, &"/a".repeat(1_000)).unwrap_err().contains("too large once"));
    }
}
