//! Finds what a shell script expects of its surroundings: variables, a working directory, and processes that
//! outlive it. This is a scan of POSIX shell syntax, not a full parser, and it does not look into the programs
//! that the script starts.
//!
//! The job importers use it to warn about commands that would behave differently as tasks. One pass splits
//! the text into a flat list of simple commands, recursing into substitutions and `sh -c` scripts. Control
//! flow is ignored. Along the way it tracks which variables are set, and a variable that is read while unset
//! is *inherited* from the environment:
//!
//! ```text
//! script:    A=1; cp "$A/x" $B > log
//! commands:  [A=1], and [cp, $/x, $] with the output `log`
//! inherited: B
//! ```

use std::collections::BTreeSet;
use std::iter::{self, Peekable};
use std::mem;
use std::str::Chars;

use super::draft::{UNSET, Unsupported};

/// Words that can precede a command's program.
const KEYWORDS: [&str; 12] =
    ["!", "{", "}", "if", "then", "elif", "else", "fi", "while", "until", "do", "done"];
/// Programs whose `-c` option takes a script.
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "su", "runuser", "flock"];
/// Variables that the shell or the sandbox sets.
#[rustfmt::skip]
const PROVIDED: [&str; 17] = [
    "_", "EUID", "FUNCNAME", "HOSTNAME", "IFS", "LINENO", "OLDPWD", "OPTARG", "OPTIND", "PATH", "PIPESTATUS",
    "PPID", "PWD", "RANDOM", "REPLY", "SECONDS", "TMPDIR",
];
/// Commands that take the names of the variables that they set.
const SETTERS: [&str; 6] = ["for", "read", "local", "declare", "getopts", "mapfile"];
/// Commands that set a variable only if its name is followed by a value.
const EXPORTERS: [&str; 3] = ["export", "readonly", "typeset"];
/// Programs whose operands are all paths.
const FILE_PROGRAMS: [&str; 13] =
    [".", "source", "cat", "cd", "cp", "du", "gzip", "ls", "mkdir", "mv", "rm", "rmdir", "touch"];
#[rustfmt::skip]
const FILE_EXTENSIONS: [&str; 20] = [
    "conf", "csv", "dat", "gz", "jar", "js", "json", "log", "out", "php", "pl", "py", "R", "rb", "sh", "sql", "tar",
    "txt", "yaml", "yml",
];
/// Maximum nesting of expansions and inner scripts that is scanned.
const DEPTH_MAX: usize = 8;
const HOME: &str =
    "a task's home is its own empty working directory; use an absolute path, or set it in `env`";

#[derive(Debug, Default)]
pub(super) struct Script {
    /// The simple commands, in the order in which they run.
    pub(super) commands: Vec<Command>,
    /// The variables that are read without a default value before the script sets them.
    pub(super) inherited: BTreeSet<String>,
    /// The variables that are set at the current position of the scan.
    assigned: BTreeSet<String>,
    has_background_command: bool,
}

/// Whether a script is inside `$(...)` or backquotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Context {
    Plain,
    Substitution,
}

/// A here-document, whose body starts on the line after its redirection.
#[derive(Debug)]
struct HereDocument {
    delimiter: String,
    strips_tabs: bool,
    /// True if the delimiter is quoted, so that nothing in the body is expanded.
    is_literal: bool,
    /// True if the body is the input of a shell.
    is_script: bool,
}

impl HereDocument {
    /// Consumes the body and the delimiter. Without a delimiter this consumes nothing, because the `<<` was
    /// probably a shift, as in `(( a << 2 ))`.
    fn take_body(&self, chars: &mut Peekable<Chars<'_>>) -> Option<String> {
        let mut rest = chars.clone();
        let mut body = String::new();
        while rest.peek().is_some() {
            let line: String = rest.by_ref().take_while(|c| *c != '\n').collect();
            let line = if self.strips_tabs { line.trim_start_matches('\t') } else { line.as_str() };
            if line == self.delimiter {
                *chars = rest;
                return Some(body);
            }
            body.extend([line, "\n"]);
        }
        None
    }
}

/// A simple command. Quotes are removed from its words, and each expansion is reduced to `$`.
#[derive(Debug, Default)]
pub(super) struct Command {
    pub(super) words: Vec<String>,
    /// The files that its redirections read.
    pub(super) inputs: Vec<String>,
    /// The files that its redirections write.
    pub(super) outputs: Vec<String>,
    /// True if the command is inside `$(...)` or backquotes.
    pub(super) is_substitution: bool,
}

