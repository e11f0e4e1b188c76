//! What a failed request means for a person: the exit code, and what to do next.

use berth_client::{Error, Missing, Tried, Violation};

use super::Failure;
use crate::failure::exit::Exit;

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let (exit, help) = meaning(&error);
        let code = error.code().to_owned();
        let mut failure = Failure::new(exit, None, "");
        failure.code = code;
        failure.help = help.map(str::to_owned);
        match error {
            Error::Spec(report) => return Failure::spec(*report),
            Error::Unreachable { tried } => {
                failure.message = "no server can be reached".to_owned();
                failure.notes = answers(&tried);
            }
            Error::NoLeader { tried, waited } => {
                failure.message =
                    format!("the cluster had no leader for {} ms; nothing was applied", waited.as_millis());
                failure.notes = answers(&tried);
            }
            Error::OutcomeUnknown { key, tried } => {
                failure.message =
                    "the connection ended before the answer: it may have been applied or not".to_owned();
                failure.notes = answers(&tried);
                failure.notes.push(format!("the request's key: {key}"));
                failure.help = Some(format!(
                    "`berth job run`, `apply` and `stop` and `berth run cancel` take `--key {key}`: the same command with it \
                     is applied once at most and says what became of it. Look before you repeat another one"
                ));
                failure.key = Some(Box::new(key));
            }
            Error::Overloaded { ref retry_after, .. } => {
                failure.message = error.to_string();
                failure.notes =
                    vec![format!("retry after {} ms; nothing was applied", retry_after.as_millis())];
            }
            Error::Invalid { message, violations } => {
                failure.message = message;
                // If there is only one violation, the message already contains it.
                let said = |of: &&Violation| {
                    violations.len() == 1 && failure.message == format!("{}: {}", of.path, of.message)
                };
                failure.notes = violations.iter().filter(|of| !said(of)).map(violation).collect();
            }
            other => failure.message = other.to_string(),
        }
        failure
    }
}

fn meaning(error: &Error) -> (Exit, Option<&'static str>) {
    match error {
        Error::Endpoint { .. } => (Exit::Usage, Some("give --server host:port or set BERTH_SERVER")),
        Error::Unreachable { .. } => (
            Exit::Unavailable,
            Some("is a server running there? Start one with `berth dev`, or give --server host:port"),
        ),
        Error::NoLeader { .. } => (
            Exit::Unavailable,
            Some(
                "more than half of the servers must be up; `berth operator status` asks each. It is safe to repeat",
            ),
        ),
        // The help text contains the key.
        Error::OutcomeUnknown { .. } => (Exit::Unavailable, None),
        Error::Overloaded { .. } => (Exit::Unavailable, Some("it is safe to repeat")),
        Error::LogsUnavailable(_) => {
            (Exit::Unavailable, Some("the node that has the logs may be down: `berth node list`"))
        }
        Error::Spec(_) | Error::Invalid { .. } => (Exit::InvalidSpec, None),
        Error::NotFound { what, .. } => (Exit::NotFound, listing(*what)),
        Error::AmbiguousRun(_) => (Exit::Usage, Some("give more digits of the run's id: `berth run list`")),
        Error::Denied(_) | Error::Token(_) => (Exit::Auth, None),
        Error::NeverFits(_) | Error::Conflict(_) | Error::KeyReused(_) | Error::Full(_) => {
            (Exit::QuotaOrConflict, None)
        }
        _ => (Exit::Other, None),
    }
}

fn listing(what: Missing) -> Option<&'static str> {
    match what {
        Missing::Tenant => {
            Some("`berth tenant list` shows what there is; `berth tenant apply NAME` adds one")
        }
        Missing::Job => Some("`berth job list` shows what there is"),
        Missing::Run => Some("`berth run list` shows what there is"),
        Missing::Pool => Some("`berth pool list` shows what there is"),
        Missing::Node => Some("`berth node list` shows what there is"),
        Missing::Task => {
            Some("`berth run show RUN` shows the tasks; a program for `berth exec` comes after `--`")
        }
        Missing::Member => Some("`berth operator members` shows what there is"),
        Missing::Notice => Some("`berth notify deliveries` shows what there is"),
        Missing::Secret => Some("`berth secret list` shows what there is; `berth secret set NAME` adds one"),
        Missing::Token => Some("`berth token list` shows what there is"),
        Missing::Volume => Some("`berth volume list` shows what there is"),
        Missing::File => Some("`berth run files ls RUN` shows what there is"),
        Missing::Other => None,
    }
}

fn answers(tried: &[Tried]) -> Vec<String> {
    tried.iter().map(|tried| format!("{}: {}", tried.endpoint, tried.answer)).collect()
}

fn violation(violation: &Violation) -> String {
    let help = violation.help.as_ref().map(|help| format!(" ({help})")).unwrap_or_default();
    format!("[{}] {}: {}{help}", violation.code, violation.path, violation.message)
}
