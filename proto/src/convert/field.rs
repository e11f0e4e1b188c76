//! Validation of single fields, and conversion of enums.

use berth_types::job_spec::{
    Dst, ExecutorKind, JobKind, JoinPolicy, Missed, NotificationTrigger, Overlap, ParamKind,
};
use berth_types::model::{InstanceState, Isolation, Role};
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::reason::SkipReason;

use super::{Error, ErrorKind};
use crate::v1;

/// Unwraps a required field.
pub(super) fn required<T>(value: Option<T>, field: &str) -> Result<T, Error> {
    value.ok_or_else(|| Error::at(field, ErrorKind::Missing))
}

/// Converts to a narrower integer type, rejecting values above `max`.
pub(super) fn narrow<T: TryFrom<u32>>(value: u32, max: u32, field: &str) -> Result<T, Error> {
    let kind = ErrorKind::OutOfRange { value: u64::from(value), min: 0, max: u64::from(max) };
    if value > max {
        return Err(Error::at(field, kind));
    }
    T::try_from(value).map_err(|_| Error::at(field, kind))
}

/// Checks that `value` is in `min..=max`.
pub(super) fn check_range(value: u64, min: u64, max: u64, field: &str) -> Result<u64, Error> {
    if (min..=max).contains(&value) {
        Ok(value)
    } else {
        Err(Error::at(field, ErrorKind::OutOfRange { value, min, max }))
    }
}

/// Checks that `text` is a valid name.
pub(super) fn check_name(text: &str, named: NameKind, field: &str) -> Result<(), Error> {
    if named.is_valid(text) {
        return Ok(());
    }
    let text = text.chars().take(NAME_MAX + 1).collect();
    Err(Error::at(field, ErrorKind::InvalidName { text, rule: named.rule() }))
}

/// Checks the length of a string, in bytes.
pub(super) fn check_text(text: &str, max: usize, field: &str) -> Result<(), Error> {
    check_len(text.len(), max, field)
}

pub(super) fn check_len(len: usize, max: usize, field: &str) -> Result<(), Error> {
    if len <= max { Ok(()) } else { Err(Error::at(field, ErrorKind::TooLong { len, max })) }
}

/// Converts each element of a list, adding its index to the error path.
pub(super) fn convert_each<T, U>(
    list: Vec<T>,
    field: &str,
    convert: impl Fn(T) -> Result<U, Error>,
) -> Result<Vec<U>, Error> {
    list.into_iter()
        .enumerate()
        .map(|(index, item)| convert(item).map_err(|error| error.at_index(index).in_field(field)))
        .collect()
}

/// Parses `text` as one of the values in `all`. Returns `None` for an empty string.
pub(super) fn parse_keyword<T: Copy>(
    text: &str,
    all: &[T],
    to_str: fn(T) -> &'static str,
    field: &str,
) -> Result<Option<T>, Error> {
    match all.iter().copied().find(|value| to_str(*value) == text) {
        None if !text.is_empty() => Err(Error::at(field, ErrorKind::Invalid("unknown value"))),
        found => Ok(found),
    }
}

/// A `berth-types` enum that has a protobuf counterpart.
pub trait ProtoEnum: Sized {
    /// Converts a protobuf enum number.
    ///
    /// # Errors
    /// If the number is unspecified or unknown. The error path is `field`.
    fn from_proto(number: i32, field: &str) -> Result<Self, Error>;

    fn to_proto(self) -> i32;
}

/// Implements `ProtoEnum`. Both matches are exhaustive, so a variant missing on either side fails to compile.
macro_rules! choice {
    ($name:ident: $($variant:ident),+) => {
        impl ProtoEnum for $name {
            fn from_proto(number: i32, field: &str) -> Result<Self, Error> {
                match v1::$name::try_from(number) {
                    $(Ok(v1::$name::$variant) => Ok($name::$variant),)+
                    Ok(v1::$name::Unspecified) => Err(Error::at(field, ErrorKind::Unspecified)),
                    Err(_) => Err(Error::at(field, ErrorKind::UnknownValue(number))),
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
choice!(ExecutorKind: Exec, Container, Fake, Transfer);
choice!(Isolation: Cgroups, PidNamespace, Sandbox, Network);
choice!(JobKind: Job, Service);
choice!(JoinPolicy: SameRun, Latest, Window);
choice!(InstanceState: Requested, Starting, Up, Terminating, Off);
choice!(Missed: Latest, Skip, All);
choice!(NotificationTrigger: Failed, EveryFailure, Recovered, Resolved, Late, NeverStarted, Succeeded, Stale, Rebuilt, RepairEnded, ApprovalRequested);
choice!(Overlap: Skip, AllowAll, BufferOne, BufferAll, CancelOther);
choice!(ParamKind: Text, Integer, Bool, Date, Float, List, Choice, Timestamp, Json);
choice!(Role: Viewer, Submitter, Admin, Operator, Node, Server);
choice!(SkipReason: Overlap, CatchUp, Full, Superseded, Upstream, Paused, AlreadySucceeded,
    Condition, ExitCode, Timeout, NoItems, Promotion, NotApproved);