impl Command {
    /// The program and its arguments, without leading keywords and assignments.
    pub(super) fn argv(&self) -> &[String] {
        let is_prefix = |word: &&String| KEYWORDS.contains(&word.as_str()) || assigned_name(word).is_some();
        let prefix_len = self.words.iter().take_while(is_prefix).count();
        &self.words[prefix_len..]
    }

    /// The file name of the program.
    pub(super) fn program(&self) -> &str {
        self.argv().first().map_or("", |word| file_name(word))
    }

    /// The script that the command passes to a shell with `-c`.
    pub(super) fn inner_script(&self) -> Option<&str> {
        let mut words = self.words.iter().skip_while(|word| !SHELLS.contains(&file_name(word)));
        words.find(|word| ["-c", "-lc", "-ec"].contains(&word.as_str()))?;
        words.next().map(String::as_str)
    }

    /// The variables that the program, such as `export` or `read`, sets for the commands that follow.
    fn declared_names(&self) -> impl Iterator<Item = &str> {
        let is_setter = SETTERS.contains(&self.program());
        let is_exporter = EXPORTERS.contains(&self.program());
        let operands = self.argv().iter().skip(1).map(String::as_str);
        let operands = operands.take_while(move |word| (is_setter || is_exporter) && *word != "in");

        // A setter also takes bare names, as in `read a b`.
        operands.filter_map(move |word| match assigned_name(word) {
            None if is_setter => Some(word),
            name => name,
        })
    }

    /// Returns true for a `cd` without a directory, which changes to `$HOME`.
    fn changes_to_home(&self) -> bool {
        self.program() == "cd" && self.argv().iter().skip(1).all(|word| word.starts_with('-') && word != "-")
    }

    /// Returns the first relative path that the command appears to use.
    fn relative_path(&self) -> Option<&str> {
        let program = self.program();
        let is_relative = |path: &&str| !path.is_empty() && !path.starts_with(['/', '$']);
        let argv = self.argv();

        // First look at the words that are known to be paths. For `find`, that is only the first operand.
        let operands = argv.iter().skip(1).filter(|word| !word.starts_with('-'));
        let path_count = match program {
            _ if FILE_PROGRAMS.contains(&program) => argv.len(),
            "find" => 1,
            _ => 0,
        };
        let paths = operands.take(path_count).chain(&self.inputs).chain(&self.outputs);
        if let Some(path) = paths.map(String::as_str).find(is_relative) {
            return Some(path);
        }

        // The arguments of these programs are text or patterns, even if they look like paths.
        if ["echo", "printf", "sed", "awk", "expr", "date", "find"].contains(&program) {
            return None;
        }

        // The command `.` is not the current directory.
        let words = if program == "." { &argv[1..] } else { argv };
        let values = words.iter().filter_map(|word| word.rsplit('=').next());
        values.filter(|value| looks_like_path(value)).find(is_relative)
    }
}

impl Script {
    pub(super) fn scan(text: &str) -> Script {
        let mut script = Script::default();
        script.scan_nested(text, 0, Context::Plain);
        script
    }

    /// Reports the variables that the script reads before it sets them, and that the task does not set.
    pub(super) fn unset_variables(&self, is_set: impl Fn(&str) -> bool) -> Vec<Unsupported> {
        let is_provided = |name: &str| PROVIDED.contains(&name) || name.starts_with("BASH");
        let unset =
            self.inherited.iter().map(String::as_str).filter(|name| !is_provided(name) && !is_set(name));
        unset.map(|name| Unsupported::new(name, if name == "HOME" { HOME } else { UNSET })).collect()
    }

    /// The first path that is relative to the directory in which the script starts.
    pub(super) fn relative_path(&self) -> Option<&str> {
        for command in &self.commands {
            let path = command.relative_path();
            if path.is_some() || command.program() == "cd" {
                return path;
            }
        }
        None
    }

    /// Returns true if the script starts a command with `&` and does not wait for it.
    pub(super) fn leaves_processes(&self) -> bool {
        self.has_background_command && !self.commands.iter().any(|command| command.program() == "wait")
    }

    /// Records that the script reads a variable.
    fn read(&mut self, name: &str) {
        if is_name(name) && !self.assigned.contains(name) {
            self.inherited.insert(name.to_owned());
        }
    }

