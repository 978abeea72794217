//! Compiles `tiny/main.rs`, a small static program that is embedded in Skep. It contains the HTTP
//! server of the built-in image, and the init process of containers with `--init`. Runs `rustc`
//! directly, because the program has no dependencies.

use std::env;
use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=tiny/main.rs");
    let var = |name: &str| env::var(name).unwrap_or_else(|_| panic!("cargo sets {name}"));
    let out = PathBuf::from(var("OUT_DIR")).join("tiny");
    let status = Command::new(var("RUSTC"))
        .args(["--edition=2024", "--crate-name=skep_tiny", "--crate-type=bin", "tiny/main.rs", "-o"])
        .arg(&out)
        .args(["--target", &var("TARGET")])
        // Cargo sets this variable if a linker is configured, as for a build for another CPU architecture.
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(["-Copt-level=s", "-Cpanic=abort", "-Cstrip=symbols", "-Clto=fat", "-Ccodegen-units=1"])
        .args(["-Ctarget-feature=+crt-static", "-Crelocation-model=static"])
        .status()
        .expect("rustc runs");
    assert!(status.success(), "tiny/main.rs does not build");
}
