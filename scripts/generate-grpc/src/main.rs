//! Generates Rust code from the `.proto` files of the project. Run it with `make grpc`.

/// The services that clients with BuildKit support use.
const BUILDKIT: [&str; 6] =
    ["control.proto", "gateway.proto", "session.proto", "secrets.proto", "ssh.proto", "upload.proto"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for (files, sources, output) in [
        (&["swarm.proto"][..], "model/rpc/proto", "model/rpc/generated"),
        (&BUILDKIT[..], "host/buildkit-protocol/proto", "host/buildkit-protocol/generated"),
        (&["csi.proto"][..], "volumes/csi/proto", "volumes/csi/generated"),
    ] {
        let descriptors = protox::compile(files, [sources])?;
        tonic_prost_build::configure().out_dir(output).compile_fds(descriptors)?;
    }
    Ok(())
}
