//! The readable spellings of enum values, such as `timed_out` for `APPROVAL_STATUS_TIMED_OUT`. The enums of
//! [`v1`] implement `Display` and `FromStr` with them.

use std::fmt;
use std::str::FromStr;

use crate::v1;

/// The text is not the spelling of one of the enum's values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown value `{0}`")]
pub struct UnknownValue(pub String);

/// Spells the enum value that has the protobuf name `value`. `unspecified` names the enum's zero value, which
/// is spelled `unknown`.
pub fn of(value: &str, unspecified: &str) -> String {
    if value == unspecified {
        return "unknown".to_owned();
    }

    let prefix = prefix_of(unspecified);
    let words = value.strip_prefix(prefix).unwrap_or(value).to_ascii_lowercase();
    match prefix {
        "POOL_POLICY_" => words.replace('_', "-"),
        "SHARED_RESOURCE_" => words.replace('_', " "),
        _ => words,
    }
}

/// The inverse of [`of`].
fn protobuf_name(text: &str, unspecified: &str) -> String {
    let words = text.to_ascii_uppercase().replace(['-', ' '], "_");
    format!("{}{words}", prefix_of(unspecified))
}

fn prefix_of(unspecified: &str) -> &str {
    unspecified.strip_suffix("UNSPECIFIED").unwrap_or_default()
}

macro_rules! spelled {
    ($($($segment:ident)::+),+ $(,)?) => {$(
        impl fmt::Display for v1$(::$segment)+ {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&of(self.as_str_name(), Self::Unspecified.as_str_name()))
            }
        }

        impl FromStr for v1$(::$segment)+ {
            type Err = UnknownValue;

            fn from_str(text: &str) -> Result<Self, UnknownValue> {
                match Self::from_str_name(&protobuf_name(text, Self::Unspecified.as_str_name())) {
                    None | Some(Self::Unspecified) => Err(UnknownValue(text.to_owned())),
                    Some(value) => Ok(value),
                }
            }
        }
    )+};
}

spelled!(
    AlarmKind,
    ApprovalStatus,
    ApprovalTimeout,
    AttemptState,
    BackfillMode,
    BatchAction,
    BatchKind,
    BatchState,
    ConditionKind,
    ContainerRuntime,
    DateState,
    Dst,
    ErasureState,
    ErrorCode,
    ExecutorKind,
    FileKind,
    HitKind,
    InstanceState,
    Isolation,
    JobHealth,
    JobInstanceState,
    JobKind,
    JoinPolicy,
    LogLevel,
    LogStream,
    MemberRole,
    Missed,
    Network,
    NodeState,
    NotificationState,
    NotificationTrigger,
    Overlap,
    ParamKind,
    PoolPolicy,
    PreemptionCause,
    Protocol,
    Role,
    Roll,
    RolloutState,
    RunCause,
    RunState,
    RunStatus,
    ServiceInstanceState,
    ServiceOutcome,
    ServiceStatus,
    Severity,
    SharedResource,
    SkipReason,
    StepState,
    StopScope,
    StopSignal,
    TaskRole,
    TaskState,
    TriggerRule,
    UpstreamResult,
    Weekday,
    WindowSize,
    WindowState,
    run_event::Kind,
    wait_reason::Kind,
    end_reason::Kind
);

#[cfg(test)]
mod tests {
    use crate::v1::{ApprovalStatus, PoolPolicy};

    #[test]
    fn values_are_printed_and_parsed_without_their_prefix() {
        assert_eq!(format!("{:10}", ApprovalStatus::TimedOut), "timed_out ");
        assert_eq!(PoolPolicy::BinPack.to_string(), "bin-pack");
        assert_eq!(PoolPolicy::Unspecified.to_string(), "unknown");

        assert_eq!("bin-pack".parse::<PoolPolicy>(), Ok(PoolPolicy::BinPack));
        for text in ["", "unknown", "unspecified"] {
            assert!(text.parse::<PoolPolicy>().is_err(), "{text}");
        }
    }
}
