//! Requests and responses of Consul's KV and session endpoints; see <https://developer.hashicorp.com/consul/api-docs>.
//! A parameter or field that Berth cannot honor is an error.
//!
//! Berth offers this subset so that software such as Patroni can elect a leader without a Consul cluster. A
//! client creates a *session* with a TTL, keeps renewing it, and locks a key with
//! `PUT /v1/kv/KEY?acquire=ID`. This file only translates: `Call::parse` turns an HTTP request into a call
//! for Berth's servers, and `entries`, `outcome`, `session` and `error` turn the answers into Consul's
//! responses.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_proto::agent::kv_put::Condition;
use berth_proto::agent::kv_write_request::Write;
use berth_proto::agent::{
    KvDelete, KvEntry, KvOutcome, KvPut, KvReadReply, KvReadRequest, KvWriteReply, SessionOptions,
};
use berth_proto::v1::ErrorCode;
use berth_types::kv::WAIT_MAX;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};
use tonic::Code;

use super::Error;
use super::servers::error_code;

const DEFAULT_WAIT_MS: u64 = 300_000;
/// Bounds the memory of the parsed JSON.
const SESSION_BYTES_MAX: usize = 4 << 10;

pub(super) type Reply = Response<Full<Bytes>>;

#[derive(Debug)]
pub(super) enum Call {
    /// With `raw`, the response is the value itself.
    Read {
        request: KvReadRequest,
        raw: bool,
    },
    Write(Write),
    Renew(u64),
}

impl Call {
    pub(super) fn parse(method: &Method, uri: &Uri, body: Bytes) -> Result<Call, Error> {
        let path =
            percent_decode_str(uri.path()).decode_utf8().map_err(|_| invalid("the path is not UTF-8"))?;
        let mut query = Query::parse(uri.query().unwrap_or_default())?;
        let segments: Vec<&str> = path.split('/').skip(1).collect();

        let call = match (method.as_str(), segments.as_slice()) {
            ("GET", ["v1", "kv", key @ ..]) => get(key.join("/"), &mut query)?,
            ("PUT", ["v1", "kv", key @ ..]) => Call::Write(put(key.join("/"), body, &mut query)?),
            ("DELETE", ["v1", "kv", key @ ..]) => Call::Write(if query.flag("recurse")? {
                Write::DeletePrefix(key.join("/"))
            } else {
                Write::Delete(KvDelete { key: key.join("/"), cas: query.number("cas")? })
            }),
            ("PUT", ["v1", "session", "create"]) => {
                Call::Write(Write::CreateSession(session_options(&body)?))
            }
            ("PUT", ["v1", "session", "renew", id]) => Call::Renew(parse_id(id)?),
            ("PUT", ["v1", "session", "destroy", id]) => Call::Write(Write::DestroySession(parse_id(id)?)),
            _ => return Err(Error::Unsupported(format!("{method} {}", uri.path()))),
        };

        // Each supported parameter has been removed from the query by now.
        match query.0.keys().next() {
            Some(name) => {
                Err(invalid(format!("the parameter `{name}` is not supported in this request; remove it")))
            }
            None => Ok(call),
        }
    }
}

fn get(key: String, query: &mut Query) -> Result<Call, Error> {
    // Every read is linearizable, which satisfies both modes.
    query.flag("consistent")?;
    query.flag("stale")?;

    let recurse = query.flag("recurse")?;
    let index = query.number("index")?.unwrap_or(0);
    let wait_ms = query.0.remove("wait").map(|wait| parse_millis(&wait)).transpose()?;
    let wait_ms = wait_ms.filter(|wait| *wait > 0).unwrap_or(DEFAULT_WAIT_MS).min(WAIT_MAX.0);

    // `attempt` and `restarts` identify the caller, and are filled in by `Instance::read`. A nonzero `index`
    // makes this a blocking query, which waits up to `wait_ms` for a change.
    let request = KvReadRequest { attempt: 0, restarts: 0, key, recurse, index, wait_ms };
    Ok(Call::Read { request, raw: !recurse && query.flag("raw")? })
}

fn put(key: String, value: Bytes, query: &mut Query) -> Result<Write, Error> {
    let condition = match (query.number("cas")?, query.0.remove("acquire"), query.0.remove("release")) {
        (None, None, None) => None,
        (Some(index), None, None) => Some(Condition::Cas(index)),
        (None, Some(id), None) => Some(Condition::Acquire(parse_id(&id)?)),
        (None, None, Some(id)) => Some(Condition::Release(parse_id(&id)?)),
        _ => return Err(invalid("use only one of `cas`, `acquire` and `release`")),
    };
    Ok(Write::Put(KvPut { key, value, flags: query.number("flags")?.unwrap_or(0), condition }))
}

