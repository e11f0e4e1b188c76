//! Templates with variables such as `${run.id}` or `${tasks.split.outputs.parts[index]}`. Specs store them in
//! parsed form, and they are rendered when an attempt is sent to its node.

use std::fmt;
use std::sync::Arc;

use berth_transfer_spec::connection::fields;

use super::{CONNECTION_PREFIX, Previous};
use crate::encoding::canonical::canonical;
use crate::name::{NameKind, is_secret_name, is_variable_name};
use crate::time::date_math::DateExpression;
use crate::time::window::format;

/// A parsed template. `$${` escapes a literal `${`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Template(Vec<Piece>);

canonical!(Template(_));

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    /// Literal text.
    Text(String),
    Variable(Variable),
    /// `${raw:NAME}`: a variable whose value is substituted as code, without any escaping.
    Raw(Variable),
}

canonical!(enum Piece { 1: Text(text), 2: Variable(variable), 3: Raw(variable) since 2 });

const RAW_PREFIX: &str = "raw:";
/// Bounds the search for the end of a variable in text that may have none.
const VARIABLE_BYTES_MAX: usize = 1024;
/// The parser replaces this one, unless it does not know the spec's directory.
const SPEC_DIR: &str = "spec.dir";
/// The first components of Berth's variables.
const NAMESPACES: [&str; 14] = [
    "connections",
    "instance",
    "job",
    "node",
    "param",
    "params",
    "previous",
    "run",
    "secrets",
    "spec",
    "task",
    "tasks",
    "vars",
    "window",
];

/// A template variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Variable {
    /// `tenant`: the tenant's name.
    Tenant,
    /// `job.name`: the job's name.
    JobName,
    /// `run.id`: the run's ID.
    RunId,
    /// `run.dir`: a directory shared by the run's tasks.
    RunDir,
    /// `run.failed_tasks`: in `on_failure` and `finally`, the names of the tasks that fail the run, separated by spaces.
    FailedTasks,
    /// `run.logical_date`: the run's logical date, as RFC 3339 in UTC.
    RunLogicalDate,
    /// `run.date`: the calendar day of the logical date in the schedule's time zone, or in UTC if it has
    /// none.
    RunDate,
    /// `run.date` or `run.logical_date` with offsets, truncation or a format.
    Date(DateExpression),
    /// `window.start`: the inclusive start of the run's window, as RFC 3339 in UTC.
    WindowStart,
    /// `window.end`: the exclusive end of the run's window.
    WindowEnd,
    /// `window:%Y/%m/%d`: the start of the window in this format.
    Window(String),
    /// `task.name`: the task's name.
    TaskName,
    /// `task.index`: the task's zero-based index in its array.
    TaskIndex,
    /// `instance.index`: the index of a service's instance. In a run-scoped service, it equals `task.index`.
    InstanceIndex,
    /// `task.count`: the size of the task's array.
    TaskCount,
    /// `task.value`: the element of `for_each` at the task's index.
    TaskValue,
    /// `task.value.PATH`: a field of `task.value`, which must be a JSON object.
    TaskField(String),
    /// `attempt`: the attempt number, starting at 1.
    Attempt,
    /// `node.name`: the name of the node that runs the attempt.
    NodeName,
    /// `params.NAME`: a job parameter.
    Param(String),
    /// `params.NAME[*]`: each item of a list parameter. See [`Element::Each`].
    ParamItems(String),
    /// `secrets.NAME`: a tenant secret. Its value is sent only to the node that runs the task.
    Secret(String),
    /// `connections.NAME.FIELD`: a part of a tenant's connection. It is treated as a secret.
    Connection { name: String, field: String },
    /// `tasks.NAME.outputs.KEY`, or one element of it with `[N]` or `[index]`. See [`super::resolve_name`].
    Output { task: String, key: String, element: Element },
    /// `vars.NAME`: a variable of the tenant.
    Var(String),
    /// A value of the job's previous success.
    Previous(Arc<Previous>),
}

canonical!(enum Variable {
    1: Tenant,
    2: JobName,
    3: RunId,
    4: RunDir,
    5: RunLogicalDate,
    6: TaskName,
    7: TaskIndex,
    8: TaskCount,
    9: Attempt,
    10: NodeName,
    11: Output { 1: task, 2: key, 3: element },
    12: Param(name),
    13: RunDate,
    14: Secret(name),
    15: TaskValue,
    16: Connection { 1: name, 2: field },
    17: WindowStart,
    18: WindowEnd,
    19: Window(format),
    20: Date(expression),
    21: TaskField(path),
    22: ParamItems(name),
    23: FailedTasks,
    24: InstanceIndex,
    25: Var(name) since 2,
    26: Previous(previous) since 2,
});

