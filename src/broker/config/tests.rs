#![expect(clippy::unwrap_used, reason = "tests")]

use std::ffi::OsString;

use super::settings::{SETTINGS, Setting};
use super::*;

fn read(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Startup, ConfigError> {
    Startup::load(
        std::iter::once("combd").chain(arguments.iter().copied()).map(OsString::from),
        environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))),
    )
}

fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("comb.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path.to_str().unwrap().to_owned())
}

#[test]
fn flags_win_over_environment_over_file() {
    let (_dir, path) = file("port = 1\n[limits]\nbody_bytes = 2048\nheaders = 9\njson_depth = 33\n[log]\n");
    let config = read(
        &["--config", &path, "--limits-body-bytes=4096"],
        &[("COMB_LIMITS_BODY_BYTES", "8192"), ("COMB_LIMITS_HEADERS", "10"), ("HOME", "/")],
    )
    .unwrap()
    .settings;
    assert_eq!(config.port, 1);
    assert_eq!(config.limits.body_bytes, 4096);
    assert_eq!(config.limits.headers, 10);
    assert_eq!(config.limits.json_depth, 33);
}

#[test]
fn port_variable_is_read_and_ours_wins() {
    assert_eq!(read(&[], &[("PORT", "7000")]).unwrap().settings.port, 7000);
    assert_eq!(read(&[], &[("PORT", "7000"), ("COMB_PORT", "7001")]).unwrap().settings.port, 7001);
}

#[test]
fn printed_configuration_reads_back_to_itself() {
    let config = read(&["--data", "/a \"b\"", "--log-json", "--io-backend=threads"], &[]).unwrap().settings;
    assert!(config.log_json);
    let (_dir, path) = file(&config.to_toml());
    assert_eq!(read(&["--config", &path], &[]).unwrap().settings.to_toml(), config.to_toml());
}

/// Arguments, environment, and what the error names.
type Case<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)], &'a [&'a str]);

#[test]
fn errors_name_the_setting_the_value_and_what_is_allowed() {
    let (_dir, typo) = file("[limits]\nbody_byte = 1\n");
    let (_dir2, wrong) = file("[limits]\nbody_bytes = \"64 lots\"\n");
    let (_dir3, negative) = file("[limits]\nbody_bytes = -1\n");
    let (_dir4, table) = file("limits = 3\n");
    let cases: &[Case] = &[
        (&["--config", &typo], &[], &["limits.body_byte", "limits.body_bytes"]),
        (&["--config", &wrong], &[], &["limits.body_bytes", "64 lots", "1024", "1073741824"]),
        (&["--config", &negative], &[], &["limits.body_bytes", "-1", "1024"]),
        (&["--config", &table], &[], &["limits", "limits.body_bytes"]),
        (&["--config", "/nowhere/comb.toml"], &[], &["/nowhere/comb.toml"]),
        (&[], &[("COMB_LIMIT_BODY_BYTES", "1")], &["COMB_LIMIT_BODY_BYTES", "COMB_LIMITS_BODY_BYTES"]),
        (&["--limits-body-bytes="], &[], &["--limits-body-bytes", "1024"]),
        (&[], &[("COMB_LIMIT_BODY_BYTES", "")], &["COMB_LIMIT_BODY_BYTES"]),
        (&[], &[("PORT", "65536")], &["PORT", "65536", "65535"]),
        (&[], &[("COMB_LOG_JSON", "maybe")], &["COMB_LOG_JSON", "maybe", "yes"]),
        (&["--limits-body-bytes=-1"], &[], &["--limits-body-bytes", "-1", "1024"]),
        (&["--bind=example.com"], &[], &["bind", "example.com", "127.0.0.1"]),
        (&["--bind=127.0.0.1:70000"], &[], &["bind", "70000"]),
        (&["--bind=127.0.0.1:7000", "--port=7001"], &[], &["bind", "7000", "7001"]),
        (&["--limits-body-bytes=2GiB"], &[], &["2GiB", "1073741824"]),
        (&["--limits-request-seconds=1500ms"], &[], &["1500ms", "whole"]),
        (&["--limits-headers=1KiB"], &[], &["--limits-headers", "1KiB"]),
        (&["--data=~/comb"], &[], &["data", "HOME"]),
        (&["--http-allowed-origins=app.example.com"], &[], &["app.example.com", "https://"]),
        (&["--http-allowed-hosts=https://a.example"], &[], &["--http-allowed-hosts", "host names"]),
        (&[], &[("COMB_DATA_DIR", "/d")], &["COMB_DATA_DIR", "COMB_DATA ("]),
        (&[], &[("COMB_PROT", "1")], &["COMB_PROT", "COMB_PORT"]),
        (&[], &[("COMB_BODY_SIZE", "1")], &["COMB_LIMITS_BODY_BYTES"]),
        (&["--io-backend=aio"], &[], &["--io-backend", "aio", "uring"]),
        (&["--log-segment-bytes=1048577"], &[], &["log.segment_bytes", "1048577", "4096"]),
        (&["--log-filter=a=b=c"], &[], &["log_filter", "a=b=c"]),
        (&["--log-filter=comb=debug,inof"], &[], &["log_filter", "inof"]),
        (&["--log-filter=info,comb="], &[], &["log_filter", "not a log level"]),
        (&["--log-filter=info comb=debug"], &[], &["log_filter", "not a target"]),
        (&["--log-filter=comb-server=debug"], &[], &["log_filter", "not a target"]),
        (&["--log-filter=*=debug"], &[], &["log_filter", "not a target"]),
        (&["--limits-inflight-bytes=65536"], &[], &["limits.body_bytes", "limits.inflight_bytes", "65536"]),
        (&["--no-such-flag"], &[], &["--no-such-flag"]),
        (&["--port=1", "--port=2"], &[], &["--port"]),
    ];
    for (arguments, environment, words) in cases {
        let error = read(arguments, environment).unwrap_err().to_string();
        for word in *words {
            assert!(error.contains(word), "{arguments:?} {environment:?}: {error:?} lacks {word:?}");
        }
    }
}

