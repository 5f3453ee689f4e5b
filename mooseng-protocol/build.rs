//! Compiles the schema without an installed protoc, and lists its gRPC methods for `grpc/method.rs`.

use std::path::PathBuf;

use prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "common", "metadata", "lock", "mirror", "cell", "conflict", "chunk", "server", "raft", "join",
        "security", "export", "backup", "usage", "snapshot", "admin",
    ]
    .map(|name| format!("mooseng/v1/{name}.proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut methods = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let (service, name) = (service.name(), method.name());
            let [request, reply] =
                [method.input_type(), method.output_type()].map(|name| name.replace(".mooseng.v1.", "pb::"));
            methods += &format!("Method::new::<{request}, {reply}>(\"mooseng.v1.{service}\", \"{name}\"),\n");
        }
    }
    std::fs::write(out.join("methods.rs"), format!("[\n{methods}]"))?;
    // With default bodies, a new method breaks no program that implements a service's trait.
    tonic_prost_build::configure()
        .bytes(".")
        .generate_default_stubs(true)
        // It was released with these traits, which prost omits for a message with repeated messages.
        .message_attribute(".mooseng.v1.ReadChunkRequest", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;
    println!("cargo::rerun-if-changed=proto");
    Ok(())
}
