//! Templates for webhook bodies: JSON with variables, such as `{"text": ${text}}`. Each variable expands to a quoted JSON
//! string.

use std::fmt;

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::notifier::message::Message;

/// The most characters of a text that services for chats get. Discord takes 2,000.
const CHAT_MAX: usize = 1_900;
const VARIABLES: [&str; 6] = ["title", "text", "job", "run", "on", "link"];

/// Changes the text of a message to what a service shows best.
type Dress = fn(&str) -> String;

/// The services that have a ready-made body.
const SERVICES: [(&str, &str, Dress); 4] = [
    // Slack takes `<!channel>` as an order, also within a program's output.
    ("slack", r#"{"text": ${text}}"#, |text| escaped(&fenced(text))),
    ("mattermost", r#"{"text": ${text}}"#, fenced),
    ("discord", r#"{"content": ${text}, "allowed_mentions": {"parse": []}}"#, fenced),
    (
        "teams",
        r#"{"type": "message", "attachments": [{"contentType": "application/vnd.microsoft.card.adaptive", "content": {
            "type": "AdaptiveCard", "version": "1.4", "body": [
                {"type": "TextBlock", "text": ${title}, "weight": "Bolder", "wrap": true},
                {"type": "CodeBlock", "codeSnippet": ${text}, "language": "PlainText",
                 "fallback": {"type": "TextBlock", "text": ${text}, "wrap": true}}]}}]}"#,
        shortened,
    ),
];

/// A body with variables. It is never shown, because it may have a key of the service.
#[derive(Clone)]
pub(in crate::notifier) struct Template {
    body: String,
    dress: Dress,
}

impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Template")
    }
}

impl Template {
    /// Returns the ready-made body of a service.
    pub(in crate::notifier) fn of_service(name: &str) -> Result<Template, String> {
        let known = SERVICES.iter().find(|(known, ..)| *known == name);
        let (_, body, dress) = known.ok_or_else(|| {
            let names = SERVICES.map(|(name, ..)| name).join(", ");
            format!("its `template` is unknown; there are {names}; others are written as `body`")
        })?;
        Ok(Template { body: (*body).to_owned(), dress: *dress })
    }

    /// Reads a body that an operator has written.
    pub(in crate::notifier) fn parse(body: &str) -> Result<Template, String> {
        let known = |name: &str| VARIABLES.contains(&name).then(String::new);
        let example = filled(body, known).ok_or_else(|| {
            let names = VARIABLES.map(|name| format!("${{{name}}}")).join(", ");
            format!("its `body` has an unknown variable; there are {names}")
        })?;
        let json = serde_json::from_str::<IgnoredAny>(&example);
        json.map_err(|error| {
            format!("its `body` is no JSON, in which variables have no quotes of their own: {error}")
        })?;
        Ok(Template { body: body.to_owned(), dress: str::to_owned })
    }

    /// Puts a message into the body.
    pub(in crate::notifier) fn fill(&self, message: &Message<'_>) -> Vec<u8> {
        let news = &message.notice.news;
        let value = |name: &str| match name {
            "title" => Some(message.title()),
            "text" => Some((self.dress)(&message.text())),
            "job" => Some(message.subject()),
            "link" => Some(message.link().unwrap_or_default()),
            "run" => Some(news.run().map(|run| run.to_string()).unwrap_or_default()),
            "on" => Some(news.word().to_owned()),
            _ => None,
        };
        filled(&self.body, value).expect("the variables were checked when the body was read").into_bytes()
    }
}

/// Replaces the variables of a body by JSON strings. `None` if one has no value.
fn filled(body: &str, value: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut parts = body.split("${");
    let mut filled = parts.next()?.to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}')?;
        filled.push_str(&Value::from(value(name)?).to_string());
        filled.push_str(rest);
    }
    Some(filled)
}

/// The text without its middle, if it is long. The first lines say what has happened, and the last ones what failed
/// and what to do.
fn shortened(text: &str) -> String {
    let surplus = text.chars().count().saturating_sub(CHAT_MAX);
    if surplus == 0 {
        return text.to_owned();
    }
    let first: String = text.chars().take(CHAT_MAX / 3).collect();
    let last: String = text.chars().skip(CHAT_MAX / 3 + surplus).collect();
    format!("{first}\n[...]\n{last}")
}

/// The text in a block of code, so that no part of it is taken for markup.
fn fenced(text: &str) -> String {
    format!("```\n{}\n```", shortened(text).replace("```", "'''").trim_end())
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use berth_types::id::{ClusterId, RunId};
    use berth_types::model::{News, Notice, NoticeState};
    use berth_types::time::Timestamp;

    use super::*;

    /// The body for a late run of a job with this name.
    fn fill(template: &Template, job: &str) -> Value {
        let at = Timestamp(1_000);
        let notice = Notice {
            channel: "chat".into(),
            tenant: "acme".into(),
            job: job.into(),
            news: News::Late { run: RunId(1), nominal: at, due: at },
            made: at,
            tries: 0,
            error: String::new(),
            state: NoticeState::Waiting { at },
        };
        let message =
            Message { id: "1".into(), cluster: ClusterId(1), notice: &notice, excerpt: None, page_url: None };
        serde_json::from_slice(&template.fill(&message)).unwrap()
    }

    #[test]
    fn every_service_gets_json_that_is_short_and_pings_nobody() {
        let long = format!("```<!channel> @everyone{}", "\nx".repeat(5_000));
        for (name, pointer) in [
            ("slack", "/text"),
            ("mattermost", "/text"),
            ("discord", "/content"),
            ("teams", "/attachments/0/content/body/1/codeSnippet"),
        ] {
            let template = Template::of_service(name).unwrap();
            let body = fill(&template, "nightly");
            let text = body.pointer(pointer).unwrap().as_str().unwrap();
            assert!(text.contains("acme/nightly is late") && text.contains("berth run show"), "{body}");
            let body = fill(&template, &long);
            let text = body.pointer(pointer).unwrap().as_str().unwrap();
            assert!(text.chars().count() < 2_000 && text.contains("berth run show"), "{name}: {text}");
            let fences = text.matches("```").count();
            assert!(name == "teams" || fences == 2, "{text}");
            assert!(name != "slack" || !text.contains('<'), "{text}");
        }
        assert!(Template::of_service("hidden").unwrap_err().contains("slack, mattermost, discord, teams"));
    }

    #[test]
    fn a_body_of_an_operator_has_variables_that_bring_their_quotes() {
        let template = Template::parse(r#"{"summary": ${title}, "key": [${job}, ${run}, ${on}]}"#).unwrap();
        let body = fill(&template, "a \"quoted\" job");
        assert_eq!(body["key"][0], "acme/a \"quoted\" job");
        assert_eq!((&body["key"][1], &body["key"][2]), (&RunId(1).to_string().into(), &"late".into()));
        for (body, part) in [
            (r#"{"text": ${hidden}}"#, "${title}, ${text}"),
            (r#"{"text": ${text"#, "unknown variable"),
            (r#"{"text": "${text}"}"#, "no quotes of their own: expected"),
            ("hidden", "no JSON"),
        ] {
            let error = Template::parse(body).unwrap_err();
            assert!(error.contains(part) && !error.contains("hidden"), "{body}: {error}");
        }
    }
}
