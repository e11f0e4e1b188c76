//! Copies between stores.

use super::{Cause, Retry};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::{Element, Template, Variable};
use crate::time::Millis;

/// The connections of a tenant are secrets whose names begin with this.
pub const CONNECTIONS: &str = "connections/";
/// The stores that need a connection: `az://CONNECTION/CONTAINER/PATH`.
pub const STORES: [&str; 7] = ["az", "s3", "sftp", "pg", "mysql", "aztable", "es"];
/// A command in place of a store.
const COMMAND: &str = "pipe:";
/// The setting with a place in which columns are looked up.
const LOOKUP: &str = "lookup";
/// Those in which a write can say what it replaces, whoever runs them.
const FENCED: [&str; 1] = ["az"];
/// Addresses of the web, from which a file can come.
const WEB: [&str; 2] = ["http", "https"];
/// The most further settings of a copy.
pub const OPTIONS_MAX: usize = 128;

/// A copy from one place to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    pub from: Template,
    pub to: Template,
    /// What else the spec says. A name may come more than once.
    pub options: Vec<(String, Template)>,
}

canonical!(Transfer { 1: from, 2: to, 3: options });

/// The store and the connection that a place names; `None` for a path of the node.
fn store(place: &Template) -> Option<(&str, Option<&str>)> {
    let text = place.pieces().first()?.text().filter(|text| !text.starts_with(COMMAND))?;
    let (store, rest) = text.split_once("://")?;
    Some((store, rest.split_once('/').map(|(connection, _)| connection)))
}

/// The connection that a place names.
pub(super) fn connection_of(place: &Template) -> Option<&str> {
    store(place).filter(|(store, _)| STORES.contains(store)).and_then(|(_, connection)| connection)
}

impl Transfer {
    /// The names of the connections that it uses.
    pub fn connections(&self) -> impl Iterator<Item = &str> {
        let lookups = self.options.iter().filter(|(name, _)| name == LOOKUP).map(|(_, place)| place);
        let mut names: Vec<&str> =
            [&self.from, &self.to].into_iter().chain(lookups).filter_map(connection_of).collect();
        names.sort_unstable();
        names.dedup();
        names.into_iter()
    }

    /// Whether all tasks of an array would copy the same. Then they divide it.
    pub fn is_divided(&self) -> bool {
        let all = [&self.from, &self.to].into_iter().chain(self.options.iter().map(|(_, value)| value));
        let is_own = |variable: &Variable| {
            let element = matches!(variable, Variable::Output { element: Element::OwnIndex, .. });
            element || matches!(variable, Variable::TaskIndex | Variable::TaskValue)
        };
        !all.flat_map(Template::variables).any(is_own)
    }

    /// How a copy is tried again if its spec does not say: often, because each attempt goes on where the last one stopped,
    /// and not after what no other try can help: see `executors/transfer/src/fault.rs`.
    pub fn usual_retry() -> Retry {
        Retry {
            max_attempts: 20,
            initial: Millis::from_secs(5),
            factor_milli: 2000,
            max: Millis::from_secs(300),
            not_on: [64, 66, 73, 77, 79].map(Cause::Exit).into(),
            ..Retry::default()
        }
    }

    /// Whether an old copy that still runs cannot harm a newer one: each write says what it replaces.
    pub fn is_fenced(&self) -> bool {
        store(&self.to).is_some_and(|(store, _)| FENCED.contains(&store))
    }

    /// Says what is wrong with a place to copy to. `None` if it can be used.
    pub fn destination_mistake(place: &Template) -> Option<String> {
        let is_web = store(place).is_some_and(|(scheme, _)| WEB.contains(&scheme));
        let web = || is_web.then(|| "is an address of the web, from which files can only come".to_owned());
        let text = place.to_string();
        let is_relative =
            store(place).is_none() && !text.starts_with(['/', '$']) && !text.starts_with(COMMAND);
        let lost = || {
            is_relative.then(|| {
                "is in the working directory of the task, which goes with it: write /PATH, ${run.dir}/PATH or az://CONNECTION/CONTAINER/PATH".to_owned()
            })
        };
        Transfer::place_mistake(place).or_else(web).or_else(lost)
    }

    /// Says what is wrong with a place. `None` if it can be used.
    pub fn place_mistake(place: &Template) -> Option<String> {
        let text = place.to_string();
        let how = "write a path of the node, az://CONNECTION/CONTAINER/PATH, s3://CONNECTION/BUCKET/PATH, sftp://CONNECTION/PATH, pg://CONNECTION/SCHEMA.TABLE, mysql://CONNECTION/TABLE, aztable://CONNECTION/TABLE, es://CONNECTION/INDEX, https://... or pipe:COMMAND";
        match store(place) {
            _ if text.is_empty() || text == COMMAND => Some(format!("is empty: {how}")),
            _ if text.starts_with(COMMAND) => None,
            None => {
                let scheme = text.split(':').next().unwrap_or_default();
                let is_meant = text.contains(':') && STORES.iter().chain(&WEB).any(|known| *known == scheme);
                is_meant.then(|| format!("has no `//` after `{scheme}:`: {how}"))
            }
            Some(("file", _)) => None,
            Some((scheme, _)) if WEB.contains(&scheme) => None,
            Some((known, Some(connection))) if STORES.contains(&known) => {
                let fits = crate::name::Named::Ours.fits(connection);
                (!fits).then(|| {
                    format!(
                        "names no connection: {how}, where CONNECTION is what `berth connection list` shows"
                    )
                })
            }
            Some((known, None)) if STORES.contains(&known) => {
                Some(format!("needs the name of its connection as plain text: {how}"))
            }
            Some((other, _)) => Some(format!("names `{other}://`, which is no known store: {how}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_names_its_connection_before_any_variable() {
        let place = |text: &str| Template::parse(text).unwrap();
        let transfer = Transfer {
            from: place("az://lake/raw/${run.date}/"),
            to: place("${run.dir}/in"),
            options: Vec::new(),
        };
        assert_eq!(transfer.connections().collect::<Vec<_>>(), ["lake"]);
        assert!(!transfer.is_fenced() && transfer.is_divided());
        let own = Transfer { to: place("/x/${task.index}"), ..transfer.clone() };
        let looks_up =
            Transfer { options: vec![("lookup".to_owned(), place("pg://crm/regions"))], ..transfer.clone() };
        assert!(!own.is_divided());
        assert_eq!(looks_up.connections().collect::<Vec<_>>(), ["crm", "lake"]);
        for (text, is_good) in [
            ("/data", true),
            ("${run.dir}/x", true),
            ("az://lake/raw", true),
            ("s3://lake/raw/x", true),
            ("https://${params.host}/x.csv", true),
            ("pipe:curl https://x/y", true),
            ("pipe:", false),
            ("az://${tenant}/raw/", false),
            ("az://lake", false),
            ("az:/lake/raw/", false),
            ("a:b/c", true),
            ("az:///x/", false),
            ("gopher://x/", false),
            ("", false),
        ] {
            assert_eq!(Transfer::place_mistake(&place(text)).is_none(), is_good, "{text}");
        }
        for (text, is_good) in
            [("https://h/x", false), ("lake/raw/x/", false), ("${run.dir}/x", true), ("pipe:cat", true)]
        {
            assert_eq!(Transfer::destination_mistake(&place(text)).is_none(), is_good, "{text}");
        }
    }
}
