//! Finds the arguments and the input that the programs of a command line take for code.

use super::programs::{self, Grammar, Program};
use crate::draft::HOLE;
use crate::{Language, Syntax};

/// How many programs are examined in one command. Each can claim all of the remaining arguments.
const PROGRAMS_MAX: usize = 8;

/// What the programs of a command line do with their arguments and their input.
#[derive(Debug)]
pub(crate) struct Usage {
    /// The syntax of each word.
    pub(crate) words: Vec<Syntax>,
    /// Set if the standard input is code.
    pub(crate) input: Option<Syntax>,
    /// The positions of the words that name scripts.
    pub(crate) scripts: Vec<(usize, Syntax)>,
    /// The positions of the host and the command of `ssh`, which must not turn into options such as `-oProxyCommand`.
    pub(crate) operands: Vec<usize>,
}

/// Finds the code in a command line. Its words have a [`HOLE`] for each value. Besides the first word, the one at
/// `command_start` can name a program, because an image's entrypoint often runs its arguments.
pub(crate) fn analyze(words: &[String], command_start: usize) -> Usage {
    let mut usage = Usage {
        words: vec![Syntax::Verbatim; words.len()],
        input: None,
        scripts: Vec::new(),
        operands: Vec::new(),
    };
    let mut wrapper: Option<&str> = None;
    let mut examined = 0;

    for (position, word) in words.iter().enumerate() {
        if usage.words[position] != Syntax::Verbatim || examined == PROGRAMS_MAX {
            continue;
        }

        // In `rsync -e ssh`, the remaining arguments are not those of `ssh`.
        let before = position.checked_sub(1).map_or("", |before| words[before].as_str());
        let is_program = position == 0
            || position == command_start
            || matches!(before, "--" | "-exec" | "-execdir")
            || (wrapper.is_some() && !matches!(before, "-e" | "--rsh"));
        if is_program && programs::is_wrapper(word) {
            wrapper = Some(word);
        } else if is_program {
            wrapper = wrapper.filter(|wrapper| may_belong_to(wrapper, before, word));
        }

        let Some(program) = programs::find(word) else { continue };
        if is_program || matches!(program.grammar, Grammar::Interpreter { .. }) {
            examined += 1;
            examine(program, words, position + 1, is_program, &mut usage);
        }
    }

    // Without a command, these options start a shell.
    if wrapper == Some("sudo")
        && words.iter().any(|word| matches!(word.as_str(), "-i" | "-s" | "-iu" | "-su"))
    {
        usage.input = Some(programs::NESTED_SHELL);
    }

    // `xargs -I{}` writes its input into the code that has the placeholder.
    if words.iter().any(|word| word == "xargs") {
        let mut code = words.iter().zip(&usage.words).filter(|(_, syntax)| **syntax != Syntax::Verbatim);
        usage.input = code.find(|(word, _)| word.contains("{}")).map(|(_, syntax)| *syntax);
    }
    usage
}

/// Returns true if a word may be one of a wrapper's own arguments, so that its command is still to come.
fn may_belong_to(wrapper: &str, before: &str, word: &str) -> bool {
    let is_name =
        word.starts_with(|c: char| c.is_alphabetic() || c == '.' || c == '/') && !word.contains('=');
    let is_own = !is_name || before.starts_with('-') || programs::is_wrapper_with_operands(wrapper);
    is_own && programs::find(word).is_none()
}

/// Marks the code among the arguments of a program, which start at `start`. Unless `is_program`, the word may be only an
/// argument itself, and counts only with an option such as `-c`.
fn examine(program: &Program, words: &[String], start: usize, is_program: bool, usage: &mut Usage) {
    let arguments = &words[start..];
    let syntax = program.syntax;
    let mut mark = |index: usize, syntax: Syntax| {
        if let Some(word) = usage.words.get_mut(start + index) {
            *word = syntax;
        }
    };

    match program.grammar {
        Grammar::Interpreter { code, with_value } => match find_script(arguments, code, with_value) {
            Script::Inline(indexes) => {
                indexes.into_iter().for_each(|index| mark(index, syntax_at(syntax, &arguments[index])))
            }
            Script::File(index) => usage.scripts.push((start + index, syntax)),
            Script::Input if is_program => usage.input = Some(syntax),
            Script::Input | Script::None => {}
        },
        Grammar::Options { code, file, flags } => {
            let inline = option_values(arguments, code, flags);
            let files = option_values(arguments, file, flags);
            if inline.is_empty() && files.is_empty() && !programs::is_wrapper(&words[start - 1]) {
                usage.input = Some(syntax);
            }
            inline.into_iter().for_each(|index| mark(index, syntax_at(syntax, &arguments[index])));
            usage.scripts.extend(files.into_iter().map(|index| (start + index, syntax)));
        }
        Grammar::Operand { code, file, with_value } => {
            let inline = option_values(arguments, code, "nEirsuz");
            let files = option_values(arguments, file, "nEirsuz");
            if inline.is_empty() && files.is_empty() {
                mark(skip_options(arguments, 0, with_value), syntax);
            }
            inline.into_iter().for_each(|index| mark(index, syntax));
            usage.scripts.extend(files.into_iter().map(|index| (start + index, syntax)));
        }
        Grammar::Database { code, with_value } => {
            let statements = find_statements(arguments, code, with_value);
            if statements.iter().all(|index| arguments[index - 1] == "-cmd") {
                usage.input = Some(syntax);
            }
            statements.into_iter().for_each(|index| mark(index, syntax));
        }
        Grammar::Joined { has_host, with_value } => {
            let mut first = skip_options(arguments, 0, with_value);
            if has_host {
                let host = first;
                first = skip_options(arguments, host + 1, with_value);
                usage.operands.extend([start + host, start + first]);
            }

            // After `:::`, the words are the inputs of `parallel`, which it quotes.
            let script = arguments.get(first..).unwrap_or_default();
            let script =
                &script[..script.iter().position(|word| word.starts_with(":::")).unwrap_or(script.len())];
            let Syntax::Code { runner, .. } = syntax else { return };
            let each = if script.len() == 1 { syntax } else { Syntax::Words { runner } };
            (first..first + script.len()).for_each(|index| mark(index, each));

            let remote =
                Vec::from_iter(script.iter().flat_map(|word| word.split_whitespace()).map(str::to_owned));
            let runs_input = remote.is_empty() || remote.iter().any(|word| programs::reads_code(word));
            usage.input = (has_host && runs_input).then_some(syntax);
        }
    }
}