#[test]
fn a_log_filter_selects_levels_by_the_start_of_the_target() {
    use tracing::Level;

    for text in ["warn,comb=info,comb::steps=debug", " WARN, comb = info , comb::steps=debug,"] {
        let targets = read(&[], &[("COMB_LOG_FILTER", text)]).unwrap().settings.log_targets().unwrap();
        for (target, highest, above) in [
            ("raft", Level::WARN, Level::INFO),
            ("comb_cluster::replication", Level::INFO, Level::DEBUG),
            ("comb::steps", Level::DEBUG, Level::TRACE),
        ] {
            assert!(targets.would_enable(target, &highest), "{text}: {target}");
            assert!(!targets.would_enable(target, &above), "{text}: {target}");
        }
    }
}

#[test]
fn a_log_filter_for_one_target_keeps_the_errors_of_the_others() {
    let targets = read(&["--log-filter=comb::steps=debug"], &[]).unwrap().settings.log_targets().unwrap();
    assert!(targets.would_enable("comb_server::daemon", &tracing::Level::ERROR));
    assert!(!targets.would_enable("comb_server::daemon", &tracing::Level::WARN));
}

#[test]
fn truth_values_in_the_environment() {
    for (text, value) in
        [("true", true), ("1", true), ("YES", true), (" on ", true), ("0", false), ("off", false)]
    {
        assert_eq!(read(&[], &[("COMB_LOG_JSON", text)]).unwrap().settings.log_json, value, "{text}");
    }
}

#[test]
fn an_empty_variable_is_not_set() {
    let names = SETTINGS.iter().map(Setting::variable).chain(["PORT".to_owned(), "COMB_CONFIG".to_owned()]);
    let environment: Vec<(String, &str)> = names.map(|name| (name, "")).collect();
    let environment: Vec<(&str, &str)> = environment.iter().map(|(name, value)| (&**name, *value)).collect();
    assert_eq!(read(&[], &environment).unwrap().settings, Config::defaults());
    let (_dir, path) = file("[limits]\nheaders = 9\n");
    let config =
        read(&["--config", &path], &[("COMB_LIMITS_HEADERS", ""), ("COMB_PORT", ""), ("PORT", "7000")]);
    let config = config.unwrap().settings;
    assert_eq!((config.limits.headers, config.port), (9, 7000));
}

#[test]
fn what_kubernetes_says_of_services_is_not_for_us() {
    let environment = [
        ("COMB_SERVICE_HOST", "10.0.0.7"),
        ("COMB_SERVICE_PORT", "6632"),
        ("COMB_SERVICE_PORT_HTTP", "6632"),
        ("COMB_PORT", "tcp://10.0.0.7:6632"),
        ("COMB_PORT_6632_TCP", "tcp://10.0.0.7:6632"),
        ("COMB_PORT_6632_TCP_PROTO", "tcp"),
        ("COMB_ADMIN_PORT", "tcp://10.0.0.8:80"),
    ];
    assert_eq!(read(&[], &environment).unwrap().settings, Config::defaults());
    assert!(read(&[], &[("COMB_PORT", "http")]).is_err());
}

