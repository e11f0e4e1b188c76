//! API errors: an HTTP status, and a JSON body in the format of `-o json`.

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use berth_client::Error;
use berth_spec::{Code, Report};
use serde_json::{Value, json};

use crate::response;

#[derive(Debug, Clone, PartialEq, Hash)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    error: Value,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> ApiError {
        let code = match status {
            StatusCode::UNAUTHORIZED => Code::Token,
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => Code::NotVisible,
            StatusCode::INTERNAL_SERVER_ERROR => Code::Internal,
            StatusCode::SERVICE_UNAVAILABLE => Code::Unreachable,
            _ => Code::Invalid,
        };
        ApiError { status, error: json!({ "code": code.as_str(), "message": message.into() }) }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, message)
    }

    /// Returns the JSON body. It includes the status because an error inside a stream has no HTTP status of
    /// its own.
    pub(crate) fn into_json(mut self) -> Value {
        self.error["status"] = self.status.as_u16().into();
        json!({ "error": self.error })
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status;
        let mut response = response::json(&self.into_json());
        *response.status_mut() = status;
        response.headers_mut().extend(match status {
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Some((RETRY_AFTER, 1.into())),
            _ => None,
        });
        response
    }
}

impl From<Report> for ApiError {
    fn from(report: Report) -> ApiError {
        ApiError { status: StatusCode::BAD_REQUEST, error: report.to_json() }
    }
}

impl From<Error> for ApiError {
    fn from(source: Error) -> ApiError {
        let mut error = json!({ "code": berth_json::error_code(&source), "message": source.to_string() });
        let status = match &source {
            Error::Invalid { violations, .. } => {
                error["errors"] = violations
                    .iter()
                    .map(|violation| json!({ "path": violation.path, "code": violation.code, "message": violation.message, "help": violation.help }))
                    .collect();
                StatusCode::BAD_REQUEST
            }
            Error::OutcomeUnknown { key, .. } => {
                if let Some(key) = key {
                    error["idempotency_key"] = key.to_string().into();
                }
                StatusCode::GATEWAY_TIMEOUT
            }
            Error::AmbiguousRun(_) => StatusCode::BAD_REQUEST,
            Error::Token(_) => StatusCode::UNAUTHORIZED,
            Error::Denied(_) => StatusCode::FORBIDDEN,
            Error::NotFound { .. } => StatusCode::NOT_FOUND,
            Error::NeverFits(_) | Error::Conflict(_) | Error::KeyReused(_) | Error::Full(_) => {
                StatusCode::CONFLICT
            }
            Error::Overloaded { .. } => StatusCode::TOO_MANY_REQUESTS,
            other if other.is_retryable() => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError { status, error }
    }
}
