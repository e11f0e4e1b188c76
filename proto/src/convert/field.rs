//! Validation of single fields, and conversion of enums.

use berth_types::command::BatchAction;
use berth_types::job_spec::{
    ApprovalTimeout, ConditionKind, Dst, ExecutorKind, JobKind, JoinPolicy, Missed, Network,
    NotificationTrigger, Overlap, ParamKind, Protocol, StopScope, StopSignal, TaskRole, Trigger,
    UpstreamResult,
};
use berth_types::model::{
    ContainerRuntime, DateState, InstanceState, Isolation, Packing, Role, RolloutState,
};
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::reason::SkipReason;
use berth_types::time::business::Roll;
use berth_types::time::window::Size;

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

/// A `berth-types` enum that has a protobuf counterpart.
pub trait ProtoEnum: Sized {
    /// Converts a protobuf enum number.
    ///
    /// # Errors
    /// If the number is unspecified or unknown. The error path is `field`.
    fn from_proto(number: i32, field: &str) -> Result<Self, Error>;

    /// Converts a protobuf enum number, or returns `None` if it is unspecified.
    ///
    /// # Errors
    /// If the number is unknown. The error path is `field`.
    fn from_optional(number: i32, field: &str) -> Result<Option<Self>, Error> {
        if number == 0 {
            return Ok(None);
        }
        Self::from_proto(number, field).map(Some)
    }

    fn to_proto(self) -> i32;
}

/// Implements `ProtoEnum`. Both matches are exhaustive, so a variant missing on either side fails to compile.
macro_rules! choice {
    ($name:ident: $($variant:ident),+) => {
        choice!($name as $name: $($variant = $variant),+);
    };
    ($name:ident as $wire:ident: $($variant:ident),+) => {
        choice!($name as $wire: $($variant = $variant),+);
    };
    ($name:ident as $wire:ident: $($variant:ident = $wire_variant:ident),+) => {
        impl ProtoEnum for $name {
            fn from_proto(number: i32, field: &str) -> Result<Self, Error> {
                match v1::$wire::try_from(number) {
                    $(Ok(v1::$wire::$wire_variant) => Ok($name::$variant),)+
                    Ok(v1::$wire::Unspecified) => Err(Error::at(field, ErrorKind::Unspecified)),
                    Err(_) => Err(Error::at(field, ErrorKind::UnknownValue(number))),
                }
            }

            fn to_proto(self) -> i32 {
                match self {
                    $($name::$variant => v1::$wire::$wire_variant.into(),)+
                }
            }
        }
    };
}

choice!(ApprovalTimeout: Fail, Skip, Approve);
choice!(BatchAction: Pause, Resume, Cancel);
choice!(ConditionKind: Exists, Absent, Http, Tcp, Command, Connection, New, Messages);
choice!(ContainerRuntime: Engine, Sandbox, RestrictedEngine);
choice!(DateState: Pending, Running, Succeeded, Skipped, Failed);
choice!(Dst: Vixie, Literal);
choice!(ExecutorKind: Exec, Container, Fake, Transfer);
choice!(InstanceState: Requested, Starting, Up, Terminating, Off);
choice!(Isolation: Cgroups, PidNamespace, Sandbox, Network);
choice!(JobKind: Job, Service);
choice!(JoinPolicy: SameRun, Latest, Window);
choice!(Missed: Latest, Skip, All);
choice!(Network: None, Outbound, Host);
choice!(NotificationTrigger: Failed, EveryFailure, Recovered, Resolved, Late, NeverStarted, Succeeded, Stale, Rebuilt, RepairEnded, ApprovalRequested);
choice!(Overlap: Skip, AllowAll, BufferOne, BufferAll, CancelOther);
choice!(Packing as PoolPolicy: BinPack, Spread);
choice!(ParamKind: Text, Integer, Bool, Date, Float, List, Choice, Timestamp, Json);
choice!(Protocol: Tcp, Http);
choice!(Role: Viewer, Submitter, Admin, Operator, Node, Server);
choice!(Roll: Skip, Next, Previous);
choice!(RolloutState: Rolling, Canary, Done, Reverting, Reverted, Paused);
choice!(Size as WindowSize: Minute = Minute, Hour = Hour, Day = Day, Month = Month, Whole = None);
choice!(SkipReason: Overlap, CatchUp, Full, Superseded, Upstream, Paused, AlreadySucceeded,
    Condition, ExitCode, Timeout, NoItems, Promotion, NotApproved, Dismissed, NotTriggered);
choice!(StopScope: All, Main);
choice!(StopSignal as StopSignal: Term = Sigterm, Int = Sigint, Hup = Sighup, Quit = Sigquit, Usr1 = Sigusr1,
    Usr2 = Sigusr2, Winch = Sigwinch);
choice!(TaskRole as TaskRole: Main = Tasks, OnFailure = OnFailure, Finally = Finally);
choice!(Trigger as TriggerRule: AllSuccess, AllDone, AllFailed, OneSuccess, OneFailed, OneDone, NoneFailed,
    NoneSkipped, AllSkipped, NoneFailedMinOneSuccess, AllDoneMinOneSuccess, AllDoneMinOneFailed);
choice!(UpstreamResult: Succeeded, Failed, Ended);
