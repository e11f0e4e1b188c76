//! Tests of the validation of connection settings, which are written here as `name=value` pairs. `QQ==` is a
//! Base64 placeholder for a certificate.

use super::*;

fn settings(text: &str) -> Settings {
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the name of the setting that validation rejects, or `None` if the connection is valid.
fn faulty_setting(text: &str) -> Option<String> {
    let settings = settings(text);
    check(&settings["kind"], &settings).err().map(|error| error.option)
}

#[test]
fn accepts_complete_connections() {
    for text in [
        "kind=az account=acme",
        "kind=az account=acme region=",
        "kind=aztable account=acme auth=client-secret tenant_id=t client_id=c",
        "kind=az endpoint=http://127.0.0.1:1/a auth=managed-identity authority=http://169.254.169.254/t",
        "kind=s3 auth=anonymous region=eu-west-1",
        "kind=s3 auth=node identity=lake endpoint=http://minio:9000",
        "kind=gs",
        "kind=pg account=u endpoint=db/crm ca=QQ== client_cert=QQ== auth=anonymous",
        "kind=es endpoint=https://search tls=require",
        "kind=sftp account=u endpoint=h host_key=SHA256:x",
        "kind=hdfs account=u endpoint=http://a:9870,http://b:9870",
        "kind=mssql account=u endpoint=db:1433/erp tls=require",
        "kind=mongodb account=u endpoint=a:1,b:2/crm?replicaSet=rs",
        "kind=connector program=sqlite auth=anonymous",
    ] {
        assert_eq!(faulty_setting(text), None, "{text}");
    }
}

#[test]
fn rejects_settings_that_are_missing_or_would_be_ignored() {
    for (text, setting) in [
        ("kind=ftp", "kind"),
        ("kind=az", "account"),
        ("kind=az account=a colour=red", "colour"),
        ("kind=az account=a\nauth=node", "account"),
        ("kind=az account=a auth=instance", "auth"),
        ("kind=az account=a client_id=c", "client_id"),
        ("kind=az account=a auth=node", "identity"),
        ("kind=az endpoint=https://h/?sig=1", "endpoint"),
        ("kind=az endpoint=http://h auth=managed-identity", "endpoint"),
        ("kind=az account=a auth=workload-identity authority=http://login", "authority"),
        ("kind=s3 auth=instance account=a", "account"),
        ("kind=s3 account=a endpoint=http://h tls=verify", "tls"),
        ("kind=s3 account=a tls=disable", "tls"),
        ("kind=es endpoint=http://h ca=QQ==", "ca"),
        ("kind=es endpoint=https://user:password@h", "endpoint"),
        ("kind=pg account=u endpoint=db/crm tls=require ca=QQ==", "ca"),
        ("kind=mysql account=u endpoint=db/crm tls=prefer client_cert=QQ==", "client_cert"),
        ("kind=sftp account=u endpoint=h tls=verify", "tls"),
        ("kind=hdfs account=u endpoint=https://a,http://b", "tls"),
        ("kind=hdfs auth=delegation-token endpoint=http://localhost,http://b", "endpoint"),
        ("kind=oracle endpoint=db/ledger", "account"),
        ("kind=mongodb endpoint=user:password@db/crm", "endpoint"),
        ("kind=mongodb account=u endpoint=db/crm tls=prefer", "tls"),
        ("kind=connector program=../../bin/sh", "program"),
    ] {
        assert_eq!(faulty_setting(text).as_deref(), Some(setting), "{text}");
    }
}

#[test]
fn databases_are_verified_unless_on_loopback() {
    let mode = |text| TlsMode::of(Store::Postgres, &settings(text)).unwrap();
    assert_eq!(mode("endpoint=db.acme/crm"), TlsMode::Verify);
    assert_eq!(mode("endpoint=localhost.acme/crm"), TlsMode::Verify);
    assert_eq!(mode("endpoint=127.0.0.1:5432/crm"), TlsMode::Prefer);
    assert_eq!(mode("endpoint=[::1]:5432/crm"), TlsMode::Prefer);
    assert_eq!(mode("endpoint=localhost/crm ca=QQ=="), TlsMode::Verify);
}

#[test]
fn node_identities_issue_temporary_credentials_and_need_no_store() {
    assert!(check_identity("az", &settings("auth=managed-identity")).is_ok());
    assert!(check_identity("az", &settings("")).is_err());
    assert!(check_identity("az", &settings("auth=client-secret tenant_id=t client_id=c")).is_err());
    assert!(check_identity("s3", &settings("auth=node identity=x")).is_err());
    assert!(!needs_secret(&settings("kind=s3 auth=instance")) && needs_secret(&settings("kind=gs")));
}

#[test]
fn every_setting_of_a_provider_is_a_flag() {
    for name in PROVIDERS.iter().flat_map(|row| row.required.iter().chain(row.optional)) {
        assert!(SETTINGS.iter().any(|setting| setting.name == *name), "{name}");
    }
}
