//! The exit codes, for scripts.

use std::process::ExitCode;

/// How the process ends. The numbers never change their meaning. Code 2 for a wrong command line comes from
/// clap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok,
    /// An error without a separate code.
    Other,
    Usage,
    /// The spec or the configuration is wrong.
    InvalidSpec,
    /// The requested object does not exist.
    NotFound,
    /// The caller may not do this.
    Auth,
    /// A limit, or the state of the cluster, forbids the request.
    QuotaOrConflict,
    /// No server, no leader, or too much load.
    Unavailable,
    /// The command took longer than the given time.
    TimedOut,
    /// The spec differs from the registered one.
    PlanHasChanges,
    /// `berth operator doctor` has found a problem.
    Unwell,
    /// The awaited run did not succeed.
    RunFailed,
    /// Ctrl-C while waiting. The run or drain continues.
    Interrupted,
    /// The code of a program that ran for the caller.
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
            Exit::Unwell => 11,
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
