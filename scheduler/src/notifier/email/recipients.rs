//! Decides who gets an email: the channel's own recipients, or those that a job names within the channel's `domains`.
//! Admission and delivery both ask [`Audience::choose`].

use berth_types::job_spec::RECIPIENTS_MAX;
use berth_types::job_spec::template::{Template, Variable};
use lettre::Address;
use lettre::message::{Mailbox, Mailboxes};
use toml::{Table, Value};

/// The punctuation that a job may use before the `@`. Mail servers read `@`, `%` and `!` there as a route to another
/// domain, and some decode `=?..?=` first.
const LOCAL_PUNCTUATION: &str = ".+-_'=&#$*~";
/// Maximum number of characters of a job's text that an error quotes.
const QUOTED_CHARS_MAX: usize = 100;

/// Whom an email channel may write to. At least one of the lists has an entry.
#[derive(Debug, Clone)]
pub(in crate::notifier) struct Audience {
    own: Vec<Mailbox>,
    domains: Vec<String>,
}

/// The reason why a channel does not accept a job's recipients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error("it is not an email channel; remove `to`")]
    NotEmail,
    #[error("it lets no job name recipients; remove `to`, or ask an operator to set the channel's `domains`")]
    NoDomains,
    #[error("it has no recipients of its own; name some in `to`")]
    NoneNamed,
    #[error("`to` has no address after substitution")]
    Empty,
    #[error(
        "the tenant has no variable `{0}`, which `to` uses; run `berth variable set {0} VALUE` to add it"
    )]
    MissingVariable(String),
    #[error("`{0}` is not an email address, or a list of them separated by commas")]
    Syntax(String),
    #[error("`{0}` may have only letters, digits and `{LOCAL_PUNCTUATION}` before the `@`")]
    Route(String),
    #[error("`{address}` is outside its domains ({})", .domains.join(", "))]
    Domain { address: String, domains: Vec<String> },
    #[error("`to` has more than {RECIPIENTS_MAX} addresses; use a mailing list")]
    TooMany,
}

impl Error {
    /// Describes the refusal for the author of the job.
    pub(crate) fn describe(&self, channel: &str) -> String {
        format!("cannot send to channel `{channel}`: {self}")
    }
}

impl Audience {
    /// Parses `to` and `domains` in a channel's section.
    pub(super) fn read(section: &Table) -> Result<Audience, String> {
        let domains = parse_list(section.get("domains"), parse_domain)
            .ok_or("`domains` must be a list of domains, such as [\"example.org\"], without wildcards")?;
        let own = parse_list(section.get("to"), |list| list.parse::<Mailboxes>().ok())
            .ok_or("`to` must be an address or a list of addresses")?;

        let own: Vec<Mailbox> = own.into_iter().flatten().collect();
        if own.is_empty() && domains.is_empty() {
            return Err("`to` must be an address or a list of addresses, unless `domains` is set".to_owned());
        }
        Ok(Audience { own, domains })
    }

    pub(in crate::notifier) fn domains(&self) -> &[String] {
        &self.domains
    }

    /// Returns the recipients of an email for which a job names `to`, whose entries are lists after substitution.
    pub(in crate::notifier) fn choose(&self, to: &[String]) -> Result<Vec<Mailbox>, Error> {
        if to.is_empty() {
            return if self.own.is_empty() { Err(Error::NoneNamed) } else { Ok(self.own.clone()) };
        }
        if self.domains.is_empty() {
            return Err(Error::NoDomains);
        }

        let mut chosen: Vec<Mailbox> = Vec::new();
        for entry in to {
            for address in parse_entry(entry)? {
                self.check(&address)?;

                // A display name is left out, because it can be made to look like another address.
                let mailbox = Mailbox::new(None, address);
                if !chosen.contains(&mailbox) {
                    chosen.push(mailbox);
                }
                if chosen.len() > RECIPIENTS_MAX {
                    return Err(Error::TooMany);
                }
            }
        }

        // The channel's own recipients are no substitute: the text was written for others.
        if chosen.is_empty() {
            return Err(Error::Empty);
        }
        Ok(chosen)
    }

    fn check(&self, address: &Address) -> Result<(), Error> {
        if !self.domains.iter().any(|domain| domain.eq_ignore_ascii_case(address.domain())) {
            return Err(Error::Domain { address: quoted(address.as_ref()), domains: self.domains.clone() });
        }

        let is_plain = |character: char| character.is_alphanumeric() || LOCAL_PUNCTUATION.contains(character);
        if !address.user().chars().all(is_plain) {
            return Err(Error::Route(quoted(address.as_ref())));
        }
        Ok(())
    }
}

/// Parses a list of addresses, which may be empty. Commas separate them, and so does white space unless they have names.
fn parse_entry(entry: &str) -> Result<Vec<Address>, Error> {
    // The state machine leaves a variable in place if the tenant lacks it.
    if let Ok(template) = Template::parse(entry)
        && let Some(Variable::Var(name)) = template.variables().find(|used| matches!(used, Variable::Var(_)))
    {
        return Err(Error::MissingVariable(name.clone()));
    }

    // A list from a file or a script often has line breaks and a comma at its end.
    let listed = serde_json::from_str::<Vec<String>>(entry).map(|addresses| addresses.join(","));
    let line = listed.as_deref().unwrap_or(entry).replace(['\r', '\n', '\t'], " ");
    let line = line.trim_matches([' ', ',']);
    if line.is_empty() {
        return Ok(Vec::new());
    }

    // The values of an output are joined with spaces.
    let words = Vec::from_iter(line.split([' ', ',']).filter(|word| !word.is_empty()));
    let is_plain = words.iter().all(|word| word.parse::<Address>().is_ok());
    let list = if is_plain { words.join(",") } else { line.to_owned() };

    let mailboxes: Mailboxes = list.parse().map_err(|_| Error::Syntax(quoted(line)))?;
    Ok(mailboxes.into_iter().map(|mailbox| mailbox.email).collect())
}