    /// Scans a script that runs in its own shell, so that its assignments end with it.
    fn scan_nested(&mut self, text: &str, depth: usize, context: Context) {
        if depth > DEPTH_MAX {
            return;
        }

        let outer = self.assigned.clone();
        let mut chars = text.chars().peekable();
        let mut documents = Vec::new();

        while chars.peek().is_some() {
            let command = self.scan_command(&mut chars, &mut documents, depth);
            if let Some(script) = command.inner_script() {
                // The inner shell also has the variables of `A=1 sh -c ...` and `env A=1 sh -c ...`.
                let before = self.assigned.clone();
                let leading = command.words.iter().take_while(|word| word.as_str() != script);
                self.assigned.extend(leading.filter_map(|word| assigned_name(word)).map(str::to_owned));
                self.scan_nested(script, depth + 1, context);
                self.assigned = before;
            }

            if command.changes_to_home() {
                self.read("HOME");
            }
            self.assigned.extend(command.declared_names().map(str::to_owned));
            self.commands.push(Command { is_substitution: context == Context::Substitution, ..command });
        }

        self.assigned = outer;
    }

    /// Consumes one simple command and the operator that ends it. At the end of a line, this also consumes
    /// the bodies of that line's `documents`.
    fn scan_command(
        &mut self,
        chars: &mut Peekable<Chars<'_>>,
        documents: &mut Vec<HereDocument>,
        depth: usize,
    ) -> Command {
        let mut command = Command::default();
        let mut redirection = String::new();
        let mut prefix_names = Vec::new();

        while let Some(&next) = chars.peek() {
            if !is_separator(next) && next != '#' {
                let has_quotes = chars.clone().take_while(|c| !is_separator(*c)).any(|c| "'\"\\".contains(c));
                let word = self.scan_word(chars, depth);
                let is_descriptor = word.chars().all(|c| c.is_ascii_digit() || c == '-');

                match mem::take(&mut redirection).as_str() {
                    // The `2` of `2> file` belongs to the redirection that follows.
                    "" if is_descriptor && matches!(chars.peek(), Some('<' | '>')) => {}
                    "" => {
                        command.words.push(word);
                        self.track_prefix(&command, &mut prefix_names);
                    }
                    operator @ ("<<" | "<<-") => documents.push(HereDocument {
                        delimiter: word,
                        strips_tabs: operator == "<<-",
                        is_literal: has_quotes,
                        is_script: command.words.iter().any(|word| SHELLS.contains(&file_name(word))),
                    }),
                    // Neither a here-string nor the `1` of `2>&1` names a file.
                    operator if operator == "<<<" || is_descriptor => {}
                    "<" => command.inputs.push(word),
                    _ => command.outputs.push(word),
                }
                continue;
            }

            chars.next();
            match next {
                '#' => drop(take_while(chars, |c| c != '\n')),
                '<' | '>' => redirection = take_redirection(chars, next),
                // `&>` is a redirection, and does not start a background command.
                '&' if chars.peek() == Some(&'>') => {}
                '&' | '|' => {
                    let is_single = chars.next_if(|c| "&|".contains(*c)).is_none();
                    self.has_background_command |= next == '&' && is_single;
                    break;
                }
                '\n' => {
                    for document in documents.drain(..) {
                        self.scan_document(&document, chars, depth);
                    }
                    break;
                }
                ';' | '(' | ')' => break,
                _ => {}
            }
        }
        command
    }

    /// Updates the set variables after a word has been added to `command`.
    ///
    /// `A=1` alone sets `A` for the rest of the script, but `A=1 program` sets it only for that program. A
    /// leading assignment is therefore recorded tentatively, remembered in `names`, and undone if a program
    /// follows.
    fn track_prefix(&mut self, command: &Command, names: &mut Vec<String>) {
        if !command.argv().is_empty() {
            for name in names.drain(..) {
                self.assigned.remove(&name);
            }
        } else if let Some(name) = command.words.last().and_then(|word| assigned_name(word))
            && self.assigned.insert(name.to_owned())
        {
            names.push(name.to_owned());
        }
    }

    fn scan_document(&mut self, document: &HereDocument, chars: &mut Peekable<Chars<'_>>, depth: usize) {
        let Some(body) = document.take_body(chars) else { return };
        if !document.is_literal {
            self.scan_text(&body, depth + 1);
        }
        if document.is_script {
            self.scan_nested(&body, depth + 1, Context::Plain);
        }
    }

