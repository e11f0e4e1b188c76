//! Reads as much of a script as decides how each hole is quoted, and which simple commands there are. It accepts any text,
//! and leaves syntax errors to the shell.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::draft::HOLE_BYTE;

/// How deeply expansions and here-documents can nest. It bounds the stack, and how often a byte is read.
const DEPTH_MAX: usize = 24;
/// The text of a word such as `<(command)`.
pub(super) const PIPE_NAME: &str = "/dev/fd/63";
/// The reserved words after which a command starts.
const BEFORE_COMMAND: [&str; 10] = ["if", "then", "elif", "else", "while", "until", "do", "!", "{", "time"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    None,
    Double,
    Single,
    /// In `$'...'`.
    AnsiC,
    Heredoc,
    /// In a here-document whose delimiter is quoted.
    QuotedHeredoc,
    Comment,
    Arithmetic,
    /// In the name of a variable, or in the delimiter of a here-document.
    Name,
    /// In the subscript of an array, which is arithmetic unless the array is associative.
    Subscript,
    /// Beyond [`DEPTH_MAX`].
    TooDeep,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub(super) quoting: Quoting,
    /// A backslash comes right before the hole.
    pub(super) is_escaped: bool,
    /// In the word of an expansion such as `${name:-word}`.
    pub(super) is_in_expansion: bool,
    /// In an assignment, a redirection or a test, where a list cannot be several words.
    pub(super) is_one_word: bool,
    /// In `[[ ... ]]`, where an unquoted word can be an operator or a regular expression.
    pub(super) is_in_test: bool,
    /// The hole is the whole first word of a command.
    pub(super) starts_command: bool,
}

#[derive(Debug, Default, Clone)]
pub(super) struct Word {
    pub(super) span: Range<usize>,
    /// The word without its quotes and expansions, and with a hole for each of `holes`.
    pub(super) text: Vec<u8>,
    /// The positions among all holes of those that are not inside an expansion.
    pub(super) holes: Vec<usize>,
    /// The shell variables that it expands as they are, each with its offset in `text`.
    pub(super) variables: Vec<(usize, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Command {
    /// The words after any assignments and reserved words.
    pub(super) words: Vec<Word>,
    /// The here-documents and here-strings.
    pub(super) inputs: Vec<Word>,
    /// The names of the files that it writes to.
    pub(super) outputs: Vec<Word>,
    /// The position of the command before it in a pipeline.
    pub(super) piped_from: Option<usize>,
    /// If it stands for the end of a compound command, such as `done` or `}`, the position of the first command in that.
    pub(super) group_start: Option<usize>,
    /// It is a part of `[[ ... ]]`.
    pub(super) is_test: bool,
}

#[derive(Debug)]
pub(super) struct Heredoc {
    pub(super) delimiter: String,
    pub(super) strips_tabs: bool,
    pub(super) body: Range<usize>,
    /// The offsets at which the delimiter starts, before and after the body.
    pub(super) opening_start: usize,
    pub(super) closing_start: Option<usize>,
    /// It is inside backquotes or another here-document, whose end the shell looks for first.
    pub(super) is_enclosed: bool,
    is_quoted: bool,
    command: usize,
}

#[derive(Debug, Default)]
pub(super) struct Script {
    /// The place of each hole.
    pub(super) places: Vec<Place>,
    pub(super) commands: Vec<Command>,
    pub(super) quoted_heredocs: Vec<Heredoc>,
    /// The words that assign to each shell variable.
    pub(super) assignments: BTreeMap<String, Vec<Word>>,
    /// The shell variables that arithmetic evaluates.
    pub(super) operands: BTreeSet<String>,
}

struct Parser<'a> {
    /// The script, up to the end of the part that is being read.
    text: &'a [u8],
    at: usize,
    depth: usize,
    /// Inside backquotes, where the next one ends everything.
    is_in_backquotes: bool,
    /// Those backquotes are in double quotes, so that `\"` stands for `"`.
    unescapes_quotes: bool,
    is_in_expansion: bool,
    is_in_heredoc: bool,
    /// The here-documents whose bodies start at the next line.
    pending: Vec<Heredoc>,
    script: Script,
}

/// The state of a list of commands.
#[derive(Default)]
struct List {
    /// The position of the command that is being read.
    command: usize,
    /// The compound commands that are open, each with the position of its first command.
    groups: Vec<(Group, usize)>,
    is_in_test: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Group {
    Subshell,
    /// The items of an array, as in `name=(a b)`.
    Array,
    /// A `case` command, in which `)` ends a pattern.
    Case,
    Other,
}

impl List {
    fn innermost(&self) -> Option<Group> {
        self.groups.last().map(|(group, _)| *group)
    }
}

/// Parses the script that starts at the offset `start`, before which there are no holes.
pub(super) fn parse(text: &str, start: usize) -> Script {
    let mut parser = Parser {
        text: text.as_bytes(),
        at: start,
        depth: 0,
        is_in_backquotes: false,
        unescapes_quotes: false,
        is_in_expansion: false,
        is_in_heredoc: false,
        pending: Vec::new(),
        script: Script::default(),
    };
    parser.commands(false);
    parser.script
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn leading_name(text: &[u8]) -> String {
    text.iter().take_while(|byte| is_name_byte(**byte)).map(|byte| char::from(*byte)).collect()
}

/// Returns true for a word such as `NAME=...`, `NAME+=...`, `NAME[...]=...` or an array's `[...]=...`.
fn is_assignment(word: &[u8]) -> bool {
    let name = word.iter().take_while(|byte| is_name_byte(**byte)).count();
    match word[name..] {
        [b'=', ..] | [b'+', b'=', ..] => name > 0,
        [b'[', ..] => word.windows(2).any(|pair| matches!(pair, b"]=" | b"+=")),
        _ => false,
    }
}

impl Parser<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied().filter(|byte| !(self.is_in_backquotes && *byte == b'`'))
    }