/// Selects values from an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Element {
    /// All values, separated by single spaces.
    All,
    /// The values of the task with this index if the source is an array, and otherwise the value at this
    /// zero-based position.
    At(u32),
    /// Like `At`, with the reading task's own index.
    OwnIndex,
    /// `[*]`: all values, as separate arguments in a command, and as separate lines in `env` or a file.
    Each,
}

canonical!(enum Element { 1: All, 2: At(place), 3: OwnIndex, 4: Each });

/// The variables that take no argument, in the order used in error messages.
pub const PLAIN_VARIABLES: [(&str, Variable); 16] = [
    ("tenant", Variable::Tenant),
    ("job.name", Variable::JobName),
    ("run.id", Variable::RunId),
    ("run.dir", Variable::RunDir),
    ("run.logical_date", Variable::RunLogicalDate),
    ("run.date", Variable::RunDate),
    ("run.failed_tasks", Variable::FailedTasks),
    ("task.name", Variable::TaskName),
    ("task.index", Variable::TaskIndex),
    ("task.count", Variable::TaskCount),
    ("task.value", Variable::TaskValue),
    ("instance.index", Variable::InstanceIndex),
    ("attempt", Variable::Attempt),
    ("node.name", Variable::NodeName),
    ("window.start", Variable::WindowStart),
    ("window.end", Variable::WindowEnd),
];

/// A template parse error and its position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// `${` without `}`; `at` is the byte offset of the `$`.
    #[error("`${{` has no closing `}}`")]
    Unclosed { at: usize },
    /// The variable does not exist; `at` is the byte offset of its name.
    #[error("undefined variable `{name}`")]
    Undefined { at: usize, name: String },
}

impl Template {
    /// Parses text with `${...}`.
    pub fn parse(text: &str) -> Result<Template, Error> {
        let mut pieces = Vec::new();
        let mut plain = String::new();
        let mut at = 0;

        while let Some(found) = text[at..].find('$') {
            let dollar = at + found;
            plain.push_str(&text[at..dollar]);
            if text[dollar..].starts_with("$${") {
                plain.push_str("${");
                at = dollar + "$${".len();
            } else if text[dollar..].starts_with("${") {
                let start = dollar + "${".len();
                let length = text[start..].find('}').ok_or(Error::Unclosed { at: dollar })?;
                let name = &text[start..start + length];
                let variable = Piece::parse_variable(name)
                    .ok_or_else(|| Error::Undefined { at: start, name: name.to_owned() })?;

                if !plain.is_empty() {
                    pieces.push(Piece::Text(std::mem::take(&mut plain)));
                }
                pieces.push(variable);
                at = start + length + 1;
            } else {
                plain.push('$');
                at = dollar + 1;
            }
        }

        plain.push_str(&text[at..]);
        if !plain.is_empty() {
            pieces.push(Piece::Text(plain));
        }
        Ok(Template(pieces))
    }

    /// Parses a glob, in which `${...}` is text unless it names one of Berth's variables. The text stays as it is written,
    /// so it needs [`unescape_variables`].
    ///
    /// # Errors
    /// Returns an error for a name that starts like one of Berth's variables, but is none.
    pub fn parse_pattern(text: &str) -> Result<Template, Error> {
        let mut pieces = Vec::new();
        let mut copied = 0;
        for (at, name) in references(text).filter(|(at, _)| !text[..*at].ends_with('$')) {
            let Some(variable) = Piece::parse_variable(name) else {
                if name.split_once('.').is_some_and(|(first, _)| NAMESPACES.contains(&first)) {
                    return Err(Error::Undefined { at: at + "${".len(), name: name.to_owned() });
                }
                continue;
            };

            pieces.extend((copied < at).then(|| Piece::Text(text[copied..at].to_owned())));
            pieces.push(variable);
            copied = at + "${}".len() + name.len();
        }

        pieces
            .extend((copied < text.len() || text.is_empty()).then(|| Piece::Text(text[copied..].to_owned())));
        Ok(Template(pieces))
    }

    /// Formats a template that [`Template::parse_pattern`] has returned.
    pub fn to_pattern(&self) -> String {
        let text = |piece: &Piece| {
            piece.text().map_or_else(|| Template::from(piece.clone()).to_string(), str::to_owned)
        };
        self.0.iter().map(text).collect()
    }

