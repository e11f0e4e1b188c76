//! Maps SDK errors to exit codes and help texts.

use berth_client::{Error, IdempotencyKey, ObjectKind, ServerFailure, Violation};
use berth_proto::bearer::TASK_PREFIX;
use berth_spec::Code;

use super::Failure;
use crate::failure::exit::Exit;

const OUTCOME_UNKNOWN: &str = "no leader confirmed the request; it may or may not have been applied";

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let (exit, help) = classify(&error);
        let code = berth_json::error_code(&error).to_owned();
        let mut failure = Failure::new(exit, None, "");
        failure.code = code;
        failure.help = help.map(str::to_owned);
        failure.unanswered =
            matches!(error, Error::Unreachable { .. } | Error::NoLeader { .. } | Error::Overloaded { .. });

        match error {
            Error::Unreachable { tried } => {
                failure.message = "cannot reach any server".to_owned();
                failure.notes = endpoint_errors(&tried);
            }
            Error::NoLeader { tried, waited } => {
                failure.message =
                    format!("the cluster had no leader for {} ms; nothing was applied", waited.as_millis());
                failure.notes = endpoint_errors(&tried);
            }
            Error::OutcomeUnknown { key: Some(key), tried } => {
                return Failure::outcome_unknown(key, endpoint_errors(&tried));
            }
            Error::OutcomeUnknown { key: None, tried } => {
                failure.message = OUTCOME_UNKNOWN.to_owned();
                failure.notes = endpoint_errors(&tried);
            }
            Error::Overloaded { ref retry_after, .. } => {
                failure.message = format!("{error}; nothing was applied");
                failure.notes =
                    vec![format!("the server asked for a retry after {} ms", retry_after.as_millis())];
            }
            Error::Invalid { message, violations } => {
                failure.message = message;
                // If there is only one violation, the message already contains it.
                let is_in_message = |item: &&Violation| {
                    violations.len() == 1 && failure.message == format!("{}: {}", item.path, item.message)
                };
                failure.notes =
                    violations.iter().filter(|item| !is_in_message(item)).map(violation).collect();
            }
            other => failure.message = other.to_string(),
        }
        failure
    }
}

impl Failure {
    pub(crate) fn is_awaiting_resume(&self) -> bool {
        self.code == Code::AwaitingResume.as_str()
    }

    /// The failure of a write that may have been applied. `notes` say what each server did.
    pub(super) fn outcome_unknown(key: IdempotencyKey, notes: Vec<String>) -> Failure {
        let help = format!(
            "if the command has that option, repeat it with `--idempotency-key {key}`: it is applied at most once \
             and reports the outcome. For other commands, check the state before retrying"
        );

        let failure = Failure::new(Exit::Unavailable, Code::OutcomeUnknown, OUTCOME_UNKNOWN);
        let failure = Failure { notes, key: Some(Box::new(key)), ..failure };
        failure.note(format!("idempotency key: {key}")).help(help)
    }
}

/// Returns the advice for unreachable servers, if this program runs as a task.
fn help_inside_task() -> Option<&'static str> {
    std::env::var_os("BERTH_ATTEMPT")?;
    let has_api = std::env::var("BERTH_TOKEN").is_ok_and(|token| token.starts_with(TASK_PREFIX));
    Some(if has_api {
        "a task with `api` reaches the servers only at the addresses that it gets in BERTH_SERVER; do not override \
         them. If the servers are down, it is safe to retry"
    } else {
        "nodes keep tasks from connecting to Berth's servers; give this task `api: viewer` or `api: submitter`, and \
         remove its own --server and token"
    })
}

fn classify(error: &Error) -> (Exit, Option<&'static str>) {
    match error {
        Error::Endpoint { .. } => (Exit::Usage, Some("pass --server host:port or set BERTH_SERVER")),
        Error::Unreachable { .. } if let Some(help) = help_inside_task() => (Exit::Unavailable, Some(help)),
        Error::Unreachable { .. } if cfg!(feature = "daemons") => (
            Exit::Unavailable,
            Some("start a server with `berth dev`, or specify one with --server host:port"),
        ),
        Error::Unreachable { .. } => {
            (Exit::Unavailable, Some("log in to a running cluster with `berth login --server host:port`"))
        }
        Error::NoLeader { .. } => (
            Exit::Unavailable,
            Some(
                "a majority of the servers must be running; check them with `berth operator \
                 status`. It is safe to retry",
            ),
        ),
        // An error that has an idempotency key gets another help text, which names the key.
        Error::OutcomeUnknown { .. } => (Exit::Unavailable, Some("check the state before retrying")),
        Error::Overloaded { .. } => (Exit::Unavailable, Some("it is safe to retry")),
        Error::AwaitingResume(_) => {
            (Exit::Unavailable, Some("do not submit the work again, because it may still be running"))
        }
        Error::LogsUnavailable(_) => {
            (Exit::Unavailable, Some("the node that holds the logs may be down; check `berth node list`"))
        }
        Error::Invalid { .. } => (Exit::InvalidSpec, None),
        Error::NotFound { what, .. } => (Exit::NotFound, not_found_help(*what)),
        Error::AmbiguousRun(_) => (Exit::Usage, Some("use a longer run ID prefix; see `berth run list`")),
        Error::Denied(_) | Error::Token(_) | Error::NodeLeft(_) => (Exit::Auth, None),
        Error::NeverFits(_) | Error::Conflict(_) | Error::KeyReused(_) | Error::Full(_) => {
            (Exit::QuotaOrConflict, None)
        }
        _ => (Exit::Other, None),
    }
}

fn not_found_help(what: ObjectKind) -> Option<&'static str> {
    match what {
        ObjectKind::Tenant => {
            Some("list tenants with `berth tenant list`, or create one with `berth tenant apply NAME`")
        }
        ObjectKind::Job => Some("list jobs with `berth job list`, and services with `berth service list`"),
        ObjectKind::Run => Some("list runs with `berth run list`"),
        ObjectKind::Pool => Some("list pools with `berth pool list`"),
        ObjectKind::Node => Some("list nodes with `berth node list`"),
        ObjectKind::Task => {
            Some("list tasks with `berth run show RUN`; for `berth exec`, put the command after `--`")
        }
        ObjectKind::Member => Some("list servers with `berth operator members`"),
        ObjectKind::Notification => Some("list notifications with `berth notify deliveries`"),
        ObjectKind::Secret => {
            Some("list secrets with `berth secret list`, or create one with `berth secret set NAME`")
        }
        ObjectKind::Calendar => Some("list calendars with `berth calendar list`"),
        ObjectKind::Token => Some("list tokens with `berth token list`"),
        ObjectKind::Volume => Some("list volumes with `berth volume list`"),
        ObjectKind::Variable => Some("list variables and their owners with `berth variable list`"),
        ObjectKind::Semaphore => Some("list semaphores with `berth semaphore list`"),
        ObjectKind::File => Some("list files with `berth run files ls RUN`"),
        // The message for an unknown batch includes the remedy.
        ObjectKind::Batch | ObjectKind::Blob | ObjectKind::Other => None,
    }
}

fn endpoint_errors(tried: &[ServerFailure]) -> Vec<String> {
    tried.iter().map(|tried| format!("{}: {}", tried.endpoint, tried.reason)).collect()
}

fn violation(violation: &Violation) -> String {
    let help = violation.help.as_ref().map(|help| format!(" ({help})")).unwrap_or_default();
    format!("[{}] {}: {}{help}", violation.code, violation.path, violation.message)
}
