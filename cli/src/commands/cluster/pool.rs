//! `berth pool apply | list | show | delete`

use berth_client::Error;
use berth_client::api::{PoolSpec, Scaling};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::args::completion;
use crate::args::duration::Span;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::view::pool as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Pool {
    /// Add a pool, or change what is given and leave the rest
    ///
    /// An agent joins a pool with --pool NAME, and a task chooses one with the constraint `pool == NAME`.
    Apply {
        name: String,
        /// Which node gets a task: the fullest that has room, or the emptiest [default: bin-pack]
        #[arg(long, value_parser = ["bin-pack", "spread"])]
        policy: Option<String>,
        /// Let the pool no longer grow and shrink by itself
        #[arg(long, conflicts_with = "ScalingFlags")]
        no_provider: bool,
        #[command(flatten)]
        scaling: ScalingFlags,
    },
    /// List the pools
    List,
    /// Show a pool: which machines it has asked for, and which came
    Show {
        #[arg(add = ArgValueCandidates::new(completion::pools))]
        name: String,
    },
    /// Delete the settings of a pool whose machines are off
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::pools))]
        name: String,
    },
}

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct ScalingFlags {
    /// What adds and removes machines: a name in the servers' files of providers
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// The fewest machines [default: 0]
    #[arg(long, value_name = "N")]
    min: Option<u32>,
    /// The most machines
    #[arg(long, value_name = "N")]
    max: Option<u32>,
    /// What a machine offers to tasks, such as cpu=4,memory=15Gi
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = units::parse_amount)]
    shape: Option<Vec<(String, u64)>>,
    /// The attributes of a machine that constraints ask for, such as zone=a,class=db
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', value_parser = parse_attribute)]
    attributes: Option<Vec<(String, String)>>,
    /// The executors of a machine [default: exec,docker,transfer]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = ["exec", "docker", "transfer", "fake"])]
    executors: Option<Vec<String>>,
    /// Remove a machine that was idle for this time [default: 10m]
    #[arg(long, value_name = "TIME")]
    cool_down: Option<Span>,
    /// Remove a machine whose agent does not come, or come back, within this time [default: 15m]
    #[arg(long, value_name = "TIME")]
    start_timeout: Option<Span>,
}

impl Pool {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let show = async |name: &str| {
            let pool = client.pool(name).await?;
            session.output.data(|| view::show(&pool, units::now_ms()), || json::pool(&pool))
        };
        match self {
            Pool::Apply { name, policy, no_provider, scaling } => {
                let before = match client.pool(&name).await {
                    Ok(pool) => pool.spec.unwrap_or_default(),
                    Err(Error::NotFound { .. }) => PoolSpec::default(),
                    Err(error) => return Err(error.into()),
                };
                let scaling = scaling.change(before.scaling.filter(|_| !no_provider))?;
                let spec = PoolSpec { name: name.clone(), policy: policy.unwrap_or(before.policy), scaling };
                client.apply_pool(spec).await?;
                show(&name).await
            }
            Pool::List => {
                let pools = client.pools().await?;
                let json = || json!({ "pools": pools.iter().map(json::pool).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&pools), json)
            }
            Pool::Show { name } => show(&name).await,
            Pool::Delete { name } => {
                client.delete_pool(&name).await?;
                let text = format!("{}: deleted\n", berth_spec::escape(&name));
                session.output.data(|| text, || json!({ "name": name, "deleted": true }))
            }
        }
    }
}

impl ScalingFlags {
    /// Replaces the settings that are given.
    fn change(self, before: Option<Scaling>) -> Result<Option<Scaling>, Failure> {
        if self == ScalingFlags::default() {
            return Ok(before);
        }
        if before.is_none() && (self.provider.is_none() || self.max.is_none() || self.shape.is_none()) {
            return Err(Failure::usage("a pool that grows and shrinks needs --provider, --max and --shape")
                .help("such as: --provider cloud --max 10 --shape cpu=4,memory=15Gi"));
        }
        let before = before.unwrap_or_default();
        Ok(Some(Scaling {
            provider: self.provider.unwrap_or(before.provider),
            min: self.min.unwrap_or(before.min),
            max: self.max.unwrap_or(before.max),
            shape: self.shape.map_or(before.shape, FromIterator::from_iter),
            attributes: self.attributes.map_or(before.attributes, FromIterator::from_iter),
            executors: self.executors.unwrap_or(before.executors),
            cool_down_ms: self.cool_down.map(|span| span.millis().0).or(before.cool_down_ms),
            start_timeout_ms: self.start_timeout.map(|span| span.millis().0).or(before.start_timeout_ms),
        }))
    }
}

fn parse_attribute(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as zone=a")?;
    Ok((name.to_owned(), value.to_owned()))
}