    /// Creates a template without variables.
    pub fn literal(text: impl Into<String>) -> Template {
        Template(vec![Piece::Text(text.into())])
    }

    /// Returns the text if the template has no variables.
    pub fn to_literal(&self) -> Option<String> {
        self.0.iter().map(Piece::text).collect()
    }

    /// Returns the length of the literal text in bytes.
    pub fn plain_len(&self) -> usize {
        let plain = |piece: &Piece| match piece {
            Piece::Text(text) => text.len(),
            Piece::Variable(_) | Piece::Raw(_) => 0,
        };
        self.0.iter().map(plain).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|piece| piece.text() == Some(""))
    }

    /// Returns the first `[*]` variable, with the parts before and after it.
    pub fn split_at_splat(&self) -> Option<(Template, &Variable, Template)> {
        self.0.iter().enumerate().find_map(|(at, piece)| match piece {
            Piece::Variable(list) | Piece::Raw(list) if list.is_splat() => {
                Some((Template(self.0[..at].to_vec()), list, Template(self.0[at + 1..].to_vec())))
            }
            Piece::Variable(_) | Piece::Raw(_) | Piece::Text(_) => None,
        })
    }

    /// Returns the variable if the template is exactly one output or `task.value`.
    pub fn output_reference(&self) -> Option<&Variable> {
        match self.pieces() {
            [Piece::Variable(variable @ (Variable::Output { .. } | Variable::TaskValue))] => Some(variable),
            _ => None,
        }
    }

    pub fn has_secret(&self) -> bool {
        self.variables().any(|variable| variable.stored_secret().is_some())
    }

    pub fn pieces(&self) -> &[Piece] {
        &self.0
    }

    pub fn variables(&self) -> impl Iterator<Item = &Variable> {
        self.0.iter().filter_map(|piece| match piece {
            Piece::Variable(variable) | Piece::Raw(variable) => Some(variable),
            Piece::Text(_) => None,
        })
    }

    /// Substitutes each variable with the result of `value`, stopping at the first error.
    pub fn render<E>(&self, mut value: impl FnMut(&Variable) -> Result<String, E>) -> Result<String, E> {
        let mut text = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(plain) => text.push_str(plain),
                Piece::Variable(variable) | Piece::Raw(variable) => text.push_str(&value(variable)?),
            }
        }
        Ok(text)
    }
}

impl FromIterator<Piece> for Template {
    fn from_iter<I: IntoIterator<Item = Piece>>(pieces: I) -> Template {
        Template(pieces.into_iter().collect())
    }
}

impl From<Piece> for Template {
    fn from(piece: Piece) -> Template {
        Template(vec![piece])
    }
}

impl Piece {
    /// Returns the text if this piece is a literal.
    pub fn text(&self) -> Option<&str> {
        match self {
            Piece::Text(text) => Some(text),
            Piece::Variable(_) | Piece::Raw(_) => None,
        }
    }

    /// Parses what is between `${` and `}`.
    fn parse_variable(name: &str) -> Option<Piece> {
        match name.strip_prefix(RAW_PREFIX) {
            Some(name) => Variable::parse(name).map(Piece::Raw),
            None => Variable::parse(name).map(Piece::Variable),
        }
    }
}

pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}

/// Returns the offset and the content of each `${...}` that has no other inside it.
fn references(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices("${").filter_map(|(at, open)| {
        let rest = &text[at + open.len()..];
        let rest = &rest[..rest.floor_char_boundary(VARIABLE_BYTES_MAX)];
        let end = rest.find(['{', '}'])?;
        rest[end..].starts_with('}').then(|| (at, &rest[..end]))
    })
}

/// Like [`references`], but only for Berth's variables.
fn variables_in(text: &str) -> impl Iterator<Item = (usize, &str)> {
    references(text).filter(|(_, name)| *name == SPEC_DIR || Piece::parse_variable(name).is_some())
}

/// Returns the first of Berth's variables in text that is no template, unless it is escaped as `$${NAME}`.
pub fn find_variable(text: &str) -> Option<&str> {
    variables_in(text).find(|(at, _)| !text[..*at].ends_with('$')).map(|(_, name)| name)
}

/// Turns `$${NAME}` into `${NAME}` for Berth's variables, in text that is no template. Any other `$` stays.
pub fn unescape_variables(text: &str) -> String {
    let mut unescaped = String::new();
    let mut copied = 0;
    for (at, _) in variables_in(text).filter(|(at, _)| text[..*at].ends_with('$')) {
        unescaped.push_str(&text[copied..at - 1]);
        copied = at;
    }
    unescaped + &text[copied..]
}

