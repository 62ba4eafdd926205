//! Key files: their formats, rotation, and errors at startup.

use rcgen::KeyPair;

use super::key_pairs::{block, certificate, ec, ed25519, rsa, traditional};
use super::*;

#[test]
fn every_algorithm_and_key_format_works() {
    let files = Files::new();
    let (rsa, ec, ed) = (rsa(), ec(), ed25519());
    let private = [
        (rsa.serialize_pem(), "RS256"),
        (traditional(&rsa), "RS512"),
        (traditional(&ec), "ES256"),
        (ec.serialize_pem() + "Private-Key: (256 bit)\nNIST CURVE: P-256\n", "ES256"),
        (ed.serialize_pem(), "EdDSA"),
    ];
    let sign = |signer: Signer, name| signer.with_algorithm(name).unwrap().sign(&admin_claims()).unwrap();
    let tokens = private.map(|(key, name)| sign(Signer::from_pem(&windows(&key)).unwrap(), name));
    let public = [&rsa, &ec, &ed].map(KeyPair::public_key_pem).concat();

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
        ([&rsa, &ec, &ed].map(|key| certificate(key, "issuer")).concat().into_bytes(), 5),
        (block("RSA PUBLIC KEY", rsa.public_key_raw()).into_bytes(), 2),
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
    let (key, p384) = (ed25519(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap());
    let (private, public) = (key.serialize_pem(), key.public_key_pem());
    files.write("key", &private);
    files.write("public", &public);
    files.write("truncated", format!("{public}{}", &public[..50]));
    files.write("binary", [0x30, 0x82, 0, 1]);
    files.write("cert", certificate(&key, "comb"));
    files.write("locked", block("ENCRYPTED PRIVATE KEY", b"ciphertext"));
    files.write("p384", p384.serialize_pem());
    files.write("p384.pub", p384.public_key_pem());
    files.write("weak.pub", include_str!("../../fixtures/keys/test-only-rsa-1024.pub"));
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
