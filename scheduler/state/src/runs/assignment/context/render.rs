//! Renders templates. Each caller names the syntax of its text, so that a value cannot change its structure
//! (`docs/design/jobs.md#substitution`).
//!
//! Only the launch spec that goes to a node is escaped. `apply` renders one merely to see whether its values exist and
//! fit, so the rules for shells and queries are no part of the replicated log, and can change freely.

use berth_substitution::{self as substitution, Origin, Problem, Segment, Shape, Syntax, Value, command};
use berth_types::assignment::{FileSource, Part, escaped_secret_name};
use berth_types::encoding::level;
use berth_types::job_spec::template::{Piece, Template, Variable, unescape_variables};
use berth_types::job_spec::{Count, ParamKind};

use super::{ARGUMENT_BYTES, LaunchContext, PIECE_WORK, Purpose};
use crate::runs::assignment::{Error, TEXT_BYTES_MAX, level1};

/// Escaping scans this many bytes for one unit of work.
const SCANNED_BYTES_PER_WORK: usize = 4;
/// Stands for a value that is yet to be loaded. Every syntax accepts it.
const PLACEHOLDER: &str = "0";

impl LaunchContext<'_> {
    /// Renders a template that must not contain secrets.
    pub(in crate::runs::assignment) fn render(
        &self,
        template: &Template,
        syntax: Syntax,
    ) -> Result<String, Error> {
        self.render_parts(template, syntax, level1::Syntax::Plain).and_then(without_secrets)
    }

    pub(in crate::runs::assignment) fn render_file(
        &self,
        template: &Template,
        syntax: Syntax,
        level1: level1::Syntax,
    ) -> Result<FileSource, Error> {
        let parts = self.render_parts(template, syntax, level1)?;
        if template.has_secret() {
            Ok(FileSource::SecretText(parts))
        } else {
            without_secrets(parts).map(FileSource::Text)
        }
    }

    /// Substitutes every variable except secrets, whose values only the node receives. `level1` is what `apply` checks at
    /// that feature level.
    pub(in crate::runs::assignment) fn render_parts(
        &self,
        template: &Template,
        syntax: Syntax,
        level1: level1::Syntax,
    ) -> Result<Vec<Part>, Error> {
        if self.escapes(template) && syntax != Syntax::Verbatim {
            let parts = self.segments(template).and_then(|segments| self.substitute(syntax, &segments));
            return self.default_if_running(parts);
        }

        let is_level1 =
            self.purpose == Purpose::Check && self.state.tables().header.feature_level == level::BASE;
        self.concatenate(template, if is_level1 { level1 } else { level1::Syntax::Plain })
    }

    /// Returns true if the syntax of a template matters.
    pub(in crate::runs::assignment) fn escapes(&self, template: &Template) -> bool {
        self.purpose == Purpose::Launch && template.variables().next().is_some()
    }

    /// Renders a glob of `include` or `exclude`. A list gives one for each of its items. An empty list gives
    /// none only in `exclude`, because a transfer without an `include` copies everything.
    pub(in crate::runs::assignment) fn render_patterns(
        &self,
        template: &Template,
        excludes: bool,
    ) -> Result<Vec<String>, Error> {
        if self.purpose == Purpose::Check {
            return Ok(vec![self.render(template, Syntax::Verbatim)?]);
        }

        let mut segments = self.default_if_running(self.pattern_segments(template))?;
        let position = segments.iter().position(is_list);
        let items = match position.map(|position| &mut segments[position]) {
            Some(Segment::Value(list)) if excludes || !list.items.is_empty() => {
                std::mem::take(&mut list.items)
            }
            _ => vec![String::new()],
        };

        let mut patterns = Vec::new();
        for item in items {
            if let Some(Segment::Value(list)) = position.map(|position| &mut segments[position]) {
                list.items = vec![item];
            }
            let pattern = self.substitute(Syntax::Pattern, &segments).and_then(without_secrets);
            let pattern = self.default_if_running(pattern)?;
            self.budget.add_bytes(pattern.len() + ARGUMENT_BYTES)?;
            patterns.push(pattern);
        }
        Ok(patterns)
    }

    /// Looks up the values of a pattern, of which one may be a list.
    fn pattern_segments(&self, template: &Template) -> Result<Vec<Segment>, Error> {
        let job = self.state.spec(self.run.spec);
        let mut segments = self.segments(template)?;
        let mut has_list = false;

        for (piece, segment) in template.pieces().iter().zip(&mut segments) {
            match (piece, segment) {
                (_, Segment::Text(text)) => *text = unescape_variables(text),
                (Piece::Variable(variable) | Piece::Raw(variable), Segment::Value(value)) => {
                    if let Variable::Param(name) = variable
                        && job.param(name).is_some_and(|param| param.kind == ParamKind::List)
                    {
                        value.items = self.items(&Variable::ParamItems(name.clone()))?;
                        value.shape = Shape::Words;
                    }

                    // An output with one value is no list.
                    if value.items.len() == 1 {
                        value.shape = Shape::Single;
                    } else if std::mem::replace(&mut has_list, true) {
                        let problem = Problem::Value("is a second list in one pattern");
                        return Err(substitution::Error { variable: variable.to_string(), problem }.into());
                    }
                }
                (_, Segment::Value(_) | Segment::Secret { .. }) => {}
            }
        }
        Ok(segments)
    }

    /// Renders the arguments that follow `entrypoint`. One with a `[*]` variable is repeated for each of its values.
    pub(super) fn render_command(
        &self,
        entrypoint: &[String],
        command: &[Template],
    ) -> Result<Vec<String>, Error> {
        if !command.iter().any(|argument| self.escapes(argument)) {
            return self.render_arguments(command);
        }

        let words = self.command_segments(command).and_then(|arguments| {
            let words = command::substitute_all(entrypoint, &arguments)?;
            if words.iter().any(|word| word.len() > TEXT_BYTES_MAX) {
                Err(Error::TextTooLong)
            } else {
                Ok(words)
            }
        });
        self.default_if_running(words)
    }

    /// Looks up the values of a command, and charges for the arguments that they will give.
    pub(super) fn command_segments(&self, command: &[Template]) -> Result<Vec<Vec<Segment>>, Error> {
        let mut arguments = Vec::new();
        for template in command {
            let before = self.budget.bytes();
            let segments = self.segments(template)?;

            for segment in &segments {
                let Segment::Value(Value { items, shape: Shape::Each, .. }) = segment else { continue };
                let around = self.budget.bytes() - before - items.iter().map(String::len).sum::<usize>();
                self.budget.add_bytes((around + ARGUMENT_BYTES).saturating_mul(items.len()))?;
            }
            arguments.push(segments);
        }
        Ok(arguments)
    }

    /// Renders the arguments of an ordinary program.
    pub(super) fn render_arguments(&self, templates: &[Template]) -> Result<Vec<String>, Error> {
        let mut arguments = Vec::new();
        for template in templates {
            let Some((prefix, list, suffix)) = template.split_at_splat() else {
                arguments.push(self.render(template, Syntax::Verbatim)?);
                continue;
            };

            let prefix = self.render(&prefix, Syntax::Verbatim)?;
            let suffix = self.render(&suffix, Syntax::Verbatim)?;
            for item in self.default_if_running(self.or_defer(self.items(list), Vec::new))? {
                let argument = format!("{prefix}{item}{suffix}");
                if argument.len() > TEXT_BYTES_MAX {
                    return Err(Error::TextTooLong);
                }

                self.budget.add_bytes(argument.len() + ARGUMENT_BYTES)?;
                arguments.push(argument);
            }
        }
        Ok(arguments)
    }

    /// Joins a template's text and values. `level1` is `Plain`, except in `apply` at that feature level.
    fn concatenate(&self, template: &Template, level1: level1::Syntax) -> Result<Vec<Part>, Error> {
        // The result alternates between text and secrets. `text` keeps growing across secrets, and `copied` is how much
        // of it has been moved into `parts`.
        let mut text = String::new();
        let mut parts = Vec::new();
        let mut copied = 0;

        for piece in template.pieces() {
            let before = text.len();
            match piece {
                Piece::Text(literal) => text.push_str(literal),
                Piece::Variable(variable) | Piece::Raw(variable) => {
                    if let Some(name) = variable.delivered_secret() {
                        self.budget.add_bytes(name.len())?;
                        parts.extend([Part::Text(text[copied..].to_owned()), Part::Secret(name)]);
                        copied = text.len();
                        continue;
                    }

                    let mut value = self.value(variable);
                    if variable.is_data() && level1 != level1::Syntax::Plain {
                        self.budget.add_work(text.len() / SCANNED_BYTES_PER_WORK)?;
                        let to_error = |problem| Error::Unsafe { variable: variable.to_string(), problem };
                        value = value.and_then(|value| level1.escape(&text, value).map_err(to_error));
                    }
                    let value = self.or_defer(value, || format!("${{{variable}}}"));
                    text.push_str(&self.default_if_running(value)?);
                }
            }

            if text.len() > TEXT_BYTES_MAX {
                return Err(Error::TextTooLong);
            }
            self.budget.add_bytes(text.len() - before)?;
        }

        parts.push(Part::Text(text.split_off(copied)));
        Ok(parts)
    }

    /// Looks up the values of a template.
    fn segments(&self, template: &Template) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        for piece in template.pieces() {
            let is_raw = matches!(piece, Piece::Raw(_));
            let segment = match piece {
                Piece::Text(text) => {
                    self.budget.add_bytes(text.len())?;
                    Segment::Text(text.clone())
                }
                Piece::Variable(variable) | Piece::Raw(variable) => match variable.delivered_secret() {
                    Some(name) => Segment::Secret { name, is_raw },
                    None => Segment::Value(self.look_up(variable, is_raw)?),
                },
            };
            segments.push(segment);
        }
        Ok(segments)
    }

    fn look_up(&self, variable: &Variable, is_raw: bool) -> Result<Value, Error> {
        let (shape, items) = match variable {
            _ if variable.is_splat() => (Shape::Each, self.items(variable)),
            Variable::Output { task, key, element } => (Shape::Words, self.output_items(task, key, *element)),
            Variable::FailedTasks => {
                let names = self.value(variable);
                (Shape::Words, names.map(|names| names.split_whitespace().map(str::to_owned).collect()))
            }
            _ => (Shape::Single, self.items(variable)),
        };
        let items = self.or_defer(items, || vec![PLACEHOLDER.to_owned()])?;
        self.budget.add_bytes(items.iter().map(String::len).sum())?;

        let is_typed = |name: &str| {
            let kind = self.state.spec(self.run.spec).param(name).map(|param| param.kind);
            let is_scalar = matches!(kind, Some(ParamKind::Integer | ParamKind::Float | ParamKind::Bool));
            is_scalar || matches!(kind, Some(ParamKind::Json | ParamKind::List))
        };
        let origin = match variable {
            _ if is_raw => Origin::Raw,
            Variable::Param(name) if is_typed(name) => Origin::Typed,
            // The author has written these values, perhaps as maps.
            Variable::TaskValue
                if matches!(&self.spec.count, Count::Each(_)) && items[0].starts_with('{') =>
            {
                Origin::Typed
            }
            _ if variable.is_data() => Origin::Free,
            _ => Origin::Berth,
        };

        let was_code = !self.state.spec(self.run.spec).values_are_text && *variable != Variable::RunDir;
        Ok(Value { variable: variable.to_string(), items, shape, origin, was_code })
    }

    fn substitute(&self, syntax: Syntax, segments: &[Segment]) -> Result<Vec<Part>, Error> {
        self.budget.add_work(segments.len() * PIECE_WORK)?;

        // A server of feature level 1 delivers no escaped secrets.
        let escapes_secrets = self.state.tables().header.feature_level > level::BASE;
        let unescaped = |segment: &Segment| match segment {
            Segment::Secret { name, .. } if !escapes_secrets => {
                Segment::Secret { name: name.clone(), is_raw: true }
            }
            other => other.clone(),
        };

        let mut parts = Vec::new();
        let mut bytes = 0;
        for part in substitution::substitute(syntax, &Vec::from_iter(segments.iter().map(unescaped)))? {
            parts.push(match part {
                substitution::Part::Text(text) => {
                    bytes += text.len();
                    Part::Text(text)
                }
                substitution::Part::Secret { name, escape: None } => Part::Secret(name),
                substitution::Part::Secret { name, escape: Some(escape) } => {
                    Part::Secret(escaped_secret_name(&name, escape))
                }
            });
        }

        self.budget.add_work(bytes / SCANNED_BYTES_PER_WORK)?;
        if bytes > TEXT_BYTES_MAX { Err(Error::TextTooLong) } else { Ok(parts) }
    }
}

fn is_list(segment: &Segment) -> bool {
    matches!(segment, Segment::Value(Value { shape: Shape::Words, .. }))
}

pub(in crate::runs::assignment) fn without_secrets(parts: Vec<Part>) -> Result<String, Error> {
    let text = |part| match part {
        Part::Text(text) => Ok(text),
        Part::Secret(name) => Err(Error::MisplacedSecret { name }),
    };
    parts.into_iter().map(text).collect()
}
