//! Enums that have the same variants in `berth-types` and in the messages.

use berth_types::job_spec::{Dst, ExecutorKind, JobKind, Join, Missed, Occasion, Overlap, ParamKind};
use berth_types::model::{Isolation, MachineState, Role};
use berth_types::reason::SkipReason;

use super::{Error, Fault};
use crate::v1;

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
