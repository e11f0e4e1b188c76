//! The well-known programs that take code in their arguments or their input.

use crate::{Dialect, Language, Syntax};

pub(super) struct Program {
    /// The names of the executable, without a version such as the `3.12` of `python3.12`.
    names: &'static [&'static str],
    /// The extension of its scripts, if it has one of its own.
    pub(super) extension: Option<&'static str>,
    pub(super) syntax: Syntax,
    pub(super) grammar: Grammar,
}

type Options = &'static [&'static str];

/// How a program's command line has the code. In each list of options, `code` are followed by code, `file` by the name of
/// a script, and `with_value` by something else.
#[derive(Clone, Copy)]
pub(super) enum Grammar {
    /// Options, and then the name of a script and its arguments. Without code or a script, it reads its input.
    Interpreter { code: Options, with_value: Options },
    /// Options and operands in any order. Short options can follow the letters in `flags`. Without code or a script, it
    /// reads its input, unless it is a wrapper.
    Options { code: Options, file: Options, flags: &'static str },
    /// Without an option for it, the code is the first operand.
    Operand { code: Options, file: Options, with_value: Options },
    /// All operands after the first are code. Without any, it reads its input.
    Database { code: Options, with_value: Options },
    /// All operands, except for a host, are joined into one script.
    Joined { has_host: bool, with_value: Options },
}

/// The programs that run a command which follows their options, numbers and assignments.
const WRAPPERS: &str = "builtin busybox command doas dumb-init env exec ionice nice nohup setsid sshpass stdbuf sudo time timeout tini xargs";
/// Those whose own arguments cannot be told from the name of a program.
const WRAPPERS_WITH_OPERANDS: &str = "chroot docker flock gosu kubectl podman runuser su-exec";

const SHELL: Syntax = Syntax::Shell { scope: 0 };
pub(super) const NESTED_SHELL: Syntax = code(Language::Shell, "the nested shell");
const SQL: Syntax = Syntax::Sql(Dialect::Unknown);
/// For clients that expand variables of their own within strings, or in whose strings a doubled quote is no escape.
const OTHER_SQL: Syntax = Syntax::Code { language: Language::Sql, runner: "the database" };

const fn code(language: Language, runner: &'static str) -> Syntax {
    Syntax::Code { language, runner }
}

const fn interpreter(
    names: Options,
    extension: &'static str,
    syntax: Syntax,
    code: Options,
    with_value: Options,
) -> Program {
    Program { names, extension: Some(extension), syntax, grammar: Grammar::Interpreter { code, with_value } }
}

const fn with_options(
    names: Options,
    syntax: Syntax,
    code: Options,
    file: Options,
    flags: &'static str,
) -> Program {
    Program { names, extension: None, syntax, grammar: Grammar::Options { code, file, flags } }
}

const fn with_grammar(names: Options, syntax: Syntax, grammar: Grammar) -> Program {
    Program { names, extension: None, syntax, grammar }
}

#[rustfmt::skip]
pub(super) static ALL: &[Program] = &[
    interpreter(&["sh", "bash", "dash", "ash", "ksh", "mksh", "zsh", "$SHELL", "$BASH"], "sh", SHELL, &["-c"], &["-o", "-O", "--rcfile"]),
    interpreter(&["csh", "tcsh", "fish"], "fish", code(Language::Shell, "the shell"), &["-c"], &[]),
    interpreter(&["pwsh", "powershell"], "ps1", Syntax::other_code("PowerShell"), &["-c", "-Command"], &["-ExecutionPolicy"]),
    interpreter(&["python", "pypy"], "py", Syntax::other_code("Python"), &["-c"], &["-W", "-X", "-m"]),
    interpreter(&["perl"], "pl", code(Language::Perl, "Perl"), &["-e", "-E"], &["-I"]),
    interpreter(&["ruby"], "rb", Syntax::other_code("Ruby"), &["-e"], &["-I", "-r"]),
    interpreter(&["node", "nodejs", "bun"], "js", Syntax::other_code("JavaScript"), &["-e", "-p", "--eval", "--print"], &["-r"]),
    interpreter(&["php"], "php", Syntax::other_code("PHP"), &["-r"], &["-d"]),
    interpreter(&["Rscript", "R"], "r", Syntax::other_code("R"), &["-e"], &[]),
    interpreter(&["lua", "luajit"], "lua", Syntax::other_code("Lua"), &["-e"], &["-l"]),
    interpreter(&["julia"], "jl", Syntax::other_code("Julia"), &["-e", "-E", "--eval"], &[]),
    interpreter(&["expect", "tclsh"], "tcl", Syntax::other_code("Tcl"), &["-c"], &[]),

    with_options(&["su", "runuser", "flock", "script"], NESTED_SHELL, &["-c", "--command", "--session-command"], &[], "flmpPq"),
    with_options(&["at", "batch", "crontab"], NESTED_SHELL, &[], &["-f"], ""),
    with_options(&["psql"], SQL, &["-c", "--command"], &["-f", "--file"], "aAbeEHnqtwxXz01"),
    with_options(&["mysql", "mariadb"], SQL, &["-e", "--execute"], &[], "BEfHnNrstvX"),
    with_options(&["sqlcmd"], OTHER_SQL, &["-Q", "-q"], &["-i"], ""),
    with_options(&["hive", "beeline", "spark-sql"], OTHER_SQL, &["-e"], &["-f"], ""),
    with_options(&["cqlsh", "trino"], SQL, &["-e", "--execute"], &["-f", "--file"], ""),
    with_options(&["clickhouse-client", "snowsql"], SQL, &["-q", "--query"], &["-f"], ""),
    with_options(&["mongosh", "mongo"], Syntax::other_code("JavaScript"), &["--eval"], &["-f", "--file"], ""),
    with_options(&["make", "gmake"], code(Language::Shell, "`make`"), &["--eval"], &["-f", "--file"], "sB"),

    with_grammar(&["sqlite", "duckdb"], SQL, Grammar::Database { code: &["-c", "-s", "-cmd"], with_value: &["-separator", "-newline", "-nullvalue", "-init"] }),
    with_grammar(&["awk", "gawk", "mawk", "nawk"], Syntax::other_code("`awk`"), Grammar::Operand { code: &["-e"], file: &["-f"], with_value: &["-F", "-v"] }),
    with_grammar(&["sed", "gsed"], code(Language::Sed, "`sed`"), Grammar::Operand { code: &["-e", "--expression"], file: &["-f", "--file"], with_value: &["-l"] }),
    with_grammar(&["jq"], Syntax::other_code("`jq`"), Grammar::Operand { code: &[], file: &["-f", "--from-file"], with_value: &[
        "--arg", "--arg", "--argjson", "--argjson", "--slurpfile", "--slurpfile", "--rawfile", "--rawfile", "--indent", "-L",
    ] }),

    with_grammar(&["ssh", "autossh"], code(Language::Shell, "the remote shell"), Grammar::Joined { has_host: true, with_value: &[
        "-B", "-b", "-c", "-D", "-E", "-e", "-F", "-I", "-i", "-J", "-L", "-l", "-m", "-O", "-o", "-P", "-p", "-Q", "-R", "-S", "-W", "-w",
    ] }),
    with_grammar(&["watch", "parallel"], NESTED_SHELL, Grammar::Joined { has_host: false, with_value: &["-n", "-j", "--jobs"] }),
];

fn base_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

pub(super) fn find(word: &str) -> Option<&'static Program> {
    let name = base_name(word).trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    ALL.iter().find(|program| program.names.contains(&name))
}

pub(super) fn is_wrapper(word: &str) -> bool {
    WRAPPERS.split(' ').any(|wrapper| wrapper == base_name(word)) || is_wrapper_with_operands(word)
}

pub(super) fn is_wrapper_with_operands(word: &str) -> bool {
    WRAPPERS_WITH_OPERANDS.split(' ').any(|wrapper| wrapper == base_name(word))
}

/// Returns true if a program can take code from its input.
pub(super) fn reads_code(word: &str) -> bool {
    find(word).is_some_and(|program| {
        matches!(program.grammar, Grammar::Interpreter { .. }) || [SQL, OTHER_SQL].contains(&program.syntax)
    })
}
