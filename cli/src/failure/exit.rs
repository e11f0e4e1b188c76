//! Process exit codes.

use std::process::ExitCode;

/// The exit status of a command. The numbers are stable, so scripts can rely on them. clap also exits with 2
/// on a usage error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok,
    /// An error with no dedicated code.
    Other,
    Usage,
    /// The spec or the configuration is invalid.
    InvalidSpec,
    /// The requested object does not exist.
    NotFound,
    /// Authentication failed or permission was denied.
    Auth,
    /// The request exceeds a quota or conflicts with the cluster's state.
    QuotaOrConflict,
    /// The cluster is unreachable, leaderless or overloaded.
    Unavailable,
    /// The command timed out.
    TimedOut,
    /// The spec differs from the registered one.
    PlanHasChanges,
    /// `berth operator doctor` found a problem.
    Unhealthy,
    /// The awaited run or service update did not succeed.
    RunFailed,
    /// The user pressed Ctrl-C while waiting. The run or drain continues.
    Interrupted,
    /// The exit code of the command that `berth exec` ran.
    Program(u8),
}

impl Exit {
    pub(crate) fn number(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Other => 1,
            Exit::Usage => 2,
            Exit::InvalidSpec => 3,
            Exit::NotFound => 4,
            Exit::Auth => 5,
            Exit::QuotaOrConflict => 6,
            Exit::Unavailable => 7,
            Exit::TimedOut => 8,
            Exit::PlanHasChanges => 10,
            Exit::Unhealthy => 11,
            Exit::RunFailed => 20,
            Exit::Interrupted => 130,
            Exit::Program(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.number())
    }
}
