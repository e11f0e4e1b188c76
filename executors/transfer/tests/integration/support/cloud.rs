//! A temporary container or prefix in an account that the variables of its cloud's own tools describe.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use super::{AzureAccount, ObjectStore, Reply};

/// Environment variables. An empty one counts as unset.
pub(crate) struct Variables(pub(crate) BTreeMap<String, String>);

impl Variables {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(crate) fn require(&self, name: &str) -> Result<&str> {
        self.get(name).with_context(|| format!("{name} is not set; see docs/reference/stores.md"))
    }
}

/// A store in which `raw` stands for a new container or prefix. No path can name anything else.
#[derive(Default)]
pub(crate) struct Scratch {
    pub(crate) scheme: &'static str,
    /// The container, or the bucket and the prefix.
    pub(crate) root: String,
    connection: String,
    endpoint: String,
    /// How `curl` authorizes its requests.
    sas: Option<String>,
    curl_arguments: Vec<String>,
    rclone_settings: Vec<(&'static str, String)>,
    secrets: Vec<String>,
}

impl Scratch {
    /// Chooses a name in `target`, which is `az`, `s3://BUCKET` or `gs://BUCKET`. It sends no request.
    pub(crate) fn new(target: &str, variables: &Variables) -> Result<Scratch> {
        let name = format!("berth-test-{:016x}", RandomState::new().hash_one(std::process::id()));
        match target.trim_end_matches('/').split_once("://") {
            None if target == "az" => Scratch::azure(name, variables),
            Some(("s3", bucket)) => Scratch::s3(format!("{bucket}/{name}"), variables),
            Some(("gs", bucket)) => Scratch::google(format!("{bucket}/{name}"), variables),
            _ => bail!("unknown target `{target}`; use az, s3://BUCKET or gs://BUCKET"),
        }
    }

    fn azure(root: String, variables: &Variables) -> Result<Scratch> {
        let name = variables.require("AZURE_STORAGE_ACCOUNT")?;
        let public = format!("https://{name}.blob.core.windows.net");
        let endpoint = variables.get("AZURE_STORAGE_SERVICE_ENDPOINT").unwrap_or(&public);
        let account = AzureAccount::new(name, variables.require("AZURE_STORAGE_KEY")?, endpoint)?;
        let sas = account.container_sas(&root, "racwdlt");

        Ok(Scratch {
            scheme: "az",
            root,
            connection: account.connection(),
            endpoint: account.endpoint.clone(),
            secrets: vec![account.key(), sas.clone()],
            sas: Some(sas),
            curl_arguments: vec![format!("-Hx-ms-version: {}", super::azurite::VERSION)],
            rclone_settings: account.rclone_settings(),
        })
    }

    fn s3(root: String, variables: &Variables) -> Result<Scratch> {
        let id = variables.require("AWS_ACCESS_KEY_ID")?;
        let key = variables.require("AWS_SECRET_ACCESS_KEY")?;
        let region = variables.get("AWS_REGION").unwrap_or("us-east-1");
        let mut settings = format!("kind=s3\naccount={id}\nregion={region}\n");
        let mut scratch = Scratch {
            scheme: "s3",
            root,
            endpoint: format!("https://s3.{region}.amazonaws.com"),
            curl_arguments: vec![
                "--aws-sigv4".to_owned(),
                format!("aws:amz:{region}:s3"),
                format!("-u{id}:{key}"),
                "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD".to_owned(),
            ],
            rclone_settings: vec![
                ("TYPE", "s3".to_owned()),
                ("ACCESS_KEY_ID", id.to_owned()),
                ("SECRET_ACCESS_KEY", key.to_owned()),
                ("REGION", region.to_owned()),
            ],
            secrets: vec![key.to_owned()],
            ..Scratch::default()
        };

        if let Some(endpoint) = variables.get("AWS_ENDPOINT_URL") {
            scratch.endpoint = endpoint.trim_end_matches('/').to_owned();
            settings.push_str(&format!("endpoint={endpoint}\n"));
            scratch
                .rclone_settings
                .extend([("PROVIDER", "Other".to_owned()), ("ENDPOINT", endpoint.to_owned())]);
        } else {
            scratch.rclone_settings.push(("PROVIDER", "AWS".to_owned()));
        }

        if let Some(token) = variables.get("AWS_SESSION_TOKEN") {
            settings.push_str("auth=session\n");
            scratch.curl_arguments.push(format!("-Hx-amz-security-token: {token}"));
            scratch.rclone_settings.push(("SESSION_TOKEN", token.to_owned()));
            scratch.secrets.push(token.to_owned());
        }

        scratch.connection = format!("{settings}\n{}\n", scratch.secrets.join(" "));
        Ok(scratch)
    }