    /// Skips `prefix`, if it comes next.
    fn skip(&mut self, prefix: &str) -> bool {
        let is_next = self.text[self.at..].starts_with(prefix.as_bytes());
        self.at += if is_next { prefix.len() } else { 0 };
        is_next
    }

    fn skip_double_quote(&mut self) -> bool {
        self.skip("\"") || (self.unescapes_quotes && self.skip("\\\""))
    }

    /// Adds the next byte to a word, and records its place if it is a hole.
    fn take(&mut self, word: &mut Word, quoting: Quoting, is_escaped: bool) {
        let Some(&byte) = self.text.get(self.at) else { return };
        self.at += 1;
        word.text.push(byte);

        if byte == HOLE_BYTE {
            word.holes.push(self.script.places.len());
            let is_in_expansion = self.is_in_expansion;
            let place = Place {
                quoting,
                is_escaped,
                is_in_expansion,
                is_one_word: is_in_expansion,
                is_in_test: false,
                starts_command: false,
            };
            self.script.places.push(place);
        }
    }

    /// Reads a nested construct, unless it is too deep.
    fn nested(&mut self, is_in_expansion: bool, read: impl FnOnce(&mut Self)) {
        if self.depth == DEPTH_MAX {
            let mut ignored = Word::default();
            while self.at < self.text.len() {
                self.take(&mut ignored, Quoting::TooDeep, false);
            }
            return;
        }

        let outer = std::mem::replace(&mut self.is_in_expansion, is_in_expansion);
        self.depth += 1;
        read(self);
        self.depth -= 1;
        self.is_in_expansion = outer;
    }

    fn start_command(&mut self, list: &mut List, is_piped: bool) {
        let piped_from = is_piped.then_some(list.command);
        list.command = self.script.commands.len();
        self.script.commands.push(Command { piped_from, is_test: list.is_in_test, ..Command::default() });
    }

