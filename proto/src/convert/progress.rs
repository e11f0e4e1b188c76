//! Conversions of what tasks say of their progress.

use berth_types::model::Progress;

use crate::v1;

/// Converts what an attempt said last, with texts of the size that the log takes.
pub fn from_proto(said: v1::Progress) -> Progress {
    bounded(Progress { done: said.done, total: said.total, unit: said.unit, note: said.note })
}

/// Cuts the texts to the size that the log takes.
pub(super) fn bounded(said: Progress) -> Progress {
    Progress { unit: cut(said.unit, Progress::UNIT_MAX), note: cut(said.note, Progress::NOTE_MAX), ..said }
}

pub fn to_proto(said: &Progress) -> v1::Progress {
    v1::Progress {
        done: said.done,
        total: said.total,
        unit: said.unit.clone(),
        note: said.note.clone(),
        ..v1::Progress::default()
    }
}

/// The first bytes of a text, at most so many.
pub(super) fn cut(mut text: String, max: usize) -> String {
    text.truncate(text.floor_char_boundary(max));
    text
}
