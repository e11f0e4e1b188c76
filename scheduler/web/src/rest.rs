//! Turns a request of HTTP into a call of gRPC, and its reply into JSON.

pub(crate) mod fields;
mod replies;
pub(crate) mod routes;

use berth_client::{Client, Error, Repeat, RequestKey};
use berth_proto::{bearer, v1};
use http::{Method, StatusCode};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::{Map, Value, json};

use self::routes::{PathFields, ROUTES, Render, Route};
use crate::problem::Problem;

/// A request that has a route, and fields of the right types.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) route: &'static Route,
    pub(crate) request: DynamicMessage,
}

impl Call {
    /// Takes the fields of the request from the body, and from the path and the query of `target`.
    pub(crate) fn new(verb: &Method, target: &str, mut given: Map<String, Value>) -> Result<Call, Problem> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (route, in_path) = find(verb, path)?;
        for (name, value) in in_path.into_iter().chain(form_urlencoded::parse(query.as_bytes()).into_owned())
        {
            if given.insert(name.clone(), value.into()).is_some() {
                return Err(Problem::invalid(format!("`{name}` is given twice; write a list with commas")));
            }
        }
        Ok(Call { route, request: fields::message(&route.descriptor().input(), given)? })
    }

    /// Sends the request. If its method takes a key and the caller has given none, it gets a new one.
    pub(crate) async fn send(
        &self,
        client: &Client,
        render: Render,
        key: Option<RequestKey>,
    ) -> Result<Value, Problem> {
        let mut request = self.request.clone();
        let repeat = match request.get_field_by_name_mut(fields::KEY) {
            Some(field) => {
                let key = key.unwrap_or_else(RequestKey::random);
                *field = prost_reflect::Value::Bytes(key.bytes().to_vec().into());
                Repeat::WithKey(key)
            }
            None if self.route.verb == Method::GET => Repeat::Freely,
            None => Repeat::Never,
        };
        let method = format!("berth.v1.{}", self.route.method);
        let reply = client.call_encoded(&method, request.encode_to_vec().into(), repeat).await?;
        Ok(render(&reply).map_err(|_| Error::Malformed { what: "the form of its method" })?)
    }

    /// Sends a request for a token. Its secret is drawn here, as the SDK does it: the log gets only the hash.
    pub(crate) async fn create_token(mut self, client: &Client) -> Result<Value, Problem> {
        let (secret, hash) = berth_client::draw_token();
        self.request.set_field_by_name("hash", prost_reflect::Value::Bytes(hash.into()));
        let authority = self
            .send(client, |reply| Ok(v1::CreateTokenReply::decode(reply)?.authority.into()), None)
            .await?;
        Ok(json!({ "token": bearer::trusting(&secret, authority.as_str().unwrap_or_default()) }))
    }
}

/// Reads the header `Idempotency-Key`.
pub(crate) fn key(text: &str) -> Result<RequestKey, Problem> {
    let digits = text.trim_matches('"').replace('-', "");
    let uuid = u128::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 32);
    let key = uuid.map(|uuid| RequestKey::new(uuid.to_be_bytes())).or_else(|| digits.parse().ok());
    key.ok_or_else(|| Problem::invalid("Idempotency-Key takes a UUID, or the `key` of an earlier error"))
}

fn find(verb: &Method, path: &str) -> Result<(&'static Route, PathFields), Problem> {
    let mut verbs = Vec::new();
    for route in ROUTES {
        match route.fields_in(path) {
            Some(fields) if route.verb == *verb => return Ok((route, fields)),
            Some(_) => verbs.push(route.verb.as_str()),
            None => {}
        }
    }
    Err(match verbs.is_empty() {
        true => Problem::new(
            StatusCode::NOT_FOUND,
            format!("there is no {path}; /v1/openapi.json lists all paths"),
        ),
        false => Problem::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} takes {}", verbs.join(" or "))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(verb: &str, target: &str, body: &Value) -> Result<Call, Problem> {
        Call::new(&verb.parse().unwrap(), target, body.as_object().cloned().unwrap_or_default())
    }

    #[test]
    fn path_query_and_body_fill_one_request() {
        let list =
            call("GET", "/v1/runs?statuses=failed,waiting&page_size=7&job=a%2Fb", &Value::Null).unwrap();
        let list: v1::ListRunsRequest = list.request.transcode_to().unwrap();
        assert_eq!(list.statuses().collect::<Vec<_>>(), [v1::RunStatus::Failed, v1::RunStatus::Waiting]);
        assert_eq!((list.page_size, list.job.as_str()), (7, "a/b"));

        let submit =
            call("POST", "/v1/jobs/acme/a%20b?start=true", &json!({ "params": { "day": "x" } })).unwrap();
        let submit: v1::SubmitRequest = submit.request.transcode_to().unwrap();
        assert_eq!(
            (&*submit.tenant, &*submit.job, &*submit.params["day"], submit.start),
            ("acme", "a b", "x", true)
        );
    }

    #[test]
    fn a_wrong_request_is_told_the_way_out() {
        for (verb, target, body, status, part) in [
            ("GET", "/v1/run", json!({}), 404, "openapi.json"),
            ("GET", "/v1/runs/1z/cancel", json!({}), 405, "takes POST"),
            ("GET", "/v1/runs?size=1", json!({}), 400, "page_size"),
            ("GET", "/v1/runs?page_size=-1", json!({}), 400, "whole number"),
            ("GET", "/v1/runs?page_size=4294967296", json!({}), 400, "whole number"),
            ("GET", "/v1/runs?statuses=bad", json!({}), 400, "waiting, running"),
            ("POST", "/v1/jobs/a/b", json!({ "tenant": "c" }), 400, "twice"),
            ("POST", "/v1/jobs/a/b", json!({ "key": "c" }), 400, "no field `key`"),
            ("POST", "/v1/jobs/a/b", json!({ "params": [1] }), 400, "an object"),
            ("POST", "/v1/jobs/a/b", json!({ "spec": "name: b" }), 400, "apiVersion"),
        ] {
            let problem = call(verb, target, &body).unwrap_err();
            assert_eq!(problem.status, status, "{target}");
            assert!(format!("{problem:?}").contains(part), "{problem:?}");
        }
    }

    #[test]
    fn a_key_is_a_uuid_or_one_of_ours() {
        let uuid = key("01010101-0101-0101-0101-010101010101").unwrap();
        assert_eq!(uuid.bytes(), [1; 16]);
        assert_eq!(key(&uuid.to_string()), Ok(uuid));
        assert!(key("1").is_err());
    }
}
