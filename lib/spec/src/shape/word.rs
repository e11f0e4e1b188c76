//! Fields that hold one of a few words.

use std::convert::identity;

use berth_types::job_spec::{Dst, Join, Missed, Network, Occasion, Overlap, ParamKind, Trigger, Upon};
use berth_types::time::window::Size;
use serde_json::{Value, json};

use crate::quote::{list, quote};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::suggest::{did_you_mean, nearest};
use crate::tree::Node;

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
