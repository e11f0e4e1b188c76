//! `berth variable set | list | show | delete`

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use berth_client::api::VariableView;
use berth_client::{Client, VariableUpdate, time};
use berth_spec::escape;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::units;
use crate::session::Session;
use crate::session::contexts::default_tenant;
use crate::view::run::abbreviate;

/// A variable is a setting of a tenant that is no secret, such as a bucket's name. To use one in a spec:
/// `${vars.NAME}`.
#[derive(Debug, Subcommand)]
pub(crate) enum Variable {
    /// Create or change a variable; runs that exist keep their values
    Set(Set),
    /// List variables, including those that a tenant inherits
    List {
        /// Only list this tenant's variables
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Print a variable's value
    Show {
        name: String,
        /// Tenant that owns or inherits the variable
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// Delete a variable
    Delete {
        name: String,
        /// Delete it even if jobs use it
        #[arg(long)]
        force: bool,
        /// Tenant that owns the variable
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The variable's name, or NAME=VALUE
    name: String,
    /// The value; if omitted, it is read from stdin. Without one, --shared and --no-shared keep the current value
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Read the value from this file, or from stdin for `-`, without its final line end
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Let the tenant's descendants inherit it; this lasts until --no-shared
    #[arg(long)]
    shared: bool,
    /// Stop sharing it
    #[arg(long, conflicts_with = "shared")]
    no_shared: bool,
    /// Stop sharing it even if jobs of descendants use it
    #[arg(long, requires = "no_shared")]
    force: bool,
    /// Tenant that owns the variable
    #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
    tenant: String,
}

impl Variable {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Variable::Set(set) => set.run(session, &client).await,
            Variable::List { tenant } => {
                let variables = client.variables(tenant.as_deref().unwrap_or_default()).collect().await?;
                let json = || json!({ "variables": json::render_all(&variables) });
                session.output.data(|| table(&variables, units::now_ms()), json)
            }
            Variable::Show { name, tenant } => {
                let variable = client.variable(&tenant, &name).await?;

                // A script needs the exact value, and a terminal must not act on its control characters.
                let text = || {
                    if io::stdout().is_terminal() {
                        variable.value.split('\n').map(|line| escape(line) + "\n").collect()
                    } else {
                        format!("{}\n", variable.value)
                    }
                };
                session.output.data(text, || json::render(&variable))
            }
            Variable::Delete { name, force, tenant } => {
                client.delete_variable(&tenant, &name, force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

impl Set {
    async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let shared = (self.shared || self.no_shared).then_some(self.shared);
        let (name, value) = self.name_and_value()?;
        client.set_variable(&self.tenant, name, VariableUpdate { value, shared, force: self.force }).await?;

        let sharing = match shared {
            Some(true) => " and its descendants",
            Some(false) => " only",
            None => "",
        };
        let text = format!("{}: set for tenant {}{sharing}\n", escape(name), escape(&self.tenant));
        session.output.data(|| text, || json!({ "tenant": self.tenant, "name": name }))
    }

    /// The value is `None` if the command only changes whether the variable is shared.
    fn name_and_value(&self) -> Result<(&str, Option<String>), Failure> {
        if let Some((name, value)) = self.name.split_once('=') {
            if self.value.is_some() || self.file.is_some() {
                return Err(Failure::usage("the value is given twice").help("set one variable per command"));
            }
            return Ok((name, Some(value.to_owned())));
        }

        let value = match (&self.value, &self.file) {
            (Some(value), _) => Some(value.clone()),
            (None, Some(file)) => Some(read_value(file)?),
            (None, None) => self.piped_value()?,
        };
        Ok((&self.name, value))
    }

    /// Empty input is no value, because a script's stdin is usually empty, and so is an unset shell variable.
    fn piped_value(&self) -> Result<Option<String>, Failure> {
        let piped = if io::stdin().is_terminal() { String::new() } else { read_value(Path::new("-"))? };
        if piped.is_empty() && !self.shared && !self.no_shared {
            let help =
                format!("run `berth variable set {} VALUE`; write '' for an empty one", escape(&self.name));
            return Err(Failure::usage("the value is missing").help(help));
        }
        Ok(Some(piped).filter(|piped| !piped.is_empty()))
    }
}

/// Reads text without its final line end.
fn read_value(file: &Path) -> Result<String, Failure> {
    let text =
        if file == Path::new("-") { berth_text::read(io::stdin()) } else { berth_text::read_file(file) };
    let text = text.map_err(|error| Failure::other(format!("cannot read `{}`: {error}", file.display())))?;
    Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}

fn table(variables: &[VariableView], now_ms: u64) -> String {
    let mut table = Table::new(["VARIABLE", "TENANT", "VALUE", "SHARING", "CHANGED", "BY"]);
    for variable in variables {
        let sharing = match variable.inherited_from.as_str() {
            "" if variable.shared => "shared".to_owned(),
            "" => "-".to_owned(),
            owner => format!("from {owner}"),
        };

        table.row([
            variable.name.clone(),
            variable.tenant.clone(),
            abbreviate(&variable.value),
            sharing,
            units::relative(now_ms, time::timestamp_ms(variable.changed_at)),
            variable.by.clone(),
        ]);
    }
    table.render()
}