    fn google(root: String, variables: &Variables) -> Result<Scratch> {
        let mut rclone_settings = vec![
            ("TYPE", "gcs".to_owned()),
            ("NO_CHECK_BUCKET", "true".to_owned()),
            ("BUCKET_POLICY_ONLY", "true".to_owned()),
        ];
        let connection = if let Some(endpoint) = variables.get("STORAGE_EMULATOR_HOST") {
            rclone_settings
                .extend([("ANONYMOUS", "true".to_owned()), ("ENDPOINT", format!("{endpoint}/storage/v1/"))]);
            format!("kind=gs\nauth=anonymous\nendpoint={endpoint}\n\n")
        } else {
            let file = variables.require("GOOGLE_APPLICATION_CREDENTIALS")?;
            let key = fs::read_to_string(file)
                .with_context(|| format!("cannot read {file}; give an absolute path"))?;
            rclone_settings.push(("SERVICE_ACCOUNT_FILE", file.to_owned()));
            format!("kind=gs\n\n{key}")
        };
        Ok(Scratch { scheme: "gs", root, connection, rclone_settings, ..Scratch::default() })
    }

    /// Creates the container, runs `test`, and deletes what it wrote, also if it fails. Errors show no secrets.
    pub(crate) fn run(&self, test: impl FnOnce() -> Result<()>) -> Result<()> {
        self.create("raw").map_err(|error| self.redact(&error))?;
        let tested = test();

        let command = if self.scheme == "az" { "purge" } else { "delete" };
        let deleted = self.rclone(&[command, "store:raw"]).map(drop);
        let deleted = deleted.with_context(|| format!("cannot delete {}; delete it yourself", self.root));

        let errors = [tested, deleted].into_iter().filter_map(Result::err);
        let messages: Vec<String> = errors.map(|error| self.redact(&error).to_string()).collect();
        ensure!(messages.is_empty(), "{}", messages.join("\n\n"));
        Ok(())
    }

    fn redact(&self, error: &anyhow::Error) -> anyhow::Error {
        let message =
            self.secrets.iter().fold(format!("{error:#}"), |text, secret| text.replace(secret, "***"));
        anyhow!(message)
    }

    /// Returns the real path for one that starts with `raw`.
    fn resolve(&self, path: &str) -> String {
        let rest = path.strip_prefix("raw").expect("tests stay within `raw`");
        assert!(rest.is_empty() || rest.starts_with('/'), "{path} is not within `raw`");
        format!("{}{rest}", self.root)
    }
}

/// `curl` cannot obtain a token from Google, so there rclone uploads and downloads.
impl ObjectStore for Scratch {
    fn connection(&self) -> String {
        self.connection.clone()
    }

    fn is_emulator(&self) -> bool {
        false
    }

    fn curl(&self, path: &str) -> Command {
        let mut url = format!("{}/{}", self.endpoint, self.resolve(path));
        if let Some(sas) = &self.sas {
            url.push(if path.contains('?') { '&' } else { '?' });
            url.push_str(sas);
        }
        let mut curl = Command::new("curl");
        curl.arg(url).args(&self.curl_arguments);
        curl
    }

    fn rclone_settings(&self) -> Vec<(&'static str, String)> {
        self.rclone_settings.clone()
    }

    fn rclone_argument(&self, argument: &str) -> String {
        match argument.strip_prefix("store:") {
            Some(path) => format!("store:{}", self.resolve(path)),
            None => argument.to_owned(),
        }
    }

    fn create(&self, name: &str) -> Result<()> {
        // A prefix exists through its objects.
        if self.scheme == "az" {
            self.rclone(&["mkdir", &format!("store:{name}")])?;
        }
        Ok(())
    }

    fn put(&self, path: &str, headers: &[&str], body: &[u8]) -> Result<()> {
        if self.scheme == "gs" {
            ensure!(headers.is_empty(), "cannot upload {path} with headers");
            let file = tempfile::NamedTempFile::new()?;
            fs::write(file.path(), body)?;
            let local = file.path().display().to_string();
            return self.rclone(&["copyto", "--no-check-dest", &local, &format!("store:{path}")]).map(drop);
        }

        let mut headers = headers.to_vec();
        if self.scheme == "az" {
            headers.push("x-ms-blob-type: BlockBlob");
        }
        self.request("PUT", path, &headers, body)?.ensure_success().map(drop)
    }

    fn get(&self, path: &str) -> Result<Reply> {
        if self.scheme != "gs" {
            return self.request("GET", path, &[], &[])?.ensure_success().with_context(|| path.to_owned());
        }

        let remote = format!("store:{path}");
        let dir = tempfile::tempdir()?;
        let local = dir.path().join("object").display().to_string();
        self.rclone(&["copyto", &remote, &local])?;
        let content_type = self.rclone(&["lsf", "--format=m", &remote])?.trim().to_owned();
        let headers = BTreeMap::from([("content-type".to_owned(), content_type)]);
        Ok(Reply { status: 200, headers, body: fs::read(local)? })
    }
}
