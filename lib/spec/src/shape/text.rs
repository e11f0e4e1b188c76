//! Names, free text and enumerated keywords.

use std::convert::identity;

use berth_types::job_spec::{Dst, Join, Missed, Network, Occasion, Overlap, ParamKind, Trigger, Upon};
use berth_types::name::{NAME_MAX, Named};
use berth_types::time::window::Size;
use serde_json::{Value, json};

use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::tree::{Entry, Meaning, Node};

/// The name of a tenant, job or task: lower-case letters, digits, `-` and `_`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name(pub(crate) String);

/// Any text, kept as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FreeText(pub(crate) String);

impl Shape for Name {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.text(node, "a name")?;
        if Named::Ours.fits(text) {
            return Some(Name(text.to_owned()));
        }
        let why = format!("a name has {}", Named::Ours.rule());
        let message = format!("{} is not a legal name", quote(text));
        let help = legal_name(text).map(|name| format!("for example {}", quote(&name)));
        reader.refuse(reader.illegal(node.span, message).why(why).maybe_help(help))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[a-z0-9][a-z0-9_-]*$", "maxLength": NAME_MAX })
    }
}

impl Shape for FreeText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.meaning() == Meaning::Nothing) {
            return Some(FreeText(String::new()));
        }
        reader.text(node, "a text").map(|text| FreeText(text.to_owned()))
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// Returns the legal name that is nearest to a text.
fn legal_name(text: &str) -> Option<String> {
    let lower: String = text.to_lowercase().chars().take(NAME_MAX).collect();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let joined: String = lower.chars().map(|c| if plain(c) { c } else { '-' }).collect();
    let name = joined.trim_matches(['-', '_']);
    Named::Ours.fits(name).then(|| name.to_owned())
}

/// Notes a key that cannot be a name.
pub(super) fn check_key(entry: &Entry, reader: &mut Reader<'_>) {
    if !Named::Ours.fits(&entry.key) {
        let message = format!("{} is not a legal name", quote(&entry.key));
        reader
            .note(reader.illegal(entry.key_span, message).why(format!("a name has {}", Named::Ours.rule())));
    }
}

/// Declares such a shape by its values, and by the function that gives the word of each.
macro_rules! word {
    ($name:ident($value:ty), $all:expr, $word:expr) => {
        #[derive(Debug, Clone, Copy)]
        pub(crate) struct $name(pub(crate) $value);

        impl Shape for $name {
            fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
                let words: Vec<_> = $all.into_iter().map(|value| ($word(value), value)).collect();
                one_of(node, reader, &words).map($name)
            }

            fn schema() -> Value {
                json!({ "enum": $all.into_iter().map($word).collect::<Vec<_>>() })
            }
        }
    };
}

word!(JoinWord(Join), [Join::SameRun, Join::Latest, Join::Window], Join::word);
word!(UponWord(Upon), Upon::ALL, Upon::word);
word!(OccasionWord(Occasion), Occasion::ALL, Occasion::word);
word!(
    ParamType(ParamKind),
    [ParamKind::Text, ParamKind::Integer, ParamKind::Bool, ParamKind::Date],
    ParamKind::word
);

word!(SizeWord(Size), Size::ALL, Size::word);
word!(StaleWord(&'static str), ["mark", "rebuild"], identity);

word!(DialectWord(&'static str), ["unix", "quartz"], identity);
word!(DstWord(Dst), [Dst::Vixie, Dst::Literal], Dst::word);
word!(MissedWord(Missed), [Missed::Latest, Missed::Skip, Missed::All], Missed::word);
word!(
    OverlapWord(Overlap),
    [Overlap::Skip, Overlap::AllowAll, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther],
    Overlap::word
);

word!(TriggerWord(Option<Trigger>), Trigger::ALL.into_iter().map(Some).chain([None]), trigger);
word!(NetworkWord(Network), Network::ALL, Network::word);
word!(DistinctWord(&'static str), ["node"], identity);
word!(OnTimeoutWord(&'static str), ["fail", "run", "skip"], identity);

word!(OverwriteWord(&'static str), ["changed", "never"], identity);
word!(VerifyWord(&'static str), ["listed", "read_back", "none"], identity);
word!(RowsWord(&'static str), ["replace", "append", "merge"], identity);
word!(ArchiveWord(&'static str), ["unpack", "pack"], identity);

/// Without a rule, a task waits for none of the earlier ones.
fn trigger(rule: Option<Trigger>) -> &'static str {
    rule.map_or("always", Trigger::word)
}

/// `true` or `false`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Flag(pub(crate) bool);

impl Shape for Flag {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        one_of(node, reader, &[("true", true), ("false", false)]).map(Flag)
    }

    fn schema() -> Value {
        json!({ "type": "boolean" })
    }
}

/// Reads one of some words.
pub(crate) fn one_of<T: Copy>(node: &Node, reader: &mut Reader<'_>, words: &[(&str, T)]) -> Option<T> {
    let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    let text = &reader.scalar(node, &format!("one of {}", list(known.iter().copied())))?.text;
    if let Some((_, value)) = words.iter().find(|(word, _)| word == text) {
        return Some(*value);
    }
    // An item of a list has no name of its own.
    let field = if reader.field().is_empty() { String::new() } else { format!("{}: ", reader.field()) };
    let found = reader.illegal(node.span, format!("{field}{} is not one of the legal words", quote(text)));
    let legal = format!("legal are {}", list(known.iter().copied()));
    reader.refuse(match nearest(text, known) {
        Some(meant) => found.why(legal).help(did_you_mean(meant)),
        None => found.help(legal),
    })
}
