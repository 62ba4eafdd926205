//! `combctl token`, and the live commands against a daemon with TLS, client certificates and tokens.

use std::fs;

use super::*;

struct Secured {
    daemon: Daemon,
    files: tempfile::TempDir,
}

impl Secured {
    fn start() -> Secured {
        let files = tempfile::tempdir().unwrap();
        for name in ["server", "client"] {
            // Self-signed Ed25519 certificates for 127.0.0.1 that never expire.
            let fixture =
                format!("{}/../../tests/fixtures/keys/test-only-{name}", env!("CARGO_MANIFEST_DIR"));
            fs::copy(format!("{fixture}.crt"), files.path().join(name)).unwrap();
            fs::copy(format!("{fixture}.key"), files.path().join(format!("{name}.key"))).unwrap();
        }
        fs::write(files.path().join("secret"), "\u{feff}only for this test\r\n").unwrap();
        let flags = [
            "--tls-cert-file=server",
            "--tls-key-file=server.key",
            "--tls-client-ca-file=client",
            "--auth-secret-file=secret",
            "--auth-public-key-file=client",
            "--auth-algorithm=auto",
        ];
        let in_directory = ["env", "-C", files.path().to_str().unwrap()];
        Secured {
            daemon: Daemon::start_through(&in_directory, None, &[&flags, testkit::SMALL_FILES].concat()),
            files,
        }
    }

    fn url(&self) -> String {
        format!("https://{}", self.daemon.address())
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_combctl"));
        command.env_clear().current_dir(&self.files).env("COMB_URL", self.url()).args(line.split(' '));
        command.envs([
            ("COMB_CA_CERT", "server"),
            ("COMB_CLIENT_CERT", "client"),
            ("COMB_CLIENT_KEY", "client.key"),
        ]);
        command
    }

    fn token(&self, flags: &str) -> String {
        finish(
            self.command(&format!("token --subject ann {flags}")).env("COMB_AUTH_SECRET_FILE", "secret"),
            0,
        )
        .out
    }

    fn run(&self, token: &str, line: &str, status: i32) -> Said {
        finish(self.command(line).env("COMB_TOKEN", token.trim()), status)
    }
}

#[test]
fn minted_tokens_grant_what_their_flags_say() {
    let cli = Secured::start();
    let writer = cli.token("--role write-only --key-file client.key");
    cli.run(&writer, "push orders 4711", 0);
    fs::write(
        cli.files.path().join("export"),
        r#"{"queue":"mail","partition":"p","transactionId":"t","payload":1}"#,
    )
    .unwrap();
    assert_eq!(cli.run(&writer, &format!("import export --to {}", cli.url()), 0).error, "");
    cli.run(&cli.token("--role read-only"), "queues delete orders --yes", 4);
    assert!(
        cli.run(&cli.token("--role admin --expires never --claim exp=1"), "queues list", 4)
            .error
            .contains("expired")
    );

    let scoped = cli.token("--role admin --queue ord* --expires 90d");
    assert!(cli.run(&scoped, "peek orders", 0).out.contains("4711"));
    for line in [
        "status",
        "queues list",
        "dlq list orders",
        "contracts set orders g indeterminate.owner=bank",
        "groups seek g --queue orders --to-time 2h --yes",
    ] {
        assert!(!cli.run(&scoped, line, 0).out.contains("mail"), "{line}");
    }
    cli.run(&scoped, "peek mail", 4);
    let release = "contracts release orders g --reason checked --yes";
    assert!(cli.run(&scoped, release, 4).error.contains("--reconcile"));
    cli.run(&cli.token("--role admin --reconcile --owner bank"), release, 0);
    cli.daemon.expect_log(r#"by="ann""#);
}

#[test]
fn missing_credentials_are_named() {
    let cli = Secured::start();
    fs::write(
        cli.files.path().join("token"),
        format!("\u{feff}{}\r\n", cli.token("--role read-only").trim()),
    )
    .unwrap();
    finish(cli.command("status").env("COMB_TOKEN_FILE", "token"), 0);
    finish(
        cli.command("status --token-file token").env_remove("COMB_CLIENT_CERT").env_remove("COMB_CLIENT_KEY"),
        5,
    );
    for (line, status, message) in [
        ("queues list", 4, "Authentication required"),
        ("status --ca-cert client", 5, "--ca-cert"),
        ("token --subject a --role admin", 2, "no signing key"),
        ("token --subject a --role admin --key-file server", 2, "no private key"),
        ("token --subject a --role admin --secret-file secret --algorithm RS256", 2, "cannot sign"),
    ] {
        let said = finish(&mut cli.command(line), status);
        assert!(said.error.contains(message), "{line}: {said:?}");
    }
}

#[test]
fn a_token_that_only_writes_copies_no_options_and_groups() {
    let cli = Secured::start();
    let source = testkit::lane::Lane::on(Daemon::start(testkit::SMALL_FILES).into(), "moved");
    let from = super::Cli::of(&source);
    for line in ["push Q 1", "pop Q -g billing --start all"] {
        from.text(line);
    }
    let replay = format!("--data {} replay {}", source.api.daemon.data().display(), source.queue);
    let writer = cli.token("--role write-only");
    assert!(cli.run(&writer, &replay, 4).error.contains("--without options,groups"));
    for flags in ["--into other", "--without options,groups"] {
        assert!(cli.run(&writer, &format!("{replay} {flags}"), 0).out.contains("stored: 1,"), "{flags}");
    }
}
