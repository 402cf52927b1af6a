//! Generates the gRPC service code, and the file descriptor set for server reflection.

use std::error::Error;
use std::path::PathBuf;

const SERVICE: &str = "proto/eventstream.proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SERVICE}");
    let directory = PathBuf::from(std::env::var("OUT_DIR")?);
    let files = protox::compile([SERVICE], ["proto"])?;
    std::fs::write(directory.join("eventstream.fds"), prost::Message::encode_to_vec(&files))?;
    tonic_prost_build::configure().build_client(false).bytes(".").compile_fds(files)?;
    Ok(())
}