fn session_options(body: &[u8]) -> Result<SessionOptions, Error> {
    let fields: Map<String, Value> = match body.len() {
        0 => Map::new(),
        1..=SESSION_BYTES_MAX => serde_json::from_slice(body)
            .map_err(|error| invalid(format!("cannot parse the session: {error}")))?,
        _ => return Err(invalid(format!("the session exceeds {SESSION_BYTES_MAX} bytes; shorten its name"))),
    };

    let mut options = SessionOptions::default();
    for (name, value) in &fields {
        match (name.to_ascii_lowercase().as_str(), value.as_str()) {
            _ if value.is_null() => {}
            ("name", Some(text)) => options.name = text.to_owned(),
            ("ttl", Some(text)) => options.ttl_ms = parse_millis(text)?,
            ("behavior", Some(text @ ("release" | "delete"))) => options.delete_keys = text == "delete",
            // Clients send 1 ms to mean none, because Consul replaces zero with its default.
            ("lockdelay", Some(text)) if parse_millis(text)? <= 1 => {}
            ("checks" | "nodechecks" | "servicechecks", _) if value.as_array().is_some_and(Vec::is_empty) => {
            }
            _ => {
                return Err(invalid(format!(
                    "`{name}: {value}` is not supported; set only `TTL`, `Name`, and `Behavior` to `release` or `delete`"
                )));
            }
        }
    }

    if options.ttl_ms == 0 {
        return Err(invalid(r#"a session needs a TTL; send a body such as {"TTL": "10s"}"#));
    }
    Ok(options)
}

/// The parameters that have not been used yet.
struct Query(BTreeMap<String, String>);

impl Query {
    fn parse(text: &str) -> Result<Query, Error> {
        let mut parameters = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            if parameters.insert(name.to_string(), value.into_owned()).is_some() {
                return Err(invalid(format!("the parameter `{name}` appears twice; remove one")));
            }
        }
        Ok(Query(parameters))
    }

    /// Rejects values such as `false`, which Consul takes to mean true.
    fn flag(&mut self, name: &str) -> Result<bool, Error> {
        match self.0.remove(name).as_deref() {
            None => Ok(false),
            Some("" | "1" | "true" | "True") => Ok(true),
            Some(value) => {
                Err(invalid(format!("invalid parameter `{name}={value}`; write `{name}` or omit it")))
            }
        }
    }

    fn number(&mut self, name: &str) -> Result<Option<u64>, Error> {
        let number = self.0.remove(name).map(|value| value.parse()).transpose();
        number.map_err(|_| invalid(format!("the parameter `{name}` must be an unsigned 64-bit integer")))
    }
}

/// Parses a duration in Go's format, and rounds it up. Patroni sends more decimals than Rust's libraries accept.
fn parse_millis(text: &str) -> Result<u64, Error> {
    let millis = parse_duration(text).and_then(|duration| {
        let rounded_up = duration.as_nanos().div_ceil(1_000_000);
        u64::try_from(rounded_up).ok()
    });
    millis.ok_or_else(|| invalid(format!("invalid duration `{text}`; write one such as `10s` or `1m30s`")))
}

/// Adds up one or more terms, each a number and a unit, as in `1m30s`.
fn parse_duration(text: &str) -> Option<Duration> {
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = text;
    let mut seconds = 0.0;
    loop {
        let number_end = rest.find(|character| !is_numeric(character))?;
        let (number, tail) = rest.split_at(number_end);
        let unit_end = tail.find(is_numeric).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);

        let unit_seconds: f64 = match unit {
            "ns" => 1e-9,
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * unit_seconds;

        if tail.is_empty() {
            return Duration::try_from_secs_f64(seconds).ok();
        }
        rest = tail;
    }
}

/// Parses a UUID. One that Berth cannot have issued becomes 0, which no session has.
fn parse_id(text: &str) -> Result<u64, Error> {
    let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    match u128::from_str_radix(&text.replace('-', ""), 16) {
        Ok(id) if is_uuid => Ok(u64::try_from(id).unwrap_or(0)),
        _ => Err(invalid(format!("`{text}` is not a session ID; use the `ID` from /v1/session/create"))),
    }
}

/// Formats a 64-bit session ID as the UUID that Consul's clients expect, with the upper half zero.
fn format_id(id: u64) -> String {
    format!("00000000-0000-0000-{:04x}-{:012x}", id >> 48, id & 0xffff_ffff_ffff)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::Invalid(message.into())
}

pub(super) fn entries(read: &KvReadReply, raw: bool) -> Reply {
    let mut reply = match read.entries.first() {
        None => response(StatusCode::NOT_FOUND, "text/plain", Bytes::new()),
        Some(entry) if raw => response(StatusCode::OK, "application/octet-stream", entry.value.clone()),
        Some(_) => json_response(&read.entries.iter().map(entry).collect()),
    };

    let headers = reply.headers_mut();
    headers.insert("x-consul-index", read.index.into());
    headers.insert("x-consul-knownleader", HeaderValue::from_static("true"));
    headers.insert("x-consul-lastcontact", HeaderValue::from_static("0"));
    reply
}

fn entry(entry: &KvEntry) -> Value {
    let mut fields = json!({
        "Key": entry.key,
        "Value": (!entry.value.is_empty()).then(|| BASE64_STANDARD.encode(&entry.value)),
        "Flags": entry.flags,
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
        "LockIndex": entry.lock_index,
    });
    if let Some(session) = entry.session {
        fields["Session"] = format_id(session).into();
    }
    fields
}

/// Answers a write with the ID of the session that it created, or else with whether it was applied.
pub(super) fn outcome(written: &KvWriteReply) -> Reply {
    json_response(&match written.session {
        0 => json!(written.outcome() == KvOutcome::Applied),
        created => json!({ "ID": format_id(created) }),
    })
}

pub(super) fn session(id: u64, options: &SessionOptions) -> Reply {
    json_response(&json!([{
        "ID": format_id(id),
        "Name": options.name,
        "TTL": format!("{}s", Duration::from_millis(options.ttl_ms).as_secs_f64()),
        "Behavior": if options.delete_keys { "delete" } else { "release" },
        "LockDelay": 0,
        "CreateIndex": id,
        "ModifyIndex": id,
    }]))
}

pub(super) fn error(error: &Error) -> Reply {
    let status = match error {
        Error::Invalid(_) => StatusCode::BAD_REQUEST,
        // Clients would take 404 for an empty result.
        Error::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
        Error::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Error::NotAnInstance => StatusCode::FORBIDDEN,
        Error::TooManyConnections => StatusCode::TOO_MANY_REQUESTS,
        Error::UnknownSession => StatusCode::NOT_FOUND,
        Error::Rejected(status) => match (error_code(status), status.code()) {
            (Some(ErrorCode::Full | ErrorCode::OverLimit), _) => StatusCode::PAYLOAD_TOO_LARGE,
            (Some(ErrorCode::Overloaded), _) => StatusCode::TOO_MANY_REQUESTS,
            (Some(ErrorCode::JobBusy), _) => StatusCode::CONFLICT,
            (_, Code::InvalidArgument) => StatusCode::BAD_REQUEST,
            (_, Code::NotFound | Code::PermissionDenied) => StatusCode::FORBIDDEN,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        },
        // Consul reports an outage as 500, and Patroni retries no other status.
        Error::InvalidSession
        | Error::Unconfirmed
        | Error::Fence(_)
        | Error::Unavailable(_)
        | Error::OutcomeUnknown(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    response(status, "text/plain; charset=utf-8", format!("{error}\n").into())
}

fn json_response(body: &Value) -> Reply {
    response(StatusCode::OK, "application/json", body.to_string().into())
}

fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_calls_are_safe() {
        let create = Uri::from_static("/v1/session/create");
        let sessions = [r#"{"TTL": "10s", "Name": "a", "Checks": []}"#, r#"{"ttl": "1m30.5s"}"#];
        berth_fuzz::check_parser(&sessions, |body| {
            Call::parse(&Method::PUT, &create, body.to_owned().into()).is_ok()
        });
        // No field takes a number, so this one is nested where the error message repeats it.
        berth_fuzz::check_parser(&[r#"{"Other": 1}"#], |body| session_options(body.as_bytes()).is_err());
        let acquire = format!("/v1/kv/a?acquire={}", format_id(1));
        berth_fuzz::check_parser(&["/v1/kv/a%2Fb?recurse&wait=5s&index=1", &acquire], |target| {
            let Ok(uri) = target.parse::<Uri>() else { return false };
            [Method::GET, Method::PUT].iter().any(|method| Call::parse(method, &uri, Bytes::new()).is_ok())
        });
    }
}
