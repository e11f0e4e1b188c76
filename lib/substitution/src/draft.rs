//! A template on its way to a result. Each syntax scans the author's text, and rewrites the values in its holes.

use std::ops::Range;

use crate::{Error, Escape, Origin, Part, Problem, Segment, Value};

/// Stands for a value or a secret in [`Draft::text`]. Specs cannot contain it.
pub(crate) const HOLE: char = '\0';
pub(crate) const HOLE_BYTE: u8 = 0;

pub(crate) struct Draft<'a> {
    /// The author's text, with a [`HOLE`] for each value and secret.
    pub(crate) text: String,
    /// In the order of their offsets.
    pub(crate) holes: Vec<Hole<'a>>,
    /// What to add before an offset of `text`.
    insertions: Vec<(usize, Part)>,
}

pub(crate) struct Hole<'a> {
    /// The offset in [`Draft::text`].
    pub(crate) at: usize,
    /// `None` for a secret.
    pub(crate) value: Option<&'a Value>,
    /// What takes the hole's place. It starts as the unescaped value.
    pub(crate) part: Part,
    pub(crate) problem: Option<Problem>,
    /// True for a secret that must not be escaped, and for a [`HOLE`] that is part of a raw value.
    pub(crate) is_raw: bool,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(segments: &'a [Segment]) -> Draft<'a> {
        let mut draft = Draft { text: String::new(), holes: Vec::new(), insertions: Vec::new() };
        for segment in segments {
            match segment {
                Segment::Text(text) => draft.push_text(text),
                Segment::Value(value) if value.origin == Origin::Raw => draft.push_text(&value.text()),
                Segment::Value(value) => draft.push_hole(Some(value), Part::Text(value.text()), false),
                Segment::Secret { name, is_raw } => {
                    draft.push_hole(None, Part::Secret { name: name.clone(), escape: None }, *is_raw);
                }
            }
        }
        draft
    }

    fn push_text(&mut self, text: &str) {
        for (position, piece) in text.split(HOLE).enumerate() {
            if position > 0 {
                self.push_hole(None, Part::Text(HOLE.into()), true);
            }
            self.text.push_str(piece);
        }
    }

    fn push_hole(&mut self, value: Option<&'a Value>, part: Part, is_raw: bool) {
        self.holes.push(Hole { at: self.text.len(), value, part, problem: None, is_raw });
        self.text.push(HOLE);
    }

    /// Returns true if the author has written nothing but one variable.
    pub(crate) fn is_one_variable(&self) -> bool {
        self.holes.len() == 1 && self.text.trim().len() == 1
    }

    /// Returns the positions in `holes` of those within a range of the text.
    pub(crate) fn holes_in(&self, range: &Range<usize>) -> Range<usize> {
        let count_before = |offset: usize| self.holes.partition_point(|hole| hole.at < offset);
        count_before(range.start)..count_before(range.end)
    }

    /// Returns a range of the text with its values.
    pub(crate) fn fill(&self, range: Range<usize>) -> String {
        let mut holes = self.holes[self.holes_in(&range)].iter();
        let pieces = self.text[range].split(HOLE);
        pieces.flat_map(|piece| [piece, holes.next().map_or("", Hole::text)]).collect()
    }

    pub(crate) fn insert(&mut self, at: usize, part: Part) {
        self.insertions.push((at, part));
    }

    pub(crate) fn finish(self) -> Result<Vec<Part>, Error> {
        let Draft { text, holes, insertions } = self;

        // Each edit has its offset, the number of bytes that it replaces, and its content.
        let mut edits = Vec::from_iter(insertions.into_iter().map(|(at, part)| (at, 0, part)));
        for Hole { at, value, part, problem, .. } in holes {
            if let Some((value, problem)) = value.zip(problem) {
                return Err(Error { variable: value.variable.clone(), problem });
            }
            edits.push((at, 1, part));
        }
        edits.sort_by_key(|(at, replaced, _)| (*at, *replaced));

        let mut parts = Vec::new();
        let mut pending = String::new();
        let mut copied = 0;
        for (at, replaced, part) in edits {
            pending.push_str(&text[copied..at]);
            copied = at + replaced;
            match part {
                Part::Text(added) => pending.push_str(&added),
                secret @ Part::Secret { .. } => {
                    parts.extend([Part::Text(std::mem::take(&mut pending)), secret])
                }
            }
        }

        parts.push(Part::Text(pending + &text[copied..]));
        Ok(parts)
    }
}

impl Hole<'_> {
    /// Returns the value as it is to be written so far. A secret counts as one letter.
    pub(crate) fn text(&self) -> &str {
        match &self.part {
            Part::Text(text) => text,
            Part::Secret { .. } => "x",
        }
    }

    /// Replaces a value. A secret stays.
    pub(crate) fn set(&mut self, text: impl Into<String>) {
        if self.value.is_some() {
            self.part = Part::Text(text.into());
        }
    }

    /// Escapes a value, or has a secret escaped.
    pub(crate) fn escape(&mut self, how: Escape) {
        match &mut self.part {
            _ if self.is_raw => {}
            Part::Text(text) => *text = how.apply(text),
            Part::Secret { escape, .. } => *escape = Some(how),
        }
    }

    /// Refuses a value unless `holds`. `problem` continues "its value".
    pub(crate) fn require(&mut self, holds: bool, problem: &'static str) {
        if !holds {
            self.refuse(Problem::Value(problem));
        }
    }

    /// Refuses a value, unless it already has been. A secret cannot be refused, because its value is unknown.
    pub(crate) fn refuse(&mut self, problem: Problem) {
        self.problem.get_or_insert(problem);
    }

    /// Refuses an unquoted value that is about to become text, if its job may rely on it being code.
    pub(crate) fn refuse_if_it_was_code(&mut self) {
        if self.value.is_some_and(|value| value.was_code) {
            self.problem = Some(Problem::WasCode);
        }
    }

    pub(crate) fn has_origin(&self, origin: Origin) -> bool {
        self.value.is_some_and(|value| value.origin == origin)
    }
}

/// Returns true for digits with an optional minus sign.
pub(crate) fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns true if the text has only letters, digits and the characters in `punctuation`.
pub(crate) fn has_only(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_alphanumeric() || punctuation.contains(c))
}
