//! Maps the SDK's errors to the error catalog.

use berth_client::Error;
use berth_spec::Code;

/// Returns the code that the CLI and the REST API show: the server's, or else the one for this kind of error.
pub fn error_code(error: &Error) -> &str {
    if let Some(code) = error.code() {
        return code;
    }

    let code = match error {
        Error::Endpoint { .. } | Error::Unreachable { .. } => Code::Unreachable,
        Error::NoLeader { .. } => Code::NoLeader,
        Error::Overloaded { .. } => Code::Overloaded,
        Error::OutcomeUnknown { .. } => Code::OutcomeUnknown,
        Error::Invalid { .. } => Code::Invalid,
        Error::NotFound { .. } | Error::Denied(_) => Code::NotVisible,
        Error::Token(_) | Error::NodeLeft(_) => Code::Token,
        Error::NeverFits(_) => Code::NeverFits,
        Error::Conflict(_) => Code::Conflict,
        Error::KeyReused(_) => Code::KeyReused,
        Error::AmbiguousRun(_) => Code::AmbiguousRun,
        Error::Full(_) => Code::Full,
        Error::LogsUnavailable(_) => Code::LogsUnavailable,
        Error::AwaitingResume(_) => Code::AwaitingResume,
        _ => Code::Internal,
    };
    code.as_str()
}

#[cfg(test)]
mod tests {
    use berth_client::Rejection;

    use super::*;

    #[test]
    fn the_servers_code_takes_precedence() {
        let conflict =
            |code: &str| Error::Conflict(Rejection { code: code.to_owned(), message: String::new() });
        assert_eq!(error_code(&conflict(Code::Full.as_str())), Code::Full.as_str());
        assert_eq!(error_code(&conflict("")), Code::Conflict.as_str());
    }
}
