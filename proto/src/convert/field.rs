//! Validation of single fields, and conversion of enums.

use berth_types::job_spec::{Dst, ExecutorKind, JobKind, Join, Missed, Occasion, Overlap, ParamKind};
use berth_types::model::{Isolation, MachineState, Role};
use berth_types::name::{NAME_MAX, Named};
use berth_types::reason::SkipReason;

use super::{Error, Fault};
use crate::v1;

/// Returns the value of a field that must be there.
pub(super) fn required<T>(value: Option<T>, field: &str) -> Result<T, Error> {
    value.ok_or_else(|| Error::at(field, Fault::Missing))
}

/// Converts a number to a smaller type. It may be at most `max`.
pub(super) fn narrow<T: TryFrom<u32>>(value: u32, max: u32, field: &str) -> Result<T, Error> {
    let fault = Fault::OutOfRange { value: u64::from(value), min: 0, max: u64::from(max) };
    if value > max {
        return Err(Error::at(field, fault));
    }
    T::try_from(value).map_err(|_| Error::at(field, fault))
}

/// Checks that a number is from `min` to `max`.
pub(super) fn within(value: u64, min: u64, max: u64, field: &str) -> Result<u64, Error> {
    if (min..=max).contains(&value) {
        Ok(value)
    } else {
        Err(Error::at(field, Fault::OutOfRange { value, min, max }))
    }
}

/// Checks that a text is a legal name.
pub(super) fn name(text: &str, named: Named, field: &str) -> Result<(), Error> {
    if named.fits(text) {
        return Ok(());
    }
    let text = text.chars().take(NAME_MAX + 1).collect();
    Err(Error::at(field, Fault::NotAName { text, rule: named.rule() }))
}

/// Checks the length of a text, in bytes.
pub(super) fn text(text: &str, max: usize, field: &str) -> Result<(), Error> {
    length(text.len(), max, field)
}

pub(super) fn length(is: usize, max: usize, field: &str) -> Result<(), Error> {
    if is <= max { Ok(()) } else { Err(Error::at(field, Fault::TooLong { is, max })) }
}

/// Converts a list. Errors name the element.
pub(super) fn each<T, U>(
    list: Vec<T>,
    field: &str,
    convert: impl Fn(T) -> Result<U, Error>,
) -> Result<Vec<U>, Error> {
    list.into_iter()
        .enumerate()
        .map(|(place, item)| convert(item).map_err(|error| error.element(place).inside(field)))
        .collect()
}

/// Finds the one of `all` that has this word; `None` for an empty text.
pub(super) fn worded<T: Copy>(
    text: &str,
    all: &[T],
    word: fn(T) -> &'static str,
    field: &str,
) -> Result<Option<T>, Error> {
    match all.iter().copied().find(|one| word(*one) == text) {
        None if !text.is_empty() => Err(Error::at(field, Fault::Wrong("is not a known word"))),
        found => Ok(found),
    }
}

/// An enum of `berth-types` that messages carry as a number.
pub trait Choice: Sized {
    /// # Errors
    /// When the number is unspecified or unknown. The error names `field`.
    fn from_proto(number: i32, field: &str) -> Result<Self, Error>;

    fn to_proto(self) -> i32;
}

/// Both matches are complete, so a variant that only one side has does not compile.
macro_rules! choice {
    ($name:ident: $($variant:ident),+) => {
        impl Choice for $name {
            fn from_proto(number: i32, field: &str) -> Result<Self, Error> {
                match v1::$name::try_from(number) {
                    $(Ok(v1::$name::$variant) => Ok($name::$variant),)+
                    Ok(v1::$name::Unspecified) => Err(Error::at(field, Fault::Unspecified)),
                    Err(_) => Err(Error::at(field, Fault::UnknownValue(number))),
                }
            }

            fn to_proto(self) -> i32 {
                match self {
                    $($name::$variant => v1::$name::$variant.into(),)+
                }
            }
        }
    };
}

choice!(Dst: Vixie, Literal);
choice!(ExecutorKind: Exec, Docker, Fake, Transfer);
choice!(Isolation: ControlGroups, PidNamespace, Sandbox, Network);
choice!(JobKind: Job, Service);
choice!(Join: SameRun, Latest, Window);
choice!(MachineState: Asked, Starting, Up, Leaving, Off);
choice!(Missed: Latest, Skip, All);
choice!(Occasion: Failed, Recovered, Late, NeverStarted, Succeeded, Stale, Rebuilt, RepairEnded);
choice!(Overlap: Skip, AllowAll, BufferOne, BufferAll, CancelOther);
choice!(ParamKind: Text, Integer, Bool, Date);
choice!(Role: Viewer, Submitter, Admin, Operator, Node, Server);
choice!(SkipReason: Overlap, CatchUp, Full, Superseded, Upstream, Paused);
