//! Names, free text and enumerated keywords.

use std::convert::identity;

use berth_types::job_spec::RuntimeOptions;
use berth_types::job_spec::{
    Approval, ApprovalTimeout, Dst, FULL_NAME_MAX, JoinPolicy, Missed, Network, NotificationTrigger, Overlap,
    ParamKind, Protocol, Remote, StopScope, StopSignal, Trigger, UpstreamResult, is_full_name,
};
use berth_types::model::Role;
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::time::business::Roll;
use berth_types::time::window::Size;
use serde_json::{Value, json};

use crate::diagnostic::wording::{did_you_mean, list, nearest, quote};
use crate::reader::Reader;
use crate::shape::Shape;
use crate::syntax::tree::{Entry, Node, ScalarKind};

/// A tenant, job or task name: lowercase letters, digits, `-` and `_`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name(pub(crate) String);

/// A reference to a task or a group: `load`, or `etl.load`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TaskName(pub(crate) String);

impl Shape for TaskName {
    const CAN_OMIT_LIST: bool = true;

    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a name")?;
        if is_full_name(text) {
            Some(TaskName(text.to_owned()))
        } else {
            Name::read(node, reader).map(|name| TaskName(name.0))
        }
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[a-z0-9][a-z0-9_.-]*$", "maxLength": FULL_NAME_MAX })
    }
}

/// An arbitrary string, without variable expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FreeText(pub(crate) String);

impl Shape for Name {
    const CAN_OMIT_LIST: bool = true;

    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let text = reader.string(node, "a name")?;
        if NameKind::Object.is_valid(text) {
            return Some(Name(text.to_owned()));
        }
        let why = format!("names must have {}", NameKind::Object.rule());
        let message = format!("invalid name {}", quote(text));
        let help = suggest_name(text).map(|name| format!("for example {}", quote(&name)));
        reader.reject(reader.invalid_value(node.span, message).why(why).maybe_help(help))
    }

    fn schema() -> Value {
        json!({ "type": "string", "pattern": "^[a-z0-9][a-z0-9_-]*$", "maxLength": NAME_MAX })
    }
}

impl Shape for FreeText {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if node.scalar().is_some_and(|scalar| scalar.kind() == ScalarKind::Null) {
            return Some(FreeText(String::new()));
        }
        reader.string(node, "a string").map(|text| FreeText(text.to_owned()))
    }

    fn schema() -> Value {
        json!({ "type": "string" })
    }
}

/// Derives a valid name from `text`, if possible.
fn suggest_name(text: &str) -> Option<String> {
    let lower: String = text.to_lowercase().chars().take(NAME_MAX).collect();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let joined: String = lower.chars().map(|c| if plain(c) { c } else { '-' }).collect();
    let name = joined.trim_matches(['-', '_']);
    NameKind::Object.is_valid(name).then(|| name.to_owned())
}

/// Reports a map key that is not a valid name.
pub(super) fn check_key(entry: &Entry, reader: &mut Reader<'_>) {
    if !NameKind::Object.is_valid(&entry.key) {
        let message = format!("invalid name {}", quote(&entry.key));
        reader.report(
            reader
                .invalid_value(entry.key_span, message)
                .why(format!("names must have {}", NameKind::Object.rule())),
        );
    }
}

/// Defines a spec value type that accepts a fixed set of keywords, given its values and a function that
/// returns each value's keyword.
macro_rules! word {
    ($name:ident($value:ty), $all:expr, $word:expr) => {
        #[derive(Debug, Clone, Copy)]
        pub(crate) struct $name(pub(crate) $value);

        impl Shape for $name {
            const CAN_OMIT_LIST: bool = true;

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

word!(
    JoinWord(JoinPolicy),
    [JoinPolicy::SameRun, JoinPolicy::Latest, JoinPolicy::Window],
    JoinPolicy::as_str
);
word!(UponWord(UpstreamResult), UpstreamResult::ALL, UpstreamResult::as_str);
word!(OccasionWord(NotificationTrigger), NotificationTrigger::ALL, NotificationTrigger::as_str);
word!(ParamType(ParamKind), ParamKind::ALL, ParamKind::as_str);

word!(SizeWord(Size), Size::ALL, Size::as_str);
word!(EncodingWord(&'static str), ["text", "base64"], identity);
word!(StaleWord(&'static str), ["mark", "rebuild"], identity);

word!(DialectWord(&'static str), ["unix", "quartz"], identity);
word!(RollWord(Roll), Roll::ALL, Roll::as_str);
word!(DstWord(Dst), [Dst::Vixie, Dst::Literal], Dst::as_str);
word!(MissedWord(Missed), [Missed::Latest, Missed::Skip, Missed::All], Missed::as_str);
word!(
    OverlapWord(Overlap),
    [Overlap::Skip, Overlap::BufferOne, Overlap::BufferAll, Overlap::CancelOther],
    Overlap::as_str
);

word!(TriggerWord(Option<Trigger>), Trigger::ALL.into_iter().map(Some).chain([None]), trigger);
word!(ProtocolWord(Protocol), Protocol::ALL, Protocol::as_str);
word!(NetworkWord(Network), Network::ALL, Network::as_str);
word!(StopSignalWord(StopSignal), StopSignal::ALL, StopSignal::as_str);
word!(StopScopeWord(StopScope), StopScope::ALL, StopScope::as_str);
word!(DistinctWord(&'static str), ["node"], identity);
word!(RemoteKindWord(&'static str), Remote::KINDS, identity);
word!(OnTimeoutWord(&'static str), ["fail", "run", "skip"], identity);
word!(ApproverWord(Role), Approval::ROLES, Role::as_str);
word!(ApiRoleWord(Role), RuntimeOptions::API_ROLES, Role::as_str);
word!(ApprovalTimeoutWord(ApprovalTimeout), ApprovalTimeout::ALL, ApprovalTimeout::as_str);

/// Returns the keyword for a trigger rule. `None` is written as `always`, meaning that the task does not wait
/// for its dependencies.
fn trigger(rule: Option<Trigger>) -> &'static str {
    rule.map_or("always", Trigger::as_str)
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

/// Reads one of the given keywords.
pub(crate) fn one_of<T: Copy>(node: &Node, reader: &mut Reader<'_>, words: &[(&str, T)]) -> Option<T> {
    let keywords: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    let text = &reader.scalar(node, &format!("one of {}", list(keywords.iter().copied())))?.text;
    if let Some((_, value)) = words.iter().find(|(word, _)| word == text) {
        return Some(*value);
    }
    // List items have no field name.
    let field = if reader.field().is_empty() { String::new() } else { format!("{}: ", reader.field()) };
    let diagnostic = reader.invalid_value(node.span, format!("{field}invalid value {}", quote(text)));
    let expected = format!("expected one of {}", list(keywords.iter().copied()));
    reader.reject(match nearest(text, keywords) {
        Some(suggested) => diagnostic.why(expected).help(did_you_mean(suggested)),
        None => diagnostic.help(expected),
    })
}
