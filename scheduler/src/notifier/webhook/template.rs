//! Templates for webhook bodies: JSON with variables, such as `{"text": ${text}}`. Each variable expands to a quoted JSON
//! string.

use std::fmt;

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::notifier::message::Message;

/// Maximum length of a chat message, in characters. Discord's limit is 2,000.
const CHAT_MAX: usize = 1_900;
/// Maximum number of variables in a custom body, which bounds its size after expansion.
const EXPANSIONS_MAX: usize = 32;
const VARIABLES: [&str; 6] = ["title", "text", "job", "run", "on", "link"];

/// Formats message text for a service.
type TextFormatter = fn(&str) -> String;

/// The built-in templates.
const SERVICES: [(&str, &str, TextFormatter); 4] = [
    // Slack interprets `<!channel>` as a mention, even inside task output.
    ("slack", r#"{"text": ${text}}"#, |text| escaped(&fenced(text))),
    ("mattermost", r#"{"text": ${text}}"#, fenced),
    ("discord", r#"{"content": ${text}, "allowed_mentions": {"parse": []}}"#, fenced),
    // A `TextBlock` is read as Markdown, but a `TextRun` is not (Adaptive Cards 1.2).
    (
        "teams",
        r#"{"type": "message", "attachments": [{"contentType": "application/vnd.microsoft.card.adaptive", "content": {
            "type": "AdaptiveCard", "version": "1.4", "body": [
                {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": ${title}, "weight": "Bolder"}]},
                {"type": "CodeBlock", "codeSnippet": ${text}, "language": "PlainText",
                 "fallback": {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": ${text}}]}}]}}]}"#,
        |text| without_card_functions(&shortened(text)),
    ),
];

/// A body template. It is redacted in `Debug` output, because it may contain an API key.
#[derive(Clone)]
pub(in crate::notifier) struct Template {
    body: String,
    format_text: TextFormatter,
}

impl fmt::Debug for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Template")
    }
}

impl Template {
    /// Returns the built-in template for a service.
    pub(in crate::notifier) fn built_in(name: &str) -> Result<Template, String> {
        let known = SERVICES.iter().find(|(known, ..)| *known == name);
        let (_, body, format_text) = known.ok_or_else(|| {
            let names = SERVICES.map(|(name, ..)| name).join(", ");
            format!("unknown `template`; use one of {names}, or set a custom `body`")
        })?;
        Ok(Template { body: (*body).to_owned(), format_text: *format_text })
    }

    /// Parses a custom body.
    pub(in crate::notifier) fn parse(body: &str) -> Result<Template, String> {
        if body.matches("${").count() > EXPANSIONS_MAX {
            return Err(format!("`body` has more than {EXPANSIONS_MAX} variables"));
        }

        // Expanding every variable to an empty string must give valid JSON.
        let known = |name: &str| VARIABLES.contains(&name).then(String::new);
        let example = substitute(body, known).ok_or_else(|| {
            let names = VARIABLES.map(|name| format!("${{{name}}}")).join(", ");
            format!("`body` has an unknown variable; expected one of {names}")
        })?;
        let json = serde_json::from_str::<IgnoredAny>(&example);
        json.map_err(|error| format!("`body` is not valid JSON (variables must not be quoted): {error}"))?;
        Ok(Template { body: body.to_owned(), format_text: str::to_owned })
    }

    /// Renders the body for a message.
    pub(in crate::notifier) fn render(&self, message: &Message<'_>) -> Vec<u8> {
        let event = &message.notification.event;
        let value = |name: &str| match name {
            "title" => Some((self.format_text)(&message.title())),
            "text" if self.body.contains("${title}") => Some((self.format_text)(&message.text())),
            "text" => Some((self.format_text)(&message.titled_text())),
            "job" => Some(message.subject()),
            "link" => Some(message.link().unwrap_or_default()),
            "run" => Some(event.run().map(|run| run.to_string()).unwrap_or_default()),
            "on" => Some(event.as_str().to_owned()),
            _ => None,
        };
        substitute(&self.body, value).expect("variables were validated during parsing").into_bytes()
    }
}

/// Replaces the variables in `body` with JSON strings. Returns `None` if one is unknown.
fn substitute(body: &str, value: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut parts = body.split("${");
    let mut output = parts.next()?.to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}')?;
        output.push_str(&Value::from(value(name)?).to_string());
        output.push_str(rest);
    }
    Some(output)
}

/// Shortens long text by removing its middle. The start has the summary, and the end has the failure and next
/// steps.
fn shortened(text: &str) -> String {
    let excess = text.chars().count().saturating_sub(CHAT_MAX);
    if excess == 0 {
        return text.to_owned();
    }

    let head_length = CHAT_MAX / 3;
    let first: String = text.chars().take(head_length).collect();
    let last: String = text.chars().skip(head_length + excess).collect();
    format!("{first}\n[...]\n{last}")
}

/// Wraps text in a code block, so that it is not interpreted as markup.
fn fenced(text: &str) -> String {
    format!("```\n{}\n```", shortened(text).replace("```", "'''").trim_end())
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Breaks up the functions that an Adaptive Card evaluates even in plain text. It has no way to escape them.
fn without_card_functions(text: &str) -> String {
    text.replace("{{DATE(", "{{ DATE(").replace("{{TIME(", "{{ TIME(")
}

#[cfg(test)]
mod tests {
    use berth_types::id::{ClusterId, RunId, TaskHandle};
    use berth_types::model::{Notification, NotificationEvent};
    use berth_types::time::Timestamp;

    use super::*;
    use crate::notifier::message::Letter;

    /// Renders the body for a late run of the job with this name.
    fn render(template: &Template, job: &str) -> Value {
        let at = Timestamp(1_000);
        let event = NotificationEvent::Late { run: RunId(1), logical_date: at, due: at };
        render_event(template, job, event, None)
    }

    fn render_event(
        template: &Template,
        job: &str,
        event: NotificationEvent,
        letter: Option<Letter>,
    ) -> Value {
        let notification = Notification {
            job: job.into(),
            ..Notification::new("chat".into(), "acme".into(), event, Timestamp(1_000))
        };
        let message = Message {
            id: "1".into(),
            cluster: ClusterId(1),
            notification: &notification,
            excerpt: None,
            letter,
            retry: None,
            ui_url: None,
        };
        serde_json::from_slice(&template.render(&message)).unwrap()
    }

    #[test]
    fn built_in_templates_are_short_and_mention_no_one() {
        let long = format!("```<!channel> @everyone{}", "\nx".repeat(5_000));
        for (name, pointer) in [
            ("slack", "/text"),
            ("mattermost", "/text"),
            ("discord", "/content"),
            ("teams", "/attachments/0/content/body/1/codeSnippet"),
        ] {
            let template = Template::built_in(name).unwrap();
            let body = render(&template, "nightly");
            let text = body.pointer(pointer).unwrap().as_str().unwrap();
            assert!(text.contains("acme/nightly is late") && text.contains("berth run show"), "{body}");

            // A long job name with a code fence and mentions must not break out of the message's code block.
            let body = render(&template, &long);
            let text = body.pointer(pointer).unwrap().as_str().unwrap();
            assert!(text.chars().count() < 2_000 && text.contains("berth run show"), "{name}: {text}");
            let fences = text.matches("```").count();
            assert!(name == "teams" || fences == 2, "{text}");
            assert!(name != "slack" || !text.contains('<'), "{text}");
        }

        assert!(Template::built_in("hidden").unwrap_err().contains("slack, mattermost, discord, teams"));
    }

    /// Returns the types of the card elements that have `needle` in one of their own strings.
    fn elements_with<'a>(value: &'a Value, needle: &str) -> Vec<&'a str> {
        let children: Vec<&Value> = match value {
            Value::Array(items) => items.iter().collect(),
            Value::Object(fields) => fields.values().collect(),
            _ => Vec::new(),
        };

        let mut types = Vec::new();
        for child in children {
            if child.as_str().is_some_and(|text| text.contains(needle)) {
                types.push(value["type"].as_str().unwrap());
            }
            types.extend(elements_with(child, needle));
        }
        types
    }

    #[test]
    fn teams_gets_text_only_in_elements_without_markdown() {
        let link = "[pay here](https://example.org)";
        let job = [link, "{{DATE(2026-01-31T02:00:00Z)}}"].join(" ");
        let card = render(&Template::built_in("teams").unwrap(), &job);

        let mut types = elements_with(&card, link);
        types.sort_unstable();
        assert_eq!(types, ["CodeBlock", "TextRun", "TextRun"]);
        assert!(elements_with(&card, "{{DATE(").is_empty(), "{card}");
    }

    #[test]
    fn message_of_a_task_stays_text_and_shows_its_subject_once() {
        let send = |template: Result<Template, String>, subject: &str| {
            let event =
                NotificationEvent::Message { run: RunId(1), name: "tell".into(), task: TaskHandle(1) };
            let letter = Letter { subject: subject.into(), text: "<!channel> & *7* rows".into() };
            render_event(&template.unwrap(), "report", event, Some(letter))
        };

        let slack = send(Template::built_in("slack"), "Sales\nof today");
        assert_eq!(slack["text"], "```\nSales of today\n\n&lt;!channel&gt; &amp; *7* rows\n```");

        let custom = send(Template::parse("[${title}, ${text}, ${on}]"), "");
        let expected = ["acme/report: message from task tell", "<!channel> & *7* rows", "message"];
        assert_eq!(custom, serde_json::json!(expected));
    }

    #[test]
    fn custom_body_variables_expand_to_json_strings() {
        let template = Template::parse(r#"{"summary": ${title}, "key": [${job}, ${run}, ${on}]}"#).unwrap();
        let body = render(&template, "a \"quoted\" job");
        assert_eq!(body["key"][0], "acme/a \"quoted\" job");
        assert_eq!((&body["key"][1], &body["key"][2]), (&RunId(1).to_string().into(), &"late".into()));
        for (body, part) in [
            (r#"{"text": ${hidden}}"#, "${title}, ${text}"),
            (r#"{"text": ${text"#, "unknown variable"),
            (r#"{"text": "${text}"}"#, "must not be quoted): expected"),
            ("hidden", "not valid JSON"),
        ] {
            let error = Template::parse(body).unwrap_err();
            assert!(error.contains(part) && !error.contains("hidden"), "{body}: {error}");
        }
    }

    #[test]
    fn hostile_bodies_are_safe() {
        berth_fuzz::check_parser(&[r#"{"text": ${text}, "keys": [${job}, 1]}"#], |body| {
            Template::parse(body).is_ok()
        });
    }
}