#[test]
fn requested_protection_is_enabled_or_stops_the_start() {
    for text in ["true", "1", " On"] {
        assert!(
            startup(&[], &[("JWT_ENABLED", text), ("JWT_SECRET", "s")]).settings.auth().is_some(),
            "{text}"
        );
    }
    assert!(read(&[], &[("JWT_ENABLED", "maybe")]).is_err());
    for name in ["QUEEN_PROXY_EMBEDDED", "QUEEN_TENANCY_HEADER"] {
        assert!(read(&[], &[(name, "on")]).unwrap_err().to_string().contains(name));
        assert!(read(&[], &[(name, "off")]).is_ok());
    }
}

#[test]
fn workers_leave_a_core_for_storage_and_are_never_none() {
    assert!(Config::defaults().http.workers >= 1);
    assert_eq!(read(&["--http-workers=3"], &[]).unwrap().settings.http.workers, 3);
}

fn startup(arguments: &[&str], environment: &[(&str, &str)]) -> Startup {
    read(arguments, environment).unwrap()
}

#[test]
fn settings_with_accessors_are_printed_and_read_back() {
    let defaults = serde_json::json!({"leaseTime": 5, "retryBackoff": {"multiplier": 1.5}});
    let environment = [("COMB_IO_INDEX_READS", "positional")];
    let printed = startup(&["--queues-defaults", &defaults.to_string()], &environment).settings.to_toml();
    let (_dir, path) = file(&printed);
    let settings = startup(&["--config", &path], &[]).settings;
    assert_eq!(settings.text("io.index_reads"), "positional");
    assert_eq!(settings.queue_defaults(), defaults);
    assert_eq!(settings.to_toml(), printed);
}

#[test]
fn sizes_and_durations_take_units_in_every_source() {
    let (_dir, path) = file("\u{feff}[limits]\r\nbody_bytes = \"2 MiB\"\r\npoll_ms_max = \"2m\"\r\n");
    let arguments = ["--config", &path, "--metrics-history-minutes=1d"];
    let config = read(&arguments, &[("COMB_LIMITS_REQUEST_SECONDS", "30s")]).unwrap().settings;
    assert_eq!((config.limits.body_bytes, config.limits.poll_ms_max), (2 << 20, 120_000));
    assert_eq!((config.metrics.history_minutes, config.limits.request_seconds), (1440, 30));
}

#[test]
fn a_port_in_bind_has_the_precedence_of_its_source() {
    for (flag, variable, address) in [
        ("--bind=localhost", ("PORT", ""), "127.0.0.1:6632"),
        ("--bind=[::1]:7000", ("PORT", ""), "[::1]:7000"),
        ("--bind=::1", ("PORT", "80"), "[::1]:80"),
        ("--bind=127.0.0.1:7000", ("COMB_PORT", "80"), "127.0.0.1:7000"),
        ("--port=80", ("COMB_BIND", "LOCALHOST:7000"), "127.0.0.1:80"),
    ] {
        let config = read(&[flag], &[variable]).unwrap().settings;
        assert_eq!(std::net::SocketAddr::new(config.bind, config.port).to_string(), address);
    }
}

#[test]
fn tilde_is_the_home_directory() {
    let (home, _) = file("data = \"~/comb\"");
    let config =
        read(&["--config=~/comb.toml"], &[("HOME", home.path().to_str().unwrap())]).unwrap().settings;
    assert_eq!(config.data, home.path().join("comb"));
}

#[test]
fn a_variable_with_the_prefix_of_the_program_or_a_switch_for_the_archive_is_a_warning() {
    assert!(startup(&[], &[("COMBD_DATA", "/srv")]).warnings.concat().contains("COMB_DATA"));
    assert!(startup(&[], &[("COMB_ARCHIVE_URL", "none")]).warnings.concat().contains("leave it empty"));
}

#[test]
fn an_unrelated_variable_is_a_warning_without_its_value() {
    assert_eq!(startup(&[], &[("COMB_URL", "http://127.0.0.1"), ("COMB_TOKEN", "t")]).warnings, [""; 0]);
    for name in ["COMB_HOST", "COMB_GROUP", "COMB_QUEUE", "COMB_API_TOKEN", "COMB_VERSION"] {
        let warnings = startup(&[], &[(name, "secret")]).warnings.concat();
        assert!(warnings.contains(name) && !warnings.contains("secret"), "{warnings}");
    }
}