    /// Reads commands up to the end, or up to and including the `)` of a substitution.
    fn commands(&mut self, is_substitution: bool) {
        // The line breaks in a substitution do not start the here-documents of the command around it.
        let outer = std::mem::take(&mut self.pending);
        let mut list = List::default();
        self.start_command(&mut list, false);

        while let Some(byte) = self.peek() {
            match byte {
                b' ' | b'\t' => self.at += 1,
                b'\\' if self.skip("\\\n") => {}
                b'#' => self.comment(),
                b'&' if self.text[self.at..].starts_with(b"&>") => self.at += 1,
                b'\n' => {
                    self.at += 1;
                    self.heredoc_bodies();
                    // A pipeline continues on the next line.
                    let command = &self.script.commands[list.command];
                    if command.piped_from.is_none() || !command.words.is_empty() {
                        self.start_command(&mut list, false);
                    }
                }
                b'(' if self.skip("((") => self.nested(false, |parser| parser.arithmetic(b'(', b')', 2)),
                b'<' | b'>' if !list.is_in_test => self.redirection(list.command),
                b')' if is_substitution && matches!(list.innermost(), None | Some(Group::Other)) => {
                    self.at += 1;
                    break;
                }
                b'(' | b')' => self.parenthesis(byte, &mut list),
                b';' | b'&' | b'|' | b'<' | b'>' => {
                    let is_piped = byte == b'|' && !self.text[self.at..].starts_with(b"||");
                    if !self.skip("||") && !self.skip("|&") {
                        self.at += 1;
                    }
                    self.start_command(&mut list, is_piped);
                }
                _ => self.command_word(&mut list),
            }
        }
        self.pending = outer;
    }

    fn parenthesis(&mut self, byte: u8, list: &mut List) {
        let group = if self.text[..self.at].ends_with(b"=") { Group::Array } else { Group::Subshell };
        self.at += 1;
        self.start_command(list, false);

        if byte == b'(' {
            list.groups.push((group, list.command));
        } else if matches!(list.innermost(), Some(Group::Subshell | Group::Array)) {
            self.close_group(list);
        }
    }

    fn close_group(&mut self, list: &mut List) {
        self.script.commands[list.command].group_start = list.groups.pop().map(|(_, start)| start);
    }

    fn comment(&mut self) {
        let mut ignored = Word::default();
        while self.peek().is_some_and(|byte| byte != b'\n') {
            self.take(&mut ignored, Quoting::Comment, false);
        }
    }

    fn command_word(&mut self, list: &mut List) {
        let word = self.word();
        let source = &self.text[word.span.clone()];
        let words = &self.script.commands[list.command].words;
        let is_in_array = list.innermost() == Some(Group::Array);
        let is_first = words.is_empty() && !is_in_array;
        let program = words.first().map(|first| first.text.as_slice());
        let names_function = program == Some(b"function");

        let is_declaration =
            matches!(program, Some(b"export" | b"local" | b"readonly" | b"declare" | b"typeset"));
        let is_item = is_in_array && source.starts_with(b"[");
        let assigns = (is_first || is_declaration || is_item) && is_assignment(source);
        let is_one_word = assigns || list.is_in_test || program == Some(b"case");
        let target = word.text.iter().take_while(|byte| assigns && **byte != b'=');
        let subscript_holes = target.filter(|byte| **byte == HOLE_BYTE).count();
        for (position, hole) in word.holes.iter().enumerate() {
            let place = &mut self.script.places[*hole];
            place.is_one_word |= is_one_word;
            place.is_in_test = list.is_in_test;
            place.starts_command = is_first && !list.is_in_test && source == [HOLE_BYTE];
            if position < subscript_holes {
                place.quoting = Quoting::Subscript;
            }
        }

        if assigns {
            self.script.assignments.entry(leading_name(source)).or_default().push(word.clone());
        }

        match source {
            b"]]" => list.is_in_test = false,
            // What follows the name is the function's body.
            _ if names_function => return self.start_command(list, false),
            _ if !is_first => {}
            b"[[" => list.is_in_test = true,
            b"case" => list.groups.push((Group::Case, list.command)),
            b"{" | b"if" | b"for" | b"select" | b"while" | b"until" => {
                list.groups.push((Group::Other, list.command));
            }
            b"esac" if list.innermost() == Some(Group::Case) => self.close_group(list),
            b"}" | b"fi" | b"done" if list.innermost() == Some(Group::Other) => self.close_group(list),
            _ => {}
        }

        let is_descriptor = source.iter().all(u8::is_ascii_digit) && matches!(self.peek(), Some(b'<' | b'>'));
        let is_prefix =
            is_first && (assigns || BEFORE_COMMAND.iter().any(|reserved| reserved.as_bytes() == source));
        let command = &mut self.script.commands[list.command];
        command.is_test |= list.is_in_test;
        if !is_descriptor && !is_prefix {
            command.words.push(word);
        }
    }