    /// Scans text in which only expansions have a meaning.
    fn scan_text(&mut self, text: &str, depth: usize) {
        if depth > DEPTH_MAX {
            return;
        }

        let mut chars = text.chars().peekable();
        while let Some(next) = chars.next() {
            match next {
                '\\' => {
                    chars.next();
                }
                '`' => self.scan_backquotes(&mut chars, depth),
                '$' => self.scan_expansion(&mut chars, depth),
                _ => {}
            }
        }
    }

    /// Consumes one word, and returns it without quotes and with each expansion replaced by `$`.
    fn scan_word(&mut self, chars: &mut Peekable<Chars<'_>>, depth: usize) -> String {
        let mut word = String::new();
        let mut is_quoted = false;
        while let Some(next) = chars.next_if(|c| is_quoted || !is_separator(*c)) {
            match next {
                '"' => is_quoted = !is_quoted,
                '\'' if !is_quoted => word.extend(chars.by_ref().take_while(|c| *c != '\'')),
                '\\' => word.extend(chars.next().filter(|c| *c != '\n')),
                // A tilde expands at the start of a word, or of the value in `NAME=~/dir`.
                '~' if !is_quoted && (word.is_empty() || (word.ends_with('=') && word != "=")) => {
                    self.read("HOME");
                    word.push('$');
                }
                '`' => {
                    self.scan_backquotes(chars, depth);
                    word.push('$');
                }
                '$' => {
                    self.scan_expansion(chars, depth);
                    word.push('$');
                }
                _ => word.push(next),
            }
        }
        word
    }

    /// Consumes what follows an opening backquote.
    fn scan_backquotes(&mut self, chars: &mut Peekable<Chars<'_>>, depth: usize) {
        let inner: String = chars.by_ref().take_while(|c| *c != '`').collect();
        self.scan_nested(&inner, depth + 1, Context::Substitution);
    }

    /// Consumes what follows a `$`.
    fn scan_expansion(&mut self, chars: &mut Peekable<Chars<'_>>, depth: usize) {
        if chars.next_if_eq(&'(').is_some() {
            let inner = take_enclosed(chars, '(', ')');
            // Arithmetic has no commands, so scan it as a quoted word.
            let inner = if inner.starts_with('(') { format!("echo \"{inner}\"") } else { inner };
            self.scan_nested(&inner, depth + 1, Context::Substitution);
        } else if chars.next_if_eq(&'{').is_some() {
            self.scan_parameter(&take_enclosed(chars, '{', '}'), depth);
        } else {
            // A special parameter, such as `$?`, is not a variable.
            let is_special = chars.next_if(|c| "@*#?$!".contains(*c)).is_some();
            if !is_special {
                self.read(&take_while(chars, is_name_char));
            }
        }
    }

    /// Scans the text inside `${...}`.
    fn scan_parameter(&mut self, text: &str, depth: usize) {
        // `${#NAME}` and `${!NAME}` also read the variable.
        let text = match text.strip_prefix(['#', '!']) {
            Some(rest) if !rest.is_empty() => rest,
            _ => text,
        };
        let name_len = text.find(|c| !is_name_char(c)).unwrap_or(text.len());
        let (name, rest) = text.split_at(name_len);
        let rest = rest.trim_start_matches(':');

        // A form such as `${NAME:-word}` copes with an unset variable, so it is no dependency. `HOME` is an
        // exception, because a task has it set, but to a different directory.
        let fallback = rest.strip_prefix(['-', '=', '+']);
        if fallback.is_none() || name == "HOME" {
            self.read(name);
        }
        if fallback.is_some_and(|word| word.starts_with('~')) {
            self.read("HOME");
        }

        // `${NAME:+word}` expands the word only if the variable is set, so treat it as set while scanning the
        // word, as in `${A:+-x $A}`. `${NAME:=word}` sets the variable for the rest of the script.
        let is_guard = rest.starts_with('+') && self.assigned.insert(name.to_owned());
        self.scan_text(rest, depth + 1);
        if is_guard {
            self.assigned.remove(name);
        } else if rest.starts_with('=') {
            self.assigned.insert(name.to_owned());
        }
    }
}

pub(super) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

fn looks_like_path(word: &str) -> bool {
    let has_extension =
        word.rsplit_once('.').is_some_and(|(_, extension)| FILE_EXTENSIONS.contains(&extension));
    let is_other = word.starts_with('-') || word.contains([':', '@']) || word.contains(char::is_whitespace);
    !is_other && (word == "." || word.contains(['/', '*']) || has_extension)
}

/// The variable that a word such as `NAME=value` sets.
fn assigned_name(word: &str) -> Option<&str> {
    word.split_once('=').map(|(name, _)| name).filter(|name| is_name(name))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit()) && text.chars().all(is_name_char)
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || ";&|()<>".contains(c)
}