impl Variable {
    pub fn is_window_variable(&self) -> bool {
        matches!(self, Variable::Window(_) | Variable::WindowStart | Variable::WindowEnd)
    }

    /// Returns whether the value identifies a run or an attempt, by its time or its ID.
    pub fn identifies_run(&self) -> bool {
        let is_date = matches!(self, Variable::RunLogicalDate | Variable::RunDate | Variable::Date(_));
        let is_id = matches!(self, Variable::RunId | Variable::RunDir | Variable::Attempt);
        is_date || is_id || self.is_window_variable() || matches!(self, Variable::Previous(_))
    }

    /// Returns whether the value differs between the tasks of an array.
    pub fn is_per_task(&self) -> bool {
        let is_element = matches!(self, Variable::Output { element: Element::OwnIndex, .. });
        is_element || *self == Variable::TaskIndex || self.is_task_value()
    }

    /// Returns whether the value is supplied by a user or a task, and can therefore be any text.
    pub fn is_data(&self) -> bool {
        self.param().is_some()
            || self.is_task_value()
            || matches!(self, Variable::Output { .. } | Variable::Var(_) | Variable::Previous(_))
    }

    /// Returns the name of the parameter that the value comes from.
    pub fn param(&self) -> Option<&str> {
        match self {
            Variable::Param(name) | Variable::ParamItems(name) => Some(name),
            _ => None,
        }
    }

    /// Returns whether this is `task.value` or one of its fields.
    pub fn is_task_value(&self) -> bool {
        matches!(self, Variable::TaskValue | Variable::TaskField(_))
    }

    /// Returns whether the variable ends in `[*]`.
    pub fn is_splat(&self) -> bool {
        matches!(self, Variable::ParamItems(_) | Variable::Output { element: Element::Each, .. })
    }

    /// Returns the name of the tenant's secret that the value comes from.
    pub fn stored_secret(&self) -> Option<String> {
        match self {
            Variable::Secret(name) => Some(name.clone()),
            Variable::Connection { name, .. } => Some(format!("{CONNECTION_PREFIX}{name}")),
            _ => None,
        }
    }

    /// Returns the name under which a node receives the value, or `None` if it is not secret.
    ///
    /// A connection's field is named `connection:NAME:FIELD`. That cannot collide with a stored secret, whose
    /// name never contains a colon.
    pub fn delivered_secret(&self) -> Option<String> {
        match self {
            Variable::Connection { name, field } => Some(format!("connection:{name}:{field}")),
            other => other.stored_secret(),
        }
    }

    fn parse(name: &str) -> Option<Variable> {
        if let Some((_, variable)) = PLAIN_VARIABLES.iter().find(|(known, _)| *known == name) {
            return Some(variable.clone());
        }

        if let Some(name) = name.strip_prefix("vars.") {
            return is_variable_name(name).then(|| Variable::Var(name.to_owned()));
        }
        if let Some(value) = name.strip_prefix("previous.") {
            return Previous::parse(value).map(|previous| Variable::Previous(Arc::new(previous)));
        }
        if let Some(expression) = DateExpression::parse(name) {
            return expression.ok().map(Variable::Date);
        }
        if let Some(path) = name.strip_prefix("task.value.") {
            return path.split('.').all(is_word).then(|| Variable::TaskField(path.to_owned()));
        }
        if let Some(text) = name.strip_prefix("window:") {
            return format::is_valid(text).then(|| Variable::Window(text.to_owned()));
        }
        if let Some(secret) = name.strip_prefix("secrets.") {
            return is_secret_name(secret).then(|| Variable::Secret(secret.to_owned()));
        }
        if let Some(rest) = name.strip_prefix("connections.") {
            let (name, field) = rest.rsplit_once('.')?;
            let is_valid = NameKind::Object.is_valid(name) && fields::exists(field);
            return is_valid.then(|| Variable::Connection { name: name.to_owned(), field: field.to_owned() });
        }
        if let Some(param) = name.strip_prefix("params.") {
            return match param.strip_suffix("[*]") {
                Some(list) => is_word(list).then(|| Variable::ParamItems(list.to_owned())),
                None => is_word(param).then(|| Variable::Param(param.to_owned())),
            };
        }

        let (task, key) = name.strip_prefix("tasks.")?.rsplit_once(".outputs.")?;
        let (key, element) = match key.strip_suffix(']').and_then(|key| key.split_once('[')) {
            Some((key, "index")) => (key, Element::OwnIndex),
            Some((key, "*")) => (key, Element::Each),
            Some((key, index)) => (key, Element::At(index.parse().ok()?)),
            None => (key, Element::All),
        };

        if !task.split('.').all(is_word) || !is_word(key) {
            return None;
        }
        Some(Variable::Output { task: task.to_owned(), key: key.to_owned(), element })
    }
}

