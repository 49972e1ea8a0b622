//! Tests of the file format. Many inputs are the examples of the Compose Specification.

use super::*;

fn parse(text: &str) -> Result<Project, String> {
    let values = [("TAG", "v2"), ("COUNT", "2"), ("DEBUG", "yes")];
    let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    super::parse(text, &mut Variables { values, ..Variables::default() })
}

/// The service `a` with these options.
#[track_caller]
fn service(options: &str) -> Service {
    parse(&format!("services: {{a: {options}}}")).unwrap().services.remove("a").unwrap()
}

/// The environment as a shell would show it.
fn variables(service: &Service) -> String {
    let pairs = service.run.environment.iter().map(|(name, value)| format!("{name}={value}"));
    pairs.collect::<Vec<_>>().join(" ")
}

#[test]
fn all_supported_options_are_read_and_stored() {
    let service = service(
        "{command: sleep 1000, deploy: {
            replicas: 3,
            placement: {constraints: [node.labels.disk == ssd, 'node.role!=manager']},
            restart_policy: {condition: on-failure, delay: 1m0s500ms, max_attempts: 2},
            update_config: {
                order: start-first, parallelism: 2, delay: 2s, failure_action: rollback, monitor: 3s}}}",
    );

    let deploy = &service.deploy;
    assert_eq!(deploy.replicas, 3);
    let signs: Vec<bool> =
        deploy.placement.constraints.iter().map(|constraint| constraint.equal).collect();
    assert_eq!(signs, [true, false]);

    let (condition, delay) = (Condition::OnFailure, Duration::from_millis(60_500));
    assert_eq!(deploy.restart_policy, RestartPolicy { condition, delay, max_attempts: Some(2) });

    let update = UpdateConfig {
        order: Order::StartFirst,
        parallelism: 2,
        delay: Duration::from_secs(2),
        failure_action: FailureAction::Rollback,
        monitor: Duration::from_secs(3),
    };
    assert_eq!(deploy.update_config, update);

    for service in [service, self::service("{command: x}")] {
        let stored = serde_json::to_vec(&service).unwrap();
        assert_eq!(serde_json::from_slice::<Service>(&stored).unwrap(), service);
    }
}

#[test]
fn the_entrypoint_comes_before_the_command() {
    for (options, words) in [
        ("{command: bundle exec thin -p 3000}", &["bundle", "exec", "thin", "-p", "3000"][..]),
        (
            r#"{command: ["bundle", "exec", "thin", "-p", "3000"]}"#,
            &["bundle", "exec", "thin", "-p", "3000"],
        ),
        ("{entrypoint: /code/entrypoint.sh}", &["/code/entrypoint.sh"]),
        (
            "{entrypoint: [php, -d, x=1], command: vendor/bin/phpunit}",
            &["php", "-d", "x=1", "vendor/bin/phpunit"],
        ),
        (
            "{entrypoint: sh -c, command: ['echo $$HOME; sleep 5']}",
            &["sh", "-c", "echo $HOME; sleep 5"],
        ),
        ("{command: \"sh -c 'echo a b'\"}", &["sh", "-c", "echo a b"]),
        ("{command: 'run ${TAG} ${NAME:-a b}'}", &["run", "v2", "a", "b"]),
    ] {
        assert_eq!(service(options).run.command, words, "{options}");
    }
}

#[test]
fn environments_can_be_mappings_or_lists() {
    for (environment, expected) in [
        (
            "{RACK_ENV: development, SHOW: 'true', PORT: 80, DEBUG: , USER_INPUT: }",
            "DEBUG=yes PORT=80 RACK_ENV=development SHOW=true",
        ),
        (
            "[RACK_ENV=development, SHOW=true, A=b=c, EMPTY=, DEBUG, USER_INPUT]",
            "A=b=c DEBUG=yes EMPTY= RACK_ENV=development SHOW=true",
        ),
        ("{'$TAG': '$TAG'}", "$TAG=v2"),
        ("['$TAG=$TAG']", "v2=v2"),
    ] {
        let service = service(&format!("{{command: x, environment: {environment}}}"));
        assert_eq!(variables(&service), expected);
    }
}