    fn redirection(&mut self, command: usize) {
        let start = self.at;
        if self.skip("<(") || self.skip(">(") {
            self.nested(false, |parser| parser.commands(true));
            let word = Word { span: start..self.at, text: PIPE_NAME.into(), ..Word::default() };
            return self.script.commands[command].words.push(word);
        }

        let operators = ["<<<", "<<-", "<<", "<&", "<>", "<", ">>", ">&", ">|", ">"];
        let operator = operators.into_iter().find(|operator| self.skip(operator)).unwrap_or_default();
        while self.skip(" ") || self.skip("\t") {}
        let word = self.word();

        let is_heredoc = matches!(operator, "<<" | "<<-");
        for hole in &word.holes {
            let place = &mut self.script.places[*hole];
            place.is_one_word = true;
            if is_heredoc {
                place.quoting = Quoting::Name;
            }
        }

        if is_heredoc {
            self.pending.push(Heredoc {
                delimiter: String::from_utf8_lossy(&word.text).into_owned(),
                strips_tabs: operator == "<<-",
                body: 0..0,
                opening_start: word.span.start,
                closing_start: None,
                is_quoted: self.text[word.span].iter().any(|byte| b"'\"\\".contains(byte)),
                is_enclosed: self.is_in_backquotes || self.is_in_heredoc,
                command,
            });
        } else if operator == "<<<" {
            self.script.commands[command].inputs.push(word);
        } else if operator.starts_with('>') {
            self.script.commands[command].outputs.push(word);
        }
    }

    fn heredoc_bodies(&mut self) {
        for mut heredoc in std::mem::take(&mut self.pending) {
            let whole = self.text;
            let (mut end, mut next) = (self.at, whole.len());
            for line in whole[self.at..].split_inclusive(|byte| *byte == b'\n') {
                let content = line.strip_suffix(b"\n").unwrap_or(line);
                let tabs = content.iter().take_while(|byte| heredoc.strips_tabs && **byte == b'\t').count();
                // A delimiter with a hole must stay in the body, so that the hole gets a place.
                if content[tabs..] == *heredoc.delimiter.as_bytes() && !content.contains(&HOLE_BYTE) {
                    heredoc.closing_start = Some(end + tabs);
                    next = end + line.len();
                    break;
                }
                end += line.len();
            }

            heredoc.body = self.at..end;
            let mut body = Word { span: heredoc.body.clone(), ..Word::default() };
            self.text = &whole[..end];
            if !heredoc.is_quoted {
                let outer = std::mem::replace(&mut self.is_in_heredoc, true);
                self.nested(false, |parser| parser.expanding(&mut body, Quoting::Heredoc));
                self.is_in_heredoc = outer;
            }
            while self.at < end {
                self.take(
                    &mut body,
                    if heredoc.is_quoted { Quoting::QuotedHeredoc } else { Quoting::TooDeep },
                    false,
                );
            }
            (self.text, self.at) = (whole, next);

            self.script.commands[heredoc.command].inputs.push(body);
            if heredoc.is_quoted {
                self.script.quoted_heredocs.push(heredoc);
            }
        }
    }

    fn word(&mut self) -> Word {
        let mut word = Word { span: self.at..self.at, ..Word::default() };
        while self.peek().is_some_and(|byte| !b" \t\n;&|()<>".contains(&byte)) {
            self.unquoted_part(&mut word);
        }
        word.span.end = self.at;
        word
    }

    /// Reads one character, quoted string or expansion.
    fn unquoted_part(&mut self, word: &mut Word) {
        if self.skip("\\\n") {
            // The line continues.
        } else if self.skip_double_quote() {
            self.nested(false, |parser| parser.expanding(word, Quoting::Double));
        } else if self.skip("\\") {
            self.take(word, Quoting::None, true);
        } else if self.skip("'") {
            self.single_quoted(word, Quoting::Single);
        } else if self.skip("$'") {
            self.single_quoted(word, Quoting::AnsiC);
        } else if !self.expansion(word, false) {
            self.take(word, Quoting::None, false);
        }
    }

