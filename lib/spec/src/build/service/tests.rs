//! Tests of the specs of services: `kind: Service`, and the run-scoped `services` of a job.

use berth_types::job_spec::{Autoscaling, HealthCheck, JobSpec, Retry};

use crate::{changes, explain, to_yaml};

/// Parses a spec, and checks that it is printed without loss.
fn parse(kind: &str, fields: &str) -> Result<JobSpec, String> {
    let read = |text: &str| {
        crate::parse(text.as_bytes(), "f").map(|parsed| parsed.job).map_err(|report| report.render(false))
    };
    let job = read(&format!("apiVersion: berth/v1\nkind: {kind}\nname: web\n{fields}\n"))?;
    assert_eq!(read(&to_yaml(&job)).as_ref(), Ok(&job));
    Ok(job)
}

/// Parses a service in which `fields` start at line 5 of the file `f`.
fn service(fields: &str) -> Result<JobSpec, String> {
    parse("Service", &format!("exec: {{ command: [x] }}\n{fields}"))
}

#[test]
fn defaults_match_those_of_the_types() {
    let job = service("").unwrap();
    assert_eq!((&job.service, &job.tasks[0].service), (&Some(Default::default()), &Some(Default::default())));
    let job = service("ports: { pg: 5432, api: 80 }\nreplicas: { min: 0, max: 1 }").unwrap();
    assert_eq!(job.tasks[0].service.as_ref().unwrap().health.check, HealthCheck::Tcp { port: "pg".into() });
    assert_eq!(job.service.unwrap().replicas.autoscaling().unwrap().idle, Autoscaling::IDLE);
}

#[test]
fn update_defaults_depend_on_what_instances_cannot_share() {
    // `expected` is the pair (`overlap`, `auto_revert`). An old and a new instance cannot overlap if they
    // would share a writable volume or the host's ports. A writable volume also turns off `auto_revert` by
    // default.
    for (fields, expected) in [
        ("volumes: ['d:/d:ro']", (true, true)),
        ("volumes: ['d:/d']", (false, false)),
        ("replicas: 3\nvolumes: ['d-${instance.index}:/d']\nupdate: { auto_revert: true }", (false, true)),
        ("network: host", (false, true)),
    ] {
        let update = service(fields).unwrap().service.unwrap().update;
        assert_eq!((update.overlap, update.auto_revert), expected, "{fields}");
    }
}