fn quoted(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).filter(|character| !character.is_control()).collect()
}

fn parse_domain(text: &str) -> Option<String> {
    let is_name = text.chars().all(|character| character.is_alphanumeric() || ".-".contains(character));
    (is_name && Address::new("postmaster", text).is_ok()).then(|| text.to_ascii_lowercase())
}

/// Parses a string or a list of strings. A missing value is an empty list.
fn parse_list<T>(value: Option<&Value>, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
    match value {
        None => Some(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(|item| parse(item.as_str()?)).collect(),
        Some(one) => Some(vec![parse(one.as_str()?)?]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOMAINS: &str = "domains = ['example.org', 'Partner.example']";

    fn choose(section: &str, to: &[&str]) -> Result<Vec<String>, Error> {
        let audience = Audience::read(&toml::from_str(section).unwrap()).unwrap();
        let to: Vec<String> = to.iter().map(|entry| (*entry).to_owned()).collect();
        Ok(audience.choose(&to)?.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn computed_lists_name_each_recipient() {
        for list in [
            "a@example.org b@example.org",
            "a@example.org\nb@example.org",
            r#"["a@example.org", "b@example.org"]"#,
        ] {
            assert_eq!(choose(DOMAINS, &[list]).unwrap(), ["a@example.org", "b@example.org"], "{list}");
        }
        assert!(matches!(choose(DOMAINS, &["a@example.org b@other.example"]), Err(Error::Domain { .. })));
    }

    #[test]
    fn named_recipients_replace_those_of_the_channel() {
        let section = format!("{DOMAINS}\nto = 'Ops <ops@other.example>'");
        assert_eq!(choose(&section, &[]).unwrap(), ["Ops <ops@other.example>"]);

        let to = [
            "ann@example.org,\n o'neil+bi@EXAMPLE.org,\n",
            "",
            "\"Doe, Jo\" <jo@partner.example>, ann@example.org",
        ];
        assert_eq!(
            choose(&section, &to).unwrap(),
            ["ann@example.org", "o'neil+bi@EXAMPLE.org", "jo@partner.example"]
        );
        assert_eq!(choose(&section, &[" "]), Err(Error::Empty));
    }

    #[test]
    fn names_the_cause_of_a_refusal() {
        assert_eq!(choose(DOMAINS, &[]), Err(Error::NoneNamed));
        assert_eq!(choose("to = 'ops@example.org'", &["ops@example.org"]), Err(Error::NoDomains));
        assert_eq!(
            choose(DOMAINS, &["${vars.team}@example.org"]),
            Err(Error::MissingVariable("team".to_owned()))
        );

        let error = choose(DOMAINS, &["ann@example.org, bob@example.com"]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "`bob@example.com` is outside its domains (example.org, partner.example)"
        );

        let many: Vec<String> = (0..=RECIPIENTS_MAX).map(|number| format!("u{number}@example.org")).collect();
        assert_eq!(choose(DOMAINS, &[&many[1..].join(",")]).unwrap().len(), RECIPIENTS_MAX);
        assert_eq!(choose(DOMAINS, &[&many.join(",")]), Err(Error::TooMany));
    }

    #[test]
    fn no_spelling_reaches_another_domain_or_drops_an_address() {
        for entry in [
            "ann@sub.example.org",
            "ann@badexample.org",
            "ann@example.org.other.example",
            "ann@[127.0.0.1]",
            "\"ann@example.org\" <eve@other.example>",
            "\"eve@other.example\"@example.org",
            "eve%other.example@example.org",
            "other.example!eve@example.org",
            "<@other.example:eve@example.org>",
            "=?x?q?eve=40other.example=3e=00?=@example.org",
            "ann@example.org\r\nBcc: eve@other.example",
            "ann@example.org>\r\nRCPT TO:<eve@other.example",
            "ann@example.org; bob@example.org",
            "ann",
        ] {
            assert!(choose(DOMAINS, &[entry]).is_err(), "{entry}");
        }
        assert_eq!(
            choose(DOMAINS, &["\"eve@other.example\" <ann@example.org>"]).unwrap(),
            ["ann@example.org"]
        );
    }

    #[test]
    fn rejects_channel_that_can_reach_nobody() {
        for section in
            ["", "to = []", "domains = []", "domains = ['*.example.org']", "domains = '@example.org'"]
        {
            assert!(Audience::read(&toml::from_str(section).unwrap()).is_err(), "{section}");
        }
    }

    #[test]
    fn hostile_recipients_are_safe() {
        berth_fuzz::check_parser(&["Ann <ann@example.org>, bob@example.org"], |to| {
            choose(DOMAINS, &[to]).is_ok()
        });
    }
}
