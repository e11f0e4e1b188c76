//! The flags that bind a pool, attributes and tenants to a node, or to the nodes of a join token.

use berth_client::api::NodeBinding;
use clap::Args;
use clap_complete::engine::ArgValueCandidates;

use crate::commands::completion;

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct BindingFlags {
    /// Bind to this pool
    #[arg(long, value_name = "NAME", add = ArgValueCandidates::new(completion::pools))]
    pool: Option<String>,
    /// Bind these attributes; a bound node has no others, except those detected on its host
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', value_parser = parse_attribute)]
    attributes: Vec<(String, String)>,
    /// Run only the tasks of these tenants and their descendants
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    tenants: Vec<String>,
}

impl BindingFlags {
    pub(crate) fn is_empty(&self) -> bool {
        *self == BindingFlags::default()
    }

    /// Returns a binding in which the parts without a flag are empty.
    pub(crate) fn into_binding(self) -> NodeBinding {
        NodeBinding {
            pool: self.pool.unwrap_or_default(),
            attributes: self.attributes.into_iter().collect(),
            tenants: self.tenants,
        }
    }
}

fn parse_attribute(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}
