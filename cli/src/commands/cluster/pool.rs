//! `berth pool apply | list | show | delete`

use berth_client::Error;
use berth_client::api::{PoolSpec, Scaling};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;
use crate::view::pool as view;

#[derive(Debug, Subcommand)]
pub(crate) enum Pool {
    /// Create a pool, or update only the given settings
    ///
    /// Agents join a pool with --pool NAME, and tasks select one with the constraint `pool == NAME`.
    Apply {
        name: String,
        /// Placement policy: prefer the fullest node that fits, or the emptiest [default: bin-pack]
        #[arg(long, value_parser = ["bin-pack", "spread"])]
        policy: Option<String>,
        /// Disable autoscaling
        #[arg(long, conflicts_with = "ScalingFlags")]
        no_provider: bool,
        #[command(flatten)]
        scaling: ScalingFlags,
    },
    /// List pools
    List,
    /// Show a pool and the state of its instances
    Show {
        #[arg(add = ArgValueCandidates::new(completion::pools))]
        name: String,
    },
    /// Delete a pool that has no running instances
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::pools))]
        name: String,
    },
}

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct ScalingFlags {
    /// Provider that creates and deletes instances, as named in the servers' providers file
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Minimum number of instances [default: 0]
    #[arg(long, value_name = "N")]
    min: Option<u32>,
    /// Maximum number of instances
    #[arg(long, value_name = "N")]
    max: Option<u32>,
    /// Allocatable resources per instance (e.g. cpu=4,memory=15Gi)
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = units::parse_amount)]
    shape: Option<Vec<(String, u64)>>,
    /// Instance attributes to match against constraints (e.g. zone=a,class=db)
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',', value_parser = parse_attribute)]
    attributes: Option<Vec<(String, String)>>,
    /// Executors available on each instance [default: exec,container,transfer]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = ["exec", "container", "transfer", "fake"])]
    executors: Option<Vec<String>>,
    /// Remove an instance after it has been idle this long [default: 10m]
    #[arg(long, value_name = "DURATION")]
    cool_down: Option<DurationArg>,
    /// Remove an instance whose agent does not connect or reconnect within this time [default: 15m]
    #[arg(long, value_name = "DURATION")]
    start_timeout: Option<DurationArg>,
}

impl Pool {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let show = async |name: &str| {
            let pool = client.pool(name).await?;
            session.output.data(|| view::show(&pool, units::now_ms()), || json::render(&pool))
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
                let json = || json!({ "pools": json::render_all(&pools) });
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
    /// Applies the given flags to `before`, leaving its other settings unchanged.
    fn change(self, before: Option<Scaling>) -> Result<Option<Scaling>, Failure> {
        if self == ScalingFlags::default() {
            return Ok(before);
        }
        if before.is_none() && (self.provider.is_none() || self.max.is_none() || self.shape.is_none()) {
            return Err(Failure::usage("autoscaling requires --provider, --max and --shape")
                .help("for example: --provider cloud --max 10 --shape cpu=4,memory=15Gi"));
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
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as zone=a")?;
    Ok((name.to_owned(), value.to_owned()))
}
