//! Key files: their formats, rotation, and errors at startup.

use super::*;

#[test]
fn every_algorithm_and_key_format_works() {
    let files = Files::new();
    let private = [
        (files.openssl("rsa", "genpkey -algorithm RSA"), "RS256"),
        (files.openssl("pkcs1", "pkey -in rsa -traditional"), "RS512"),
        (files.openssl("sec1", "ecparam -name prime256v1 -genkey"), "ES256"),
        (files.openssl("pkcs8", "pkey -in sec1 -text"), "ES256"),
        (files.openssl("ed", "genpkey -algorithm ED25519"), "EdDSA"),
    ];
    let sign = |signer: Signer, name| signer.with_algorithm(name).unwrap().sign(&admin_claims()).unwrap();
    let tokens = private.map(|(key, name)| sign(Signer::from_pem(&windows(&key)).unwrap(), name));
    let export = |command: &str| {
        ["rsa", "sec1", "ed"].map(|key| files.openssl("out", &format!("{command} {key}"))).concat()
    };
    let public = export("pkey -pubout -in");

    let variable = format!("JWT_PUBLIC_KEY={}", public.replace('\n', "\\n"));
    let server = Server::with_secret(&["JWT_ALGORITHM=auto", &variable]);
    for token in tokens
        .iter()
        .chain(&["HS256", "HS384", "HS512"].map(|name| sign(Signer::from_secret(SECRET).unwrap(), name)))
    {
        assert_eq!(server.verdict(token), "accepted");
    }

    let server = Server::start(&[&format!("--auth-public-key-file={}", files.write("public", &public))]);
    assert_eq!(server.verdict(&token(admin_claims())), "Unsupported token algorithm");
    for (content, accepted) in [
        (windows(&public).into_bytes(), 5),
        (windows(&public).encode_utf16().flat_map(u16::to_le_bytes).collect(), 5),
        (format!("# keys\n{}", public.replace('\n', " \n\n  ")).into_bytes(), 5),
        (export("req -x509 -subj /CN=issuer -key").into_bytes(), 5),
        (files.openssl("out", "rsa -in rsa -RSAPublicKey_out").into_bytes(), 2),
    ] {
        files.write("public", content);
        server.reload("reloaded the token keys");
        assert_eq!(tokens.iter().filter(|token| server.verdict(token) == "accepted").count(), accepted);
    }
}

#[test]
fn a_new_secret_revokes_cached_tokens_and_an_invalid_one_is_ignored() {
    let (files, old) = (Files::new(), token(admin_claims()));
    let server = Server::start(&[&format!("--auth-secret-file={}", files.write("secret", windows(SECRET)))]);
    files.write("secret", "\n");
    server.reload("cannot reload");
    assert_eq!(server.verdict(&old), "accepted");
    files.write("secret", "new\n");
    server.reload("reloaded the token keys");
    assert_eq!(server.verdict(&old), "Invalid token signature");
    assert_eq!(
        server.verdict(&Signer::from_secret("new").unwrap().sign(&admin_claims()).unwrap()),
        "accepted"
    );
}

#[test]
fn invalid_key_material_stops_the_start() {
    let files = Files::new();
    let private = files.openssl("key", "genpkey -algorithm ED25519");
    let public = files.openssl("public", "pkey -in key -pubout");
    files.write("truncated", format!("{public}{}", &public[..50]));
    files.write("binary", [0x30, 0x82, 0, 1]);
    files.openssl("cert", "req -x509 -subj /CN=comb -key key");
    files.openssl("locked", "pkey -in key -aes128 -passout pass:test");
    for (name, command) in [("p384", "ecparam -name secp384r1 -genkey"), ("weak", "genrsa 1024")] {
        files.openssl(name, command);
        files.openssl(&format!("{name}.pub"), &format!("pkey -pubout -in {name}"));
    }
    for (flags, cause) in [
        ("--auth-enabled", "there is no key"),
        ("--auth-secret=s --auth-algorithm=none", "unknown algorithm"),
        ("--auth-public-key-file=public --auth-algorithm=RS256", "there is no key"),
        ("--auth-secret-file=absent", "cannot read"),
        ("--auth-secret-file=", "empty"),
        ("--auth-secret-file=public", "PEM key"),
        ("--auth-public-key-file=key", "contains a private key"),
        ("--auth-public-key-file=binary", "not text"),
        ("--auth-public-key-file=truncated", "truncated or corrupt"),
        ("--auth-public-key-file=weak.pub", "2048"),
        ("--auth-public-key-file=p384.pub", "P-256"),
        ("--tls-cert-file=cert", "tls.key_file is not set"),
        ("--tls-cert-file=key --tls-key-file=cert", "no CERTIFICATE"),
        ("--tls-cert-file=cert --tls-key-file=p384", "is not the key"),
        ("--tls-cert-file=cert --tls-key-file=locked", "passphrase"),
    ] {
        let arguments: Vec<&str> = flags.split(' ').chain(["--port=0", "--data=binary/unusable"]).collect();
        let output = testkit::run(&arguments, files.0.path());
        let log = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(2) && log.contains(cause), "{flags}: {log}");
        assert!(!log.contains(private.lines().nth(1).unwrap()));
    }
}
