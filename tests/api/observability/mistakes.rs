//! Mistakes in the daemon's configuration, and `--check-config`.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES};

/// Runs `combd` in a directory, and checks its exit status and output.
#[track_caller]
fn combd(directory: &Path, line: &str, status: i32, expected: &str) -> String {
    let port = (!line.contains("--port")).then_some("--port=0");
    let arguments: Vec<_> = line.split(' ').chain(port).chain(SMALL_FILES.iter().copied()).collect();
    let output = testkit::run(&arguments, directory);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.code() == Some(status) && text.contains(expected),
        "{line}: {}: {text}",
        output.status
    );
    text
}

/// Every path below a directory, with its size and the time of its last change.
fn listing(directory: &Path) -> Vec<u8> {
    Command::new("find").arg(directory).args(["-printf", "%p %s %C@\n"]).output().unwrap().stdout
}

#[test]
fn a_path_that_misses_the_data_directory_creates_no_log() {
    let daemon = Daemon::start(SMALL_FILES);
    daemon.expect_log("created a new, empty log");
    daemon.kill();
    daemon.restart();
    daemon.expect_log("recovered");
    daemon.kill();
    let data = daemon.data();
    let home = data.parent().unwrap();
    ["log", "snapshots", "files"]
        .iter()
        .for_each(|name| fs::create_dir_all(home.join("archive").join(name)).unwrap());
    let (before, hint) = (listing(home), &*format!("use --data {}", data.canonicalize().unwrap().display()));
    for (path, expected) in
        [(".", hint), ("data/data", hint), ("data/segments/", hint), ("archive", "restore --from")]
    {
        combd(home, &format!("--check-config --data={path}"), 2, expected);
        combd(home, &format!("--data={path}"), 1, expected);
    }
    assert!(comb::Comb::open(home).is_err());
    assert_eq!(listing(home), before);
}

#[tokio::test]
async fn the_check_finds_what_stops_a_start_and_changes_nothing() {
    let daemon = Arc::new(Daemon::start(SMALL_FILES));
    Lane::on(daemon.clone(), "orders").push(&["a"]).await;
    let (data, taken) = (daemon.data(), TcpListener::bind("127.0.0.1:0").unwrap());
    let home = data.parent().unwrap();
    let check =
        |flags: &str, status, expected| combd(home, &format!("--check-config {flags}"), status, expected);
    check(&format!("--port={}", daemon.address().port()), 0, "in use by process");
    check(&format!("--port={}", taken.local_addr().unwrap().port()), 2, "cannot listen");
    daemon.kill();
    testkit::cluster::Authority::default().issue("127.0.0.1", home);
    let cluster = testkit::cluster::node_flags("127.0.0.1:1", home).join(" ") + " --cluster-bind=127.0.0.1:0";

    let before = listing(home);
    check("--data=data", 0, "can be recovered");
    check("--data=new/log --archive=new/archive", 0, "holds no log");
    for (flags, expected) in [
        ("--tls-cert-file=missing --tls-key-file=missing", "tls.cert_file"),
        ("--auth-secret-file=missing", "auth.secret_file"),
        (r#"--auth-secret=s --auth-subjects={"a":"root"}"#, "the role must be"),
        (r#"--auth-secret=s --auth-subjects={"a":{"role":"admin","queue":"q"}}"#, "unknown field"),
        ("--encryption-key-file=missing", "encryption key"),
        ("--archive=data/archive", "inside the data directory"),
        ("--data=data/LOCK/below", "not a directory"),
        (&cluster, "combctl cluster init"),
    ] {
        check(flags, 2, expected);
    }
    assert_eq!(listing(home), before);

    fs::remove_file(data.join("segments/0000000000000001.seg")).unwrap();
    check("--data=data", 2, "0000000000000001.seg");
    combd(home, "--data=data", 1, "0000000000000001.seg");
}

#[test]
fn a_misplaced_or_misspelled_key_gets_a_short_suggestion() {
    let home = tempfile::tempdir().unwrap();
    for (text, expected) in [
        ("[log]\nport = 1", "port (write it above the first [table] heading)"),
        ("body_bytes = 2048", "write body_bytes under [limits]"),
        ("[auth]\ncert_file = 'a'", "tls.cert_file"),
        ("[log]\ntls.cert_file = 'a'", "mean tls.cert_file"),
        ("[limit]\nbodyBytes = 2048", "mean limits.body_bytes"),
        ("[limits]\nbody_byte = 2048", "mean limits.body_bytes"),
        ("limits = 3", "limits.body_bytes"),
        ("data_dir = 'a'", "mean data "),
        ("[queues]\nleaseTime = 3", "[queues.defaults]"),
        ("[queues]\nretryLimit = 3", "[queues.defaults]"),
        ("zebra = 1", "--print-config"),
    ] {
        fs::write(home.path().join("comb.toml"), text).unwrap();
        assert!(combd(home.path(), "--check-config --config=comb.toml", 2, expected).len() < 450);
    }
}

#[test]
fn the_printed_configuration_has_the_values_that_the_daemon_uses() {
    let home = tempfile::tempdir().unwrap();
    let print = |flag: &str| {
        let output = testkit::run(&["--print-config", flag], home.path());
        assert!(output.status.success(), "{flag}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for mib in [32_u64, 256, 1024] {
        let printed = print(&format!("--memory-limit={mib}MiB"));
        let value = |table: &str, key: &str| printed.parse::<toml::Table>().unwrap()[table][key].as_integer();
        let part = |divisor: u64| i64::try_from((mib << 20) / divisor).ok();
        assert_eq!(value("limits", "inflight_bytes"), part(if mib == 32 { 1 } else { 2 }), "{printed}");
        assert_eq!(value("log", "tail_cache_bytes"), part(8));
        assert_eq!([value("kv", "memory_bytes"), value("ephemeral", "max_bytes")], [part(4); 2]);
        assert_eq!([value("timers", "memory_bytes"), value("streams", "memory_bytes")], [part(8); 2]);
        fs::write(home.path().join("comb.toml"), &printed).unwrap();
        assert_eq!(print("--config=comb.toml"), printed);
    }
}

#[test]
fn the_configuration_in_the_kubernetes_guide_is_valid() {
    let home = tempfile::tempdir().unwrap();
    testkit::cluster::Authority::default().issue("127.0.0.1", home.path());
    let guide = include_str!("../../../docs/KUBERNETES.md");
    let config = guide.split("```").find_map(|block| block.strip_prefix("toml")).unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let config =
        config.replace("https://issuer.example.com", &format!("http://{}", silent.local_addr().unwrap()));
    fs::write(home.path().join("comb.toml"), config).unwrap();
    let local = "--data=data --tls-cert-file=cert.pem --tls-key-file=key.pem --auth-jwks-timeout-ms=10";
    combd(
        home.path(),
        &format!("--check-config --config=comb.toml {local}"),
        0,
        "warning: no key could be fetched",
    );
}
