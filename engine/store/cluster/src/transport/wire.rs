//! The protocol between nodes, generated from `proto/peer.proto`.
//!
//! The generated code is committed, so that building the engine does not build a protobuf compiler first.

include!("../../proto/eventstream.cluster.rs");

#[cfg(test)]
mod tests {
    use std::fs;

    const GENERATED: &str = "eventstream.cluster.rs";

    #[test]
    fn the_generated_code_is_up_to_date() {
        let directory = tempfile::tempdir().unwrap();
        let files = protox::compile(["proto/peer.proto"], ["proto"]).unwrap();
        let builder = tonic_prost_build::configure().build_transport(false);
        builder.out_dir(&directory).btree_map(".").bytes(".").compile_fds(files).unwrap();
        let generated = fs::read_to_string(directory.path().join(GENERATED)).unwrap();
        let committed = format!("proto/{GENERATED}");
        if fs::read_to_string(&committed).ok().as_ref() != Some(&generated) {
            fs::write(&committed, generated).unwrap();
            panic!("{committed} was out of date and has been rewritten; commit it");
        }
    }
}
