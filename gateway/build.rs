//! Records the version, and generates the gRPC service code and the file descriptor set for server reflection.

#[path = "../engine/build.rs"]
mod version;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    version::main();
    #[cfg(feature = "serve")]
    {
        const SERVICE: &str = "proto/eventstream.proto";
        println!("cargo::rerun-if-changed={SERVICE}");
        let directory = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
        let files = protox::compile([SERVICE], ["proto"])?;
        std::fs::write(directory.join("eventstream.fds"), prost::Message::encode_to_vec(&files))?;
        tonic_prost_build::configure().build_client(false).bytes(".").compile_fds(files)?;
    }
    Ok(())
}