impl fmt::Display for Template {
    /// Formats the template so that it parses back to the same value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for piece in &self.0 {
            match piece {
                Piece::Text(plain) => f.write_str(&plain.replace("${", "$${"))?,
                Piece::Variable(variable) => write!(f, "${{{variable}}}")?,
                Piece::Raw(variable) => write!(f, "${{{RAW_PREFIX}{variable}}}")?,
            }
        }
        Ok(())
    }
}

impl fmt::Display for Variable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Variable::Output { task, key, element: Element::All } => write!(f, "tasks.{task}.outputs.{key}"),
            Variable::Output { task, key, element: Element::At(index) } => {
                write!(f, "tasks.{task}.outputs.{key}[{index}]")
            }
            Variable::Output { task, key, element: Element::Each } => {
                write!(f, "tasks.{task}.outputs.{key}[*]")
            }
            Variable::Output { task, key, .. } => write!(f, "tasks.{task}.outputs.{key}[index]"),
            Variable::Window(format) => write!(f, "window:{format}"),
            Variable::Param(name) => write!(f, "params.{name}"),
            Variable::Var(name) => write!(f, "vars.{name}"),
            Variable::Previous(previous) => previous.fmt(f),
            Variable::ParamItems(name) => write!(f, "params.{name}[*]"),
            Variable::TaskField(path) => write!(f, "task.value.{path}"),
            Variable::Date(expression) => expression.fmt(f),
            Variable::Secret(name) => write!(f, "secrets.{name}"),
            Variable::Connection { name, field } => write!(f, "connections.{name}.{field}"),
            plain => {
                let named = PLAIN_VARIABLES.iter().find(|(_, known)| known == plain);
                f.write_str(named.expect("every plain variable is listed").0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_round_trips_through_text() {
        for text in [
            "",
            "plain $HOME $",
            "a${run.id}b${tasks.split.outputs.parts[index]}",
            "$${run.id}",
            "${tasks.a.outputs.b[3]}",
            "x${secrets.db/password}",
            "${connections.crm.url}",
            "${raw:params.flags}${raw:run.date:%Y %m}",
            "${params.a[*]}${tasks.a.outputs.b[*]}${task.value.a.b}",
            "${run.date-1M/M+2d:%Y/%m}${run.logical_date/h}",
        ] {
            assert_eq!(Template::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn plain_text_and_patterns_know_only_berths_variables() {
        for (text, variable, unescaped) in [
            ("${JAVA_HOME}/$${HOME}/${a:-b}${", None, "${JAVA_HOME}/$${HOME}/${a:-b}${"),
            ("a${X:-${run.date}}", Some("run.date"), "a${X:-${run.date}}"),
            ("$${run.date}-$${params.a}", None, "${run.date}-${params.a}"),
            ("$${tenant}${raw:params.a}", Some("raw:params.a"), "${tenant}${raw:params.a}"),
        ] {
            assert_eq!(find_variable(text), variable, "{text}");
            assert_eq!(unescape_variables(text), unescaped);

            let pattern = Template::parse_pattern(text).unwrap();
            assert_eq!(pattern.variables().count(), usize::from(variable.is_some()), "{text}");
            assert_eq!(pattern.to_pattern(), text);
            assert_eq!(Template::parse(&pattern.to_string()), Ok(pattern));
        }
        assert!(Template::parse_pattern("a-${run.dat}.csv").is_err());
    }

    #[test]
    fn parse_errors_include_offset() {
        assert_eq!(Template::parse("x ${run.di}"), Err(Error::Undefined { at: 4, name: "run.di".into() }));
        assert_eq!(Template::parse("x ${run.id"), Err(Error::Unclosed { at: 2 }));
    }

    #[test]
    fn render_substitutes_variables_and_unescapes() {
        let template = Template::parse("$${x} ${task.index}").unwrap();
        assert_eq!(template.render(|_| Ok::<_, ()>("4".into())), Ok("${x} 4".into()));
    }
}