    fn single_quoted(&mut self, word: &mut Word, quoting: Quoting) {
        let outer = std::mem::replace(&mut self.is_in_expansion, false);
        while self.peek().is_some() && !self.skip("'") {
            let is_escaped = quoting == Quoting::AnsiC && self.skip("\\");
            self.take(word, quoting, is_escaped);
        }
        self.is_in_expansion = outer;
    }

    /// Reads the rest of a string in double quotes, or a here-document.
    fn expanding(&mut self, word: &mut Word, quoting: Quoting) {
        while self.peek().is_some() && !(quoting == Quoting::Double && self.skip_double_quote()) {
            let is_escaped = self.skip("\\");
            if is_escaped && self.peek().is_some_and(|byte| !b"$`\"\\\n".contains(&byte)) {
                word.text.push(b'\\');
            }
            if is_escaped || !self.expansion(word, true) {
                self.take(word, quoting, is_escaped);
            }
        }
    }

    /// Returns the name in `$name` or `${name}`, if that starts here.
    fn variable(&self) -> Option<String> {
        let rest = self.text[self.at..].strip_prefix(b"$")?;
        let Some(braced) = rest.strip_prefix(b"{") else {
            return Some(leading_name(rest)).filter(|name| !name.is_empty());
        };

        let name = leading_name(braced);
        braced[name.len()..].starts_with(b"}").then_some(name)
    }

    /// Reads an expansion with brackets, if one starts here.
    fn expansion(&mut self, word: &mut Word, is_quoted: bool) -> bool {
        word.variables.extend(self.variable().map(|name| (word.text.len(), name)));

        if self.skip("$((") {
            self.nested(false, |parser| parser.arithmetic(b'(', b')', 2));
        } else if self.skip("$[") {
            self.nested(false, |parser| parser.arithmetic(b'[', b']', 1));
        } else if self.skip("$(") {
            self.nested(false, |parser| parser.commands(true));
        } else if self.skip("${") {
            self.nested(true, |parser| parser.parameter(is_quoted));
        } else if !self.is_in_backquotes && self.skip("`") {
            (self.is_in_backquotes, self.unescapes_quotes) = (true, is_quoted);
            self.nested(false, |parser| parser.commands(false));
            (self.is_in_backquotes, self.unescapes_quotes) = (false, false);
            self.skip("`");
        } else {
            return false;
        }
        true
    }

    /// Reads up to and including the last of `open_count` closing brackets.
    fn arithmetic(&mut self, open: u8, close: u8, mut open_count: usize) {
        let mut ignored = Word::default();
        while open_count > 0
            && let Some(byte) = self.peek()
        {
            if !self.expansion(&mut ignored, true) {
                open_count = open_count + usize::from(byte == open) - usize::from(byte == close);
                self.take(&mut ignored, Quoting::Arithmetic, false);
            }
        }

        let names = ignored.text.split(|byte| !is_name_byte(*byte)).filter(|name| !name.is_empty());
        self.script.operands.extend(names.map(leading_name));
        self.script.operands.extend(ignored.variables.into_iter().map(|(_, name)| name));
    }

    /// Reads the rest of `${name}`, `${name[subscript]}`, `${name:offset}` or `${name:-word}`.
    fn parameter(&mut self, is_quoted: bool) {
        let mut ignored = Word::default();
        let _ = self.skip("#") || self.skip("!");
        while self.peek().is_some_and(|byte| is_name_byte(byte) || b"\0@*".contains(&byte)) {
            self.take(&mut ignored, Quoting::Name, false);
        }

        if self.skip("[") {
            let first = self.script.places.len();
            self.arithmetic(b'[', b']', 1);
            self.script.places[first..].iter_mut().for_each(|place| place.quoting = Quoting::Subscript);
        }

        if self.skip(":") && !self.peek().is_some_and(|byte| b"-=?+".contains(&byte)) {
            return self.arithmetic(b'{', b'}', 1);
        }

        let is_pattern = self.peek().is_some_and(|byte| b"#%/^,".contains(&byte));
        while self.peek().is_some() && !self.skip("}") {
            // Within double quotes, a single quote is an ordinary character, except in a pattern.
            if is_quoted && !is_pattern && self.peek() == Some(b'\'') {
                self.at += 1;
            } else {
                self.unquoted_part(&mut ignored);
            }
        }
    }
}
