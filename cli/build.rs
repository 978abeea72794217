//! Lets `src/host/clock_offset.rs` see each reading of the clock.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_FEATURE_DAEMON").is_some() {
        println!("cargo:rustc-link-arg=-Wl,--wrap=clock_gettime");
    }
}
