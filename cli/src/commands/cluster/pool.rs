//! `berth pool apply | list | show | delete`

use berth_client::api::{ExecutorKind, PoolPolicy, PoolSpec, Scaling};
use berth_client::{Client, Error, time};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::args::duration::DurationArg;
use crate::args::mask;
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
        #[arg(long, value_parser = PossibleValuesParser::new(["bin-pack", "spread"]).try_map(|name| name.parse::<PoolPolicy>()))]
        policy: Option<PoolPolicy>,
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
    #[arg(
        long,
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(["exec", "container", "transfer", "fake"])
            .try_map(|name| name.parse::<ExecutorKind>())
    )]
    executors: Option<Vec<ExecutorKind>>,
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
                scaling.check_complete(&client, &name).await?;

                let mut paths = mask::paths([("policy", policy.is_some()), ("scaling", no_provider)]);
                paths.extend(scaling.paths());
                let spec = PoolSpec {
                    name: name.clone(),
                    policy: policy.unwrap_or_default().into(),
                    scaling: scaling.into_scaling(),
                };
                client.apply_pool(spec, &paths).await?;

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
    fn is_empty(&self) -> bool {
        *self == ScalingFlags::default()
    }

    /// Fails if the flags would enable autoscaling for a pool, but lack a setting that has no default.
    async fn check_complete(&self, client: &Client, pool: &str) -> Result<(), Failure> {
        let is_complete = self.provider.is_some() && self.max.is_some() && self.shape.is_some();
        if self.is_empty() || is_complete {
            return Ok(());
        }

        match client.pool(pool).await {
            Ok(view) if view.spec.as_ref().is_some_and(|spec| spec.scaling.is_some()) => Ok(()),
            Ok(_) | Err(Error::NotFound { .. }) => {
                Err(Failure::usage("autoscaling requires --provider, --max and --shape")
                    .help("for example: --provider cloud --max 10 --shape cpu=4,memory=15Gi"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the paths of the update mask for the given flags.
    fn paths(&self) -> Vec<String> {
        mask::paths([
            ("scaling.provider", self.provider.is_some()),
            ("scaling.min", self.min.is_some()),
            ("scaling.max", self.max.is_some()),
            ("scaling.shape", self.shape.is_some()),
            ("scaling.attributes", self.attributes.is_some()),
            ("scaling.executors", self.executors.is_some()),
            ("scaling.cool_down", self.cool_down.is_some()),
            ("scaling.start_timeout", self.start_timeout.is_some()),
        ])
    }

    fn into_scaling(self) -> Option<Scaling> {
        if self.is_empty() {
            return None;
        }

        Some(Scaling {
            provider: self.provider.unwrap_or_default(),
            min: self.min,
            max: self.max,
            shape: self.shape.into_iter().flatten().collect(),
            attributes: self.attributes.into_iter().flatten().collect(),
            executors: self.executors.into_iter().flatten().map(i32::from).collect(),
            cool_down: self.cool_down.map(|span| time::from_std(span.get())),
            start_timeout: self.start_timeout.map(|span| time::from_std(span.get())),
        })
    }
}

fn parse_attribute(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as zone=a")?;
    Ok((name.to_owned(), value.to_owned()))
}
