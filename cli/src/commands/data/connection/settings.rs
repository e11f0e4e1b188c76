//! The flags of `berth connection set`, derived from the table of connection settings.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_transfer_spec::azure;
use berth_transfer_spec::connection::{self, SETTINGS, Setting, Settings};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::commands::access::secret::read_secret;
use crate::failure::Failure;

/// The settings that were given on the command line. An empty value removes a setting.
#[derive(Debug)]
pub(crate) struct SettingFlags(Vec<(Setting, String)>);

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(SETTINGS.map(|Setting { name, value_name, help, .. }| {
            // clap takes only static names, and the command is built once.
            let long: &'static str = name.replace('_', "-").leak();
            Arg::new(name).long(long).value_name(value_name).help(help)
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        SettingFlags::augment_args(command)
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<SettingFlags, clap::Error> {
        let given = |setting: Setting| Some((setting, matches.get_one::<String>(setting.name)?.clone()));
        Ok(SettingFlags(SETTINGS.into_iter().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = SettingFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

impl SettingFlags {
    /// Applies the flags to a connection's existing settings.
    pub(super) fn apply(self, mut settings: Settings, kind: Option<String>) -> Result<Settings, Failure> {
        let kind = kind.or_else(|| settings.get("kind").cloned()).unwrap_or_else(|| "az".to_owned());
        if settings.get("kind") != Some(&kind) {
            // Settings for another kind of store do not carry over.
            settings = Settings::from([("kind".to_owned(), kind)]);
        }

        let mut given = Settings::new();
        for (setting, value) in self.0 {
            let is_file = setting.is_pem_file && !value.is_empty();
            let value = if is_file { BASE64.encode(read_pem(Path::new(&value))?) } else { value };
            given.insert(setting.name.to_owned(), value);
        }
        settings.extend(given.clone());

        // Drop the settings that were cleared, and those left over from the previous credential provider.
        let merged = settings.clone();
        settings.retain(|name, value| {
            !value.is_empty() && (given.contains_key(name) || connection::applies(name, &merged))
        });
        Ok(settings)
    }
}

/// Returns the stored form of a connection, after reading its secret from the terminal or stdin unless that
/// `is_reference`.
pub(super) fn connection_text(
    settings: &Settings,
    client_key: Option<&Path>,
    is_reference: bool,
) -> Result<String, Failure> {
    let client_key = client_key.map(read_pem).transpose()?.unwrap_or_default();
    let to_text = |secret: &str| connection::to_text(settings, secret, &client_key);
    if is_reference {
        return to_text("").map_err(|error| Failure::usage(error.message));
    }

    let is_azure_key = azure::secret_may_name_account(settings);
    let awaits_account = is_azure_key && !settings.contains_key("account");

    // Report invalid settings before prompting.
    if let Err(error) = to_text("")
        && !(awaits_account && error.option == "account")
    {
        return Err(Failure::usage(error.message));
    }

    let secret = match connection::secret_prompt(settings) {
        Some(_) if is_azure_key => read_secret("connection string, SAS or account key: ")?,
        Some(prompt) => read_secret(&format!("{prompt}: "))?,
        None => String::new(),
    };
    to_text(&secret).map_err(|error| Failure::usage(error.message))
}

fn read_pem(path: &Path) -> Result<String, Failure> {
    berth_text::read_pem(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))
}