#[test]
fn the_log_of_a_start_omits_the_defaults() {
    let line = startup(&["--port=7000", "--metrics-groups=7"], &[]).settings.changes_in_one_line();
    assert_eq!(line, r#"data="./data" port=7000 metrics.groups=7"#);
}

#[test]
fn origins_are_normalized_and_read_back() {
    let flag = "--http-allowed-origins=HTTPS://App.example:443/, http://localhost:3000";
    let (_dir, path) = file(&startup(&[flag], &[]).settings.to_toml());
    let settings = startup(&["--config", &path], &[]).settings;
    assert_eq!(settings.allowed_origins(), ["https://app.example", "http://localhost:3000"]);
}

#[test]
fn a_key_enables_authentication_but_a_stray_jwt_variable_does_not() {
    assert!(startup(&["--auth-secret-file=s"], &[]).settings.auth().is_some());
    let stray = startup(&[], &[("JWT_SECRET", "s"), ("JWT_CLOCK_SKEW", "for another program")]);
    assert!(stray.settings.auth().is_none() && stray.warnings.concat().contains("JWT_ENABLED"));
    let variables =
        [("JWT_ENABLED", "1"), ("JWT_SECRET", "s"), ("JWT_ISSUER", "a"), ("COMB_AUTH_ISSUER", "b")];
    assert_eq!(startup(&[], &variables).settings.auth().unwrap().issuer.as_deref(), Some("b"));
}

#[test]
fn a_public_address_needs_authentication_or_an_explicit_false() {
    let (_a, off) = file("[auth]\nenabled = false");
    let (_b, saved) = file(&Config::defaults().to_toml());
    let (_c, saved_off) = file(&startup(&["--auth-enabled=false"], &[]).settings.to_toml());
    let tls = "--bind=:: --tls-cert-file=c --tls-key-file=k";
    for (flags, variable, starts) in [
        ("--bind=localhost".to_owned(), "", true),
        ("--bind=::ffff:127.0.0.2".to_owned(), "", true),
        ("--bind=0.0.0.0".to_owned(), "", false),
        ("--bind=[::]:7000".to_owned(), "", false),
        ("--bind=192.0.2.1".to_owned(), "", false),
        ("--bind=0.0.0.0".to_owned(), "JWT_SECRET=s", false),
        ("--bind=0.0.0.0".to_owned(), "COMB_AUTH_ENABLED=", false),
        ("--bind=0.0.0.0".to_owned(), "COMB_AUTH_ENABLED=false", true),
        ("--bind=0.0.0.0 --auth-enabled=false".to_owned(), "", true),
        ("--bind=0.0.0.0 --auth-secret=s".to_owned(), "", true),
        (format!("--bind=0.0.0.0 --config={off}"), "", true),
        (format!("--bind=0.0.0.0 --config={saved}"), "", false),
        (format!("--bind=0.0.0.0 --config={saved_off}"), "", true),
        (tls.to_owned(), "", false),
        (format!("{tls} --tls-client-ca-file=a"), "", true),
        (format!("{tls} --tls-client-ca-file=a --tls-client-auth=optional"), "", false),
    ] {
        let settings =
            startup(&Vec::from_iter(flags.split(' ')), variable.split_once('=').as_slice()).settings;
        assert_eq!(settings.check_exposure().is_ok(), starts, "{flags} {variable}");
    }
}

#[test]
fn secrets_are_not_printed_and_the_placeholder_is_not_accepted() {
    let settings = startup(&[], &[("COMB_AUTH_SECRET", "471147")]).settings;
    assert!(
        !format!("{settings:?}{}{}", settings.to_toml(), settings.changes_in_one_line()).contains("471147")
    );
    for (text, cause) in [
        (settings.to_toml().as_str(), "placeholder"),
        ("[auth]\nsecret = 471147", "in quotes"),
        ("[auth]\nsecret = \"471147", "line 2"),
        ("[auth]\nsecret = '471147'\nenabled = false", "auth.enabled is false"),
        ("[auth]\njwks_url = 'http://me:471147@127.0.0.1/'", "password"),
        ("[tls]\nkey_file = '-----BEGIN PRIVATE KEY----- 471147'", "path of a file"),
        ("[tls]\nclient_ca_file = 'ca.pem'", "tls.cert_file is not set"),
    ] {
        let (_dir, path) = file(text);
        let error = read(&["--config", &path], &[]).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("471147"), "{error}");
    }
}
