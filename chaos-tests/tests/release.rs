//! Tests that `scripts/dist` only signs with the right key, and that `install.sh` only runs a verified
//! archive. The tests use a shell script instead of the binary.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// Creates a key and an archive, and a directory `tools` with the programs that `install.sh` needs.
const PREPARE: &str = r#"
    openssl genpkey -algorithm ed25519 -out key.pem
    mkdir -p dist files/usr/bin tools
    printf '#!/bin/sh\necho "ran skep $*"\n' >files/usr/bin/skep
    printf '#!/bin/sh\nexec "$@"\n' >tools/sudo
    chmod +x files/usr/bin/skep tools/sudo
    tar -C files -czf "$ARCHIVE" usr
    for tool in cp grep gzip id mktemp openssl rm sha256sum tar uname; do ln -s "$(command -v $tool)" tools; done
"#;
const SIGN: &str = "$REPO/scripts/dist sign >/dev/null";
const INSTALL: &str = "PATH=$PWD/tools /bin/sh dist/install.sh --from dist --no-start";
/// Changes the archive and its checksum, as an attacker on the server could.
const FORGE: &str = "touch files/usr/more; tar -C files -czf $ARCHIVE usr; (cd dist; sha256sum skep-* >SHA256SUMS)";

/// Runs shell commands in a prepared directory until one fails. Returns their output or errors.
fn run(commands: &[&str]) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("script"), [&[PREPARE], commands].concat().join("\n")).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-e", "script"]).current_dir(dir.path()).env_remove("RELEASE_URL");
    shell.env("REPO", Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap());
    shell.env("ARCHIVE", format!("dist/skep-linux-{}.tar.gz", std::env::consts::ARCH));
    let output = shell.envs([("SKEP_SIGNING_KEY", "key.pem"), ("DIST_DIR", "dist")]).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(printed) } else { Err(printed) }
}

#[track_caller]
fn check_refused(commands: &[&str], want: &str) {
    let printed = run(commands).unwrap_err();
    assert!(printed.contains(want) && !printed.contains("ran skep"), "{commands:?}: {printed}");
}

#[test]
fn signed_release_is_installed() {
    assert_eq!(run(&[SIGN, INSTALL]).unwrap(), "ran skep setup --no-start\n");
}

#[test]
fn mac_gets_the_client() {
    let mac = r#"
        cp "$ARCHIVE" dist/skep-darwin-arm64.tar.gz && rm tools/uname
        printf '#!/bin/sh\n[ $1 = -s ] && echo Darwin || echo arm64\n' >tools/uname
        printf '#!/bin/sh\nsha256sum $3\n' >tools/shasum
        printf '#!/bin/sh\necho "$*"\n' | tee tools/install >tools/mkdir
        chmod +x tools/uname tools/shasum tools/install tools/mkdir
    "#;
    let printed = run(&[mac, SIGN, INSTALL]).unwrap();
    assert!(printed.contains("usr/bin/skep /usr/local/bin/skep") && !printed.contains("ran skep"), "{printed}");
    check_refused(&[mac, SIGN, "echo >>dist/skep-darwin-arm64.tar.gz", INSTALL], "checksum of skep-darwin");
}

#[test]
fn install_script_downloads_from_the_release_url() {
    let url = "export RELEASE_URL=https://example.com/skep/";
    let curl = r#"printf '#!/bin/sh\necho "$*"; exit 1\n' >tools/curl; chmod +x tools/curl"#;
    let install = "PATH=$PWD/tools /bin/sh dist/install.sh";
    check_refused(&[url, SIGN, curl, install], "cannot download https://example.com/skep/SHA256SUMS");
    check_refused(&[SIGN, curl, install], "use --from");
}

#[test]
fn nothing_is_installed_that_cannot_be_verified() {
    for (change, want) in [
        (FORGE, "signature of SHA256SUMS is wrong"),
        (&format!("{FORGE}; rm tools/openssl"), "install openssl"),
        (&format!("{FORGE}; cp $REPO/packaging/install.sh dist"), "has no key"),
        ("rm dist/SHA256SUMS.sig", "SHA256SUMS.sig"),
        (": >dist/SHA256SUMS.sig", "signature of SHA256SUMS is wrong"),
        ("echo >>$ARCHIVE", "checksum of skep-linux"),
        ("rm tools/sha256sum", "checksum of skep-linux"),
    ] {
        check_refused(&[SIGN, change, INSTALL], want);
    }
}

#[test]
fn release_needs_a_valid_key_and_url() {
    for (change, want) in [
        ("SKEP_SIGNING_KEY=mistyped.pem", "cannot read a private key from mistyped.pem"),
        ("SKEP_SIGNING_KEY=", "set SKEP_SIGNING_KEY"),
        ("unset SKEP_SIGNING_KEY", "set SKEP_SIGNING_KEY"),
        (": >key.pem", "cannot read a private key"),
        ("openssl genpkey -algorithm ed448 -out key.pem", "not an Ed25519 key"),
        ("export RELEASE_URL=example.com", "must start with https://"),
        (r#"export RELEASE_URL="https://example.com/';reboot'""#, "not allowed"),
    ] {
        for step in ["", "check", "sign"] {
            check_refused(&[change, &format!("$REPO/scripts/dist {step}")], want);
        }
    }
}
