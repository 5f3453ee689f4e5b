//! Generates the modules `pb` and `schema` without an installed protoc, and lists the gRPC methods for `grpc/method.rs`.
#![expect(clippy::print_stdout, reason = "a build script gives Cargo its instructions there")]

mod growth;

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost_types::FileDescriptorSet;

use self::growth::{Growth, Replies};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The descriptor set of release 0.2.0, from which `pb` is generated. It never changes.
const RELEASED: &[u8] = include_bytes!("released.binpb");
const REQUEST_TABLE: &str = "src/rpc.rs";
/// The prefix of a type's full name.
const PACKAGE: &str = ".mooseng.v1.";
/// The file that prost writes.
const GENERATED: &str = "mooseng.v1.rs";

fn main() -> Result<()> {
    let files = [
        "common",
        "path",
        "metadata",
        "lock",
        "mirror",
        "cell",
        "conflict",
        "chunk",
        "server",
        "raft",
        "join",
        "security",
        "export",
        "backup",
        "usage",
        "snapshot",
        "history",
        "rate_limit",
        "admin",
    ]
    .map(|name| format!("mooseng/v1/{name}.proto"));
    let current = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), current.encode_to_vec())?;
    fs::write(out.join("methods.rs"), methods(&current))?;
    let table = fs::read_to_string(REQUEST_TABLE)?;
    generate(FileDescriptorSet::decode(RELEASED)?, current, &replies(&table), "crate::pb", &out)?;

    // The tests of `schema` use a small schema that has grown in every way.
    let sample = |file: &str| protox::compile([file], ["build/sample"]);
    let released = sample("released.proto")?;
    let current = sample("current.proto")?;
    let replies = replies("0x0001 ListRequest [Client] => ListReply,");
    generate(released, current, &replies, "crate::schema::tests::pb", &out.join("sample"))?;
    for input in ["proto", "build", REQUEST_TABLE] {
        println!("cargo::rerun-if-changed={input}");
    }
    Ok(())
}

fn methods(schema: &FileDescriptorSet) -> String {
    let mut methods = String::new();
    for service in schema.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let service = service.name();
            let name = method.name();
            let [request, reply] =
                [method.input_type(), method.output_type()].map(|name| name.replace(PACKAGE, "schema::"));
            methods += &format!("Method::new::<{request}, {reply}>(\"mooseng.v1.{service}\", \"{name}\"),\n");
        }
    }
    format!("[\n{methods}]")
}

/// Reads the rows `0xNUMBER REQUEST [ROLES] => REPLY` of the request table.
fn replies(table: &str) -> Replies<'_> {
    let rows = table.lines().filter_map(|line| line.trim().strip_prefix("0x")?.split_once(" => "));
    rows.filter_map(|(left, right)| Some((left.split(' ').nth(1)?, right.split([' ', ',']).next()?)))
        .collect()
}

/// Writes `pb.rs` and `schema.rs`. `pb` is the path of the module that includes the first.
fn generate(
    released: FileDescriptorSet,
    current: FileDescriptorSet,
    replies: &Replies<'_>,
    pb: &str,
    out: &Path,
) -> Result<()> {
    fs::create_dir_all(out)?;
    let growth = Growth::between(&released, &current, replies)?;
    let configure = || tonic_prost_build::configure().bytes(".").out_dir(out);
    configure()
        .generate_default_stubs(true)
        // It was released with these traits, which prost omits for a message with repeated messages.
        .message_attribute(".mooseng.v1.ReadChunkRequest", "#[derive(Eq, Hash)]")
        .compile_fds(released)?;
    fs::rename(out.join(GENERATED), out.join("pb.rs"))?;

    let mut grown = configure().build_client(false).build_server(false);
    for name in &growth.unchanged {
        grown = grown.extern_path(format!("{PACKAGE}{name}"), format!("{pb}::{name}"));
    }
    // prost writes no file if all types are unchanged.
    fs::write(out.join(GENERATED), "")?;
    grown.compile_fds(current)?;
    let mut code = fs::read_to_string(out.join(GENERATED))?;
    let frozen_code = fs::read_to_string(out.join("pb.rs"))?;
    // prost puts the `oneof`s of a message into a module of the message's name.
    let modules = frozen_code.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(" {"));
    let is_shared = |module: &&str| {
        growth.unchanged.iter().any(|name| name.eq_ignore_ascii_case(&module.replace('_', "")))
    };
    for name in growth.unchanged.iter().map(String::as_str).chain(modules.filter(is_shared)) {
        code += &format!("pub use {pb}::{name};\n");
    }
    for name in &growth.grown_messages {
        let frozen = format!("{pb}::{name}");
        code += &conversion(&frozen, name);
        code += &conversion(name, &frozen);
        if let Some(reply) = replies.get(name.as_str()) {
            code += &frozen_request(&frozen, name, &format!("{pb}::{reply}"));
        }
    }
    Ok(fs::write(out.join("schema.rs"), code)?)
}

fn conversion(from: &str, to: &str) -> String {
    format!(
        "impl From<{from}> for {to} {{ fn from(it: {from}) -> Self {{ crate::schema::transcode(&it) }} }}\n"
    )
}

/// The request table names the current type. Its frozen form is the same request, with the frozen reply.
fn frozen_request(frozen: &str, current: &str, reply: &str) -> String {
    format!(
        "impl crate::rpc::Rpc for {frozen} {{
            const KIND: u16 = <{current} as crate::rpc::Rpc>::KIND;
            const NAME: &'static str = <{current} as crate::rpc::Rpc>::NAME;
            const SENDERS: &'static [crate::role::Role] = <{current} as crate::rpc::Rpc>::SENDERS;
            type Reply = {reply};
        }}\n"
    )
}