#[test]
fn mappings_are_merged() {
    let project = parse(
        "
x-base: &base
  command: base
  deploy: &deploy {replicas: 2}
x-env: &env {FOO: BAR, ZOT: QUIX}
x-web: &web
  <<: *base
  environment: *env
services:
  first: *web
  second:
    <<: *web
    command: second
    environment: {<<: *env, FOO: other, YET_ANOTHER: VARIABLE}
  third:
    <<: [{command: third}, *web]
    deploy: {<<: *deploy, update_config: {parallelism: '$COUNT'}}
",
    )
    .unwrap();
    assert_eq!(project.warnings, [""; 0]);

    let shown = project.services.values().map(|service| {
        let (deploy, command) = (&service.deploy, service.run.command.join(" "));
        format!(
            "{command} {} {} {}",
            deploy.replicas,
            deploy.update_config.parallelism,
            variables(service)
        )
    });
    assert_eq!(
        shown.collect::<Vec<_>>(),
        [
            "base 2 1 FOO=BAR ZOT=QUIX",
            "second 2 1 FOO=other YET_ANOTHER=VARIABLE ZOT=QUIX",
            "third 2 2 FOO=BAR ZOT=QUIX",
        ]
    );
}

#[test]
fn ignored_options_and_unset_variables_cause_warnings() {
    let project = parse(
        "
name: shop
version: '3.8'
x-note: an extension
services:
  web:
    image: web:$RELEASE
    command: x
    x-note: an extension
    deploy: {resources: {limits: {cpus: '0.5'}}, update_config: {max_failure_ratio: 0.1}}
volumes: {data: }
",
    )
    .unwrap();

    assert_eq!(project.name, "shop");
    let mut warnings = project.warnings;
    warnings.sort();
    let expected = [
        "services.web.deploy.resources is not supported and is ignored",
        "services.web.deploy.update_config.max_failure_ratio is not supported and is ignored",
        "services.web.image is not supported and is ignored",
        "the variable RELEASE is not set; it is empty",
        "version is not supported and is ignored",
        "volumes is not supported and is ignored",
    ];
    assert_eq!(warnings, expected);
}

#[test]
fn unsupported_values_are_rejected() {
    for (options, part) in [
        ("{image: x}", "services.a: command or entrypoint is required"),
        ("{command: []}", "command or entrypoint is required"),
        ("{command: \"it's\"}", "services.a.command: a quote is not closed"),
        ("{command: [sleep, 5]}", "services.a.command: it must be a string or a list of strings"),
        ("{command: '${TAG'}", "write $$"),
        ("{command: x, image: '${RELEASE:?set it}'}", "the variable RELEASE is required: set it"),
        ("{command: x, deploy: {mode: global-job}}", "replicated"),
        ("{command: x, deploy: {replicas: 10001}}", "too many"),
        ("{command: x, deploy: {replicas: $TAG}}", "services.a.deploy.replicas: invalid digit"),
        ("{command: x, deploy: {restart_policy: {condition: never}}}", "never"),
        ("{command: x, deploy: {restart_policy: {delay: '5'}}}", "expected a duration"),
        (
            "{command: x, deploy: {restart_policy: {delay: 99999999999999999h}}}",
            "expected a duration",
        ),
        ("{command: x, deploy: {placement: {constraints: [a == b]}}}", "constraint"),
        ("{command: x, deploy: {placement: {constraints: [node.role = b]}}}", "constraint"),
        ("{command: x, <<: 5}", "merging"),
    ] {
        let why = parse(&format!("services: {{a: {options}}}")).unwrap_err();
        assert!(why.contains(part), "{options}: {why}");
    }
    assert!(parse("{name: My shop, services: {}}").unwrap_err().contains("valid project name"));
}

#[test]
fn projects_are_named_after_their_directory_and_file() {
    for (path, name) in [
        ("/srv/shop/compose.yaml", "shop"),
        ("/srv/My Shop/docker-compose.yml", "myshop"),
        ("/srv/shop/jobs.yaml", "shop-jobs"),
        ("/srv/_shop.d/compose.yml", "shopd"),
        ("/compose.yaml", "default"),
    ] {
        assert_eq!(default_name(Path::new(path)), name);
        assert_eq!(project_name(name).unwrap(), name);
    }
}