/// Returns the syntax of an argument that is code, or has it after its option, as in `--command=CODE`. There is no room
/// for escapes before such code.
fn syntax_at(syntax: Syntax, argument: &str) -> Syntax {
    match syntax {
        Syntax::Shell { .. } if argument.starts_with('-') => {
            Syntax::Code { language: Language::Shell, runner: "the shell" }
        }
        Syntax::Sql(_)
            if argument.starts_with("--")
                && argument.split_whitespace().next().is_some_and(|word| word.contains('=')) =>
        {
            Syntax::other_code("the database")
        }
        other => other,
    }
}

/// Where an interpreter gets its code.
enum Script {
    /// From the arguments at these indexes.
    Inline(Vec<usize>),
    File(usize),
    Input,
    None,
}

/// Reads an interpreter's options. Those in `code` are followed by code, and those in `with_value` by something else.
fn find_script(arguments: &[String], code: &[&str], with_value: &[&str]) -> Script {
    let mut inline = Vec::new();
    let mut expects_code = false;
    let mut reads_input = false;
    let mut arguments = arguments.iter().enumerate();

    while let Some((index, word)) = arguments.next() {
        // A shell's `-c` is a flag, and its script the first operand. An option can end a cluster, as in `-euo`.
        let is_option = word.starts_with(['-', '+']) && !word.contains([' ', HOLE]);
        let ends_with = |options: &[&str]| options.iter().any(|option| is_or_ends_with(word, option));

        if matches!(word.as_str(), "-" | "/dev/stdin") && inline.is_empty() {
            return Script::Input;
        } else if is_option {
            let is_cluster =
                !word.starts_with("--") && word.len() <= 5 && word[1..].chars().all(char::is_alphanumeric);
            expects_code |= ends_with(code) || (is_cluster && code.contains(&"-c") && word.contains('c'));
            reads_input |= word == "-s";
            if word == "-m" && with_value.contains(&"-m") {
                return Script::None;
            }
            if ends_with(with_value) {
                arguments.next();
            }
        } else if expects_code || code.iter().any(|option| word.starts_with(option)) {
            // Perl and Ruby take several `-e`.
            inline.push(index);
            expects_code = false;
            if code.contains(&"-c") {
                break;
            }
        } else if !inline.is_empty() {
            break;
        } else {
            return if reads_input { Script::Input } else { Script::File(index) };
        }
    }

    if inline.is_empty() { Script::Input } else { Script::Inline(inline) }
}

/// Returns the indexes of the arguments that follow one of the options in `code`, and of all operands but the first.
fn find_statements(arguments: &[String], code: &[&str], with_value: &[&str]) -> Vec<usize> {
    let mut statements = Vec::new();
    let mut has_database = false;
    let mut before = "";

    for (index, word) in arguments.iter().enumerate() {
        let is_operand = !word.starts_with('-') && !with_value.contains(&before);
        if code.contains(&before) || (is_operand && has_database) {
            statements.push(index);
        } else {
            has_database |= is_operand;
        }
        before = word;
    }
    statements
}

/// Returns true if `word` is the option, or a cluster of short options that ends with it.
fn is_or_ends_with(word: &str, option: &str) -> bool {
    let is_short = option.len() == 2 && !word.starts_with("--");
    word == option || (is_short && word.len() <= 6 && word.ends_with(&option[1..]))
}

/// Returns the indexes of the arguments that have a value of one of these options. A short one may follow the letters in
/// `flags`, as in `-lc`.
fn option_values(arguments: &[String], options: &[&str], flags: &str) -> Vec<usize> {
    let mut indexes = Vec::new();
    for (index, word) in arguments.iter().enumerate() {
        let short = word.strip_prefix('-').map(|letters| letters.trim_start_matches(|c| flags.contains(c)));
        let attached = options.iter().find_map(|option| match option.strip_prefix("--") {
            Some(_) => word.strip_prefix(option).filter(|rest| rest.is_empty() || rest.starts_with('=')),
            None => short?.strip_prefix(&option[1..]),
        });

        match attached {
            Some("") if index + 1 < arguments.len() => indexes.push(index + 1),
            Some("") | None => {}
            Some(_) => indexes.push(index),
        }
    }
    indexes
}

/// Returns the index of the first operand from `index` on. An option in `with_value` takes a value, and one that is listed
/// twice takes two.
fn skip_options(arguments: &[String], mut index: usize, with_value: &[&str]) -> usize {
    while let Some(word) = arguments.get(index).filter(|word| word.starts_with('-')) {
        index += 1 + with_value.iter().filter(|option| is_or_ends_with(word, option)).count();
    }
    index
}