fn take_while(chars: &mut Peekable<Chars<'_>>, accept: impl Fn(char) -> bool) -> String {
    iter::from_fn(|| chars.next_if(|c| accept(*c))).collect()
}

/// Consumes the rest of a redirection operator, such as `>>` or `<<-`, and returns the whole operator.
fn take_redirection(chars: &mut Peekable<Chars<'_>>, first: char) -> String {
    let mut operator = format!("{first}{}", take_while(chars, |c| "<>&|".contains(c)));
    if operator == "<<" && chars.next_if_eq(&'-').is_some() {
        operator.push('-');
    }
    operator
}

/// Consumes the text up to the `close` that matches an `open` that was already consumed.
fn take_enclosed(chars: &mut Peekable<Chars<'_>>, open: char, close: char) -> String {
    let mut level = 1usize;
    let is_inside = |c: &char| {
        if *c == open {
            level += 1;
        } else if *c == close {
            level -= 1;
        }
        level > 0
    };
    chars.by_ref().take_while(is_inside).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_variables_that_nothing_sets() {
        for (text, expected) in [
            ("du $APP/a \"${DATA}\" $(ls $IN) $(($N + 1))", &["DATA", "IN", "N"][..]),
            ("~/bin/x; sh -c 'echo $USER'", &["HOME", "USER"]),
            ("a=1; for f in x; do read -r b; echo $a $b $f $PWD $1 $? ${c:-d} \\$e; done # $g", &[]),
            ("awk '{ print $NF }' && [[ a =~ b ]]", &[]),
            ("python train.py SEED=$SEED; make DEST=/a; ls $DEST", &["DEST", "SEED"]),
            ("export DATA=$DATA/x; echo $A; A=1; export B; echo $B", &["A", "B", "DATA"]),
            ("A=1 x $A; B=1 x; echo $B $(C=1) $C", &["A", "B", "C"]),
            ("A=1 B=$A; export C=$B; env D=1 sh -c 'echo $C $D'; : ${E:=1} $E ${F:+:$F}", &[]),
            ("cd && x", &["HOME"]),
            ("cd /srv; cd -", &[]),
            ("x ${OUT:-$HOME/results} ${A:-${B:-$C}} ${#D}", &["C", "D", "HOME"]),
            ("x ${OUT:-~/results}", &["HOME"]),
            ("cat <<EOF | x\nit's $A \\$B\nC=1\nEOF\necho $C", &["A", "C"]),
            ("cat <<- 'EOF'\n\tit's $A\n\tEOF\necho $B", &["B"]),
            ("bash <<'EOF'\nA=1; echo $A $B\nEOF", &["B"]),
            ("(( a << 2 ))\necho $A", &["A"]),
        ] {
            let unset = Script::scan(text).unset_variables(|name| name == "APP");
            assert_eq!(unset.iter().map(|item| item.what.as_str()).collect::<Vec<_>>(), expected, "{text}");
        }
    }

    #[test]
    fn finds_relative_paths_until_the_directory_changes() {
        for (text, expected) in [
            ("bin/backup", Some("bin/backup")),
            ("/bin/x >> log 2>&1", Some("log")),
            ("rm -rf cache", Some("cache")),
            ("find . -delete", Some(".")),
            ("cd app && /bin/x", Some("app")),
            ("python3 train.py", Some("train.py")),
            ("x --input=data/a", Some("data/a")),
            ("cat <<EOF\nit's a/b\nEOF\nrm cache", Some("cache")),
            ("cd /srv && ./x > log", None),
            (". /etc/profile; find /var -name '*.log' 2>&1 >/var/x-$(date +%F).log", None),
            ("curl -s https://example.org/a.php &> $LOG", None),
        ] {
            assert_eq!(Script::scan(text).relative_path(), expected, "{text}");
        }
    }

    #[test]
    fn finds_processes_left_in_the_background() {
        let found = ["a &", "a & b & wait", "a && b 2>&1 |& c &> /x", "a '&'"];
        assert_eq!(found.map(|text| Script::scan(text).leaves_processes()), [true, false, false, false]);
    }

    #[test]
    fn accepts_unbalanced_and_deeply_nested_text() {
        for part in ["$(", "${", "\"", "'", "`", "\\", "sh -c ", ")", ">", "ü$", "${a:-", "<<"] {
            Script::scan(&part.repeat(10_001)).relative_path();
        }
    }
}