#[test]
fn traffic_options_are_rejected_where_they_cannot_work() {
    let job = service("ports: { tls: { port: 443, proxy_protocol: true } }").unwrap();
    assert!(job.tasks[0].service.as_ref().unwrap().ports[0].proxy_protocol);
    for (fields, expected) in [
        ("ports: { a: { port: 80, protocol: http, proxy_protocol: true } }", "requires `protocol: tcp`"),
        ("ports: { a: 80 }\nhealth: { status: 401 }", "part of the `http` check"),
        ("ports: { a: 80 }\nhealth: { http: /, host: 'a b' }", "expected a host name"),
        ("drain_timeout: 1m", "has no effect"),
    ] {
        let error = service(fields).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn every_option_is_printed_and_compared() {
    let ports = "ports: { http: { port: 80, protocol: http, publish: 8443 }, api: 81 }";
    for fields in [
        "replicas: per_node",
        "replicas: { max: 9, target: { cpu: 70% } }",
        "replicas: { max: 9, target: { metric: queue, value: 0.5 } }",
        "replicas: { min: 0, max: 9, idle: 1m, target: { connections: 5 } }",
        "replicas: { max: 9, schedule: [{ cron: '0 8 * * *', timezone: Asia/Tokyo, for: 10h, min: 4 }] }",
        "drain_timeout: 5m",
        "health: { http: /, host: 'shop.example.com:8443', status: 401 }",
        "health: { http: '/up?full=1', port: api, every: 1s, timeout: 3s, failures: 1 }",
        "health: { tcp: api, start_timeout: 1h, replace_after: 2h }",
        "health: { command: [sh, -c, 'test $${A}', 1] }",
        "health: { notify: true, watchdog: 30s }",
        "update: { max_parallel: 2, min_healthy: 0s, canary: 1, overlap: false }",
        "restart: { initial: 2s, max: 1m }",
        "recycle: { age: 24h, memory: 200Mi, cron: '0 3 * * *' }",
        "metrics: { port: api }",
        "leader: { lock: a/b, publish: { http: 1, api: 2 }, publish_replicas: { api: 3 } }",
        "env: { ID: '${instance.index}' }",
        "files: { conf: \"a:\\n      b: 1\\n\\nc: 2\\n\" }",
    ] {
        let job = service(&format!("{ports}\n{fields}")).unwrap();
        let line = changes(&service(ports).unwrap(), &job)[0].line();

        // After its sign and a space, the line of the diff must name the field.
        assert!(line[2..].starts_with(fields.split(':').next().unwrap()), "{line}");
    }
    assert!(explain("service.update.canary").unwrap().contains("promote"));
}

#[test]
fn options_that_cannot_work_in_a_service_are_rejected_at_their_line() {
    for (fields, expected) in [
        ("schedule: { every: 1h }", "runs to completion"),
        ("transfer: { from: /a, to: /b }", "runs to completion"),
        ("retry: { max_attempts: 2 }", "`restart` sets the delay"),
        ("tasks: []", "top level"),
        ("count: 2", "use `replicas`"),
        ("helth: {}", "did you mean `health`"),
        ("replicas: all", "`per_node`"),
        ("replicas: { max: 3 }", "nothing would change"),
        ("replicas: { min: 0, max: 3, target: { cpu: 50% } }", "nothing would start"),
        ("replicas: { max: 3, target: { metric: m } }", "both `metric` and `value`"),
        ("volumes: ['d:/d']\nreplicas: 2", "`d-${instance.index}`"),
        ("volumes: ['d-${task.index}:/d']", "the only variable"),
        ("volumes: ['d:/d:ro']\nreplicas: per_node", "per_node"),
        ("update: { overlap: true }\nvolumes: ['d:/d']", "cannot share a writable volume"),
        ("update: { canary: 2 }", "number of replicas"),
        ("health: { http: / }", "has no ports"),
        ("health: { port: b }\nports: { a: 1 }", "no port is named `b`"),
        ("health: { http: up }\nports: { a: 1 }", "expected a path"),
        ("health: { notify: true, command: [x] }", "only one health check"),
        ("health: { watchdog: 1s }", "add `notify: true`"),
        ("health: { every: 1s }", "has no effect"),
        ("ports: { a: 1, b: 1 }", "duplicate"),
        ("ports: { a: 1 }\nnetwork: none", "cannot be reached"),
        ("recycle: { memory: 1Gi }", "below the memory limit"),
        ("recycle: { cron: '61 * * * *' }", "61"),
        ("leader: { lock: /l }", "leading slash"),
        ("leader: { lock: l }\nnetwork: host", "an address of its own"),
        ("leader: { lock: l, publish: { b: 2 } }\nports: { a: 1 }", "no port is named `b`"),
        ("leader: { lock: l, publish_replicas: { a: 2 } }\nports: { a: { port: 1, publish: 2 } }", "2 twice"),
        ("ports: { a: { port: 1, publish: 1 } }\nnetwork: host", "itself opens"),
        ("on_disconnect: replace", "keeps running"),
        ("notify: { channel: ops, on: [late] }", "never sends"),
    ] {
        let error = service(fields).unwrap_err();
        assert!(error.contains(expected) && error.contains("f:5:"), "{fields}: {error}");
    }
    assert!(service("env: { A: '${task.index}' }").unwrap_err().contains("use `instance.index`"));
}

#[test]
fn run_scoped_services_inherit_the_defaults_that_apply_to_them() {
    let fields = "defaults: { env: { A: b }, retry: { max_attempts: 2 }, timeout: 1m }
tasks: [{ name: fetch, fake: {} }, { name: query, after: [db], fake: {} }]
services: [{ name: db, after: [fetch], count: 2, ports: { pg: 5432 }, fake: {} }]
finally: [{ name: clean, fake: {} }]";

    // The service inherits `env`, but not `retry`.
    let db = parse("Job", fields).unwrap().tasks.remove(1);
    assert_eq!((db.service.is_some(), db.env.len(), db.retry), (true, 1, Retry::default()));
}

#[test]
fn rejects_misuse_of_run_scoped_services() {
    // Columns: the fields of the service, those of the task `t`, and a part of the error.
    for (service, task, expected) in [
        ("name: db", "count: 1", "add `after: [db]`"),
        ("name: my_db", "after: [my_db]", "host name"),
        ("name: localhost", "after: [localhost]", "reserved"),
        ("name: t-0", "after: [t-0]", "host name of a task of `t`"),
        ("name: db, replicas: 2", "after: [db]", "use `count`"),
        ("name: db, count: [a]", "after: [db]", "takes a number"),
        ("name: db, recycle: { age: 1h }", "after: [db]", "only to `kind: Service`"),
        ("name: db, ports: { a: { port: 1, publish: 2 } }", "after: [db]", "can publish"),
        ("name: db, volumes: ['d${instance.index}:/d']", "after: [db]", "volume per instance"),
        ("name: db", "after: [db], trigger_rule: one_success", "cannot be applied"),
        ("name: db", "after: [db], if: tasks.db.failed", "no result"),
        ("name: db", "after: [db], for_each: '${tasks.db.outputs.a}'", "no outputs"),
        ("name: db", "after: [db], env: { A: '${instance.index}' }", "undefined variable"),
        ("name: db", "after: [db], health: {}", "move it to `services`"),
        ("name: db", "after: [db] }]\nfinally: [{ name: dump, fake: {}, after: [db]", "has stopped"),
    ] {
        let fields =
            format!("services: [{{ fake: {{}}, {service} }}]\ntasks: [{{ name: t, fake: {{}}, {task} }}]");
        let error = parse("Job", &fields).unwrap_err();
        assert!(error.contains(expected), "{fields}: {error}");
    }
}
